"""Machines with a real systemd as their first process. They share a private network, 10.0.0.0/24."""

import os
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from tests.support.cluster import eventually
from tests.system.deploy.engine import Failed
from tests.system.deploy.tools import run

WITHIN_S = 180
COMMAND_S = 900
NAMESPACES = ("--mount", "--pid", "--uts", "--ipc")
ENVIRONMENT = {
    "PATH": "/usr/sbin:/usr/bin:/sbin:/bin:/usr/local/bin",
    "HOME": "/root",
    "LANG": "C.UTF-8",
    "PIP_CONFIG_FILE": "/dev/null",
    "PIP_NO_INDEX": "1",
    "PIP_FIND_LINKS": "/shared/wheels /shared/more-wheels",  # in place of a package index
}


class Network:
    """Creates machines. `shared` is their directory /shared. Everything ends with `stack`."""

    def __init__(self, directory: Path, shared: Path, stack: ExitStack) -> None:
        self._directory, self._shared, self._stack = directory, shared, stack
        self._switch = stack.enter_context(_namespaces("ip link add switch up type bridge"))
        self.machines: list[Machine] = []

    def add(self) -> "Machine":
        """Boot the next machine. The first one has the address 10.0.0.10."""
        number = 10 + len(self.machines)
        address = f"10.0.0.{number}"
        directory = self._directory / str(number)
        (directory / "layers").mkdir(parents=True)
        (directory / "marks").mkdir()
        (directory / "marks").chmod(0o1777)
        hardware = f"""
            mount -t tmpfs tmpfs {directory}/layers
            ip link add eth0 type veth peer name port{number} netns {self._switch}
            nsenter --target={self._switch} --net ip link set port{number} master switch up
            ip address add {address}/24 dev eth0
            ip link set lo up
            ip link set eth0 up
            ip route add default via 10.0.0.1
        """
        machine = Machine(address, directory, self._shared, self._stack.enter_context(_namespaces(hardware)))
        self._stack.callback(machine.cut_power)
        machine.boot()
        self.machines.append(machine)
        return machine


class Machine:
    def __init__(self, address: str, directory: Path, shared: Path, hardware_pid: int) -> None:
        self.address = address
        self._directory, self._hardware_pid = directory, hardware_pid
        self.shared = shared
        self._power = ExitStack()
        self._pid = 0
        self.marks = directory / "marks"

    @property
    def is_on(self) -> bool:
        return bool(self._pid)

    def boot(self) -> None:
        cgroup = self._power.enter_context(_new_cgroup())
        script = Path(__file__).with_name("systemd-machine.sh")
        enter = ("nsenter", f"--target={self._hardware_pid}", "--mount", "--net")
        argv = [*enter, "unshare", *NAMESPACES, "--kill-child", script, self._directory, cgroup, self.shared]
        process = self._power.enter_context(subprocess.Popen(argv, stdin=subprocess.DEVNULL, env=ENVIRONMENT))
        self._power.callback(process.kill)
        self._pid = int(eventually(Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text, WITHIN_S))
        eventually(lambda: Path(f"/proc/{self._pid}/comm").read_text() == "systemd\n", WITHIN_S)
        eventually(Path(f"/proc/{self._pid}/root/run/systemd/journal/socket").exists, WITHIN_S)

    def cut_power(self) -> None:
        self._pid = 0
        self._power.close()

    def reboot(self) -> None:
        self.shell("systemctl start shutdown.target")
        self.cut_power()
        self.boot()

    def attempt(self, script: str, stdin: str = "") -> tuple[int, str]:
        """Run a script as root in /marks, and return its exit code, and its stdout and stderr."""
        enter = ("nsenter", f"--target={self._pid}", *NAMESPACES, "--net", "--cgroup")
        argv = [*enter, "bash", "-euo", "pipefail", "-c", f"exec 2>&1; cd /marks\n{script}"]
        done = subprocess.run(
            argv, env=ENVIRONMENT, input=stdin, capture_output=True, text=True, check=False, timeout=COMMAND_S
        )
        return done.returncode, done.stdout + done.stderr

    def shell(self, script: str, stdin: str = "") -> str:
        """Like `attempt`, but return only the output. Raises Failed."""
        code, output = self.attempt(script, stdin)
        if code != 0:
            raise Failed(f"{script} ended with {code}: {output}")
        return output

    def write(self, path: str, text: str) -> None:
        self.shell(f"install -D -m 0644 /dev/stdin {path}", text)


@contextmanager
def _namespaces(setup: str) -> Iterator[int]:
    """Yield the pid of a process that keeps a new network namespace and a new mount namespace alive."""
    argv = ["unshare", "--mount", "--net", "sh", "-ec", f"{setup}\necho ready; exec cat"]
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=ENVIRONMENT) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == b"ready\n"
        yield process.pid


@contextmanager
def _new_cgroup() -> Iterator[str]:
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
