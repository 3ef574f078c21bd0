"""The user's modules in a worker process: where they are imported from, and whether they are still the right ones.

A job may bring the sources of modules (`tiflow.python.code`). All other modules come from the files of this machine.
A process never unloads a module of the user. If a task needs another version of one, a new process runs the task.
"""

import importlib
import os
import sys
from contextlib import suppress
from importlib.machinery import PathFinder
from itertools import takewhile
from pathlib import Path
from typing import NamedTuple

from tiflow.python import code
from tiflow.python.pickling import versions
from tiflow.spec.model import Program


class _Imported(NamedTuple):
    file: str
    source: bytes
    #: state of the file when it contained `source` or did not exist; None if its content was different
    file_state: tuple[int, ...] | None


class _CacheInvalidator:
    """A finder that finds nothing. It makes the other finders read their directories again before the next import,
    so that a job that imports nothing new does not pay for that."""

    def __init__(self) -> None:
        self.is_due = False

    def find_spec(self, name: str, path: object = None, target: object = None) -> None:
        if self.is_due:
            self.is_due = False
            importlib.invalidate_caches()


class Modules:
    """Puts the directories of a program on sys.path. All tasks of a worker process have the same directories."""

    def __init__(
        self,
        path: tuple[str, ...],
        program: Program,
        python_path: str,
        *,
        has_packages: bool,
        has_copy: bool = False,
        is_copy_shared: bool = False,
    ) -> None:
        """`python_path` is the job's own PYTHONPATH, which this interpreter could not read at its start. `has_copy`
        means that the process has a copy of `working_dir`."""
        #: Whether all modules are in that copy, so that their files need no check here. `SentDirectory` watches a
        #: private copy, and a change in a shared copy is no reason to replace a process.
        self.are_private = has_copy and not any(os.path.isabs(part) or ".." in part for part in path)
        self._ignores_files = self.are_private and is_copy_shared
        self._directories = list(map(os.path.abspath, path))  # relative ones are in the copy of `working_dir`
        self._imported: dict[str, _Imported] = {}
        self._module_count = 0
        own = list(takewhile(lambda part: part not in sys.path, self._directories))
        self._pinned: set[str] = set()  #: packages that come from `packages`, although the program has them, too
        more = [os.path.abspath(part) for part in python_path.split(os.pathsep) if part]
        if has_packages:
            # the user has installed other versions into these directories, for example with `pip install --target`
            installed = [part for part in self._directories if _has_distributions(part)]
            self._pinned = {
                name for name in _names_in(installed) if name.isidentifier() and PathFinder.find_spec(name)
            }
            sys.path[1:1] = [part for part in self._directories if part not in installed] + more  # after the stub
            sys.path += installed
        else:
            sys.path[:0] = self._directories + more
            if program.python == versions.PYTHON:
                sys.path += [part for part in program.installed if part not in sys.path]
        for name in shadowed(own):
            del sys.modules[name]
        self._preloaded = set(sys.modules)
        self._finder = code.Finder(self._directories)
        self._invalidator = _CacheInvalidator()
        sys.meta_path[:0] = [self._invalidator, self._finder]

    def expect_new_files(self) -> None:
        """Let later imports find the files that were created since the last import."""
        self._invalidator.is_due = True

    def use(self, sources: code.Sources) -> None:
        """Import these modules from their sources from now on, and all others from their files."""
        if self._pinned:
            sources = {name: source for name, source in sources.items() if name.partition(".")[0] not in self._pinned}
        self._finder.sources = sources
        for name in self._preloaded.intersection(sources):  # the user's module may shadow a preloaded one
            self._preloaded.remove(name)
            sys.modules.pop(name, None)

    def note_imports(self) -> None:
        """Record the versions of new modules. Call this soon after an import, because the file may be edited."""
        if self._module_count == len(sys.modules):
            return
        self._module_count = len(sys.modules)
        for name, (file, spec) in code.own_modules(
            self._directories, self._preloaded | self._imported.keys()
        ).items():
            with suppress(OSError):  # the file has been removed
                self._imported[name] = _version_of(file, spec)

    def own_names(self) -> list[str]:
        """Return the names of the modules that were imported from the directories of the program."""
        self.note_imports()
        return list(self._imported)

    def are_current(self, sources: code.Sources) -> bool:
        """Return whether a new process with these sources would import the same code as this one has."""
        self.note_imports()
        for name, imported in self._imported.items():
            if name in sources:
                if sources[name][1] != imported.source:
                    return False
            elif not self._ignores_files and _state_of(imported.file) != imported.file_state:
                return False
        return True


def _version_of(file: str, spec: object) -> _Imported:
    state, source = _state_of(file), code.source_of(file, spec)
    if state and Path(file).read_bytes() != source:
        return _Imported(file, source, None)
    return _Imported(file, source, state)


def _state_of(file: str) -> tuple[int, ...]:
    try:
        status = os.stat(file)
    except OSError:
        return ()
    return status.st_ino, status.st_size, status.st_mtime_ns


def shadowed(own: list[str]) -> list[str]:
    """Return the modules that tiflow has imported and that the job's `own` directories have under the same names.
    They are unloaded so that the job imports its own modules, as in a new interpreter."""
    packages = {name for name in _names_in(own) if name in sys.modules and _is_replaceable(name, own)}
    return [name for name in list(sys.modules) if name.partition(".")[0] in packages] if packages else []


def _names_in(directories: list[str]) -> set[str]:
    """Return the names under which the entries of directories could be imported."""
    found = set()
    for directory in directories:
        with suppress(OSError):
            found |= {entry.removesuffix(".py") for entry in os.listdir(directory)}
    return found


def _has_distributions(directory: str) -> bool:
    return any(name.endswith(".dist-info") for name in _names_in([directory]))


def _is_replaceable(name: str, own: list[str]) -> bool:
    origin = getattr(getattr(sys.modules.get(name), "__spec__", None), "origin", None)
    if name == "tiflow" or origin in (None, "built-in", "frozen"):  # every interpreter has the last two
        return False
    files = [f"{part}/{name}{rest}" for part in own for rest in (".py", "/__init__.py")]
    return origin not in files and any(map(os.path.isfile, files))
