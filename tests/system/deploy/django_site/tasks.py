"""The tasks of the app in django_app.py. They talk to the test through files in /marks."""

import fcntl
import json
import os
import tempfile
import time
from pathlib import Path
from typing import IO, Any

from django.conf import settings
from django.db import connection

import tiflow

MARKS = Path("/marks")
IMPORTER = os.getpid()
(MARKS / f"imported-{os.environ['RELEASE']}-{IMPORTER}").touch()

task = tiflow.task(retries=0, ulimits={"memory": "400MiB"})


def _lock_file() -> IO[str]:
    return open(Path(tempfile.gettempdir(), "site.lock"), "a")


def _worker() -> dict[str, Any]:
    connection.ensure_connection()
    return {
        "pid": os.getpid(),
        "importer": IMPORTER,
        "cgroup": Path("/proc/self/cgroup").read_text(),
        "base_dir": str(settings.BASE_DIR),
        "tmp": tempfile.gettempdir(),
    }


@task
def hold() -> None:
    """Write a file, and hold the lock until the test creates /marks/release."""
    Path("written").write_text("by hold")
    with _lock_file() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        (MARKS / "holder").write_text(json.dumps(_worker()))
        while not (MARKS / "release").exists():
            time.sleep(0.05)


@task
def look(*paths: str) -> dict[str, Any]:
    """Report what this worker sees of `hold`, and which of `paths` it can read."""
    with _lock_file() as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            is_locked = False
        except BlockingIOError:
            is_locked = True
    has_file = (settings.BASE_DIR / "written").exists()
    return _worker() | {"is_locked": is_locked, "has_file": has_file, "readable": list(filter(_can_read, paths))}


def _can_read(path: str) -> bool:
    try:
        Path(path).read_bytes()
    except OSError:
        return False
    return True


@task
def exceed_memory() -> None:
    (MARKS / "hog").write_text(json.dumps(_worker()))
    bytearray(b"x" * (600 << 20))
