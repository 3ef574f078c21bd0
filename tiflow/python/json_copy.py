"""Converts Python values to JSON, for readers that load no pickles.

A value is copied completely or not at all. Objects are never replaced by their `repr`, because readers would mistake
it for the value.
"""

import dataclasses
import datetime
import math
from collections import deque
from collections.abc import Iterator
from decimal import Decimal
from enum import Enum
from pathlib import PurePath
from typing import Any
from uuid import UUID

from msgspec import Struct, json, to_builtins

from tiflow.python.encoding import NoJson

PICKLE_BYTES_MAX = 1 << 20  #: larger values get no copy, because the copy counts toward the size limit of a result
BYTES_MAX = 3 << 20
#: A pickle stores a shared part once, but JSON repeats it, so a copy can be exponentially larger. This factor limits
#: the copy's size, and the time to make it, to a multiple of the pickle's size.
GROWTH_MAX = 16
BYTES_MIN = 4 << 10  #: a copy of this size is always allowed

_AS_TEXT = (bytes, bytearray, datetime.date, datetime.time, datetime.timedelta, Decimal, UUID)
_ARRAY_PACKAGES = ("numpy", "torch", "array")  #: their `tolist` keeps all data, whereas pandas drops the index


def of_pickled(value: object, pickle_bytes: int) -> bytes:
    """Return the copy of a value whose pickle has this size. Raises NoJson."""
    if pickle_bytes > PICKLE_BYTES_MAX:
        raise NoJson(f"its pickle has {pickle_bytes} bytes, and the limit for a copy is {PICKLE_BYTES_MAX}")
    converter = _Converter(min(BYTES_MAX, BYTES_MIN + GROWTH_MAX * pickle_bytes))
    try:
        data = json.encode(converter.convert(value))
    except NoJson:
        raise
    except RecursionError:
        raise NoJson("it contains itself, or is nested too deeply") from None
    except Exception as error:  # noqa: BLE001  lone surrogates, properties of the user's classes
        raise NoJson(f"converting it raised {type(error).__name__}") from None
    converter.check(len(data))
    return data


def with_named_floats(value: object) -> Any:
    """Return a plain value with strings in place of NaN and infinities, which JSON encoders would write as null."""
    if isinstance(value, list | tuple):
        return [with_named_floats(part) for part in value]
    if isinstance(value, dict):
        return {key: with_named_floats(part) for key, part in value.items()}
    if isinstance(value, float) and not math.isfinite(value):
        if math.isnan(value):
            return "NaN"
        return "Infinity" if value > 0 else "-Infinity"
    return value


class _Converter:
    """Converts a value to the types of JSON, and stops as soon as the JSON would be too large."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._bytes = 0  #: lower bound of the size so far
        self._model_bytes = 0  #: the same for the contents of pydantic models, before they are serialized

    def check(self, size_bytes: int) -> None:
        if size_bytes > self._bytes_max:
            raise NoJson(f"its JSON would have more than {self._bytes_max} bytes")

    def convert(self, value: Any) -> Any:
        kind = type(value)
        self._bytes += 2
        if kind is str:
            self._bytes += len(value)
        elif kind is int:
            self._bytes += value.bit_length() // 4
        self.check(self._bytes - 1)
        if kind is str or kind is int or kind is bool or value is None:
            return value
        if isinstance(value, float):
            return with_named_floats(float(value))
        if isinstance(value, list | tuple | set | frozenset | deque):
            return [self.convert(part) for part in value]
        if isinstance(value, dict):
            converted = {self._key(key): self.convert(part) for key, part in value.items()}
            if len(converted) < len(value):
                raise NoJson("two keys of a dict are the same in JSON")
            return converted
        return self.convert(self._simpler(value))

    def _key(self, key: object) -> str:
        converted = self.convert(key)
        if isinstance(converted, str):
            return converted
        return repr(tuple(converted)) if isinstance(key, tuple) else json.encode(converted).decode()

    def _simpler(self, value: Any) -> object:
        """Return a value of a more basic type with the same data."""
        if isinstance(value, Enum):
            return value.value
        if isinstance(value, str):
            return "".join(value)
        if isinstance(value, int):
            return int(value)
        if isinstance(value, PurePath):
            return str(value)
        if isinstance(value, datetime.date | datetime.time) and type(value) not in (*_AS_TEXT, datetime.datetime):
            return value.isoformat()  # msgspec refuses subclasses, such as the Timestamp of pandas
        if isinstance(value, _AS_TEXT):
            return to_builtins(value)
        if _is_pydantic(value):
            self._measure(value)
            return value.__pydantic_serializer__.to_python(value, mode="json", by_alias=True, warnings=False)
        if (names := _field_names(value)) is not None:
            return {name: getattr(value, name) for name in names}
        if type(value).__module__.partition(".")[0] in _ARRAY_PACKAGES and hasattr(value, "tolist"):
            self.check(math.prod(max(1, size) for size in getattr(value, "shape", ())))
            is_time = getattr(getattr(value, "dtype", None), "kind", "") in ("M", "m")  # would become bare numbers
            if is_time:
                value = value.astype(str)
            return value.tolist()
        raise NoJson(f"JSON has no equivalent of the type {ascii(type(value).__name__)[1:-1]:.100}")

    def _measure(self, value: Any) -> None:
        """Raise NoJson if a part of a model is too large. Pydantic repeats shared parts without any limit."""
        self._model_bytes += 1
        if isinstance(value, str | bytes | bytearray):
            self._model_bytes += len(value)
        elif isinstance(value, int):
            self._model_bytes += value.bit_length() // 4
        elif isinstance(value, Iterator):
            raise NoJson("it contains an iterator, which may never end")
        self.check(self._model_bytes)
        for part in _parts(value):
            self._measure(part)


def _is_pydantic(value: object) -> bool:
    """Whether the value is a model or a dataclass of pydantic."""
    return "__pydantic_serializer__" in vars(type(value))


def _parts(value: Any) -> Iterator[object]:
    """Yield the values that pydantic serializes as parts of a value."""
    if isinstance(value, list | tuple | set | frozenset | deque):
        yield from value
    elif isinstance(value, dict):
        yield from value.keys()
        yield from value.values()
    elif _is_pydantic(value):
        kind: Any = type(value)
        fields = kind.__pydantic_fields__ if dataclasses.is_dataclass(value) else kind.model_fields
        for name, field in fields.items():
            if not field.exclude:
                yield getattr(value, name, None)
        yield from _parts(getattr(value, "__pydantic_extra__", None))
    else:
        for name in _field_names(value) or ():
            yield getattr(value, name)


def _field_names(value: Any) -> list[str] | None:
    """Return the names of the fields of a record; None for other values."""
    if isinstance(value, Struct):
        return list(value.__struct_fields__)
    if dataclasses.is_dataclass(type(value)):
        return [field.name for field in dataclasses.fields(value)]
    fields = getattr(type(value), "__attrs_attrs__", None)
    return None if fields is None else [field.name for field in fields]
