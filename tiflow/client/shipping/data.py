"""Encodes arguments and signals as data, for senders that may send no pickles. See `json_arguments.Data`.

A value either arrives unchanged, or is refused here. To make sure of that, the sender decodes any value that
could change as the worker will, and compares the copy with the original.
"""

import dataclasses
import json
import math
from collections import defaultdict, deque
from collections.abc import Callable, Mapping, Sequence
from copy import deepcopy
from datetime import UTC, date, datetime, time, timedelta, tzinfo
from decimal import Decimal
from enum import Enum
from logging import Logger
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
from msgspec import msgpack, to_builtins

from tiflow.base.counting import (
    DATA_VALUES_MAX,
    DEPTH_MAX,
    TOO_DEEP,
    VALUES_MAX,
    has_more_values,
    has_too_many_values,
    is_too_deep,
)
from tiflow.errors import InvalidArgument
from tiflow.python import calls
from tiflow.python.encoding import JSON, json_item, json_text_of, plain_arguments
from tiflow.python.json_copy import with_named_floats
from tiflow.python.signatures import constructor_of
from tiflow.rpc.api.arguments import DATA_ARGUMENTS_BYTES_MAX
from tiflow.spec.deployed.json_arguments import load_data, parse_json
from tiflow.spec.deployed.model_fields import FOLDED, UNSET, can_vary, fields_in, is_model, is_tag, parts_of
from tiflow.spec.failures import describe
from tiflow.spec.model import INLINE_BYTES_MAX

_TAGS = {bytes: "$bytes", date: "$date", timedelta: "$timedelta", Decimal: "$decimal", UUID: "$uuid"}
_REMEDY = (
    "pass None, a bool, a number, a string, bytes, a date or time, a Decimal, a UUID, an enum, a dataclass, a "
    "pydantic model, or lists, tuples, sets and dicts of these"
)
#: the factories whose value is the same at any time and in any process
_CONSTANT_FACTORIES = (list, dict, set, frozenset, tuple, str, bytes, int, float, bool)
_decode_exactly = msgspec.json.Decoder(float_hook=msgspec.Raw).decode  #: numbers keep their digits


def arguments_item(args: Sequence[Any], kwargs: Mapping[str, Any], prefix: str = "") -> msgpack.Ext:
    """Return the item of a call. Raises InvalidArgument, whose message begins with `prefix`."""
    item = plain_arguments(args, dict(kwargs))
    if item is None:
        positional = [_checked(value, f"{prefix}args[{at}]") for at, value in enumerate(args)]
        named = {key: _checked(value, f"{prefix}{key}") for key, value in kwargs.items()}
        item = json_item(_text([positional, named, "data"], f"{prefix}arguments"))
    _check_size(f"{prefix}arguments", memoryview(item.data).nbytes)
    if item.code != JSON and has_more_values(bytes(item.data), DATA_VALUES_MAX):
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
    if size_bytes > DATA_ARGUMENTS_BYTES_MAX:
        raise InvalidArgument(
            f"{key}: can have at most {DATA_ARGUMENTS_BYTES_MAX >> 20} MiB as data, got {size_bytes:,} bytes; store "
            "large values elsewhere and pass their id, split a map, or use the role submitter instead of caller"
        )


def signal_as_data(encoded: bytes) -> bytes:
    """Convert the value of a signal that this process has pickled. Raises InvalidArgument."""
    data = msgpack.encode(json_item(_text(_checked(calls.decode(encoded), "value"), "value")))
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
    return InvalidArgument(f"{key}: can have at most {DATA_VALUES_MAX} values as data; store them, and pass their id")


def _checked(value: Any, path: str) -> object:
    """Return the form of a value in JSON. Raises InvalidArgument unless that form decodes to the same value."""
    try:
        return _compared(_Tagger(sends_defaults=False), value, path)
    except InvalidArgument:  # a union may need the defaults of a model to recognize its class
        return _compared(_Tagger(sends_defaults=True), value, path)


def _compared(tagger: "_Tagger", value: Any, path: str) -> object:
    tagged = tagger.tagged(value, path, 0)
    if tagger.is_exact:
        return tagged
    parsed = parse_json(_text(tagged, path))
    try:
        copy = load_data(parsed, path, tagger.constructors)
    except InvalidArgument as error:
        raise _changed(value, path, str(error)) from None
    difference = _difference(value, copy, path)
    if difference:
        raise _changed(value, path, difference)
    return tagged


def _changed(value: object, path: str, reason: str) -> InvalidArgument:
    return InvalidArgument(
        f"{path}: this {type(value).__qualname__} would not arrive unchanged as data ({reason[:300]}); pass an id "
        "or simpler values instead"
    )


class _Tagger:
    """Converts a value to the forms of `json_arguments.Data`, and collects the constructors of its classes."""

    def __init__(self, *, sends_defaults: bool) -> None:
        self._sends_defaults = sends_defaults  #: whether models include all unset fields that a worker can unset
        self.constructors: dict[str, Callable[[Any], Any]] = {}
        self.is_exact = True  #: whether all values so far are of a kind that cannot change, and so need no comparison

    def tagged(self, value: Any, path: str, depth: int) -> object:
        """Types must match exactly, because a subclass would arrive as its base class."""
        kind = type(value)
        if depth > DEPTH_MAX:
            raise InvalidArgument(f"{path[:80]}: contains itself, or {TOO_DEEP}")
        if kind is str and not value.isascii():  # JSON joins two surrogates into one character
            self.is_exact = False
        if value is None or kind in (bool, int, str):
            return value
        if kind is float:
            return value if math.isfinite(value) else {"$float": with_named_floats(value)}
        if kind in _TAGS:
            return {_TAGS[kind]: to_builtins(value)}
        if kind in (datetime, time):
            if value.tzinfo is not None and value.tzinfo is not UTC:
                self.is_exact = False
            return _tagged_time(value)
        if kind in (list, tuple, set, frozenset):
            return self._array(value, path, depth)
        if kind is dict:
            return self._dict(value, path, depth)
        if isinstance(value, Enum):
            return {"$enum": [self._name_of(kind), json.loads(json.dumps(value.value, default=str))]}
        if is_model(value):
            return self._model(value, path)
        if dataclasses.is_dataclass(kind):
            _check_factories(value, path)
            names = [field.name for field in dataclasses.fields(kind) if field.init]
        elif isinstance(value, tuple) and hasattr(kind, "_fields"):
            names = kind._fields
        else:
            raise InvalidArgument(f"{path}: the type {kind.__qualname__} cannot be sent as data; {_REMEDY}")
        fields = {name: self.tagged(getattr(value, name), f"{path}.{name}", depth + 1) for name in names}
        return {"$dataclass": [self._name_of(kind), fields]}

    def _array(self, value: Any, path: str, depth: int) -> object:
        parts = [self.tagged(part, f"{path}[{at}]", depth + 1) for at, part in enumerate(value)]
        if type(value) is list:
            return parts
        if type(value) is not tuple:  # a repeated start must have the same text, even in another process
            parts.sort(key=lambda part: _text(part, path))
        return {f"${type(value).__name__}": parts}

    def _dict(self, value: dict[Any, Any], path: str, depth: int) -> object:
        pairs: list[tuple[Any, object]] = []
        for key, part in value.items():
            if type(key) is not str and not isinstance(key, Enum):
                raise InvalidArgument(
                    f"{path}: a dict with keys of the type {type(key).__qualname__} cannot be sent as data; use "
                    "strings or enums as keys, or a list of pairs"
                )
            pairs.append((self.tagged(key, path, depth), self.tagged(part, f"{path}.{key!s:.80}", depth + 1)))
        if any(type(key) is not str for key in value):
            return {"$pairs": {json.dumps(key): part for key, part in pairs}}  # `json_digest` sorts an object's keys
        looks_tagged = len(pairs) == 1 and pairs[0][0].startswith("$")
        return {"$dict": dict(pairs)} if looks_tagged else dict(pairs)

    def _model(self, value: Any, path: str) -> object:
        name = self._name_of(type(value))
        try:
            tree = self._tree_of(value, path)
            text = _json_of(value, tree)
        except InvalidArgument:
            raise
        except Exception as error:  # whatever the user's serializers raise
            raise _changed(value, path, describe(error)) from error
        if tree:
            return {"$partial": [name, text, tree]}
        return {"$model": [name, text]}

    def _tree_of(self, value: Any, path: str) -> dict[str, Any]:
        """Return the tree of the folds, and of the unset fields whose values must be sent. See `model_fields`."""
        _check_factories(value, path)
        if isinstance(value, set | frozenset) and any(self._tree_of(part, path) for part in value):
            raise _changed(value, path, "its models have unset default_factory fields, which a set cannot keep")
        tree: dict[str, Any] = {}
        for key, part in parts_of(value).items():
            if is_model(value) and key not in value.model_fields_set:
                if self._omits(type(value).model_fields[key], part):
                    continue
                tree.setdefault(UNSET, []).append(key)
            if isinstance(part, datetime | time) and part.fold and hasattr(value, "__dict__"):
                tree.setdefault(FOLDED, []).append(key)
            inner = self._tree_of(part, f"{path}.{key}")
            if inner:
                tree[key] = inner
        return tree

    def _omits(self, field: Any, value: object) -> bool:
        """Return whether the JSON omits an unset field, because validation gives it this value again."""
        if not can_vary(field):
            return not (self._sends_defaults and is_tag(field))
        if self._sends_defaults:
            return False
        if field.default_factory in _CONSTANT_FACTORIES:
            return not _difference(value, field.default_factory(), "")
        return field.default_factory is None and not _difference(value, field.default, "")

    def _name_of(self, kind: type) -> str:
        name = f"{kind.__module__}:{kind.__qualname__}"
        self.is_exact = False
        if name not in self.constructors:
            self.constructors[name] = constructor_of(kind)
        return name


def _tagged_time(value: datetime | time) -> object:
    text = value.isoformat()
    if isinstance(value, datetime) and isinstance(value.tzinfo, ZoneInfo) and value.tzinfo.key:
        before, after = (value.replace(fold=fold).utcoffset() or timedelta() for fold in (0, 1))
        if before < after or (value.fold and before == after):  # a conversion would change the hour or the fold
            return {"$clock": [text, value.fold, value.tzinfo.key]}
        return {"$zoned": [value.tzinfo.key, text]}
    if value.fold:
        return {"$clock": [text, 1, ""]}
    return {f"${type(value).__name__}": text}


def _json_of(model: Any, tree: dict[str, Any]) -> str:
    """Return the JSON of the fields that are set, and of the unset fields in the tree."""
    if tree:
        model = deepcopy(model)
        for owner, name in fields_in(model, tree, UNSET):
            owner.model_fields_set.add(name)
    text = model.model_dump_json(by_alias=True, round_trip=True, exclude_unset=True, warnings=False)
    return msgspec.json.encode(_with_sorted_sets(model, _decode_exactly(text))).decode()


def _with_sorted_sets(value: Any, dumped: Any) -> Any:
    """Return the parsed JSON of a value with its sets sorted, so that another process can repeat a start."""
    if getattr(value, "__pydantic_root_model__", False):
        return _with_sorted_sets(value.root, dumped)
    if type(dumped) is list and isinstance(value, list | tuple | deque | set | frozenset):
        elements = [*map(_with_sorted_sets, value, dumped), *dumped[len(value) :]]
        return sorted(elements, key=msgspec.json.encode) if isinstance(value, set | frozenset) else elements
    if type(dumped) is not dict:
        return dumped
    parts = dict(zip(dumped, value.values(), strict=False)) if isinstance(value, dict) else parts_of(value)
    for name, field in getattr(type(value), "__pydantic_fields__", {}).items():
        if field.serialization_alias:
            parts[field.serialization_alias] = getattr(value, name, None)
    return {key: _with_sorted_sets(parts.get(key), part) for key, part in dumped.items()}


def _check_factories(value: Any, path: str) -> None:
    """Refuse an attribute that is not sent, and that a factory makes again. The copy in this process may have the
    same value, as with `date.today`, but the worker's copy need not. Loggers, zeros and empty values are exempt."""
    unsent: dict[str, Any] = {}
    if is_model(value):
        unsent = {name: field for name, field in type(value).model_fields.items() if field.exclude}
        unsent |= value.__private_attributes__
    elif dataclasses.is_dataclass(type(value)):
        unsent = {field.name: field for field in dataclasses.fields(value) if not field.init}
    for name, field in unsent.items():
        if field.default_factory in (None, dataclasses.MISSING, *_CONSTANT_FACTORIES):
            continue
        part = getattr(value, name, None)
        is_empty = part is None or (isinstance(part, (*_CONSTANT_FACTORIES, deque)) and not part)
        if not is_empty and not isinstance(part, Logger):
            raise _changed(value, path, f"{name} is not sent, and its default_factory may make another value")


# ---- comparing


def _difference(one: Any, other: Any, path: str) -> str:
    """Describe the first difference between two values, or return "". Unlike `==`, this tells 1 from 1.0 and from
    True, at any depth. The description has no values, because they may be secrets."""
    if one is other:
        return ""
    if type(one) is not type(other):
        return f"{path} would have the type {type(other).__qualname__}"
    if isinstance(one, datetime | time):
        is_same = _clock_of(one) == _clock_of(other)
        return "" if is_same else f"{path} would lose its time zone or its value; convert it to UTC"
    if is_model(one) and one.model_fields_set != other.model_fields_set:
        names = ", ".join(sorted(one.model_fields_set ^ other.model_fields_set))
        return f"{path} would not keep which of these fields are set: {names}"
    if isinstance(one, dict) and _difference(list(one), list(other), path):
        return f"{path} would have other keys"

    parts, other_parts = _state_of(one), _state_of(other)
    if parts is None or other_parts is None:
        is_same = repr(one) == repr(other) if isinstance(one, float | Decimal) else one == other
        return "" if is_same else f"{path} would have another value"
    if parts.keys() != other_parts.keys():
        return f"{path} would have other attributes or elements"
    for key, part in parts.items():
        difference = _difference(part, other_parts[key], f"{path}.{key}")
        if difference:
            return difference
    return ""


def _state_of(value: Any) -> dict[Any, Any] | None:
    """Return everything that a container or an object holds, or None if it must be compared as a whole."""
    state: dict[Any, Any]
    if is_model(value) or dataclasses.is_dataclass(type(value)) or isinstance(value, list | tuple | deque):
        state = parts_of(value)
    elif isinstance(value, dict):
        state = dict(value)
    elif isinstance(value, set | frozenset):
        state = dict(enumerate(sorted(value, key=_order_in_set)))
    else:
        return None
    if isinstance(value, deque):
        state["maxlen"] = value.maxlen
    if isinstance(value, defaultdict):
        return {"items": state, "default_factory": value.default_factory}
    for name, part in getattr(value, "__dict__", {}).items():
        is_cached = type(getattr(type(value), name, None)).__name__ == "cached_property"  # Django has its own class
        if not is_cached and name != "__orig_class__":
            state[name] = part
    if is_model(value):
        state |= {"model_extra": value.model_extra, **(value.__pydantic_private__ or {})}
    return state


def _order_in_set(value: object) -> tuple[int, str]:
    return hash(value), repr(value)  # -1 and -2 have the same hash


def _clock_of(value: datetime | time) -> tuple[object, ...]:
    """Include what `==` ignores. Equal times give different sums in zones whose offsets change."""
    zone = value.tzinfo
    if zone is None or _is_fixed(zone):
        return value.isoformat(), value.fold
    return value.isoformat(), value.fold, getattr(zone, "key", None) or id(zone)


def _is_fixed(zone: tzinfo) -> bool:
    """Most zones with rules have no offset without a date, but some then return their offset in winter."""
    if type(zone).__name__ == "tzlocal":  # dateutil's zone of this machine, whose rules differ between machines
        return True
    offset = zone.utcoffset(None)
    return offset is not None and all(zone.utcoffset(datetime(2030, month, 1)) == offset for month in (1, 7))
