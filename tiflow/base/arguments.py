"""Checks the types of the arguments of public functions, so that a mistake is reported by name."""

import math
from types import NoneType, UnionType
from typing import Any, Literal, Union, get_args, get_origin

import msgspec
from msgspec import Struct

from tiflow.errors import InvalidArgument

_WORDS = {
    bool: "True or False",
    str: "a string",
    bytes: "bytes",
    int: "a whole number",
    float: "a number",
    list: "a list",
    dict: "a dict",
}


def check_type(name: str, value: object, hint: Any) -> None:
    """Raise InvalidArgument, which names the argument, unless the value has the type."""
    if isinstance(value, float) and not math.isfinite(value):
        raise InvalidArgument(f"{name} = {value!r}: must be a finite number")
    if isinstance(hint, type) and issubclass(hint, Struct):
        if not isinstance(value, hint):
            raise InvalidArgument(f"{name} = {value!r:.80}: must be a {hint.__name__}")
        return
    try:
        msgspec.convert(value, hint)
    except msgspec.ValidationError:
        raise InvalidArgument(f"{name} = {value!r:.80}: {_requirement(value, hint)}") from None


def _requirement(value: object, hint: Any) -> str:
    for member in _members(hint):
        container = _container(member)
        if container is dict and isinstance(value, dict) and not all(isinstance(key, str) for key in value):
            return "each key must be a string"
        if container is dict and isinstance(value, dict):
            return f"each entry must be {_describe(get_args(member)[1])}"
        if container is list and isinstance(value, list | tuple):
            return f"each entry must be {_describe(get_args(member)[0])}"
    expected = _describe(hint)
    if expected == "a list" and isinstance(value, str):
        return f"must be a list, for example [{value!r:.80}]"
    return f"must be {expected}"


def _members(hint: Any) -> tuple[Any, ...]:
    if get_origin(hint) in (Union, UnionType):
        return tuple(member for member in get_args(hint) if member is not NoneType)
    return (hint,)


def _container(hint: Any) -> type | None:
    """Return dict for all mappings, list for all other collections, and None for other types."""
    origin = get_origin(hint)
    if not isinstance(origin, type):
        return None
    if hasattr(origin, "keys"):
        return dict
    return list


def _describe(hint: Any) -> str:
    words = []
    for member in _members(hint):
        if get_origin(member) is Literal:
            words += [f'"{choice}"' for choice in get_args(member)]
        else:
            words.append(_WORDS.get(_container(member) or member, "a dict with known keys"))
    return " or ".join(words)
