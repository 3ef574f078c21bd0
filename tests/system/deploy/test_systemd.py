"""Runs the systemd units under a real systemd, which is the first process of a machine with its own namespaces."""

import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.cluster import eventually
from tests.system.deploy.django_app import DATA_DIR, Deployment, check_django_app
from tests.system.deploy.engine import Failed
from tests.system.deploy.tools import ENGINE, REPOSITORY, run
from tests.system.docs.reader import blocks

pytestmark = [
    pytest.mark.tier(3),
    pytest.mark.skipif(os.geteuid() != 0 or not shutil.which("systemctl"), reason="needs root and systemd"),
]

WITHIN_S = 120
NAMESPACES = ("--mount", "--pid", "--net", "--uts", "--ipc")
ENVIRONMENT = {
    "PATH": "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
    "HOME": "/root",
    "TIFLOW_MASTER_ADDRS": "127.0.0.1:10240",
    "TIFLOW_TOKEN_FILE": "/var/lib/tiflow/master/admin-token",
}

#: Takes the place of install.sh, which has its own tests. This Python may be in a home directory.
INSTALL = f"""
mkdir -p /opt/tiflow/current/bin /etc/systemd/system/tiflow-master.service.d
printf '#!/bin/sh\\nexec {sys.executable} -P -m tiflow "$@"\\n' >/opt/tiflow/current/bin/tiflow
chmod 755 /opt/tiflow/current/bin/tiflow
printf '[Service]\\nProtectHome=read-only\\n' >/etc/systemd/system/tiflow-master.service.d/python.conf
rm -f /usr/local/bin/tiflow
cp -r {REPOSITORY}/conf {ENGINE}/systemd .
"""


class Machine:
    def __init__(self, pid: int, marks: Path) -> None:
        self._pid = pid
        self.marks = marks

    def shell(self, script: str) -> str:
        """Run a script as root in /marks, and return its stdout and stderr. Raises Failed."""
        enter = ("nsenter", f"--target={self._pid}", *NAMESPACES, "--cgroup")
        done = run(*enter, "bash", "-euo", "pipefail", "-c", f"exec 2>&1; cd /marks\n{script}", env=ENVIRONMENT)
        if done.returncode != 0:
            raise Failed(f"{script} ended with {done.returncode}: {done.stdout}{done.stderr}")
        return done.stdout


@contextmanager
def new_cgroup() -> Iterator[str]:
    top = run("findmnt", "--types=cgroup2", "--first-only", "--noheadings", "--output=TARGET").stdout.strip()
    cgroup = tempfile.mkdtemp(prefix="tiflow-test-", dir=top)
    os.chmod(cgroup, 0o755)
    try:
        yield cgroup
    finally:
        Path(cgroup, "cgroup.kill").write_text("1")
        eventually(lambda: "populated 0" in Path(cgroup, "cgroup.events").read_text(), WITHIN_S)
        for directory, _, _ in os.walk(cgroup, topdown=False):
            os.rmdir(directory)


@pytest.fixture
def machine(tmp_path: Path) -> Iterator[Machine]:
    marks = tmp_path / "marks"
    marks.mkdir()
    marks.chmod(0o1777)
    (tmp_path / "layers").mkdir()
    needed = sorted({REPOSITORY, Path(sys.prefix).resolve(), Path(sys.base_prefix).resolve()} - {Path("/usr")})
    script = Path(__file__).with_name("systemd-machine.sh")
    with new_cgroup() as cgroup:
        argv = ["unshare", *NAMESPACES, "--kill-child", script, tmp_path, cgroup, *needed]
        with subprocess.Popen(argv, stdin=subprocess.DEVNULL, env=ENVIRONMENT) as process:
            try:
                pid = eventually(Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text, WITHIN_S)
                journal = Path(f"/proc/{int(pid)}/root/run/systemd/journal/socket")
                eventually(lambda: journal.exists() or process.poll() is not None, WITHIN_S)
                machine = Machine(int(pid), marks)
                yield machine
                print(machine.shell("journalctl --lines=200"))  # shown if the test fails
            finally:
                process.kill()


def test_a_django_app_is_imported_once_and_its_workers_share_their_directories(machine: Machine):
    _, create_users, *_ = blocks(REPOSITORY / "docs/operate/systemd.md")
    start_master, start_executor, *_ = blocks(REPOSITORY / "docs/start/one-server.md")
    machine.shell(INSTALL + create_users.text + start_master.text.replace("10.0.0.10", "127.0.0.1"))
    eventually(lambda: "master_started" in machine.shell("journalctl -u tiflow-master"), WITHIN_S)
    with_two_slots = start_executor.text.replace("<<END\n", "<<END\nslots = 2\n")
    machine.shell(f"IP=127.0.0.1\n{with_two_slots}")

    check_django_app(
        Deployment(
            marks=machine.marks,
            on_client=machine.shell,
            on_executor=machine.shell,
            list_data=lambda: machine.shell(f"cd {DATA_DIR} && find -ignore_readdir_race"),
            restart_executor=lambda: machine.shell("systemctl restart tiflow-executor"),
            has_cgroups="memory" in machine.shell("cat /sys/fs/cgroup/cgroup.controllers").split(),
        )
    )
