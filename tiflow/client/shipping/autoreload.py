"""Notices when IPython's `%autoreload` has patched a module in place, which does not replace the module's spec.

A module counts as patched when both its file and its contents have changed. An edited file alone is not enough,
because this process runs the old code until the next cell, or for longer if the edit has a syntax error.
"""

import operator
import os
import sys
from collections.abc import Iterator
from types import FunctionType, ModuleType
from typing import Any, NamedTuple

from tiflow.python.runner import Function

EXTENSION = "IPython.extensions.autoreload"  #: no module is patched until this module is loaded


class _Seen(NamedTuple):
    file: str
    modified_ns: int
    contents: list[object]


_seen: dict[str, _Seen] = {}  #: by module name


def watch(name: str, file: str) -> None:
    """Remember the current state of a module."""
    if "IPython" in sys.modules:  # the extension may be loaded later
        _seen[name] = _Seen(file, _modified_ns(file), _contents(name))


def has_patched(name: str) -> bool:
    """Whether a module was patched since `watch`."""
    seen = _seen.get(name)
    if seen is None or EXTENSION not in sys.modules:
        return False
    if _modified_ns(seen.file) == seen.modified_ns:
        return False
    contents = _contents(name)
    return len(contents) != len(seen.contents) or not all(map(operator.is_, contents, seen.contents))


def _modified_ns(file: str) -> int:
    try:
        return os.stat(file).st_mtime_ns
    except OSError:
        return 0


def _contents(name: str) -> list[object]:
    """Return the objects that a patch can replace: the variables of a module and its classes, and their code."""
    found: list[object] = [sys.modules.get(name)]
    expanded = set()
    for value in found:
        if id(value) not in expanded:
            expanded.add(id(value))
            found += _parts(value, name)
    return found


def _parts(value: Any, module: str) -> Iterator[Any]:
    kind = type(value)
    if kind is FunctionType:
        yield from (value.__code__, vars(value).get("__wrapped__"))
    elif issubclass(kind, Function):
        yield value.function
    elif kind is staticmethod or kind is classmethod:
        yield value.__func__
    elif kind is property:
        yield from (value.fget, value.fset, value.fdel)
    elif issubclass(kind, type) and value.__module__ == module:
        yield from list(vars(value).values())
    elif issubclass(kind, ModuleType) and value is sys.modules.get(module):
        yield from list(object.__getattribute__(value, "__dict__").values())  # does not load a lazy module
