"""A value that is sent as data arrives with its own type, or is refused by its sender."""

from collections import OrderedDict
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, time, timedelta, tzinfo
from decimal import Decimal
from enum import Enum, IntEnum, StrEnum
from pathlib import Path
from typing import Any
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import pytest
from pydantic import BaseModel, Field, SecretStr

from tiflow.client.shipping import data
from tiflow.errors import InvalidArgument
from tiflow.python import calls, previews
from tiflow.python.signatures import from_json

DAY = date(2030, 1, 2)
Color = Enum("Color", "RED")


@dataclass
class Line:
    price: float
    extra: Any = None


@dataclass
class Discounted(Line):
    pass


@dataclass
class Doubling:
    number: int

    def __post_init__(self) -> None:
        self.number *= 2


@dataclass
class Counted:
    count: int = field(init=False, default=0)


class Address(BaseModel):
    city: str = "Bonn"


class Customer(BaseModel):
    id: UUID = Field(default_factory=uuid4)
    color: Color = Color.RED
    addresses: list[Address] = []
    extra: Any = None
    password: SecretStr | None = None
    since: datetime | None = None


def function(value: list[Line] | Customer | str, last: object = None) -> None: ...


def arrived(value: object) -> Any:
    (found, _), _ = from_json(function, data.text_of(data.arguments_item([value, DAY], {})))
    return found


def counted() -> Counted:
    value = Counted()
    value.count = 1
    return value


@pytest.mark.parametrize(
    "value",
    [
        [None, True, 1, 2**70, 1.0, -0.0, 1e22, float("nan"), float("-inf"), "2030-01-02", "\ud800", b"\xff"],
        [DAY, time(1, 2, 3, 4), timedelta(days=-1, microseconds=1), Decimal("1.10"), Decimal("NaN"), UUID(int=1)],
        [datetime(2030, 1, 2), datetime(2030, 1, 2, tzinfo=UTC)],
        datetime(2030, 10, 27, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin")),
        [{"$date": "2030-01-02"}, {"$dict": {"$": DAY}}, {"price": 1}, {}],
        [Line(5, extra=[DAY, Line(1.5)])],
        Customer(color=Color.RED, addresses=[Address()]),
    ],
)
def test_a_value_keeps_its_type_whatever_the_hint_says(value: object):
    assert repr(arrived(value)) == repr(value)


@pytest.mark.parametrize("zone", [UTC, ZoneInfo("UTC")])
def test_a_model_can_have_a_time_whose_offset_never_changes(zone: tzinfo):
    since = datetime(2030, 1, 2, tzinfo=zone)

    assert arrived(Customer(since=since)).since == since


def test_the_unset_fields_of_a_model_stay_unset():
    customer = arrived(Customer(addresses=[Address()]))

    assert customer.model_dump(exclude_unset=True) == {"addresses": [{}]}


@pytest.mark.parametrize(
    ("value", "error"),
    [
        ([(1, 2)], r"value\[0\]: the type tuple .* only if a type hint names it"),
        ({"a": {1}}, "value.a: the type set"),
        ({1: "a"}, "keys of the type int"),
        (Color.RED, "Color can be sent as data only if"),
        (IntEnum("Level", "LOW").LOW, "Level can be sent as data only if"),
        ({StrEnum("Key", "A").A: 1}, "Key can be sent as data only if"),
        (OrderedDict(), "the type OrderedDict"),
        (bytearray(), "the type bytearray"),
        (Path(), "cannot be sent as data"),
        (type("Day", (date,), {})(2030, 1, 2), "the type Day"),
        ([Line(1, extra=(1,))], "extra: the type tuple"),
        ([Discounted(1)], "Discounted can be sent as data only if a type hint names it"),
        (Doubling(1), "would not arrive unchanged"),
        (counted(), "would not arrive unchanged"),
        (Customer(extra=DAY), "would not arrive unchanged"),
        (Customer(password=SecretStr("hunter2")), "would not arrive unchanged"),
        (Customer(since=datetime(2030, 1, 2, tzinfo=ZoneInfo("Europe/Berlin"))), "time zone"),
        (b"x" * (1 << 20), "at most 1 MiB"),
    ],
    ids=lambda value: value if type(value) is str else "",
)
def test_any_other_value_is_refused(value: object, error: str):
    with pytest.raises(InvalidArgument, match=error):
        arrived(value)


def test_a_signal_is_readable():
    encoded = data.signal_as_data(calls.encode([DAY]))

    assert calls.decode(encoded) == [DAY]
    assert "2030" in previews.result_text(encoded)
