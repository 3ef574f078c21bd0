"""Make system calls of a process fail or hang with strace. Needs strace and the permission to trace processes."""

import os
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from tests.support.cluster import eventually


def require() -> None:
    """Skip the test where processes cannot be traced."""
    if shutil.which("strace") is None:
        pytest.skip("strace is not installed (scripts/test-setup.sh 2 does that as root on Debian)")
    if subprocess.run(["strace", "-o", "/dev/null", "true"], capture_output=True, check=False).returncode:
        pytest.skip("this process may not trace others (ptrace)")


@contextmanager
def inject(pid: int, call: str, what: str, paths: Sequence[Path] = ()) -> Iterator[None]:
    """Inject a fault into the system call `call` in all threads of `pid` while the `with` block runs.

    The process may end inside the block.

    Args:
        what: the fault in strace's syntax, for example `error=EIO:when=1`.
        paths: inject the fault only for these files; empty: for all files.
    """
    chosen = [word for path in paths for word in ("-P", str(path))]
    with tempfile.TemporaryFile() as messages:
        tracer = subprocess.Popen(
            ["strace", "-f", "-q", *chosen, "-e", f"trace={call}", "-e", f"inject={call}:{what}", "-p", str(pid)],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=messages,
        )
        try:
            eventually(lambda: _traced(pid, tracer.pid))
            yield
        finally:
            with suppress(ProcessLookupError):
                os.kill(tracer.pid, signal.SIGINT)  # strace detaches from the process, and exits
            tracer.wait()


def _traced(pid: int, by: int) -> bool:
    """Whether all threads of `pid` are traced by the process `by`."""
    for status in Path(f"/proc/{pid}/task").glob("*/status"):
        try:
            text = status.read_text()
        except (FileNotFoundError, ProcessLookupError):  # the thread has ended
            continue
        lines = dict(line.split(":\t", 1) for line in text.splitlines() if ":\t" in line)
        if int(lines["TracerPid"]) != by:
            return False
    return True
