"""A value that is sent as data arrives indistinguishable from the original, or its sender gets an error."""

import json
import logging
from collections import deque
from dataclasses import dataclass, field, is_dataclass
from datetime import UTC, date, datetime, time, timedelta, timezone, tzinfo
from decimal import Decimal
from enum import Enum, IntEnum
from typing import Any, Generic, Literal, NamedTuple, Self, TypeVar
from unittest.mock import patch
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import pytest
from dateutil.tz import tzlocal
from django.utils.functional import cached_property
from hypothesis import example, given, settings
from hypothesis import strategies as st
from pydantic import BaseModel, ConfigDict, Field, PrivateAttr, RootModel, field_validator, model_validator

import tiflow
from tiflow.client.shipping import data
from tiflow.errors import InvalidArgument
from tiflow.master.admission import signal_types
from tiflow.python import calls, running
from tiflow.python.signatures import describe_signal, from_json, parameters_of
from tiflow.spec.deployed.json_arguments import convert_arguments, json_digest, parse_arguments
from tiflow.spec.model import FILLED_KEYS, Python, TaskSpec

Color = Enum("Color", {"RED": "red", "PAIR": (1, 2), "PRICE": Decimal("1.10"), "NOTHING": None})
Level = IntEnum("Level", "LOW HIGH")
BERLIN = ZoneInfo("Europe/Berlin")
T = TypeVar("T")
machine = {"name": "sender"}


def machine_name() -> str:
    """Like `date.today`, this is the same twice in a row, and different where the task runs."""
    return machine["name"]


class Point(NamedTuple):
    x: Any
    y: Any = 0


@dataclass
class Box:
    content: Any


@dataclass
class Stamped:
    host: str = field(init=False, default_factory=machine_name)


class Line(BaseModel):
    id: UUID = Field(default_factory=uuid4)
    host: str = Field(default_factory=machine_name, alias="Host")
    count: int = 1


class Special(Line):
    pass


class Frozen(BaseModel, frozen=True):
    number: int = 0


class Origin(BaseModel, frozen=True):
    host: str = Field(default_factory=machine_name)


@dataclass
class Parcel:
    line: Line


class Change(BaseModel):
    model_config = ConfigDict(extra="allow")
    name: str | None = None
    tags: list[str] = Field(default_factory=list)
    notes: list[str] = []
    main: Line = Field(default_factory=Line)
    lines: list[Line] = []
    by_number: dict[int, Line] = {}
    parcel: Parcel | None = None
    frozen: frozenset[Frozen] = frozenset()
    origins: frozenset[Origin] = frozenset()
    day: date = Field("2030-01-02", validate_default=True)
    at: datetime | None = None
    price: Decimal = Decimal(0)
    ratio: float = 0.0
    recent: deque[int] = deque()
    anything: Any = None
    shouted: str = ""
    _private: int = 0

    @field_validator("shouted")
    @classmethod
    def shout(cls, text: str) -> str:
        return text and f"{text}!"


class Secretive(BaseModel):
    _host: str = PrivateAttr(default_factory=machine_name)


class Excluding(BaseModel):
    host: str = Field(default_factory=machine_name, exclude=True)


class NotEmpty(BaseModel):
    role: str = "user"
    host: str = Field(default_factory=machine_name, max_length=10)

    @model_validator(mode="after")
    def sets_something(self) -> Self:
        if not self.model_fields_set:
            raise ValueError("set a field")
        return self


class Lines(RootModel[list[Line]]):
    pass


class Cat(BaseModel):
    kind: Literal["cat"] = "cat"


class Dog(BaseModel):
    kind: Literal["dog"] = "dog"
    name: str = None  # type: ignore[assignment]


class Owner(BaseModel):
    pet: Cat | Dog = Field(discriminator="kind")
    _visits: int = PrivateAttr(default_factory=lambda: 0)
    _log: logging.Logger = PrivateAttr(default_factory=lambda: logging.getLogger("owner"))


class Numbers(RootModel[list[int]]):
    root: list[int] = Field(default_factory=list)


class Groups(BaseModel):
    by_name: dict[str, list[frozenset[frozenset[int]]]] = Field(alias="byName")
    ratio: float = 1e22


@dataclass
class Crate(Generic[T]):
    content: T

    @cached_property
    def label(self) -> str:
        return str(self.content)


class Summer(tzinfo):
    def utcoffset(self, at: datetime | None) -> timedelta:
        return timedelta(hours=2 if at is not None and 3 < at.month < 11 else 1)

    dst = tzname = lambda self, at: None


Classes = Color | Level | Point | Box | Stamped | Line | Special | Change | Secretive | Excluding | NotEmpty | Lines
Named = Classes | Owner | Numbers | Groups | Crate | tuple | set | frozenset


def function(value: Named, last: object = None) -> None: ...


def text_of(value: object) -> bytes:
    return data.text_of(data.arguments_item([value, date.min], {}))


def received(text: bytes) -> Any:
    """Only the sender may refuse a value, so the leader and the worker must accept this text."""
    convert_arguments(parameters_of(function), *parse_arguments(text))
    machine["name"] = "worker"
    try:
        return from_json(function, text)[0][0]
    finally:
        machine["name"] = "sender"


def observed(value: Any) -> object:
    """Return all that a task can find out about a value, except for the class and the name of a fixed offset."""
    parts: Any = repr(value)
    if isinstance(value, BaseModel):
        parts = [vars(value), value.model_fields_set, value.model_extra, value.__pydantic_private__]
        parts = list(map(observed, parts))
    elif is_dataclass(value):
        parts = observed(vars(value))
    elif isinstance(value, dict):
        parts = [(observed(key), observed(part)) for key, part in value.items()]
    elif isinstance(value, set | frozenset):
        parts = sorted(str(observed(part)) for part in value)
    elif isinstance(value, list | tuple | deque):
        parts = [getattr(value, "maxlen", None), *map(observed, value)]
    elif isinstance(value, datetime):
        offsets = [value.replace(2030, month, 1).utcoffset() for month in (1, 7)]
        parts = [value.isoformat(), value.fold, offsets]
    elif isinstance(value, time):
        parts = [value.isoformat(), value.fold, value.tzinfo is None]
    elif isinstance(value, str):
        parts = list(map(ord, value))
    return type(value), parts


def changed(model: Change, how: str) -> Change:
    if how == "in place":
        model.tags.append("tag")
        model.notes.append("note")
        model.main.count = 2
    elif how == "private":
        model._private = 1
    elif how == "bounded":
        model.recent = deque(maxlen=2)
    return model


OFFSETS = [UTC, timezone(timedelta(hours=1), "CET"), timezone(timedelta(hours=-3)), timezone(timedelta(seconds=1))]
zones = st.sampled_from([None, *OFFSETS, BERLIN, ZoneInfo("UTC"), Summer()])
datetimes = st.datetimes(timezones=zones)
texts = st.text(st.sampled_from('a$ä"\ud83d\ude00'), max_size=3) | st.sampled_from(["$set", "$dict", "$date"])
hashables = st.one_of(
    *(st.none(), st.booleans(), st.integers(), st.floats(), texts, st.binary(max_size=3), st.uuids()),
    *(st.decimals(allow_nan=False), st.dates(), datetimes, st.times(timezones=zones), st.timedeltas()),
    st.sampled_from([*Color, *Level]),
)
line_fields = st.fixed_dictionaries({}, optional={"id": st.uuids(), "Host": st.just("h"), "count": st.integers(0, 2)})
lines = line_fields.map(lambda fields: Line(**fields))
EXACT_FIELDS = {
    "name": st.none() | st.just("Ada"),
    "tags": st.lists(st.just("vip"), max_size=1),
    "main": lines,
    "lines": st.lists(lines, max_size=2),
    "by_number": st.dictionaries(st.integers(0, 9), lines, max_size=2),
    "parcel": st.builds(Parcel, lines),
    "frozen": st.frozensets(st.sampled_from([Frozen(), Frozen(number=1)])),
    "unknown": st.integers(),
}
RISKY_FIELDS = {
    "main": st.builds(Special),
    "at": datetimes,
    "price": st.decimals(allow_nan=False, allow_infinity=False),
    "ratio": st.floats(),
    "anything": hashables | lines,
    "unknown": hashables,
    "shouted": st.just("a"),
}
exact_fields = st.fixed_dictionaries({}, optional=EXACT_FIELDS)
risky_field = st.one_of(st.fixed_dictionaries({name: values}) for name, values in RISKY_FIELDS.items())
exact_models = st.builds(changed, exact_fields.map(lambda one: Change(**one)), st.sampled_from(["", "in place"]))
models = st.one_of(
    exact_models,
    st.builds(lambda exact, risky: Change(**exact | risky), exact_fields, risky_field),
    st.builds(changed, st.builds(Change), st.sampled_from(["private", "bounded"])),
    st.sampled_from([Stamped, Secretive, Excluding, Special]).map(lambda kind: kind()),
    st.builds(Lines, st.lists(lines, max_size=2)),
)
values = st.recursive(
    hashables | models | st.sets(hashables, max_size=3) | st.frozensets(hashables, max_size=3),
    lambda parts: st.one_of(
        st.lists(parts, max_size=2),
        st.lists(parts, max_size=2).map(tuple),
        st.dictionaries(texts | st.sampled_from([*Color, *Level, 1]), parts, max_size=2),
        st.builds(Box, parts),
        st.builds(Point, parts, parts),
    ),
    max_leaves=3,
)


@settings(max_examples=200)
@given(values)
@example(Stamped())
@example(Change(origins={Origin()}))
@example(Secretive())
@example(Excluding())
@example("\ud83d" + "\ude00")
@example(datetime(2030, 7, 1, tzinfo=Summer()))
@example(datetime(2030, 3, 31, 2, 30, tzinfo=BERLIN))
@example(Change(at=datetime(2030, 10, 27, 2, 30, fold=1)))
@example(changed(Change(), "bounded"))
def test_a_value_arrives_indistinguishable_or_raises_in_the_caller(value: object):
    before = observed(value)
    try:
        text = text_of(value)
    except InvalidArgument:
        return

    assert observed(received(text)) == observed(value) == before


@given(exact_models)
@example(NotEmpty(role="admin"))
@example(Lines([Line()]))
@example(Owner(pet=Dog()))
@example(Numbers())
def test_an_ordinary_partial_update_is_never_refused(value: object):
    assert observed(received(text_of(value))) == observed(value)


@pytest.mark.parametrize(
    "value",
    [
        [*Color, *Level],
        ((), (1, [2]), {-1, -2}, frozenset({(1, Level.LOW)}), Point(1)),
        {Color.PAIR: 1, "$set": 2},
        [datetime(2030, 10, 27, 2, 30, fold=1), datetime(2030, 1, 2, tzinfo=OFFSETS[1])],
    ],
)
def test_enums_tuples_sets_and_local_times_are_accepted(value: object):
    assert observed(received(text_of(value))) == observed(value)


@pytest.mark.parametrize("fold", [0, 1])
@pytest.mark.parametrize("day", [date(2030, 3, 31), date(2030, 7, 1), date(2030, 10, 27)])
def test_no_time_is_refused_because_of_its_date_or_the_name_of_its_offset(day: date, fold: int):
    naive = datetime.combine(day, time(2, 30, fold=fold))
    named = naive.replace(tzinfo=OFFSETS[1])
    value = [naive, naive.time(), named, naive.replace(tzinfo=BERLIN), Change(at=naive), Change(at=named)]

    assert observed(received(text_of(value))) == observed(value)


def test_the_zone_of_the_senders_machine_arrives_as_an_offset():
    zone = tzlocal()
    with patch.object(tzlocal, "utcoffset", Summer.utcoffset):
        assert received(text_of(datetime(2030, 7, 1, tzinfo=zone))).isoformat() == "2030-07-01T00:00:00+02:00"


def test_a_type_argument_and_a_cached_property_are_no_part_of_a_value():
    crate = Crate[int](1)

    assert crate.label == "1"
    assert received(text_of(crate)) == crate


def test_a_worker_calls_no_factory_whose_value_was_sent():
    sent = Line()
    text = text_of(sent)
    with patch.dict(machine, clear=True):  # `machine_name` now raises
        assert from_json(function, text)[0][0] == sent


def test_literals_name_the_members_of_an_enum():
    def paint(color: Literal[Color.RED, "none"] | list[Literal[Color.PAIR]], last: object) -> None: ...

    for value in Color.RED, [Color.PAIR]:
        assert from_json(paint, text_of(value))[0][0] == value
    with pytest.raises(InvalidArgument, match="must be one of"):
        convert_arguments(parameters_of(paint), *parse_arguments(text_of(Color.PRICE)))


def test_the_order_of_enum_keys_and_of_the_sets_in_a_model_does_not_prevent_a_repeat():
    def value(numbers: list[int], levels: list[Level]) -> object:
        sets = frozenset([frozenset(numbers), frozenset([1])])
        return [Groups(byName={"a": [sets]}, ratio=1e22), dict.fromkeys(levels)]

    one, other = value([0, 8, 16], [*Level]), value([16, 8, 0], [*reversed(Level)])

    assert json_digest(text_of(one)) == json_digest(text_of(other)) != json_digest(text_of(value([0], [*Level])))
    assert observed(received(text_of(other))) == observed(other)


def test_equal_sets_have_the_same_text_so_that_a_start_can_be_repeated():
    assert text_of({0, 8, 16}) == text_of({*[16, 8], 0}) == text_of(set(range(16, -1, -8)))


def test_a_model_in_a_signal_keeps_its_unset_fields():
    signal, sent = tiflow.Signal("changed-lines", list[Line]), [Line(count=2)]
    encoded = data.signal_as_data(calls.encode(sent))
    signal_types.check(describe_signal(signal.name, signal._type), encoded)

    assert observed(signal._convert(calls.decode(encoded))) == observed(sent)
    with patch.object(running, "task_spec", TaskSpec(Python("old:workflow", rules=FILLED_KEYS))):
        assert signal._convert(sent)[0].model_fields_set == {"id", "host", "count"}  # as its steps have recorded


@pytest.mark.parametrize(
    ("form", "error"),
    [
        ({"$partial": ["NotEmpty", '{"role": "admin", "host": "h"}', {"": ["role"]}]}, "has no default_factory"),
        ({"$partial": ["NotEmpty", '{"role": "a"}', {"$fold": ["role"]}]}, "not a valid NotEmpty"),
        ({"$partial": ["NotEmpty", '{"role": "a", "host": "far too long"}', {"": ["host"]}]}, "at most 10"),
        ({"$partial": ["NotEmpty", '{"role": "a"}', {"__class__": {"": ["host"]}}]}, "not a valid NotEmpty"),
        ({"$partial": ["Box", '{"content": 1}', {}]}, "not a valid Box"),
        ({"$partial": ["Frozen", "{}", {}]}, "only if a type hint names it"),
        ({"$enum": ["Level", 3]}, "must be one of 1, 2"),
        ({"$enum": ["Box", {"content": 1}]}, "only if a type hint names it"),
        ({"$dataclass": ["Level", {}]}, "only if a type hint names it"),
        ({"$set": [[]]}, "cannot be a set"),
        ({"$set": [number * (2**61 - 1) for number in range(1_001)]}, "with the same hash"),
    ],
)
def test_a_forged_form_skips_no_validation(form: dict[str, list[Any]], error: str):
    ((tag, (first, *rest)),) = form.items()
    if isinstance(first, str):
        first = f"{__name__}:{first}"

    with pytest.raises(InvalidArgument, match=error):
        received(json.dumps([[{tag: [first, *rest]}], {}, "data"]).encode())


def test_a_forged_key_is_refused():
    with pytest.raises(InvalidArgument, match="must be a string or an enum"):
        received(json.dumps([[{"$pairs": {"[]": 1}}], {}, "data"]).encode())
