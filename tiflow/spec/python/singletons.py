"""Reduces the objects of which a process must have only one.

A copy of a sentinel such as `dataclasses.MISSING` fails each comparison with `is`. A copy of the generator behind
`random.random` draws the same numbers in each call. A copy of what `from module import name` has imported does not
see what the functions of that module do to it.
"""

import pickle
import sys
from contextlib import suppress
from functools import lru_cache
from importlib import import_module
from types import BuiltinFunctionType, FunctionType, ModuleType
from typing import Any

from tiflow.spec.python.reducers import MAIN_NAMES, Reduced

#: name of a type → module and name of its instance that belongs to the process
_GENERATORS = {"Random": ("random", "_inst"), "RandomState": ("numpy.random.mtrand", "_rand")}
#: variables that describe the process, so that those of the client are wrong
_OF_PROCESS = {"environ": "os", "environb": "os", "path": "sys", "modules": "sys"}
_WITHOUT_IDENTITY = (int, float, str, bytes, type(None), type, FunctionType, BuiltinFunctionType, ModuleType)

#: by module and name, the last pickle of the client's object, and whether the module's was equal at its first use
_compared: dict[tuple[str, str], tuple[bytes, bool]] = {}


def reduce(obj: object) -> Reduced | None:
    """Reduce an object to its name, if it is a default generator, or has no state and is in its class's module."""
    kind: type = type(obj)
    found = _instances(kind).get(id(obj))
    return (_import, found[1:]) if found and found[0] is obj else None


@lru_cache(maxsize=1_024)
def _instances(kind: type) -> dict[int, tuple[object, str, str]]:
    module, name = _GENERATORS.get(kind.__name__, ("", ""))
    if type(generator := _variables(module).get(name)) is kind:
        return {id(generator): (generator, module, name)}
    if kind.__module__ in MAIN_NAMES or not _is_plain(kind):
        return {}
    return {
        id(value): (value, kind.__module__, name)
        for name, value in _variables(kind.__module__).copy().items()
        if type(value) is kind and object.__getstate__(value) is None
    }


def _is_plain(kind: type) -> bool:
    """Whether instances have no data but attributes, and pickle would copy them."""
    methods = ("__new__", "__reduce__", "__reduce_ex__", "__getstate__")
    return kind is not object and all(getattr(kind, name) is getattr(object, name) for name in methods)


def reduce_sentinel(obj: object) -> Reduced:
    """Reduce an `object()` to its name in a module, or else to one for each worker process."""
    return (_import, found) if (found := _find(obj)) else (_sentinel, (id(obj),))


@lru_cache(maxsize=1_024)
def _find(obj: object) -> tuple[str, str] | None:
    modules = (module for module in list(sys.modules) if module not in MAIN_NAMES)
    found = ((one, name) for one in modules for name, value in _variables(one).copy().items() if value is obj)
    return next(found, None)


def module_of(name: str, value: object) -> str:
    """Return the module from which the script has imported a global; "" if it is its own."""
    return "" if issubclass(type(value), _WITHOUT_IDENTITY) else _module_of(name, id(value))


@lru_cache(maxsize=1_024)
def _module_of(name: str, identity: int) -> str:
    modules = (one for one in (_OF_PROCESS.get(name, ""), *sys.modules) if one not in (*MAIN_NAMES, "builtins"))
    return next((module for module in modules if id(_variables(module).get(name)) == identity), "")


class Imported:
    """A global that the script has imported. A call gets the object of the module, unless the client has changed its
    own: then it gets a copy with these changes."""

    def __init__(self, module: str, name: str, value: object) -> None:
        self._module, self._name, self._value = module, name, value

    def __reduce__(self) -> Reduced:
        if _OF_PROCESS.get(self._name) == self._module:
            return _import, (self._module, self._name)
        return _original_or, (self._module, self._name, self._value)


def _original_or(module: str, name: str, copy: Any) -> Any:
    with suppress(Exception):  # the module is missing here, or only cloudpickle can pickle the object
        original, state = _import(module, name), pickle.dumps(copy)
        if _compared.get((module, name), (b"",))[0] != state:
            # a copy of both, because loading changes which equal strings are the same object
            _compared[module, name] = state, pickle.dumps(pickle.loads(pickle.dumps(original))) == state
        if _compared[module, name][1]:
            return original
    return copy


def _variables(module: str) -> dict[str, Any]:
    """Return the variables of a module, without loading a lazy one."""
    found = sys.modules.get(module)
    is_module = issubclass(type(found), ModuleType)
    variables: dict[str, Any] = object.__getattribute__(found, "__dict__") if is_module else {}
    return variables


def _import(module: str, name: str) -> Any:
    return getattr(import_module(module), name)


@lru_cache(maxsize=1_024)
def _sentinel(_key: int) -> object:
    return object()
