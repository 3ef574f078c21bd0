"""The pid and mount namespaces of tasks."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

#: restricts /proc like systemd or a container runtime, and then enters a pid namespace
PROGRAM = """
import os
from tiflow.exec.supervisor.isolation import namespaces

namespaces.create(with_user=False)
namespaces.mount("proc", "/proc", "proc", 0, "hidepid=2")
namespaces.mount("/proc/sys", "/proc/sys", "", namespaces.BIND)
namespaces.restrict("/proc/sys", namespaces.READ_ONLY)
namespaces.isolate(ipc=False, network=False)
print("can write:", os.access("/proc/sys/kernel/hostname", os.W_OK))
os.setgid(65534)
os.setuid(65534)
print("sees others:", os.path.exists("/proc/1/status"))
"""


@pytest.mark.tier(2)
@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_the_new_proc_has_the_restrictions_of_the_old_one():
    printed = subprocess.check_output([sys.executable, "-c", PROGRAM], text=True, start_new_session=True)

    assert printed == "can write: False\nsees others: False\n"


#: Hides three clusters from a task. Before the nth mount, another namespace removes one of them, for each n.
REMOVAL = """
import itertools, os, shutil, sys
from pathlib import Path
from tiflow.exec.supervisor.isolation import namespaces, private_paths

def hide_and_check(top, moment, ask, done):
    mount, count = namespaces.mount, itertools.count()

    def mount_after_removal(*arguments):
        if next(count) == moment:
            os.write(ask, b"x")
            os.read(done, 1)
        mount(*arguments)

    namespaces.create(with_user=False)
    namespaces.mount = mount_after_removal
    hidden = [f"{top}/{name}" for name in ("gone/deep/m0", "gone/key", "stays/m0", "own")]
    if sys.argv[2] == "listed":
        private_paths.cover(hidden, [f"{top}/own/sandbox"])
    else:
        namespaces.hide(hidden, [f"{top}/own/sandbox"])
    assert os.listdir(top / "own") == ["sandbox"] and os.listdir(top / "own/sandbox") == ["file"]
    assert os.listdir(top / "stays/m0") == []
    assert not os.access(top / "own", os.W_OK) and not os.access(top / "stays/m0", os.W_OK)

for moment in itertools.count():
    top = Path(sys.argv[1], str(moment))
    for name in ("gone/deep/m0/key", "gone/key", "stays/m0/key", "own/key", "own/sandbox/file"):
        (top / name).parent.mkdir(parents=True, exist_ok=True)
        (top / name).touch()
    (asked, ask), (done, answer) = os.pipe(), os.pipe()
    if os.fork() == 0:
        hide_and_check(top, moment, ask, done)
        os._exit(0)
    os.close(ask)
    was_reached = os.read(asked, 1)
    shutil.rmtree(top / "gone")
    os.write(answer, b"x")
    assert os.wait()[1] == 0, moment
    if not was_reached:
        break
"""


@pytest.mark.tier(2)
@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
@pytest.mark.parametrize("paths", ["listed", "configured"])
def test_a_task_keeps_its_directory_whenever_a_hidden_path_is_removed(tmp_path: Path, paths: str):
    subprocess.run([sys.executable, "-c", REMOVAL, tmp_path, paths], check=True)
