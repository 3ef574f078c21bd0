"""Rules for the values of a field, declared in its annotation.

    priority: Annotated[int, Between(0, 100)] = 50

`check_fields` applies them before a record enters the log. msgspec ignores them, so that records from older releases,
which had other rules, can always be read.
"""

import re
from functools import cache
from typing import Annotated, Any, TypeAlias, get_args, get_origin

from msgspec import NODEFAULT, Struct
from msgspec.structs import fields

from tiflow.base.text import check_character
from tiflow.spec.field_errors import InvalidField
from tiflow.spec.record import Record


class Rule(Struct, frozen=True):
    """Base class of the rules."""

    def check(self, key: str, value: Any) -> None:
        """Raise InvalidField unless the value is valid. `key` is the name of the field."""
        raise NotImplementedError


class Between(Rule, frozen=True):
    """A number between `low` and `high`; with `or_zero` also 0, which means unlimited."""

    low: int
    high: int
    or_zero: bool = False
    whole: bool = True

    def check(self, key: str, value: Any) -> None:
        if not isinstance(value, int if self.whole else int | float):
            raise InvalidField(key, "must be a whole number" if self.whole else "must be a number", value)
        if not (self.low <= value <= self.high or (self.or_zero and value == 0)):
            raise InvalidField(key, f"must be between {self.low} and {self.high}", value)


class OneOf(Rule, frozen=True):
    """One of several strings."""

    values: tuple[str, ...]

    def check(self, key: str, value: Any) -> None:
        if value not in self.values:
            raise InvalidField(key, f"must be one of {', '.join(filter(None, self.values))}", value)


class Length(Rule, frozen=True):
    """The number of characters of a string, or of entries of a collection."""

    low: int
    high: int

    def check(self, key: str, value: Any) -> None:
        if not self.low <= len(value) <= self.high:
            unit = "characters" if isinstance(value, str) else "entries"
            raise InvalidField(key, f"must have {self.low} to {self.high} {unit}, got {len(value)}")


class _Id(Rule, frozen=True):
    or_empty: bool = False

    def check(self, key: str, value: Any) -> None:
        if not (_is_id(value) or (self.or_empty and not value)):
            raise InvalidField(key, f"must be {ID_WORDS}", value)


class InProject(Rule, frozen=True):
    """An `Id` of at most `high` characters, which may begin with `PROJECT:` (see `tiflow.spec.names`)."""

    high: int = 128

    def check(self, key: str, value: Any) -> None:
        parts = value.split(":", 1)
        if not all(map(_is_id, parts)):
            raise InvalidField(key, f"must be {ID_WORDS}", value)
        Length(1, self.high).check(key, parts[-1])


class _Text(Rule, frozen=True):
    """Strings that can be passed to other programs: UTF-8 without NUL characters."""

    def check(self, key: str, value: Any) -> None:
        if isinstance(value, dict):
            value = (*value, *value.values())
        elif not isinstance(value, tuple | list):
            value = (value,)
        for text in value:
            if not isinstance(text, str):
                raise InvalidField(key, f"must be a string, not {type(text).__name__}", text)
            if "\0" in text:
                raise InvalidField(key, "contains a NUL character; remove it", text)
            if not text.isascii() and text.encode(errors="ignore").decode() != text:
                raise InvalidField(key, "is not UTF-8", text)


ID_CHARS = r"[A-Za-z0-9][A-Za-z0-9._-]{0,127}"
ID_WORDS = "1 to 128 letters, digits, '.', '_' or '-', beginning with a letter or digit"
_is_id = re.compile(ID_CHARS).fullmatch
Id: TypeAlias = Annotated[str, _Id()]  #: name of a task spec, executor, project, label or resource
OptionalId: TypeAlias = Annotated[str, _Id(or_empty=True)]


def check_id(key: str, value: str) -> None:
    """Raise InvalidField unless the value is a valid `Id`."""
    _TEXT.check(key, value)
    _Id().check(key, value)


def check_fields(record: Record, at: str = "") -> None:
    """Check the fields of a record, without descending into nested records. `at` prefixes field names in errors.

    Raises:
        InvalidField: A field breaks one of its rules, or a string is not valid text.
    """
    for name, valid, rules in _rules(type(record)):
        value = getattr(record, name)
        if value is not valid and value is not None:
            for rule in rules:
                rule.check(at + name, value)


@cache
def _rules(kind: type[Record]) -> tuple[tuple[str, Any, tuple[Rule, ...]], ...]:
    """Return (name, a value that needs no check, rules) for each field that has rules."""
    found = []
    for field in fields(kind):
        type_, *metadata = get_args(field.type) if get_origin(field.type) is Annotated else (field.type,)
        text = (_TEXT,) if type_ in _TEXTS else ()
        rules = (*text, *(part for part in metadata if isinstance(part, Rule)))
        if rules:
            found.append((field.name, _if_valid(field.default, rules), rules))
    return tuple(found)


def _if_valid(default: Any, rules: tuple[Rule, ...]) -> Any:
    if default in (None, NODEFAULT):
        return default
    try:
        for rule in rules:
            rule.check("", default)
    except InvalidField:
        return None
    return default


_TEXT = _Text()
_TEXTS = (str, tuple[str, ...], dict[str, str])


def is_generated_id(job_id: str) -> bool:
    """Whether a job id looks like an id that a client generated (`ids.new_id`)."""
    found = _GENERATED_ID.fullmatch(job_id.rpartition("-")[2])
    return found is not None and found[2] == check_character(found[1])


_GENERATED_ID = re.compile("([01][0-9a-hjkmnp-tv-z]{16})(.)")
