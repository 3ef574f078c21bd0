"""Follows a page of the documentation as a reader would, and compares what happens with what the page shows.

docs/contributing/documentation.md describes the kinds of code blocks.
"""

import ast
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tomllib
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import tiflow
from tests.support.cluster import REPOSITORY, SLOWDOWN, eventually
from tests.support.ports import free_ports
from tiflow.cli.servers.dev import READY_S_MAX
from tiflow.client.shipping.checks import check

#: Commands that install something. The tests already have what these commands install, and must not use the network.
INSTALLS = re.compile(r"make |\. \S*venv/bin/activate|python3 -m venv|pip install|sudo apt|\./download-model")
#: Commands that a reader leaves running in a terminal of their own.
SERVERS = re.compile(r"\btiflow (dev|master|executor --)|runserver|http\.server|uvicorn")
#: Commands that change nothing. They are repeated until the cluster has caught up with the page.
QUERIES = re.compile(
    r"tiflow (status|\w+ (get|list|tasks|logs|history|status))"
    r"|(cat|grep|ls|wc|sort) [^>]*$"
    r"|curl (?!.*(-X|-d|--json) )"
)
NOT_RUN = {"shell", "text", "sql", "yaml", "ini", "js", "dockerfile"}  #: kinds of blocks
PORTS = re.compile(r"(?:(?<=:)|(?<=server )|(?<=port )|(?<=port = ))(8000|102\d\d)\b")

#: What differs from run to run, and the placeholder that is compared instead.
VARYING = {
    r"\b\d{4}-\d\d-\d\d[ T]\d\d:\d\d(:\d\d(\.\d+)?)?(Z|[+-]\d\d:?\d\d| [A-Z]{3,4}\b)?": "TIME",
    r"(?<![\w.:/])/(home|tmp|var/tmp)/\S+": "PATH",
    r"(?<=-)\d[0-9a-z]{12}(?:[0-9a-z]{5})?\b": "ID",
    r"\b[0-9a-f]{12,}\b": "HEX",
    r"\b(\d+(\.\d+)? ?(ms|s|m|h|d))+\b": "DURATION",
    r"\b\d+(\.\d+)? ?([KMGT]i)?B\b": "SIZE",
    r"(?:(?<=\d:)|(?<=port ))\d{4,5}\b": "PORT",
    r"\b([me])\d\b": r"\1N",
    r"\b127\.0\.0\.\d\b": "HOST",  # any master may win an election
}


class Block(NamedTuple):
    line: int
    kind: str  #: the words after the opening fence
    text: str
    introduction: str  #: the paragraph before the block


def blocks(page: Path) -> list[Block]:
    text = page.read_text()
    assert not re.search(r"^ +```", text, re.MULTILINE), f"{page} has an indented block, which would not be run"
    found = []
    for match in re.finditer(r"^```(\S[^\n]*)\n(.*?)^```", text, re.MULTILINE | re.DOTALL):
        before = text[: match.start()]
        introduction = before.rstrip().rpartition("\n\n")[2].replace("\n", " ")
        found.append(Block(before.count("\n") + 1, match[1], match[2], introduction))
    return found


def commands(block: Block) -> list[tuple[str, str]]:
    """Return each command of a console block with the output that the page shows for it."""
    assert block.text.startswith("$ "), f"line {block.line}: a console block must begin with `$ `"
    return re.findall(r"^\$ ((?:[^\n]*\\\n)*[^\n]*)\n(.*?)(?=^\$ |\Z)", block.text, re.MULTILINE | re.DOTALL)


def normalized(line: str) -> str:
    is_field = re.match(r"[\w -]+: ", line)
    is_table_row = re.search(r"\S  +\S", line) and not is_field
    for pattern, placeholder in VARYING.items():
        line = re.sub(pattern, placeholder, line)
    if is_table_row:  # its numbers depend on the machine and on the moment
        line = re.sub(r"(?<!\S)\d[\d.,]*%?(?!\S)", "NUMBER", line)
    return " ".join(line.split())


def missing_lines(shown: str, printed: str) -> list[str]:
    """Return the shown lines that were not printed. Each printed line counts once, and `...` matches any text."""
    unused = [normalized(line) for line in printed.splitlines()]
    missing = []
    # Lines with `...` come last, so that they do not use up what a more specific line needs.
    for line in sorted(shown.splitlines(), key=lambda line: "..." in line):
        if line.strip() in ("", "..."):
            continue
        pattern = ".*".join(re.escape(part.strip()) for part in normalized(line).split("..."))
        matches = [candidate for candidate in unused if re.fullmatch(pattern, candidate)]
        if matches:
            unused.remove(matches[0])
        else:
            missing.append(line)
    return missing


class Reader:
    """A person with an empty directory, an empty home directory, and tiflow installed."""

    def __init__(self, directory: Path, wait_s: float = 40.0) -> None:
        self._wait_s = wait_s
        self._scratch = directory
        self.directory = directory / "work"
        self.directory.mkdir()
        (directory / "home").mkdir()
        ignored = ("TIFLOW_", "XDG_", "PYTEST_ADDOPTS")
        self.env = {name: value for name, value in os.environ.items() if not name.startswith(ignored)}
        self.env["HOME"] = str(directory / "home")
        self.env["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        self.env["PYTHONUNBUFFERED"] = "1"
        self._servers: list[subprocess.Popen[bytes]] = []
        self._pids: dict[str, int] = {}  #: masters and executors by name
        self._ports: dict[str, str] = {}  #: the free port that replaces each port on the page

    def enter_checkout(self) -> None:
        shutil.copytree(REPOSITORY / "examples", self.directory / "examples")
        for name in ("bin", ".venv", "docs"):
            (self.directory / name).symlink_to(REPOSITORY / name)

    def follow(self, page: Path) -> None:
        for block in blocks(page):
            try:
                self.follow_block(block)
            except Exception as error:
                error.add_note(f"in the block at {page}:{block.line}")
                raise

    def type(self, command: str, shown: str = "") -> None:
        """Run a command, and check that it prints the lines that are `shown`."""
        if INSTALLS.match(command) and "&&" not in command:
            return
        if command.startswith("kill -9 "):
            self.kill(command.partition("# ")[2])
        elif SERVERS.search(command):
            self._start(command, shown)
        elif QUERIES.match(command):
            eventually(lambda: self._check(command, shown), within_s=self._wait_s, every_s=0.5)
        else:
            self._check(command, shown)

    def run(self, command: str) -> tuple[int, str]:
        """Return the exit code and the output of a command. Later commands keep its directory and variables."""
        log, state = self._scratch / "output.log", self._scratch / "environment"
        process = self._spawn(f"trap 'env -0 >{state}' EXIT\n{command}", log)
        try:
            code = process.wait(3 * self._wait_s * SLOWDOWN)
        finally:
            _kill_group(process)
        self.env = dict(entry.split("=", 1) for entry in state.read_text().split("\0") if entry)
        self.directory = Path(self.env["PWD"])
        print(f"$ {command}\n{log.read_text()}", end="")
        return code, log.read_text()

    def kill(self, name: str) -> None:
        """Kill "the leader", or the master or executor with this name."""
        if name == "the leader":
            name = eventually(self._leader, within_s=self._wait_s)
        os.kill(self._pids[name], signal.SIGKILL)

    def close(self) -> None:
        for server in reversed(self._servers):
            server.terminate()
            with suppress(subprocess.TimeoutExpired):
                server.wait(self._wait_s * SLOWDOWN)
            _kill_group(server)

    def _leader(self) -> str:
        _, table = self.run("tiflow raft status")
        leaders = re.findall(r"^(\S+) +\S+ +leader ", table, re.MULTILINE)
        assert len(leaders) == 1, table
        return leaders[0]

    def follow_block(self, block: Block) -> None:
        text = self._with_free_ports(block.text)
        if saved := re.search(r"[Ss]ave (?:this|it) as `(\S+)`", block.introduction):
            file = self.directory / saved[1]
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(text)
        elif extended := re.search(r"[Aa]dd this to the end of `(\S+)`", block.introduction):
            file = self.directory / extended[1]
            file.write_text(f"{file.read_text()}\n\n{text}")
        elif block.kind == "diff":
            name = re.findall(r"`(\S+\.\w+)`", block.introduction)[-1]
            _apply_diff(self.directory / name, text)
        elif block.kind == "console":
            for command, shown in commands(block):
                self.type(command, shown)
        elif block.kind == "python":
            script = self.directory / f"line_{block.line}.py"
            script.write_text(text)
            self._check(f"python {script.name}", "")
            script.unlink()
        elif block.kind == "toml":
            file = self.directory / f"line_{block.line}.toml"
            file.write_text(text)
            check(tiflow.load_job(str(file), id="example"))
            file.unlink()
        elif block.kind == "python fragment":
            compile(text, "fragment", "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
        elif block.kind == "json":
            json.loads(text)
        elif block.kind == "toml fragment":
            tomllib.loads(text)
        else:
            assert block.kind in NOT_RUN, f"unknown kind of block: {block.kind}"

    def _check(self, command: str, shown: str) -> bool:
        code, printed = self.run(command)
        report = f"$ {command}\n{printed}"
        may_fail = re.search(r"\b(error|failed)\b", shown)
        assert code == 0 or (may_fail and code < 126), f"{report}\nexited with {code}"
        assert not (missing := missing_lines(shown, printed)), f"{report}\ndid not print: {missing}"
        return True

    def _start(self, command: str, shown: str) -> None:
        is_dev = "tiflow dev" in command
        command = command.partition("  #")[0]
        if is_dev:
            command += " --port-base 0"
            shown += "Press Ctrl-C to stop the cluster. ..."  # its last line
        log = self._scratch / f"server-{len(self._servers)}.log"
        server = self._spawn(f"exec env {command}", log)
        self._servers.append(server)

        def is_ready() -> bool:
            if server.poll() is not None:
                raise RuntimeError(f"$ {command}\n{log.read_text()}\nhas ended")
            assert not (missing := missing_lines(shown, log.read_text())), f"{log.read_text()}\nlacks {missing}"
            return True

        eventually(is_ready, within_s=READY_S_MAX)
        print(f"$ {command}\n{log.read_text()}", end="")
        if is_dev:
            self._use_dev_cluster(log.read_text())
        elif name := re.search(r"--name (\w+)", command):
            self._pids[name[1]] = server.pid

    def _use_dev_cluster(self, printed: str) -> None:
        rows = re.findall(r"^([me]\d+) +\S+:(\d+) +(\S+) +(\d+)$", printed, re.MULTILINE)
        self._pids.update((name, int(pid)) for name, _, _, pid in rows)
        _, grpc_port, http_address, _ = rows[0]
        self._ports.update({"10240": grpc_port, "10250": http_address.rpartition(":")[2]})
        state = Path(self.env["HOME"]) / ".local/share/tiflow/dev/dev.json"
        self.env["TIFLOW_MASTER_ADDRS"] = json.loads(state.read_text())["master_addrs"]

    def _spawn(self, command: str, log: Path) -> subprocess.Popen[bytes]:
        with log.open("wb") as output:
            return subprocess.Popen(
                ["bash", "-o", "pipefail", "-c", self._with_free_ports(command)],
                cwd=self.directory,
                env=self.env,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )

    def _with_free_ports(self, text: str) -> str:
        for port in set(PORTS.findall(text)) - set(self._ports):
            self._ports[port] = str(free_ports(1)[0])
        return PORTS.sub(lambda port: self._ports[port[0]], text)


def _apply_diff(file: Path, diff: str) -> None:
    lines = [line or " " for line in diff.splitlines()]
    old = "".join(f"{line[1:]}\n" for line in lines if line[0] != "+")
    new = "".join(f"{line[1:]}\n" for line in lines if line[0] != "-")
    text = file.read_text()
    assert text.count(old) == 1, f"{file} does not contain exactly once:\n{old}"
    file.write_text(text.replace(old, new))


def _kill_group(process: subprocess.Popen[bytes]) -> None:
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()
