"""Reads the file that `env` names, with the files that belong to it."""

import os
import re
import tomllib

from msgspec import msgpack

from tiflow.errors import InvalidArgument
from tiflow.spec.packages import CONSTRAINTS, FILES_BYTES_MAX, LOCK, PROJECT, REQUIREMENTS

_INCLUDE = re.compile(r"(-r|-c|--requirement|--constraint)[\s=]*(?!\w+://)([^\s=]+)\s*(#.*)?")
_OWN_PROJECT = re.compile(r"((-e|--editable)[\s=]*)?(file:)?\./?(\[.*\])?\s*(#.*)?")


def read_package_files(path: str) -> bytes:
    """Return the blob from which executors build the environment. Raises InvalidArgument."""
    name = os.path.basename(path)
    if name == LOCK:
        from tiflow.client.stale_lock import warn_if_stale  # only now, because it imports packaging

        files = {LOCK: _read(path), PROJECT: _read(os.path.join(os.path.dirname(path), PROJECT))}
        warn_if_stale(path, files[LOCK].replace("\r\n", "\n"), files[PROJECT])
    elif name == PROJECT:
        files = {PROJECT: _project(path)}
    elif name.endswith(".toml") or name in ("poetry.lock", "Pipfile.lock", "pdm.lock"):
        raise InvalidArgument(f"env = {path}: this format is not supported; export it to a requirements file")
    else:
        lines: dict[str, list[str]] = {}
        _add_requirements(path, REQUIREMENTS, lines, set())
        files = {kind: "\n".join(part) for kind, part in lines.items()}
    if len(data := msgpack.encode(files)) > FILES_BYTES_MAX:
        raise InvalidArgument(f"env = {path}: must have at most {FILES_BYTES_MAX} bytes, got {len(data)}")
    return data


def _project(path: str) -> str:
    try:
        project = tomllib.loads(text := _read(path)).get("project")
    except ValueError as error:
        raise InvalidArgument(f"env = {path}: is not valid TOML: {error}") from None
    if not isinstance(project, dict) or "dependencies" in str(project.get("dynamic")).split("'"):
        raise InvalidArgument(
            f"env = {path}: has no dependencies in [project]; list them, or use a requirements file"
        )
    return text


def _add_requirements(path: str, kind: str, lines: dict[str, list[str]], seen: set[tuple[str, str]]) -> None:
    """Add the lines of a file and of those that it includes. The project itself travels by `working_dir`."""
    if (kind, os.path.realpath(path)) in seen:
        return
    seen.add((kind, os.path.realpath(path)))
    own = lines.setdefault(kind, [])
    for line in _read(path).splitlines():
        if include := _INCLUDE.fullmatch(line.strip()):
            inner = CONSTRAINTS if include[1] in ("-c", "--constraint") else kind
            _add_requirements(os.path.join(os.path.dirname(path), include[2]), inner, lines, seen)
        elif not _OWN_PROJECT.fullmatch(line.strip()):
            own.append(line)


def _read(path: str) -> str:
    try:
        with open(path, "rb") as file:
            data = file.read(FILES_BYTES_MAX + 1)
        # PowerShell writes UTF-16
        return data.decode("utf-16" if data.startswith((b"\xff\xfe", b"\xfe\xff")) else "utf-8-sig")
    except (OSError, ValueError) as error:
        raise InvalidArgument(f"env: {path} cannot be read: {getattr(error, 'strerror', error)}") from None
