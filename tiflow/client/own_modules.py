"""Notices when a module of the user is edited, so that a pool does not mix results of the old and the new code."""

import os
import sys
from types import ModuleType


class OwnModules:
    """The modules that this process has imported from `directories`."""

    def __init__(self, directories: tuple[str, ...]) -> None:
        self._directories = directories
        self._seen: set[str] = set()
        self._modified_ns: dict[str, int] = {}  #: by file
        self._edits = 0

    def path(self) -> tuple[str, ...]:
        """Return the import path for the next calls. Executors share a worker process only between calls with the
        same path, so after an edit it ends with a new directory, which cannot exist."""
        now = {file: _modified_ns(file) for file in self._modified_ns}
        self._edits += now != self._modified_ns
        self._modified_ns = now
        if len(self._seen) != len(sys.modules):
            self._add_new()
        return (*self._directories, f"{os.devnull}/edit-{self._edits}") if self._edits else self._directories

    def _add_new(self) -> None:
        modules = sys.modules.copy()
        for name in modules.keys() - self._seen:
            package, module = name.partition(".")[0], modules[name]
            if package != "tiflow" and issubclass(type(module), ModuleType):
                file = object.__getattribute__(module, "__dict__").get("__file__")  # does not load a lazy module
                if isinstance(file, str) and file.startswith(tuple(f"{one}/{package}" for one in self._directories)):
                    self._modified_ns[file] = _modified_ns(file)
        self._seen = set(modules)


def _modified_ns(file: str) -> int:
    try:
        return os.stat(file).st_mtime_ns
    except OSError:
        return 0
