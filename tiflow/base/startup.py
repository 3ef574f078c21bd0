"""Helpers that make processes start faster, and with less memory."""

import gc
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import import_module
from types import ModuleType
from typing import Any


@contextmanager
def importing() -> Iterator[None]:
    """Exclude all existing objects, and the modules that the block imports, from garbage collection.

    Modules live as long as the process, but the collector would still scan them during the import and at exit.
    """
    before, enabled = len(sys.modules), gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if len(sys.modules) > before:
            gc.freeze()
        if enabled:
            gc.enable()


def import_without(module: str, optional: str) -> None:
    """Import a module as if a package that it can do without were not installed. That package stays importable."""
    if optional in sys.modules:
        import_module(module)
        return
    sys.modules[optional] = None  # type: ignore[assignment]
    try:
        import_module(module)
    finally:
        del sys.modules[optional]


def if_imported(module: str, name: str) -> Any:
    """Return an attribute of a module without importing the module; None if the attribute does not exist yet.

    A module is in `sys.modules` from the moment when any thread begins to import it, so it may still be empty.
    """
    return getattr(sys.modules.get(module), name, None)


class Deferred:
    """A module that is imported when one of its names is first used. Unlike `importlib.util.LazyLoader` of Python
    3.11, this is thread-safe. Type checkers need the real import under `if TYPE_CHECKING`."""

    def __init__(self, module: str) -> None:
        self._name = module
        self._module: ModuleType | None = None  #: saves the import machinery's calls on each use

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):  # tools that inspect all globals
            raise AttributeError(name)
        if self._module is None:
            self._module = import_module(self._name)
        return getattr(self._module, name)
