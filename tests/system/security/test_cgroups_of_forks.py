"""A fork server runs the code of an app, and its forks must enter cgroups that only the executor may manage."""

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support import production
from tests.support.calls import start_command
from tests.support.cluster import EARLY, Cluster, eventually
from tiflow.exec.linux import capacity

pytestmark = pytest.mark.skipif(not production.is_possible(), reason="needs root")

WAIT_S = 60
#: Behaves as if cgroups could limit memory, because many machines cannot delegate that controller.
SUPERVISOR = """
import os
from tiflow.exec.linux import cgroups
from tiflow.exec.supervisor.main import main

cgroups.make = lambda path, memory_bytes, bounds: os.mkdir(path)
cgroups.Cgroups.memory = property(lambda self: True, lambda self, value: None)
cgroups.Cgroups.lend = lambda self, token: (os.open(os.devnull, os.O_WRONLY),) if self.enter(token, 0) else ()
main()
"""
EXECUTOR = f"""{EARLY}
import sys
from tests.system.security import machine
from tiflow.exec.linux import procs

machine.enter("root")
procs.tiflow_program = lambda module, *arguments: [sys.executable, "-c", {SUPERVISOR!r}, *arguments]
"""
APP = """
import contextlib, os, socket, tiflow
from tiflow.exec.linux import recipes

IMPORTED_BY = os.getpid()

@tiflow.task(recycle_after=1)
def where():
    with open("/proc/self/cgroup") as own, open(f"/proc/{IMPORTED_BY}/cgroup") as server:
        return os.getpid() != IMPORTED_BY, own.read() != server.read()
"""
WRITES_TO_ITS_DESCRIPTORS = """
def follow_message(recipe, fds, follow=recipes.follow_message):
    for fd in fds:
        with contextlib.suppress(OSError):
            os.write(fd, VICTIM)
    follow(recipe, fds)

recipes.follow_message = follow_message
"""
ANNOUNCES_ANOTHER_PID = """
def send(self, data, send=socket.socket.send):
    return send(self, VICTIM if data == b"%d" % os.getpid() else data)

socket.socket.send = send
"""


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    if capacity.own_cgroup() is None:
        pytest.skip("not applicable: this machine has no cgroups of version 2")
    top = production.new_cluster_directory()
    config = {"sandbox": {"user": "nobody"}}
    patches = {"e1": EXECUTOR}
    with Cluster(masters=1, executors=1, slots=3, data_dir=top, executor_config=config, patches=patches) as cluster:
        yield cluster
    shutil.rmtree(top)


@pytest.mark.parametrize(
    ("attack", "is_forked"),
    [(WRITES_TO_ITS_DESCRIPTORS, True), (ANNOUNCES_ANOTHER_PID, False)],
    ids=["descriptors", "pid"],
)
def test_an_app_cannot_move_a_process_of_another_project_into_its_cgroup(
    cluster: Cluster, tmp_path: Path, attack: str, is_forked: bool
):
    client = cluster.client()
    client.projects.set("blog")
    victim = start_command(client, ["sh", "-c", "echo $$ >$TMPDIR/new; mv $TMPDIR/new $TMPDIR/pid; exec sleep 600"])
    eventually(lambda: list(cluster.data_dir("e1").glob("work/*/tmp/pid")), WAIT_S)
    pid = int(next(cluster.data_dir("e1").glob("work/*/tmp/pid")).read_text())
    cgroup = Path(f"/proc/{pid}/cgroup").read_text()
    if "/tiflow-" not in cgroup:
        pytest.skip("not applicable: the executor cannot create cgroups here")
    (tmp_path / "pyproject.toml").write_text('[tool.tiflow]\napp = "app"\nmodules = ["app"]')
    (tmp_path / "app.py").write_text(f"{APP}\nVICTIM = b'{pid}'\n{attack}")
    client.apps.deploy(tmp_path, project="blog")
    where = client.function("app/where").options(project="blog")

    results = [where.start().result(WAIT_S) for _ in range(4)]

    assert Path(f"/proc/{pid}/cgroup").read_text() == cgroup
    assert results[-1] == (is_forked, is_forked)
    victim.cancel()
