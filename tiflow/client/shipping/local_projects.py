"""Describes the projects on this machine that an environment installs: the job's own, and its path dependencies.

Executors receive only each project's pyproject.toml, with `exec.prepare.envs.backend` as its build backend. uv
resolves the projects as it does here, and installs their metadata. Their code is sent with `working_dir`, so editing
it does not require a new environment.
"""

import glob
import importlib.metadata
import os
import sys
from collections.abc import Iterable, Mapping
from contextlib import suppress
from contextvars import ContextVar
from pathlib import Path
from typing import Any

import tomlkit

from tiflow.base.context_variables import SetTo
from tiflow.base.paths import for_executors, with_slashes
from tiflow.base.toml import parse_toml
from tiflow.base.user_text import decode_lines
from tiflow.errors import InvalidArgument
from tiflow.spec.packages import BACKEND, FILES_BYTES_MAX, FILES_MAX, LOCK, PROJECT, TREE

UNKNOWN_VERSION = "0+unknown"
#: the keys of [tool.uv] that describe a project. All other keys are settings
OF_PROJECT = (
    *("sources", "workspace", "package", "managed", "conflicts", "environments", "required-environments"),
    *("dev-dependencies", "default-groups", "dependency-groups", "build-backend"),
)
#: the real paths of the only files that `read_bytes` may open; None: all files
_readable: ContextVar[frozenset[str] | None] = ContextVar("readable", default=None)


class LocalProjects:
    """Collects local projects. Methods raise InvalidArgument.

    Args:
        working_dir: The directory that is sent, or "".
        own: The job's own project, whose code the tasks may not need.
        copies: For code directories outside `working_dir` that are sent too, their places among the sent files.
        is_locked: Whether a lock file lists all dependencies.
    """

    def __init__(self, working_dir: str, own: str, copies: Mapping[str, str], *, is_locked: bool) -> None:
        self._copies = copies
        self._own, self._is_locked = own, is_locked
        self._working_dir = working_dir and os.path.realpath(working_dir)
        self._files: dict[str, bytes] = {}  #: by absolute path

    def add(self, path: str) -> None:
        """Add a file, or a project and the projects it refers to. uv reports a missing path if it needs that path."""
        path = os.path.normpath(path)
        if len(self._files) > FILES_MAX:
            raise InvalidArgument(
                f"packages: must have at most {FILES_MAX} local dependencies, one of which is {path}"
            )
        if os.path.isfile(path):
            self._files[path] = read_bytes(path)
        elif is_project(path):
            file = f"{path}/{PROJECT}"
            if file in self._files:
                return
            document = read_toml(file)
            self._files[file] = tomlkit.dumps(self._stand_in(path, document)).encode()
            for other in _referred(path, document):
                self.add(other)
            self.add(workspace_of(path))

    def name_of(self, path: str) -> str:
        """Return a path's name in the blob, which is the same in every checkout. Add all paths first."""
        top = os.path.commonpath([path, *map(os.path.dirname, self._files)])
        return with_slashes(os.path.normpath(f"{TREE}/{os.path.relpath(path, top)}"))

    def files(self) -> dict[str, bytes]:
        return {self.name_of(path): data for path, data in sorted(self._files.items())}

    def _stand_in(self, directory: str, document: dict[str, Any]) -> dict[str, Any]:
        uv = {key: one for key, one in table(document, "tool", "uv").items() if key in (*OF_PROJECT, "index")}
        rest = {"dependency-groups": table(document, "dependency-groups"), "tool": {"uv": uv}}
        if "project" not in document and "workspace" in uv:
            return rest
        project = dict(table(document, "project"))
        dynamic = str(project.pop("dynamic", ""))
        code = code_directory(directory)
        own = {"code": for_executors(code)}
        if not project or ("'dependencies'" in dynamic and not self._is_locked and directory != self._own):
            own["error"] = f"{directory} has no dependencies in [project] of its {PROJECT}; list them there"
        elif code in self._copies:
            own["code"] = self._copies[code]
        elif self._working_dir and not Path(code).is_relative_to(self._working_dir):
            # An absolute path would give each checkout its own environment, and its own version of an app.
            error = (
                f"the project {project.get('name')} is not in working_dir; send a directory that contains it. To "
                f'deploy it with an app, put both in one uv workspace, and set packages = "{LOCK}"'
            )
            own = {"code": ""} if directory == self._own else {"error": error}
        elif self._working_dir:
            own["code"] = with_slashes(os.path.relpath(code, self._working_dir))
        if project and "version" not in project:
            project["version"] = _installed_version(str(project.get("name")), directory)
        backend = {"requires": [], "build-backend": BACKEND, "backend-path": ["."]}
        rest["tool"]["tiflow"] = own
        if not project:
            return {"build-system": backend, **rest}
        return {"build-system": backend, "project": project, **rest}


def is_project(directory: str) -> bool:
    return any(os.path.isfile(f"{directory}/{name}") for name in (PROJECT, "setup.py"))


def workspace_of(directory: str) -> str:
    """Return the root of the uv workspace that contains a project, or the project itself if it is in no workspace."""
    for parent in (directory, *map(str, Path(directory).parents)):
        # Nothing of this document is uploaded. A workspace that was overlooked would lose its private index.
        with suppress(InvalidArgument), reading_only([f"{parent}/{PROJECT}"]):
            document = read_toml(f"{parent}/{PROJECT}")
            if "workspace" in table(document, "tool", "uv"):
                return parent if directory in members_of(parent, document) else directory
    return directory


def table(document: Any, *keys: str) -> dict[str, Any]:
    """Return a nested table, or an empty table if it does not exist."""
    for key in keys:
        document = document.get(key) if isinstance(document, dict) else None
    return document if isinstance(document, dict) else {}


def read_toml(path: str) -> dict[str, Any]:
    """Parse a TOML file, or return {} if it does not exist. Raises InvalidArgument."""
    return parse_toml(read_text(path), f"packages: {path}") if os.path.exists(path) else {}


def read_text(path: str) -> str:
    return decode_lines(read_bytes(path), f"packages: {path}")


def reading_only(paths: Iterable[str]) -> SetTo[Any]:
    """Within the block, `packages` can refer only to the deployed files in `paths`, directly or indirectly."""
    return SetTo(_readable, frozenset(map(os.path.realpath, paths)))


def read_bytes(path: str) -> bytes:
    """Return the content of a file. All files of `packages` are read by this function. Raises InvalidArgument."""
    readable = _readable.get()
    try:
        if readable is not None and os.path.realpath(path) not in readable:
            raise InvalidArgument(
                f"packages: {path} is not among the deployed files; use a relative path in the app's directory, and "
                "add an ignored file to inputs, or set packages in [tool.tiflow]"
            )
        with open(path, "rb") as file:
            return file.read(FILES_BYTES_MAX + 1)
    except (OSError, ValueError) as error:
        raise InvalidArgument(f"packages: {path} cannot be read: {getattr(error, 'strerror', error)}") from None


def _referred(directory: str, document: dict[str, Any]) -> list[str]:
    """Return the local projects that a project refers to. Absolute paths are skipped: they refer to the executors."""
    paths = []
    for source in table(document, "tool", "uv", "sources").values():
        alternatives = source if type(source) is list else [source]
        paths += [table(one).get("path") for one in alternatives]
    relative = [f"{directory}/{path}" for path in paths if isinstance(path, str) and not os.path.isabs(path)]
    return [*relative, *members_of(directory, document)]


def members_of(directory: str, document: dict[str, Any]) -> list[str]:
    def matches(key: str) -> set[str]:
        patterns = table(document, "tool", "uv", "workspace").get(key)
        if type(patterns) is not list:
            return set()
        found = (glob.glob(str(one), root_dir=directory) for one in patterns)
        return {os.path.normpath(os.path.join(directory, name)) for names in found for name in names}

    return sorted(filter(os.path.isdir, matches("members") - matches("exclude")))


def code_directory(directory: str) -> str:
    """Return the real path of the directory from which the modules of a project are imported."""
    return os.path.realpath(f"{directory}/src" if _has_src(directory) else directory)


def _has_src(directory: str) -> bool:
    """Whether the modules are in `src`. That directory may instead be a package, or hold only non-Python code."""
    has_modules = next(Path(directory, "src").rglob("*.py"), None) is not None
    return has_modules and not os.path.exists(f"{directory}/src/__init__.py")


def _installed_version(name: str, directory: str) -> str:
    """Only the build backend can compute a dynamic version. It did so when the project was installed here."""
    path = [*glob.glob(f"{glob.escape(workspace_of(directory))}/.venv/lib/*/site-packages"), *sys.path]
    for found in importlib.metadata.distributions(name=name, path=path):
        if f'"{Path(directory).resolve().as_uri()}"' in (found.read_text("direct_url.json") or ""):
            return found.version
    return UNKNOWN_VERSION
