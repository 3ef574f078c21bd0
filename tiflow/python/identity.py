"""Tells the cluster which calls are alike: the `unique` key of a call, and the identity of a script's function."""

import functools
import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from types import FunctionType, MethodType
from typing import Any, TypeVar

from msgspec.structs import replace

from tiflow.base.annotations import signature_of
from tiflow.python.runner import WRAPPERS_MAX, Function, layers, plain_parameter
from tiflow.spec.deployed.call_options import call_keys
from tiflow.spec.deployed.signatures import KEYWORD_ONLY, POSITIONAL_ONLY, VAR_POSITIONAL, Parameter
from tiflow.spec.deployed.unique_keys import KeyPattern
from tiflow.spec.keys import derive_key
from tiflow.spec.model import Python

F = TypeVar("F", bound=Function)

NEED_IDENTITY = frozenset({"unique", "calls_per_worker"})  #: the options for which the cluster compares functions


def with_filled_key(function: F, args: Sequence[Any], kwargs: Mapping[str, Any], *, is_map: bool = False) -> F:
    """Return a task or a workflow whose `unique` key is complete for one call. Raises InvalidArgument."""
    text = function._explicit_options.get("unique")
    if text is None or "unique" in function._caller_options:
        return function
    pattern = KeyPattern(text, _parameters_of(function, kwargs))
    key = pattern.fill(len(args), tuple(kwargs), call_keys((*args, *kwargs.values())), is_map=is_map)
    if key == text and function._origin is function:
        return function
    return function.options(unique=key)  # type: ignore[attr-defined, no-any-return]


def _parameters_of(function: Function, kwargs: Mapping[str, Any]) -> list[Parameter]:
    if function.is_command:
        return [Parameter("item", POSITIONAL_ONLY)]
    try:
        signature = signature_of(function.function)  # type: ignore[arg-type]
    except (TypeError, ValueError):  # it is built in, or only its name is known, so only keywords have names
        return [Parameter("", VAR_POSITIONAL), *(Parameter(name, KEYWORD_ONLY) for name in kwargs)]
    parameters = []
    for declared in signature.parameters.values():
        (keys,) = call_keys([declared.default])
        parameters.append(replace(plain_parameter(declared), default_key=next(iter(keys), None)))
    return parameters


def with_identity(work: Python, function: object, options: Mapping[str, Any]) -> Python:
    """Return the work of a function with `Python.identity`, if its options need one."""
    if NEED_IDENTITY.isdisjoint(options):
        return work
    return replace(work, identity=identity_of(function, with_values="unique" in options))


def identity_of(function: object, *, with_values: bool = False) -> str:
    """Return a digest of the names of a function and of the functions that it wraps.

    Unlike a pickle, the digest stays the same when a script is edited or runs again.

    Args:
        with_values: Whether the constants that a closure or a partial binds count too.
    """
    if isinstance(function, Function):
        function = function.function
    if isinstance(function, str):
        return derive_key(ascii([function]))
    texts: list[object] = []
    found: list[Any] = [function]
    for part in found:  # the list grows
        texts.append(_name_of(part))
        for bound in _bound_by(part):
            value = bound.function if isinstance(bound, Function) else bound
            if callable(value) and len(found) < WRAPPERS_MAX and not any(value is known for known in found):
                found.append(value)
            elif with_values and not isinstance(value, list):  # a list may change between two calls
                texts += call_keys([value])
    return derive_key(ascii(texts))


def _name_of(function: Any) -> str:
    if not hasattr(function, "__qualname__"):
        function = type(function)
    module, name = getattr(function, "__module__", ""), function.__qualname__
    inner = list(layers(function))[-1]  # a decorator may come from another file
    if not isinstance(inner, FunctionType):
        return f"{module}:{name}"
    code = inner.__code__
    file = os.path.basename(code.co_filename)
    is_cell = file.startswith("<") or file.removesuffix(".py").isdigit()  # a notebook renames each edited cell
    if module == "__main__" and not is_cell:
        module = file
    if name.endswith("<lambda>"):
        name += str(list(code.co_positions()))
    return f"{module}:{name}"


def _bound_by(function: Any) -> Iterator[Any]:
    """Yield the values that distinguish a callable from others with the same name."""
    if isinstance(function, functools.partial):
        yield from (function.func, *function.args, *function.keywords, *function.keywords.values())
    elif isinstance(function, MethodType):
        yield type(function.__self__)
        yield from getattr(function.__self__, "__dict__", {}).values()
    elif not hasattr(function, "__qualname__"):
        yield from getattr(function, "__dict__", {}).values()
    elif isinstance(function, FunctionType) and "<" in function.__qualname__:
        yield from function.__defaults__ or ()
        yield from (function.__kwdefaults__ or {}).values()
        for cell in function.__closure__ or ():
            with suppress(ValueError):  # the variable has no value yet
                yield cell.cell_contents
