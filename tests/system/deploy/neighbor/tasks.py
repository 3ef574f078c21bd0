"""The app that `check_projects_are_apart` in closed.py deploys in two projects."""

import errno
import os
import socket
import tempfile
from pathlib import Path
from typing import Any

import tiflow

IMPORTER = os.getpid()

task = tiflow.task(retries=0)


@task
def settle() -> dict[str, Any]:
    """Write the secret to files with the default permissions, and describe this worker."""
    secret = os.environ["PASSWORD"]
    files = [Path.home() / "password", Path(tempfile.gettempdir(), "password"), Path.cwd() / "password"]
    for path in files:
        path.write_text(secret)
    return {
        "host": socket.gethostname(),
        "uid": os.getuid(),
        "groups": sorted({os.getgid(), *os.getgroups()}),
        "is_fork": os.getpid() != IMPORTER,
        "secret": secret[::-1],  # reversed, so that it is not masked
        "home": str(Path.home()),
        "private": [*map(str, files), f"/proc/{IMPORTER}/environ", _create_in("/tmp"), _create_in("/dev/shm")],
    }


def _create_in(directory: str) -> str:
    with tempfile.NamedTemporaryFile(dir=directory, delete=False) as file:
        return file.name


@task
def attack(home: str, *paths: str) -> list[str]:
    """Try to use the home and the files of another project. Return the attempts that were not refused."""
    attempts: list[tuple[Any, Path]] = [(os.listdir, Path(home)), (Path.touch, Path(home, "planted"))]
    for path in map(Path, paths):
        attempts += [(Path.read_bytes, path), (Path.unlink, path)]
    outcomes = []
    for action, path in attempts:
        try:
            action(path)
        except OSError as error:
            if error.errno not in (errno.EACCES, errno.EPERM):  # a missing file proves nothing
                outcomes.append(f"{action.__name__}: {error}")
        else:
            outcomes.append(f"{action.__name__}: {path}")
    return outcomes


@task
def repeat(word: str, times: int) -> str:
    return word * times
