"""Reduces objects that must exist only once per process.

A copy of a sentinel such as `dataclasses.MISSING` fails every `is` comparison. A copy of the generator behind
`random.random` draws the same numbers in every process.

Other objects that a script has imported are copied, including the script's changes to them. The client warns if that
is likely to give wrong results, and refuses a global that is a random generator.
"""

import logging
import random
import sys
import warnings
from collections.abc import Container, Mapping, Sequence
from functools import lru_cache
from importlib import import_module
from types import BuiltinMethodType, FunctionType, MethodType, ModuleType
from typing import Any

from tiflow.errors import InvalidArgument
from tiflow.python.pickling.reducers import MAIN_NAMES, Reduced

#: type name → module and name of the process-wide instance of that type
_GENERATORS = {"Random": ("random", "_inst"), "RandomState": ("numpy.random.mtrand", "_rand")}
#: variables that describe the process, so the client's values would be wrong in a worker
_OF_PROCESS = {"environ": "os", "environb": "os", "path": "sys", "modules": "sys"}


def reduce(obj: object) -> Reduced | None:
    """Reduce an object to its name, if it is a default generator, or a sentinel in the module of its class."""
    kind: type = type(obj)
    found = _instances(kind).get(id(obj))
    if found is None or (kind.__name__ not in _GENERATORS and object.__getstate__(obj) is not None):
        return None
    return _import, found[1:]


@lru_cache(maxsize=1_024)
def _instances(kind: type) -> dict[int, tuple[object, str, str]]:
    module, name = _GENERATORS.get(kind.__name__, ("", ""))
    generator = _variables(module).get(name)
    if type(generator) is kind:
        return {id(generator): (generator, module, name)}
    if kind.__module__ in MAIN_NAMES or not _is_plain(kind) or not all(name.startswith("_") for name in dir(kind)):
        return {}
    return {
        id(value): (value, kind.__module__, name)
        for name, value in _variables(kind.__module__).copy().items()
        if type(value) is kind
    }


def _is_plain(kind: type) -> bool:
    """Whether instances hold no data other than attributes, and pickle would copy them."""
    methods = ("__new__", "__reduce__", "__reduce_ex__", "__getstate__")
    return kind is not object and all(getattr(kind, name) is getattr(object, name) for name in methods)


def reduce_by_name(obj: object) -> Reduced | None:
    """Reduce an `object()` to its name in a module, if it has one."""
    found = _find(obj)
    if not found:
        return None
    return _import, found


def reduce_once(obj: object) -> Reduced:
    """Reduce an `object()` that a variable keeps alive, so its id is stable, to one instance per worker process."""
    return _sentinel, (id(obj),)


@lru_cache(maxsize=1_024)
def _find(obj: object) -> tuple[str, str] | None:
    modules = (module for module in list(sys.modules) if module not in MAIN_NAMES)
    found = ((one, name) for one in modules for name, value in _variables(one).copy().items() if value is obj)
    return next(found, None)


def refer_to_process(named: dict[str, Any]) -> None:
    """Replace globals such as `environ` (`from os import environ`) with references to the worker's own objects."""
    for name in named.keys() & _OF_PROCESS.keys():
        if named[name] is _variables(_OF_PROCESS[name]).get(name):
            named[name] = _Reference((_OF_PROCESS[name], name))


class _Reference(tuple[str, str]):
    def __reduce__(self) -> Reduced:
        return _import, tuple(self)


def is_generator(kind: type) -> bool:
    """Whether instances draw random numbers from a state of their own."""
    is_named = kind.__name__ in ("Generator", "RandomState") and kind.__module__.startswith(("numpy.", "torch"))
    return is_named or issubclass(kind, random.Random)


def refuse_generators(used: Mapping[str, Any], generators: Sequence[object], allowed: Container[str]) -> None:
    """Raise InvalidArgument if a global that is not `allowed` is one of the copied generators, or a method of one."""
    for name, value in used.items():
        owner = value.__self__ if type(value) in (MethodType, BuiltinMethodType) else value
        if name not in allowed and any(owner is generator for generator in generators):
            raise InvalidArgument(
                f"each worker process would get a copy of the global {name}, and draw the same random numbers; "
                "create the generator in the function, with a seed from its arguments if the results must repeat"
            )


def warn_of_copies(used: Mapping[str, Any], generators: Sequence[object]) -> None:
    """Warn if copying one of a function's globals, or a random generator anywhere inside the function, is likely to
    give wrong results."""
    problems = []
    for name, value in used.items():
        kind: type = type(value)
        if not _has_identity(kind) or reduce(value):
            continue
        module = _module_of(name, id(value))
        if _functions_use(module, name):
            problems.append(f"the global {name}, but the functions of {module} use their own{advice(name, value)}")
    for generator in generators[:1]:
        kind = type(generator)
        inner = f"a {kind.__module__.partition('.')[0]}.{kind.__name__} inside the function or its globals"
        what = next((f"the global {name}" for name, value in used.items() if value is generator), inner)
        problems.append(f"{what}, so all processes draw the same random numbers; create it in the function")
    for problem in problems:
        warnings.warn(f"each worker process gets a copy of {problem}", RuntimeWarning, stacklevel=1)


def advice(name: str, value: object) -> str:
    """Return advice on how to avoid copying an imported global, or "" if the script defined the global itself."""
    module = _module_of(name, id(value))
    return module and f"; to use the worker's own object, write `import {module}` and `{module}.{name}`"


@lru_cache(maxsize=1_024)
def _has_identity(kind: type) -> bool:
    return issubclass(kind, dict | list | set) or (_is_plain(kind) and not issubclass(kind, logging.Logger))


@lru_cache(maxsize=1_024)
def _module_of(name: str, identity: int) -> str:
    modules = (one for one in (*sys.modules,) if one not in (*MAIN_NAMES, "builtins", _OF_PROCESS.get(name)))
    return next((module for module in modules if id(_variables(module).get(name)) == identity), "")


@lru_cache(maxsize=1_024)
def _functions_use(module: str, name: str) -> bool:
    """Whether a function or method of a module names one of its globals."""
    variables = _variables(module)
    values = list(variables.values())
    values += [one for cls in values if issubclass(type(cls), type) for one in vars(cls).values()]
    return any(
        type(one) is FunctionType and one.__globals__ is variables and name in one.__code__.co_names for one in values
    )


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
