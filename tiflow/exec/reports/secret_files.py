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
    patterns = [pattern.replace("{project}", glob.escape(project)) for pattern in allowed]
    return {
        variable: _read(source.removeprefix(SECRET_FILE), project, patterns)
        for variable, source in sources.items()
        if source.startswith(SECRET_FILE)
    }


def _read(path: str, project: str, patterns: Sequence[str]) -> str:
    if ".." in path.split("/") or not any(map(PurePosixPath(path).match, patterns)):
        raise InvalidArgument(
            f"secret {SECRET_FILE}{path}: is not allowed for project {project} by [secrets] files of the executor"
        )
    try:
        with open(path, "rb", opener=lambda name, flags: os.open(name, flags | os.O_NONBLOCK)) as file:
            return value_of(file.read(SECRET_BYTES_MAX + 2) or b"", f"secret {SECRET_FILE}{path}")
    except OSError as error:
        raise InvalidArgument(
            f"secret {SECRET_FILE}{path}: cannot be read on this executor ({error.strerror})"
        ) from None
