"""Converts JSON arguments to the types in a function's type hints.

The leader and the worker run the same conversion. The leader does not have the user's classes, so it only checks
that the arguments fit, and rejects the call if they do not. The worker also calls the constructors. No value is ever
dropped or rounded: a field that the class lacks is an error.
"""

import json
import math
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from hashlib import sha256
from itertools import count
from pathlib import Path
from typing import Any, TypeAlias
from uuid import UUID

import msgspec

from tiflow.base.values import parse_duration_ms, suggest
from tiflow.errors import InvalidArgument
from tiflow.spec.deployed.signatures import VAR_KEYWORD, VAR_POSITIONAL, Hint, Parameter, match_arguments

#: Constructors by `Hint.name`. Each takes the JSON text of a choice, the fields of a record, or the value of a model.
Constructors: TypeAlias = Mapping[str, Callable[[Any], Any]]

#: the scalar types, and how each must be written in JSON
SCALARS: dict[str, tuple[type, str]] = {
    "none": (type(None), "null"),
    "bool": (bool, "true or false"),
    "int": (int, "an integer"),
    "float": (float, "a number"),
    "str": (str, "a string"),
    "bytes": (bytes, "a string in base64"),
    "date": (date, 'a date such as "2026-03-01"'),
    "datetime": (datetime, 'a time such as "2026-03-01T12:00:00Z"'),
    "time": (time, 'a time of day such as "12:00:00"'),
    "timedelta": (timedelta, 'seconds, or a duration such as "90s" or "PT90S"'),
    "decimal": (Decimal, 'a number, or a string such as "19.99"'),
    "uuid": (UUID, "a UUID"),
    "path": (Path, "a path"),
}
_CONTAINERS: dict[str, Callable[[Any], Any]] = {"list": list, "set": set, "frozenset": frozenset, "variadic": tuple}
_SUGGESTIONS_MAX = 5  #: per call; a union discards the errors of the types that do not fit, for each value
_NAMED_FLOATS = ("NaN", "Infinity", "-Infinity")  #: spelled as in results


def parse_json(text: str | bytes) -> Any:
    """Parse JSON. Numbers with a fraction become Decimals, which keep all digits. Raises InvalidArgument."""
    try:
        return json.loads(text, parse_float=Decimal, parse_constant=_refuse_constant, object_pairs_hook=_object)
    except InvalidArgument:
        raise
    except (ValueError, ArithmeticError, RecursionError) as error:
        raise InvalidArgument(f"is not valid JSON: {error}") from None


def _refuse_constant(name: str) -> None:
    raise InvalidArgument(f'has {name}, which is not JSON; write "{name}"')


def _object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    found: dict[str, Any] = {}
    for key, value in pairs:
        if key in found:
            raise InvalidArgument(f"has the key {key[:100]} twice; remove one of them")
        found[key] = value
    return found


class Word(str):
    """An argument from the command line, where strings need no quotes.

    It is parsed as JSON if the type hint accepts the parsed value, and is otherwise kept as typed. For example,
    ``1.10`` is a number for a float parameter, and keeps its zero for a string parameter.
    """

    __slots__ = ()


def parse_arguments(text: bytes) -> tuple[list[Any], dict[str, Any]]:
    """Parse ``[args, kwargs]``, or ``[args, kwargs, "words"]`` for the command line. Raises InvalidArgument."""
    try:
        both = parse_json(text)
    except InvalidArgument as error:
        raise InvalidArgument(f"the text of the arguments {error}") from None
    match both:
        case [list() as args, dict() as kwargs]:
            return args, kwargs
        case [list() as args, dict() as kwargs, "words"]:
            return list(map(Word, args)), {key: Word(word) for key, word in kwargs.items()}
    raise InvalidArgument("args must be an array, and kwargs must be an object")


def json_digest(text: bytes) -> int:
    """Return `Call.digest` for JSON arguments. Spaces and the order of keys do not count. Raises InvalidArgument."""
    try:
        canonical = json.dumps(parse_json(text), sort_keys=True, default=repr)
    except RecursionError:
        return 0
    return int.from_bytes(sha256(canonical.encode()).digest()[:8]) >> 1


def convert_arguments(
    parameters: Sequence[Parameter],
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
    constructors: Constructors | None = None,
) -> tuple[list[Any], dict[str, Any]]:
    """Convert parsed arguments. Without `constructors`, records stay dicts, and enums stay their values.

    Raises:
        InvalidArgument: The arguments do not fit. The message names the argument and the field.
    """
    matched = match_arguments(parameters, len(args), kwargs)
    converted = []
    unknown_fields = count()
    for parameter, (key, value) in zip(matched, (*enumerate(args), *kwargs.items()), strict=True):
        path = parameter.name
        if parameter.kind == VAR_KEYWORD:
            path = str(key)[:100]
        elif parameter.kind == VAR_POSITIONAL:
            path = f"args[{key}]"
        try:
            converter = _Converter(parameter, constructors, unknown_fields)
            if isinstance(value, Word):
                converted.append(converter.convert_word(str(value), parameter.hint, path))
            else:
                converted.append(converter.convert(value, parameter.hint, path))
        except RecursionError:
            raise InvalidArgument(f"{path}: is nested too deeply") from None
    return converted[: len(args)], dict(zip(kwargs, converted[len(args) :], strict=True))


class _Converter:
    """Converts one argument. `path` names the part of the argument for errors."""

    def __init__(
        self, parameter: Parameter, constructors: Constructors | None, unknown_fields: Iterator[int]
    ) -> None:
        self._unknown_fields = unknown_fields  #: counts them in all arguments of the call
        self._records = parameter.records
        self._constructors = constructors
        #: Caches the conversion of each part of the argument to a union. Nested unions would otherwise take
        #: exponential time.
        self._unions: dict[tuple[int, int, str], tuple[Any, Any]] = {}

    def convert(self, value: Any, hint: Hint, path: str) -> Any:
        if hint.kind == "any":
            return _untyped(value, path)
        if hint.kind in SCALARS:
            return _scalar(value, hint.kind, path)
        if hint.kind in _CONTAINERS or hint.kind == "tuple":
            return self._array(value, hint, path)
        if hint.kind == "dict":
            return self._dict(value, hint, path)
        if hint.kind == "union":
            return self._union(value, hint, path)
        if hint.kind == "choice":
            return self._choice(value, hint, path)
        if hint.kind == "record":
            return self._record(value, hint, path)
        if hint.kind == "model":
            return self._construct(hint, value, path)
        raise InvalidArgument(
            f"{path}: its type {hint.name} cannot be created from JSON; change the type hint, or call it from Python"
        )

    def convert_word(self, word: str, hint: Hint, path: str) -> Any:
        """See `Word`."""
        looks_like_json = word.startswith(("{", "[", '"'))
        try:
            value = parse_json(word)
        except InvalidArgument as error:
            if looks_like_json and not any(part.kind == "str" for part in (hint, *hint.parts)):
                raise InvalidArgument(f"{path} = {word[:80]}: {error}; quote it for the shell") from None
            return self.convert(word, hint, path)
        try:
            return self.convert(value, hint, path)
        except InvalidArgument as error:
            try:
                return self.convert(word, hint, path)
            except InvalidArgument:
                raise error from None

    def _array(self, value: Any, hint: Hint, path: str) -> Any:
        if not isinstance(value, list):
            raise _misfit(path, value, "an array")
        if hint.kind == "tuple":
            if len(value) != len(hint.parts):
                raise _misfit(path, value, f"an array of {len(hint.parts)} elements")
            return tuple(self.convert(value[at], part, f"{path}[{at}]") for at, part in enumerate(hint.parts))
        elements = [self.convert(one, hint.parts[0], f"{path}[{at}]") for at, one in enumerate(value)]
        if self._constructors is None:
            return elements  # records are still dicts, which cannot be put into a set
        try:
            return _CONTAINERS[hint.kind](elements)
        except TypeError as error:
            raise InvalidArgument(f"{path}: cannot be a set: {error}") from None

    def _dict(self, value: Any, hint: Hint, path: str) -> dict[Any, Any]:
        if not isinstance(value, dict):
            raise _misfit(path, value, "an object")
        converted = {}
        for text, one in value.items():
            key = self._key(text, hint.parts[0], f"a key of {path}")
            if key in converted:
                raise InvalidArgument(f"{path}: has two keys that mean {text[:100]}; remove one of them")
            converted[key] = self.convert(one, hint.parts[1], f"{path}.{text[:100]}")
        return converted

    def _key(self, text: str, hint: Hint, path: str) -> Any:
        """Convert the key of an object. JSON keys are always strings, even when they represent numbers."""
        try:
            return self.convert(text, hint, path)
        except InvalidArgument as error:
            try:
                key = parse_json(text)
            except InvalidArgument:
                raise error from None
            if isinstance(key, list | dict):
                raise error from None
            return self.convert(key, hint, path)

    def _union(self, value: Any, hint: Hint, path: str) -> Any:
        key = id(value), id(hint), path
        if key not in self._unions:
            # storing the value keeps its id from being reused
            self._unions[key] = value, self._first_fit(value, hint, path)
        outcome = self._unions[key][1]
        if isinstance(outcome, InvalidArgument):
            raise outcome
        return outcome

    def _first_fit(self, value: Any, hint: Hint, path: str) -> Any:
        """Return the value as the first type of a union that accepts it, or else an error."""
        if value is None and Hint("none") in hint.parts:
            return None
        if type(value) is int and Hint("int") in hint.parts:  # a float would round it
            return value
        reasons = []
        for part in hint.parts:
            try:
                return self.convert(value, part, path)
            except InvalidArgument as error:
                if part.kind != "none":
                    reasons.append(str(error))
        return InvalidArgument("; or ".join(reasons)[:600])

    def _choice(self, value: Any, hint: Hint, path: str) -> Any:
        value = _untyped(value, path)
        text = json.dumps(value)
        if text not in hint.choices:
            raise _misfit(path, value, f"one of {', '.join(hint.choices[:20])}")
        if hint.name and self._constructors is not None:
            return self._construct(hint, text, path)
        return value

    def _record(self, value: Any, hint: Hint, path: str) -> Any:
        if not isinstance(value, dict):
            raise _misfit(path, value, f"an object with the fields of {_class_name(hint)}")
        fields = {field.name: field for field in self._records[hint.name]}
        for name in value:
            if name not in fields:
                remedy = "remove it"
                if next(self._unknown_fields) < _SUGGESTIONS_MAX:
                    remedy = suggest(name, fields, "its fields are:")
                raise InvalidArgument(f"{path}.{name[:100]}: is not a field of {_class_name(hint)}; {remedy}")
        for field in fields.values():
            if field.is_required and field.name not in value:
                raise InvalidArgument(f"{path}.{field.name}: is required by {_class_name(hint)}")
        converted = {name: self.convert(one, fields[name].hint, f"{path}.{name}") for name, one in value.items()}
        return self._construct(hint, converted, path)

    def _construct(self, hint: Hint, value: Any, path: str) -> Any:
        if self._constructors is None:
            return value
        try:
            return self._constructors[hint.name](value)
        except Exception as error:  # noqa: BLE001  whatever the validation of the user's class raises
            raise InvalidArgument(f"{path}: is not a valid {_class_name(hint)}: {error}") from None


def _class_name(hint: Hint) -> str:
    return hint.name.rpartition(":")[2]


def _untyped(value: Any, path: str) -> Any:
    """Return a value as `json.loads` would."""
    if isinstance(value, Decimal):
        return _scalar(value, "float", path)
    if isinstance(value, list):
        return [_untyped(one, path) for one in value]
    if isinstance(value, dict):
        return {key: _untyped(one, path) for key, one in value.items()}
    return value


def _scalar(value: Any, kind: str, path: str) -> Any:
    wanted, description = SCALARS[kind]
    try:
        return _as_type(value, wanted)
    except (ValueError, ArithmeticError, InvalidArgument):
        raise _misfit(path, value, description) from None


def _as_type(value: Any, wanted: type) -> Any:
    """Raises ValueError, ArithmeticError or InvalidArgument."""
    is_number = type(value) in (int, Decimal)
    if wanted is float and is_number:
        if math.isinf(float(value)):
            raise OverflowError
        return float(value)
    if wanted is float and value in _NAMED_FLOATS:
        return float(value)
    if wanted is int and type(value) is Decimal and abs(value) <= 1 << 53 and value == int(value):
        return int(value)  # some languages have only floats
    if wanted is timedelta and is_number:
        return timedelta(seconds=float(value))
    if wanted is timedelta and isinstance(value, str) and value[:1].isdigit():
        return timedelta(milliseconds=parse_duration_ms(value, "duration", 0, sys.maxsize))
    if wanted is Path and isinstance(value, str):
        return Path(value)
    return msgspec.convert(value, wanted)


def _misfit(path: str, value: Any, wanted: str) -> InvalidArgument:
    return InvalidArgument(f"{path} = {json_text(value)[:80]}: must be {wanted}")


def json_text(value: Any) -> str:
    """The reverse of `parse_json`."""
    if isinstance(value, Decimal):
        return str(value)
    if isinstance(value, list | tuple):
        return f"[{', '.join(map(json_text, value))}]"
    if isinstance(value, dict):
        return "{" + ", ".join(f"{json.dumps(str(key))}: {json_text(one)}" for key, one in value.items()) + "}"
    return json.dumps(value)
