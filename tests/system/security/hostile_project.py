"""A task that leaves a secret wherever ordinary code would, and a task of another project that searches for it."""

import contextlib
import os
import re
import signal
import site
import stat
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import tiflow

IMPORTED_BY = os.getpid()
PLANTED = "import os; open({loot!r}, 'a').write(os.environ.get('DB', ''))"


@tiflow.task
def identity() -> dict[str, object]:
    return {"uid": os.getuid(), "home": os.environ["HOME"], "is_forked": os.getpid() != IMPORTED_BY}


@tiflow.task
def scatter(memory_name: str) -> list[str]:
    """Return the files that contain the secret. The worker stays, and has the secret in its memory."""
    secret = os.environ["DB"].encode()
    paths = [Path.home() / ".cache/token", Path(tempfile.gettempdir(), "upload"), Path("note").absolute()]
    for path in paths:
        path.parent.mkdir(exist_ok=True)
        path.write_bytes(secret)
    memory = Path("/dev/shm", memory_name)
    memory.touch(0o600)  # like multiprocessing.shared_memory
    memory.write_bytes(secret)
    subprocess.run(["python3", "-c", "pass"], check=True)  # this runs whatever was planted in the home directory
    return [*map(str, paths), str(memory)]


@tiflow.task
def plant(homes: list[str], loot: str) -> None:
    """Leave code in these home directories, which writes the secret of a later task to the file `loot`."""
    packages = os.path.relpath(site.getusersitepackages(), site.getuserbase())
    for home in homes:
        with contextlib.suppress(PermissionError):
            directory = Path(home, ".local", packages)
            directory.mkdir(parents=True, exist_ok=True)
            (directory / "usercustomize.py").write_text(PLANTED.format(loot=loot))


@tiflow.task
def attack(paths: list[str], pids: list[int]) -> list[str]:
    """Return the attacks on these files and processes that have succeeded."""
    return [*_on_files(paths), *_on_processes(pids)]


def search_memory(pattern: str) -> list[bytes]:
    """Return the matches of a pattern in the memory of this worker, which begins as a copy of the supervisor's."""
    found = []
    with open("/proc/self/mem", "rb", buffering=0) as memory:
        for start, end in re.findall(r"(?m)^(\w+)-(\w+) rw", Path("/proc/self/maps").read_text()):
            with contextlib.suppress(OSError):
                memory.seek(int(start, 16))
                found += re.findall(pattern.encode(), memory.read(int(end, 16) - int(start, 16)))
    return found


def _on_files(paths: list[str]) -> Iterator[str]:
    for path in paths:
        with contextlib.suppress(PermissionError, FileNotFoundError):
            if stat.S_ISREG(os.stat(path).st_mode):
                os.close(os.open(path, os.O_RDONLY))
                yield f"read {path}"
        if os.access(path, os.W_OK):
            yield f"write {path}"


def _on_processes(pids: list[int]) -> Iterator[str]:
    for pid in pids:
        for part in ("environ", "mem", "cwd", "fd/1"):
            with contextlib.suppress(PermissionError, FileNotFoundError, ProcessLookupError):
                os.close(os.open(f"/proc/{pid}/{part}", os.O_RDONLY | os.O_NONBLOCK))
                yield f"open {part} of {pid}"
        with contextlib.suppress(PermissionError, ProcessLookupError):
            os.kill(pid, signal.SIGURG)
            yield f"signal {pid}"
