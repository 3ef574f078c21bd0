"""Secrets that are files on this machine, such as mounted Kubernetes secrets."""

import glob
import os
from collections.abc import Mapping, Sequence
from pathlib import PurePosixPath

from tiflow.errors import InvalidArgument
from tiflow.spec.model import SECRET_BYTES_MAX, SECRET_FILE
from tiflow.spec.secrets import value_of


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
        with open(path, "rb", opener=lambda file, flags: os.open(file, flags | os.O_NONBLOCK)) as file:
            # A task may have planted a link to a file that only the executor can read. /var/run is the system's link.
            target = _path_of(file.fileno())
            aliases = [target, f"/var{target}"] if target.startswith("/run/") else [target]
            if not any(_matches(alias, project, allowed) for alias in aliases):
                raise InvalidArgument(f"{name}: leads through a link to {target}, which {refusal}")
            return value_of(file.read(SECRET_BYTES_MAX + 2) or b"", name)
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
