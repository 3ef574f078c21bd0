"""Reads the file that `packages` names, with the files that belong to it."""

import os
import re
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

import tomlkit
from msgspec import msgpack

from tiflow.client.shipping.local_projects import (
    OF_PROJECT,
    LocalProjects,
    is_project,
    read_bytes,
    read_text,
    read_toml,
    table,
    workspace_of,
)
from tiflow.errors import InvalidArgument
from tiflow.spec.packages import (
    CONSTRAINTS,
    FILES_BYTES_MAX,
    INDEX,
    LOCAL,
    LOCK,
    MEMBER,
    PROJECT,
    PYTHONS,
    REQUIREMENTS,
    SETTINGS,
)

_INCLUDE = re.compile(r"(-r|-c|--requirement|--constraint)[\s=]*(?!\w+://)([^\s=]+)\s*(#.*)?")
#: settings that concern this machine and its uv, and the settings of `uv pip`, which do not apply to projects
_OF_MACHINE = re.compile("pip|required-version|py(thon|py)-.*|cache-.*|no-cache|offline|(native-tls|system-certs)")
#: a lock file already reflects the other settings, and overrides would even replace its versions
_OF_BUILDS = re.compile(".*(build|binary|config-settings).*|index|allow-insecure-host")


def read_package_files(path: str, working_dir: str = "", copies: Mapping[str, str] | None = None) -> bytes:
    """Return the blob from which executors build the environment; see `LocalProjects`. Raises InvalidArgument."""
    directory, name = os.path.split(path)
    local = LocalProjects(working_dir, directory, copies or {}, is_locked=name == LOCK)
    if name in (LOCK, PROJECT):
        workspace = workspace_of(directory)
        if name == LOCK:
            path = os.path.join(workspace, LOCK)  # all members share one lock file
        read_bytes(path)
        _check_project(f"{directory}/{PROJECT}", is_locked=name == LOCK)
        local.add(directory)
        texts = _settings(workspace, is_locked=name == LOCK)
        project = table(read_toml(f"{directory}/{PROJECT}"), "project")
        texts[PYTHONS] = str(project.get("requires-python", ""))
        if name == LOCK:
            with suppress(ModuleNotFoundError):  # it imports packaging, which tiflow-client lacks
                from tiflow.client.shipping.stale_lock import warn_if_stale

                warn_if_stale(path, read_text(path), read_text(f"{directory}/{PROJECT}"))
            local.add(path)
            if workspace != directory:
                texts[MEMBER] = str(project.get("name", ""))
        else:
            texts[REQUIREMENTS] = f"-e ./{local.name_of(directory)}"
    elif name.endswith(".toml") or name in ("poetry.lock", "Pipfile.lock", "pdm.lock"):
        raise InvalidArgument(f"packages = {path}: this format is not supported; export it to a requirements file")
    else:
        lines: dict[str, list[str]] = {}
        _add_requirements(path, REQUIREMENTS, lines, set())
        lines[REQUIREMENTS] = _with_local(lines[REQUIREMENTS], local, [directory, working_dir or directory])
        texts = {kind: "\n".join(part) for kind, part in lines.items()}
    data = msgpack.encode({name: text.encode() for name, text in texts.items()} | local.files())
    if len(data) > FILES_BYTES_MAX:
        raise InvalidArgument(f"packages = {path}: must have at most {FILES_BYTES_MAX} bytes, got {len(data)}")
    return data


def _check_project(path: str, *, is_locked: bool) -> None:
    read_bytes(path)
    if not is_locked and not _lists_dependencies(path):
        raise InvalidArgument(
            f"packages = {path}: has no dependencies in [project]; list them, or use a requirements file"
        )


def _lists_dependencies(path: str) -> bool:
    project = table(read_toml(path), "project")
    return bool(project) and "dependencies" not in str(project.get("dynamic")).split("'")


def _settings(root: str, *, is_locked: bool) -> dict[str, str]:
    """Return the files that hold a project's settings. The settings go into a separate file, so that uv reads no
    other settings on the executor, and reports any setting that it does not know."""
    found: dict[str, Any] = table(read_toml(f"{root}/{PROJECT}"), "tool", "uv") | read_toml(f"{root}/{SETTINGS}")
    found = {key: one for key, one in found.items() if key not in OF_PROJECT and not _OF_MACHINE.fullmatch(key)}
    if is_locked:
        return {SETTINGS: tomlkit.dumps({key: one for key, one in found.items() if _OF_BUILDS.fullmatch(key)})}
    indexes = found["index"] if isinstance(found.get("index"), list) else []
    default = next((one.get("url") for one in indexes if table(one).get("default")), found.get("index-url", ""))
    return {SETTINGS: tomlkit.dumps(found), INDEX: str(default)}


def _with_local(lines: list[str], local: LocalProjects, bases: list[str]) -> list[str]:
    """Add the projects and wheels that lines refer to by relative path, and point those lines at the copies."""
    found: dict[int, tuple[re.Match[str], str]] = {}
    for at, line in enumerate(lines):
        if match := LOCAL.fullmatch(line.strip()):
            paths = [os.path.normpath(os.path.join(base, match["path"])) for base in bases]
            path = next((one for one in paths if os.path.isfile(one) or is_project(one)), "")
            if os.path.normpath(match["path"]) == "." and not (path and _lists_dependencies(f"{path}/{PROJECT}")):
                lines[at] = ""  # such a project usually has its dependencies in this file
                continue
            if not path:
                raise InvalidArgument(f"packages: {line.strip()}: there is no project or wheel at {paths[0]}")
            local.add(path)
            found[at] = match, path
    for at, (match, path) in found.items():
        lines[at] = f"{match['before']}./{local.name_of(path)}{match['after']}"
    return lines


def _add_requirements(path: str, kind: str, lines: dict[str, list[str]], seen: set[tuple[str, str]]) -> None:
    """Add the lines of a file, and of the files that it includes."""
    if (kind, os.path.realpath(path)) in seen:
        return
    seen.add((kind, os.path.realpath(path)))
    own = lines.setdefault(kind, [])
    for line in read_text(path).splitlines():
        if include := _INCLUDE.fullmatch(line.strip()):
            inner = CONSTRAINTS if include[1] in ("-c", "--constraint") else kind
            _add_requirements(os.path.join(os.path.dirname(path), include[2]), inner, lines, seen)
        else:
            own.append(line)
