"""Hosts on which a test types commands, each with its own checkout, home directory and data.

A command is written as in the original README, with `${ip0}`, `${ip1}` and so on, and runs in a shell.
"""

import hashlib
import json
import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from tests.support.cluster import REPOSITORY, RUN, SLOWDOWN, eventually
from tests.support.leftovers import remove_cgroup
from tests.support.ports import free_ports

#: The copy is what our users asked for. If a test fails, change tiflow, and neither the copy nor this digest.
README_SHA256 = "a6529af78ced252c61937dee3c718976be18302baa1ab28c86b9337bdc49324a"
CONFIG = Path("deployments/engine/docker-compose/config")
HOSTS = 4
WAIT_S = 60.0


def readme_commands(heading: str) -> list[str]:
    """Return the `./bin/tiflow` commands in one section of the original README."""
    data = Path(__file__).with_name("original_readme.txt").read_bytes()
    assert hashlib.sha256(data).hexdigest() == README_SHA256
    section = re.split(r"^#{2,3} ", data.decode().partition(f"### {heading}\n")[2], flags=re.MULTILINE)[0]
    return [line.strip() for line in section.splitlines() if line.startswith("./bin/tiflow ")]


MASTER, EXECUTOR = readme_commands("Single Master and Single Executor on Two Nodes")
MASTER_OF_THREE, EXECUTOR_OF_THREE = readme_commands("Three Master and One Executor on Three Nodes")
PEERS = "${ip0}:10240,${ip1}:10240,${ip2}:10240"


def master_of_three(number: int) -> str:
    """Return the command for one of three masters. The README shows it for ip0, and calls the others similar."""
    return MASTER_OF_THREE.replace("${ip0}", f"${{ip{number}}}")


class Server:
    """A command that keeps running."""

    def __init__(self, process: subprocess.Popen[bytes], log: Path) -> None:
        self.process = process
        self._log = log

    def log(self) -> str:
        return self._log.read_text()

    def wait_for(self, text: str) -> str:
        """Wait until the log has a line with this text, and return the line."""

        def line() -> str:
            has_ended = self.process.poll() is not None
            found = next((one for one in self.log().splitlines() if text in one), "")
            if has_ended and not found:
                raise RuntimeError(f"the process has ended without logging {text!r}:\n{self.log()}")
            return found

        return eventually(line, within_s=WAIT_S)

    def stop(self) -> None:
        self.process.terminate()
        self.process.wait(WAIT_S * SLOWDOWN)


class Host:
    """`prefix` is the command that enters the host, and `replacements` are applied to commands and settings."""

    def __init__(
        self, directory: Path, ips: Sequence[str], prefix: Sequence[str], replacements: dict[str, str]
    ) -> None:
        self.directory = directory
        self.data = directory / "home/.local/share/tiflow"  #: where the settings keep the data
        self.servers: list[Server] = []
        self._prefix = prefix
        self._replacements = replacements
        ignored = ("TIFLOW_", "XDG_")
        self._env = {name: value for name, value in os.environ.items() if not name.startswith(ignored)}
        self._env |= {f"ip{number}": ip for number, ip in enumerate(ips)}
        self._env["HOME"] = str(directory / "home")
        self._env["PATH"] = f"{directory / 'bin'}:{os.environ['PATH']}"
        for name in ("home", "bin", CONFIG):
            (directory / name).mkdir(parents=True, exist_ok=True)
        (directory / "bin/tiflow").symlink_to(REPOSITORY / "bin/tiflow")
        shutil.copytree(REPOSITORY / "examples", directory / "examples")
        for file in (REPOSITORY / CONFIG).iterdir():
            (directory / CONFIG / file.name).write_text(self._substitute(file.read_text()))

    def run(self, command: str, *, check: bool = True) -> subprocess.CompletedProcess[str]:
        done = subprocess.run(
            self._shell(command),
            env=self._env,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            check=False,
            timeout=WAIT_S * SLOWDOWN,
        )
        assert not check or done.returncode == 0, f"{command}\n{done.stdout}\n{done.stderr}"
        return done

    def start(self, command: str) -> Server:
        log = self.directory / f"server-{len(self.servers)}.log"
        with log.open("wb") as file:
            process = subprocess.Popen(
                self._shell(f"exec {command}"),
                env=self._env,
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=file,
                start_new_session=True,
            )
        self.servers.append(Server(process, log))
        return self.servers[-1]

    def expand(self, text: str) -> str:
        """Return a text with the addresses that this host uses."""
        return re.sub(r"\$\{(ip\d)\}", lambda found: self._env[found[1]], self._substitute(text))

    def patch(self, code: str) -> None:
        """Run Python code before each later command of this host."""
        program = self.directory / "bin/tiflow"
        program.unlink()
        program.write_text(f"#!{sys.executable}\n{code}\n{RUN}\n")
        program.chmod(0o755)

    def close(self) -> None:
        for server in reversed(self.servers):
            if server.process.poll() is None:
                with suppress(ProcessLookupError):
                    os.killpg(server.process.pid, signal.SIGKILL)
            server.process.wait()
            print(f"---- {server.process.args[-1]}\n{server.log()}", file=sys.stderr)  # shown if the test fails
        for data_dir in self.data.glob("executor*"):
            remove_cgroup(data_dir)

    def _shell(self, command: str) -> list[str]:
        return [*self._prefix, "sh", "-c", f"cd {self.directory} && {self._substitute(command)}"]

    def _substitute(self, text: str) -> str:
        for old, new in self._replacements.items():
            text = text.replace(old, new)
        return text


def on_loopback(directory: Path) -> list[Host]:
    """Return hosts that are loopback addresses of this machine. They need no root, but share ports and /tmp."""
    ips = [f"127.0.0.{number + 2}" for number in range(HOSTS)]
    ports = {f":{old}": f":{new}" for old, new in zip((10240, 10241, 10250), free_ports(3), strict=True)}
    hosts = []
    for number, ip in enumerate(ips):
        own = directory / f"host{number}"
        hosts.append(Host(own, ips, (), {**ports, "0.0.0.0": ip, '"~/': f'"{own}/home/'}))
    return hosts


class Namespaces:
    """Hosts with their own network, home and /tmp/df, so that nothing has to be replaced. Needs root and iproute2."""

    def __init__(self) -> None:
        self._holders: list[subprocess.Popen[str]] = []

    def create(self, directory: Path) -> list[Host]:
        ips = [f"10.91.0.{number + 1}" for number in range(HOSTS)]
        switch = self._hold("ip link add bridge0 type bridge && ip link set bridge0 up")
        hosts = []
        for number, ip in enumerate(ips):
            own = directory / f"host{number}"
            (own / "df").mkdir(parents=True)
            others = " ".join(f"{directory}/host{other}/home" for other in range(HOSTS) if other != number)
            pid = self._hold(
                f"for home in {others}; do mkdir -p $home && mount -t tmpfs none $home; done && "
                f"mkdir -p /tmp/df && mount --bind {own}/df /tmp/df && ip link set lo up && "
                f"ip link add eth0 type veth peer name port{number} netns {switch} && "
                f"ip addr add {ip}/24 dev eth0 && ip link set eth0 up && "
                f"nsenter --net --target {switch} ip link set port{number} master bridge0 up"
            )
            hosts.append(Host(own, ips, ("nsenter", "--net", "--mount", "--target", str(pid)), {}))
        return hosts

    def close(self) -> None:
        for holder in self._holders:
            holder.communicate()

    def _hold(self, script: str) -> int:
        """Run a script in new namespaces. Return the pid of a process that keeps them until its stdin is closed."""
        holder = subprocess.Popen(
            ["unshare", "--net", "--mount", "sh", "-c", f"{script} && echo ready && exec cat"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        self._holders.append(holder)
        assert holder.stdout.readline() == "ready\n", script
        return holder.pid


def has_three_voters(host: Host) -> bool:
    """Two masters already serve while the third is still joining, or cannot vote yet."""
    masters = json.loads(host.run("tiflow raft status --master-addrs ${ip0}:10240 --json").stdout)["masters"]
    assert sorted(master["role"] for master in masters) == ["follower", "follower", "leader"]
    return not any(master["learner"] for master in masters)
