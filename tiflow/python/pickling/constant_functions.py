"""Tells whether a function of a script is unchanged, which is much faster than pickling it.

A client must notice each change that the script makes to the globals of a function. Most functions only use
constants, modules and other such functions. A client pickles such a function once, as long as its `FunctionSnapshot`
is current. A function that can reach any other object, such as a list or a class of the script, has no snapshot, so
it is pickled for each call.
"""

import dis
import sys
from datetime import date, timedelta
from functools import lru_cache
from itertools import chain, repeat
from operator import is_
from types import BuiltinFunctionType, CodeType, EllipsisType, FunctionType, GenericAlias, ModuleType, UnionType
from typing import Any

from tiflow.python.pickling.reducers import MAIN_NAMES
from tiflow.python.runner import Function

PARTS_MAX = 500  #: maximum number of objects that a snapshot visits; it must stay much cheaper than pickling

_IMMUTABLE = frozenset({int, float, complex, bool, str, bytes, type(None), EllipsisType, CodeType, date, timedelta})
_OF_FUNCTION = ("__code__", "__defaults__", "__closure__", "__name__", "__qualname__", "__module__", "__doc__")
_DICTS_OF_FUNCTION = ("__dict__", "__kwdefaults__", "__annotations__")
_DICTS_OF_TASK = ("__dict__", "_explicit_options", "_caller_options")
_MISSING = object()


class _NotConstant(Exception):
    """The function can reach an object whose changes a snapshot would miss."""


class FunctionSnapshot:
    """Remembers which object is in each place that the pickle of a function reads.

    Objects are compared by identity, because equal values such as 1 and True have different pickles.
    """

    def __init__(self, function: object) -> None:
        self._main = vars(sys.modules["__main__"])
        self._module_count = len(sys.modules)  #: a pickle names the submodules that have been imported
        self._visited: set[int] = set()
        self._attributes: list[tuple[object, str, object]] = []  #: owner, name and value
        self._entries: list[tuple[dict[str, Any], str, object]] = []  #: namespace, name and value
        self._collections: list[Any] = []  #: lists, and the keys and values of dicts
        self._items: list[object] = []  #: what these collections contain
        self._entry(sys.modules, "__main__")
        self._visit(function)
        self._owners, self._names, attributes = _columns(self._attributes)
        self._namespaces, self._keys, entries = _columns(self._entries)
        self._values = (*attributes, *entries, *self._items)
        self._sizes = list(map(len, self._collections))

    def is_current(self) -> bool:
        """Return whether the function would have the same pickle as when the snapshot was taken."""
        if len(sys.modules) != self._module_count or list(map(len, self._collections)) != self._sizes:
            return False
        attributes = map(getattr, self._owners, self._names)
        entries = map(dict.get, self._namespaces, self._keys, repeat(_MISSING))
        return all(map(is_, chain(attributes, entries, *self._collections), self._values))

    def _is_new(self, value: object) -> bool:
        if id(value) in self._visited:
            return False
        if len(self._visited) >= PARTS_MAX:
            raise _NotConstant
        self._visited.add(id(value))
        return True

    def _visit(self, value: Any) -> None:
        kind = type(value)
        if kind in (list, dict):  # even if it was visited as an option, whose items may be mutable
            raise _NotConstant
        if not self._is_new(value) or kind in _IMMUTABLE or value is type(None):
            return
        if kind in (tuple, frozenset):
            for item in value:
                self._visit(item)
        elif kind in (GenericAlias, UnionType):
            self._visit(getattr(value, "__origin__", None))
            self._visit(value.__args__)
        elif kind is FunctionType and value.__globals__ is self._main:
            self._visit_definition(value, _OF_FUNCTION, _DICTS_OF_FUNCTION)
            for name in global_names(value.__code__):
                self._visit_global(name)
        elif issubclass(kind, Function) and value.__module__ == "__main__":
            self._visit_definition(value, ("_wrapped",), _DICTS_OF_TASK)
        elif self._imported(value) is not value:
            raise _NotConstant

    def _visit_definition(self, definition: Any, constants: tuple[str, ...], dicts: tuple[str, ...]) -> None:
        for name in constants:
            self._visit(self._attribute(definition, name))
        for name in dicts:
            self._visit_collection(self._attribute(definition, name))
        self._entry(self._main, definition.__qualname__)

    def _visit_global(self, name: str) -> None:
        value = self._entry(self._main, name)
        if value is not _MISSING:
            self._visit(value)

    def _visit_collection(self, value: Any) -> None:
        """Visit a part of a definition that may have lists and dicts, such as its options."""
        if type(value) not in (list, dict):
            self._visit(value)
            return
        if len(value) > PARTS_MAX:
            raise _NotConstant
        if not self._is_new(value):
            return
        collections = [value]
        if type(value) is dict:
            collections.append(value.values())
        items = list(chain(*collections))
        self._collections += collections
        self._items += items
        for item in items:
            self._visit_collection(item)

    def _imported(self, value: Any) -> object:
        """Return what an import finds under the name of a module, a function or a class."""
        if type(value) is ModuleType:
            return self._module(value.__name__)
        if issubclass(type(value), FunctionType | BuiltinFunctionType | type | Function):
            return self._entry(vars(self._module(value.__module__)), value.__qualname__)
        raise _NotConstant

    def _module(self, name: str) -> ModuleType:
        module = self._entry(sys.modules, name)
        if name in MAIN_NAMES or type(module) is not ModuleType:
            raise _NotConstant
        return module

    def _attribute(self, owner: object, name: str) -> object:
        value = getattr(owner, name)
        self._attributes.append((owner, name, value))
        return value

    def _entry(self, namespace: dict[str, Any], name: str) -> object:
        value = namespace.get(name, _MISSING)
        self._entries.append((namespace, name, value))
        return value


def snapshot_of(function: object) -> FunctionSnapshot | None:
    """Return a snapshot of a function or a task, or None if it is not constant."""
    try:
        return FunctionSnapshot(function)
    except Exception:  # noqa: BLE001  a metaclass or a lazy annotation may raise anything
        return None


def _columns(rows: list[Any]) -> list[list[Any]]:
    return [[row[column] for row in rows] for column in range(3)]


@lru_cache(maxsize=1_024)
def global_names(code: CodeType) -> frozenset[str]:
    """Return the globals that code, or the code inside it, reads, assigns or deletes."""
    names = {one.argval for one in dis.get_instructions(code) if one.opname.endswith(("_GLOBAL", "LOAD_NAME"))}
    for constant in code.co_consts:
        if type(constant) is CodeType:
            names |= global_names(constant)
    return frozenset(names)
