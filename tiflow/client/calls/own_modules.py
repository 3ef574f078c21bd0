"""Notices when a module of the user is edited, so that a pool does not mix results of the old and the new code."""

import logging
import os
import sys
from types import ModuleType

from tiflow.spec.paths import NOWHERE, for_client, with_slashes


class OwnModules:
    """The modules that this process has imported from `directories`, or from the `working_dir` that was sent."""

    def __init__(self, directories: tuple[str, ...], working_dir: str = "") -> None:
        self._directories = directories
        working_dir = for_client(working_dir)
        self._sent = (working_dir + os.sep, os.path.realpath(working_dir) + os.sep) if working_dir else ()
        self._seen: set[str] = set()
        self._modified_ns: dict[str, int] = {}  #: by file
        self._edits = 0
        if working_dir:
            self._add_new()

    def path(self) -> tuple[str, ...]:
        """Return the import path for the next calls. Executors share a worker process only between calls with the
        same path, so after an edit it ends with a new directory, which cannot exist."""
        now = {file: _modified_ns(file) for file in self._modified_ns}
        if now != self._modified_ns:
            self._note_edits([file for file in now if now[file] != self._modified_ns[file]])
        self._modified_ns = now
        if len(self._seen) != len(sys.modules):
            self._add_new()
        return (*self._directories, f"{NOWHERE}/edit-{self._edits}") if self._edits else self._directories

    def _note_edits(self, files: list[str]) -> None:
        sent = [file for file in files if file.startswith(self._sent)]
        self._edits += len(sent) < len(files)
        if sent:
            logging.getLogger(__name__).warning(
                "%s has changed, but this pool keeps working_dir as it was at its start; open a new pool", sent[0]
            )

    def _add_new(self) -> None:
        modules = sys.modules.copy()
        for name in modules.keys() - self._seen:
            package, module = name.partition(".")[0], modules[name]
            if package != "tiflow" and issubclass(type(module), ModuleType):
                file = object.__getattribute__(module, "__dict__").get("__file__")  # does not load a lazy module
                if isinstance(file, str) and self._is_own(file, package):
                    self._modified_ns[file] = _modified_ns(file)
        self._seen = set(modules)

    def _is_own(self, file: str, package: str) -> bool:
        if file.startswith(self._sent):
            return "/site-packages/" not in with_slashes(file)  # a virtual environment in the project
        return file.startswith(tuple(f"{one}/{package}" for one in self._directories))


def _modified_ns(file: str) -> int:
    try:
        return os.stat(file).st_mtime_ns
    except OSError:
        return 0
