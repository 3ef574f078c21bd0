"""Tells the cluster which calls are alike: the `unique` key of a call, and the identity of a script's function."""

import functools
import os
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from types import FunctionType, MethodType
from typing import Any, TypeVar

from msgspec.structs import replace

from tiflow.base.annotations import signature_of
from tiflow.python import running
from tiflow.python.runner import WRAPPERS_MAX, Function, layers, plain_parameter
from tiflow.spec.deployed.call_options import call_keys
from tiflow.spec.deployed.signatures import KEYWORD_ONLY, POSITIONAL_ONLY, VAR_POSITIONAL, Parameter
from tiflow.spec.deployed.unique_keys import DIRECT, FORWARDED, REARRANGED, KeyPattern
from tiflow.spec.idempotency_keys import derive_key
from tiflow.spec.model import Files, Python

F = TypeVar("F", bound=Function)

NEED_IDENTITY = frozenset({"unique", "calls_per_worker"})  #: the options for which the cluster compares functions


def with_filled_key(function: F, args: Sequence[Any], kwargs: Mapping[str, Any], *, is_map: bool = False) -> F:
    """Return a task or a workflow whose `unique` key is complete for one call. Raises InvalidArgument."""
    text = function._explicit_options.get("unique")
    if text is None or "unique" in function._caller_options:
        return function
    pattern = KeyPattern(text, _parameters_of(function, kwargs), passing_of(function))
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


def passing_of(function: object) -> int:
    """Return how positional arguments reach a function through its decorators; see `unique_keys.DIRECT`."""
    passing = DIRECT
    for layer in layers(function):
        if isinstance(layer, Function) or not hasattr(layer, "__wrapped__"):
            continue
        passing = FORWARDED
        with suppress(TypeError, ValueError):  # a built-in wrapper, such as a cache, has no signature of its own
            own = signature_of(layer, follow_wrapped=False).parameters.values()
            names = [one.name for one in own if one.kind < VAR_POSITIONAL]
            if names != list(signature_of(layer).parameters)[: len(names)]:
                return REARRANGED
    return passing


def with_identity(work: Python, function: object, options: Mapping[str, Any]) -> Python:
    """Return the work of a function with `Python.identity`, if its options need one."""
    if NEED_IDENTITY.isdisjoint(options):
        return work
    return replace(work, identity=identity_of(function, with_constants="unique" in options))


def identity_of(function: object, *, with_constants: bool = False) -> str:
    """Return a digest of the names of a function and of the functions that it wraps.

    Unlike a pickle, the digest stays the same when a script is edited or runs again.

    Args:
        with_constants: Whether the constants that a closure or a partial binds count too, so that the functions of
            a factory never receive each other's results. Mutable values and the attributes of objects never count.
    """
    if isinstance(function, Function):
        function = function.function
    if isinstance(function, str):
        return derive_key(ascii([function]))
    found: list[Any] = [function]
    constants: list[object] = []
    for part in found:  # the list grows
        counts_constants = with_constants and isinstance(part, FunctionType | functools.partial)
        for bound in _bound_by(part):
            value = bound.function if isinstance(bound, Function) else bound
            if callable(value) and len(found) < WRAPPERS_MAX and not any(value is known for known in found):
                found.append(value)
            elif counts_constants and not isinstance(value, list):
                constants += call_keys([value])
    return derive_key(ascii([*map(_name_of, found), *constants]))


def _name_of(function: Any) -> str:
    if not hasattr(function, "__qualname__"):
        function = type(function)
    module, name = getattr(function, "__module__", ""), function.__qualname__
    inner = list(layers(function))[-1]  # a decorator may come from another file
    if not isinstance(inner, FunctionType):
        return f"{module}:{name}"
    if name.endswith("<lambda>"):
        name += str(list(inner.__code__.co_positions()))
    return f"{_place_of(module or '', inner.__code__.co_filename)}:{name}"


def _place_of(module: str, file: str) -> str:
    """Return the name of a module in a package, and otherwise its path, because many programs have a main.py."""
    stem = Path(file).stem
    is_cell = stem.startswith("<") or stem.isdigit()  # a notebook renames each edited cell
    if is_cell or "." in module or stem == "__init__":
        return module
    package = getattr(sys.modules["__main__"], "__package__", None)
    if module == "__main__" and package:
        return f"{package}.{stem}"
    return str(_path_at_client(file))


def _path_at_client(file: str) -> Path:
    """Return the path of a source file. A worker returns the path that the file has for the client that sent it."""
    spec = running.task_spec
    if spec is None or not isinstance(spec.work, Python):
        return Path(file).resolve()
    files, copy = spec.files or Files(""), Path(running.working_dir).resolve()
    # The script of a workflow has a name that is relative to the import path.
    candidates = [Path(copy, files.start, directory, file) for directory in spec.work.path or (".",)]
    path = next(filter(os.path.exists, candidates), candidates[0]).resolve()
    if files.working_dir and path.is_relative_to(copy):
        return Path(files.working_dir, path.relative_to(copy)).resolve()
    return path


def _bound_by(function: Any) -> Iterator[Any]:
    """Yield the values among which a callable may keep the callables that it wraps."""
    if isinstance(function, functools.partial):
        yield from (function.func, *function.args, *function.keywords, *function.keywords.values())
    elif isinstance(function, MethodType):
        yield type(function.__self__)
        yield from getattr(function.__self__, "__dict__", {}).values()
    elif not hasattr(function, "__qualname__"):
        yield type(function).__call__
        yield from getattr(function, "__dict__", {}).values()
    elif isinstance(function, FunctionType) and "<" in function.__qualname__:
        yield from function.__defaults__ or ()
        yield from (function.__kwdefaults__ or {}).values()
        for cell in function.__closure__ or ():
            with suppress(ValueError):  # the variable has no value yet
                yield cell.cell_contents
