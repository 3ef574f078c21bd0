"""Values that a step receives besides its arguments: from `functools.partial`, a closure, or a bound method."""

import dis
import inspect
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import fields, is_dataclass
from enum import Enum
from functools import lru_cache, partial
from types import BuiltinFunctionType, CodeType, FunctionType, MethodType, ModuleType
from typing import Any, NamedTuple

from tiflow.python.commands import CommandLine
from tiflow.python.pickling import singletons
from tiflow.python.runner import Function, layers
from tiflow.python.workflows import StepInput
from tiflow.spec.steps import NAME_CHARS_MAX

SCALARS = frozenset({type(None), bool, int, float, complex, str, bytes})
#: modules whose objects are values that never change
_CONSTANT = frozenset({"datetime", "decimal", "fractions", "pathlib", "pathlib._local", "re", "uuid", "zoneinfo"})


class Changeable(NamedTuple):
    """Takes the place of an object that a replay cannot compare."""

    name: str  #: the name of the object's class


class Variable(NamedTuple):
    """A variable in the closure of a function."""

    name: str
    value: Any  #: None if it has no value yet
    is_assigned: bool  #: whether the function assigns it, as with `nonlocal`


def class_name(kind: type) -> str:
    return kind.__name__[:NAME_CHARS_MAX]


def binds_nothing(function: Any) -> bool:
    """Whether a function is neither local nor a wrapper, so that it has no bound values now or later."""
    if type(function) is not FunctionType or function.__closure__ or hasattr(function, "__wrapped__"):
        return False
    return "<" not in function.__qualname__


def bound_values(function: Any) -> list[Any]:
    """Return the bound values that a replay compares. Steps do not get copies of these values, and other jobs may
    share them, as with a client object. So each mutable object is replaced by a `Changeable`."""
    values = bound_arguments(function)
    found = variables(function)
    assigned = {one.name for one in found if one.is_assigned}
    values += [one.value for one in found if one.name not in assigned]
    return list(map(_constant_part, values))


def _constant_part(value: Any) -> object:
    kind = type(value)
    if kind in SCALARS or kind.__module__ in _CONSTANT or isinstance(value, Enum | StepInput | range):
        return value
    if isinstance(value, FunctionType | BuiltinFunctionType | Function | ModuleType | type):
        return value.__name__
    if is_dataclass(kind) and kind.__dataclass_params__.frozen:  # type: ignore[attr-defined]
        value = tuple(getattr(value, field.name, None) for field in fields(kind))
    if isinstance(value, tuple):
        return tuple(map(_constant_part, value))
    if isinstance(value, frozenset):
        return frozenset(map(_constant_part, value))
    return value if singletons.reduce(value) else Changeable(class_name(kind))


def bound_arguments(function: Any) -> list[Any]:
    """Return the arguments of a partial or a command, the object of a method, and a local function's defaults."""
    values: list[Any] = []
    for layer in layers(function):
        if isinstance(layer, partial):
            values += [*layer.args, *layer.keywords.items()]
        elif type(layer) is CommandLine:
            values.append(layer)
        elif type(layer) is MethodType:
            values.append(layer.__self__)
        elif type(layer) is FunctionType and "<" in layer.__qualname__:
            values += layer.__defaults__ or ()
            values += (layer.__kwdefaults__ or {}).values()
    return values


def variables(function: Any) -> list[Variable]:
    """Return the closure of a function and of the helpers in it, without the closures of decorators."""
    functions, found = [function], []
    for one in functions:  # the list grows during the loop
        *_, innermost = layers(one)
        for variable in _closure(innermost):
            found.append(variable)
            if inspect.isfunction(variable.value) and variable.value not in functions:
                functions.append(variable.value)
    return found


def _closure(function: Any) -> Iterator[Variable]:
    for at, cell in enumerate(getattr(function, "__closure__", None) or ()):
        name, value = function.__code__.co_freevars[at], None
        with suppress(ValueError):
            value = cell.cell_contents
        yield Variable(name, value, name in _assigned(function.__code__))


@lru_cache(maxsize=1_024)
def _assigned(code: CodeType) -> frozenset[str]:
    """Return the variables of closures that the code assigns, as with `nonlocal`."""
    own = frozenset(one.argval for one in dis.get_instructions(code) if one.opname == "STORE_DEREF")
    return own.union(*(_assigned(const) for const in code.co_consts if isinstance(const, CodeType)))
