"""Start Python programs by forking a process that has already imported their modules.

The imports take up to a second of CPU time, and the tests start more than a thousand processes."""

import atexit
import json
import os
import resource
import select
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryFile
from typing import IO, Any

#: prefixes of the variables that are read when Python starts, or by imports
_READ_AT_START = ("PYTHON", "GRPC_", "LD_", "LANG", "LC_", "TZ")

_servers: dict[object, socket.socket] = {}
_lock = threading.Lock()


class Forked:
    """`python -c …` or `python -m …` in a new session, with a part of the interface of `subprocess.Popen`.

    `imports` is code that has run before the fork. Processes with the same `imports` have the same hash seed."""

    def __init__(
        self,
        imports: str,
        args: Sequence[str],
        *,
        cwd: Path,
        env: Mapping[str, str],
        stdout: IO[Any],
        stderr: IO[Any],
    ) -> None:
        self.args = [*map(os.fspath, args)]
        self.returncode: int | None = None
        self._lock = threading.Lock()
        request = json.dumps({"args": self.args, "cwd": str(cwd.absolute()), "env": dict(env)}).encode()
        self._reports, write_end = os.pipe()
        with open(os.devnull, "rb") as stdin, open(write_end, "wb") as reports:
            fds = [file.fileno() for file in (stdin, stdout, stderr, reports)]
            socket.send_fds(_server(imports, env), [request], fds)
        self.pid = self._read()

    def poll(self) -> int | None:
        with self._lock:
            if self.returncode is None and self._has_ended(0):
                self.returncode = self._read()
                os.close(self._reports)
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        if self.returncode is None:
            self._has_ended(timeout)
        if (code := self.poll()) is None:
            raise subprocess.TimeoutExpired(self.args, timeout or 0)
        return code

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            with suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)

    def _has_ended(self, within_s: float | None) -> bool:
        poller = select.poll()
        poller.register(self._reports, select.POLLIN)
        return bool(poller.poll(None if within_s is None else within_s * 1000))

    def _read(self) -> int:
        if not (number := os.read(self._reports, 4)):
            raise RuntimeError("the fork server has ended; its error is in the stderr of the first test that failed")
        return int.from_bytes(number, signed=True)


def run(
    imports: str, args: Sequence[str], *, cwd: Path, env: Mapping[str, str], timeout: float
) -> subprocess.CompletedProcess[str]:
    """Run a `Forked` process like `subprocess.run`, and capture its output as text."""
    with TemporaryFile("w+") as stdout, TemporaryFile("w+") as stderr:
        process = Forked(imports, args, cwd=cwd, env=env, stdout=stdout, stderr=stderr)
        try:
            code = process.wait(timeout)
        finally:
            process.kill()
            process.wait()
        stdout.seek(0)
        stderr.seek(0)
        return subprocess.CompletedProcess(process.args, code, stdout.read(), stderr.read())


def _server(imports: str, env: Mapping[str, str]) -> socket.socket:
    """Return the socket of a server whose children get the same variables and limit as a new process would."""
    variables = {name: value for name, value in env.items() if name.startswith(_READ_AT_START)}
    key = imports, frozenset(variables.items()), resource.getrlimit(resource.RLIMIT_NOFILE)
    with _lock:
        if key not in _servers:
            _servers[key], other = socket.socketpair(type=socket.SOCK_SEQPACKET)
            with other:
                process = subprocess.Popen(
                    [sys.executable, "-P", Path(__file__).with_name("fork_server.py"), str(other.fileno()), imports],
                    pass_fds=[other.fileno()],
                    env=variables,
                    stdin=subprocess.DEVNULL,
                    stdout=subprocess.DEVNULL,
                    start_new_session=True,  # after Ctrl-C, the tests still wait for their processes
                )
            atexit.register(process.wait)
            atexit.register(_servers[key].close)
            atexit.register(_servers[key].shutdown, socket.SHUT_WR)
        return _servers[key]
