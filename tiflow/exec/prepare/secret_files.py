"""Secrets that are files on this machine, such as mounted Kubernetes secrets."""

import glob
import os
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from pathlib import PurePosixPath

from tiflow.errors import InvalidArgument
from tiflow.exec.linux.trees import open_regular
from tiflow.spec.model import SECRET_FILE
from tiflow.spec.secrets import FILE_BYTES_MAX, value_of


def read_files(sources: Mapping[str, str], project: str, allowed: Sequence[str]) -> dict[str, str]:
    """Read the secrets whose `sources` are files, and return their values by variable. Raises InvalidArgument."""
    return {
        variable: _read(source.removeprefix(SECRET_FILE), project, allowed)
        for variable, source in sources.items()
        if source.startswith(SECRET_FILE)
    }


def _read(path: str, project: str, allowed: Sequence[str]) -> str:
    name = f"secret {SECRET_FILE}{path}"
    refusal = f"is not allowed for project {project} by [secrets] files of the executor"
    if ".." in path.split("/") or not _matches(path, project, allowed):
        raise InvalidArgument(f"{name}: {refusal}")
    try:
        with ExitStack() as opened:
            # A task may have planted a link to a file that only the executor can read, or to a device.
            fd = os.open(path, os.O_PATH)
            opened.callback(os.close, fd)
            target = _path_of(fd)
            aliases = [target, f"/var{target}"] if target.startswith("/run/") else [target]  # the system's own link
            if not any(_matches(alias, project, allowed) for alias in aliases):
                raise InvalidArgument(f"{name}: contains a link, and its real path {refusal}")
            with open(f"/proc/self/fd/{fd}", "rb", opener=open_regular) as file:
                return value_of(file.read(FILE_BYTES_MAX), name)
    except OSError as error:
        raise InvalidArgument(f"{name}: cannot be read on this executor ({error.strerror})") from None


def _matches(path: str, project: str, allowed: Sequence[str]) -> bool:
    patterns = [pattern.replace("{project}", glob.escape(project)) for pattern in allowed]
    return any(map(PurePosixPath(path).match, patterns))


def _path_of(fd: int) -> str:
    """Return the path of an open file without links. Raises OSError.

    Kubernetes keeps each version of a secret in a directory whose name begins with "..", and deletes the old version
    at any time. The path leaves this directory out."""
    path = os.readlink(f"/proc/self/fd/{fd}").removesuffix(" (deleted)")
    return "/".join(part for part in path.split("/") if not part.startswith(".."))
