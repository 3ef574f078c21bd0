"""Encodes arguments and signals as data, for senders that may send no pickles. See `json_arguments.Data`.

A value either arrives with the type that it has here, or is refused here.
"""

import dataclasses
import json
import math
from collections.abc import Mapping, Sequence
from copy import deepcopy
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

from msgspec import msgpack, to_builtins

from tiflow.base.counting import DEPTH_MAX, TOO_DEEP, VALUES_MAX, has_more_values, has_too_many_values, is_too_deep
from tiflow.errors import InvalidArgument
from tiflow.python import calls
from tiflow.python.encoding import JSON, json_item, json_text_of, plain_arguments
from tiflow.python.json_copy import with_named_floats
from tiflow.python.signatures import pydantic_model
from tiflow.rpc.api.arguments import JSON_ARGUMENTS_BYTES_MAX
from tiflow.spec.deployed.json_arguments import parse_json
from tiflow.spec.failures import describe
from tiflow.spec.model import INLINE_BYTES_MAX

_TAGS = {bytes: "$bytes", date: "$date", timedelta: "$timedelta", Decimal: "$decimal", UUID: "$uuid"}
_REMEDY = (
    "pass None, a bool, a number, a string, bytes, a date or time, a Decimal, a UUID, a dataclass, a pydantic model, "
    "or lists and dicts of these"
)


def arguments_item(args: Sequence[Any], kwargs: Mapping[str, Any], prefix: str = "") -> msgpack.Ext:
    """Return the item of a call. Raises InvalidArgument, whose message begins with `prefix`."""
    item = plain_arguments(args, dict(kwargs))  # executors of release 0.2 can run such calls too
    if item is None:
        positional = [_tagged(value, f"{prefix}args[{at}]") for at, value in enumerate(args)]
        named = {key: _tagged(value, f"{prefix}{key}") for key, value in kwargs.items()}
        item = json_item(_text([positional, named, "data"], f"{prefix}arguments"))
    _check_size(f"{prefix}arguments", memoryview(item.data).nbytes)
    if item.code != JSON and has_more_values(bytes(item.data)):
        raise _too_many_values(f"{prefix}arguments")
    return item


def text_of(item: msgpack.Ext) -> bytes:
    """Return the JSON in an item that is not plain."""
    text = json_text_of(item)
    assert isinstance(text, bytes)
    return text


def check_map(count: int, size_bytes: int) -> None:
    """Raise InvalidArgument if a map with this many items of this total size is too large."""
    if count > VALUES_MAX:
        raise InvalidArgument(f"items: can be at most {VALUES_MAX} as data; split the map, or start it from a task")
    _check_size("items", size_bytes)


def _check_size(key: str, size_bytes: int) -> None:
    if size_bytes > JSON_ARGUMENTS_BYTES_MAX:
        raise InvalidArgument(
            f"{key}: can have at most {JSON_ARGUMENTS_BYTES_MAX >> 20} MiB as data, got {size_bytes:,} bytes; store "
            "large values elsewhere and pass their id, split a map, or use the role submitter instead of caller"
        )


def signal_as_data(encoded: bytes) -> bytes:
    """Convert the value of a signal that this process has pickled. Raises InvalidArgument."""
    data = msgpack.encode(json_item(_text(_tagged(calls.decode(encoded), "value"), "value")))
    if len(data) > INLINE_BYTES_MAX:
        raise InvalidArgument(f"value: must have at most {INLINE_BYTES_MAX} bytes, got {len(data)}; send a URL")
    return data


def _text(tagged: object, key: str) -> bytes:
    try:
        text = json.dumps(tagged, separators=(",", ":")).encode()
    except ValueError:
        raise InvalidArgument(f"{key}: has an integer with too many digits; pass it as bytes") from None
    if is_too_deep(text):
        raise InvalidArgument(f"{key}: {TOO_DEEP}")
    if has_too_many_values(text):
        raise _too_many_values(key)
    return text


def _too_many_values(key: str) -> InvalidArgument:
    return InvalidArgument(f"{key}: can have at most {VALUES_MAX} values as data; store them, and pass their id")


def _tagged(value: Any, path: str, depth: int = 0) -> object:
    """Types must match exactly, because a subclass would arrive as its base class."""
    kind = type(value)
    if depth > DEPTH_MAX:
        raise InvalidArgument(f"{path[:80]}: contains itself, or {TOO_DEEP}")
    if value is None or kind in (bool, int, str):
        return value
    if kind is float:
        return value if math.isfinite(value) else {"$float": with_named_floats(value)}
    if kind in _TAGS:
        return {_TAGS[kind]: to_builtins(value)}
    if kind in (datetime, time):
        return _tagged_time(value, path)
    if kind is list:
        return [_tagged(part, f"{path}[{at}]", depth + 1) for at, part in enumerate(value)]
    if kind is dict:
        entries = _entries(value, path, depth)
        looks_tagged = len(entries) == 1 and next(iter(entries)).startswith("$")
        return {"$dict": entries} if looks_tagged else entries
    if dataclasses.is_dataclass(kind):
        return {"$dataclass": [_name_of(kind), _dataclass_fields(value, path, depth)]}
    if hasattr(kind, "model_validate_json"):
        return {"$model": [_name_of(kind), _model_json(value, path)]}
    raise InvalidArgument(f"{path}: the type {kind.__qualname__} cannot be sent as data; {_REMEDY}")


def _tagged_time(value: datetime | time, path: str) -> object:
    if isinstance(value, time):
        if value.tzinfo is not None and value.utcoffset() is None:
            raise InvalidArgument(f"{path}: a time of day with a named zone cannot be sent as data; pass a datetime")
        return {"$time": value.isoformat()}
    if isinstance(value.tzinfo, ZoneInfo) and value.tzinfo.key:
        return {"$zoned": [value.tzinfo.key, value.isoformat()]}
    return {"$datetime": value.isoformat()}


def _entries(value: dict[Any, Any], path: str, depth: int) -> dict[str, object]:
    for key in value:
        if type(key) is not str:
            raise InvalidArgument(
                f"{path}: a dict with keys of the type {type(key).__qualname__} cannot be sent as data; use strings "
                "as keys, or a list of pairs"
            )
    return {key: _tagged(part, f"{path}.{key[:80]}", depth + 1) for key, part in value.items()}


def _name_of(kind: type) -> str:
    return f"{kind.__module__}:{kind.__qualname__}"


def _dataclass_fields(value: Any, path: str, depth: int) -> dict[str, object]:
    fields = {field.name: getattr(value, field.name) for field in dataclasses.fields(value) if field.init}
    entries = _entries(fields, path, depth)
    try:
        copy = type(value)(**deepcopy(fields))  # `__post_init__` may change a list in place
    except Exception as error:  # whatever the user's class raises
        raise _changed(value, path, describe(error)) from error
    if not _is_same(value, copy):
        raise _changed(value, path, "its constructor changes or omits a field")
    return entries


def _model_json(value: Any, path: str) -> str:
    try:
        text: str = value.model_dump_json(by_alias=True, round_trip=True, exclude=_unset(value), warnings=False)
        copy = pydantic_model(type(value), parse_json(text.encode()))
    except Exception as error:  # whatever the user's serializers and validators raise
        raise _changed(value, path, describe(error)) from error
    if not _is_same(value, copy):
        raise _changed(value, path, "a field has another type, value or time zone after its JSON is validated")
    return text


def _unset(value: Any) -> dict[Any, Any]:
    """Return pydantic's `exclude` for the fields that have their constant default, so that they stay unset."""
    excluded: dict[Any, Any] = {}
    parts: dict[Any, Any] = {}
    if hasattr(type(value), "model_validate_json"):
        parts = vars(value)
        for name, field in type(value).model_fields.items():
            is_unset = name not in value.model_fields_set
            if is_unset and field.default_factory is None and _is_same(parts.get(name), field.default):
                excluded[name] = True
    elif isinstance(value, list | tuple):
        parts = dict(enumerate(value))
    elif isinstance(value, dict):
        parts = value
    within = {key: _unset(part) for key, part in parts.items()}
    return {key: inner for key, inner in within.items() if inner} | excluded


def _is_same(one: Any, other: Any) -> bool:
    """Unlike `==`, this tells 1 from 1.0 and from True, at any depth."""
    if one is other:
        return True
    if type(one) is not type(other):
        return False
    if isinstance(one, list | tuple):
        return len(one) == len(other) and all(map(_is_same, one, other))
    if isinstance(one, dict):
        return _is_same(list(one.items()), list(other.items()))
    if dataclasses.is_dataclass(one):
        names = [field.name for field in dataclasses.fields(one)]
        return all(_is_same(getattr(one, name, None), getattr(other, name, None)) for name in names)
    if hasattr(type(one), "model_validate_json"):
        return _is_same([dict(one), one.__pydantic_private__], [dict(other), other.__pydantic_private__])
    if isinstance(one, datetime) and _changing_zone(one) != _changing_zone(other):
        return False
    return bool(one == other) or (isinstance(one, float) and math.isnan(one) and math.isnan(other))


def _changing_zone(value: datetime) -> str | None:
    """Return the name of a zone whose offset can change. Equal times give different sums in different zones."""
    if isinstance(value.tzinfo, ZoneInfo) and value.tzinfo.utcoffset(None) is None:
        return value.tzinfo.key
    return None


def _changed(value: object, path: str, reason: str) -> InvalidArgument:
    return InvalidArgument(
        f"{path}: this {type(value).__qualname__} would not arrive unchanged as data ({reason[:300]}); pass its id "
        "or its fields instead"
    )
