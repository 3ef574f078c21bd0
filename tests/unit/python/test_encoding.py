"""Items and results of Python tasks keep their value and their type."""

import datetime
import decimal
import enum
import io
import math
import pickle
from collections import Counter, OrderedDict, namedtuple
from dataclasses import dataclass
from pathlib import PurePosixPath
from typing import Any

import pydantic
import pytest
from msgspec import msgpack

from tiflow.cli.job.results import write_results
from tiflow.client.jobs.results import Result
from tiflow.python import calls
from tiflow.python.encoding import NoJson, decode_plain, encode_plain
from tiflow.web.handlers.results import as_json


class Level(enum.IntEnum):
    LOW = 1


class Name(str):
    __slots__ = ()


@dataclass
class Point:
    x: int


Pair = namedtuple("Pair", "a b")

PLAIN = [
    None,
    True,
    0,
    -(2**63),
    2**64 - 1,
    1.5,
    -0.0,
    math.inf,
    "",
    "ü🚀",
    b"\0",
    [],
    [1, [None, {"a": [b""]}]],
    {"": {}},
]
OTHERS = [
    (1, 2),
    [1, (2, 3)],
    {1: "a"},
    {(1, 2): "a"},
    {"a": {3, 4}},
    [{"a": [Level.LOW]}],
    {Name("a"): 1},
    Name("a"),
    Level.LOW,
    2**64,
    [2**70],
    "\ud800",
    bytearray(b"a"),
    1j,
    datetime.datetime(2026, 1, 2, 3, 4, tzinfo=datetime.UTC),
    decimal.Decimal("0.10"),
    PurePosixPath("/x"),
    Counter("aab"),
    OrderedDict(a=1),
    Point(1),
    Pair(1, 2),
    ValueError,
]


def typed(value: Any) -> Any:
    """Return a value with the types of all its parts."""
    if isinstance(value, dict):
        return type(value), [(typed(key), typed(part)) for key, part in value.items()]
    if isinstance(value, list | tuple):
        return type(value), [typed(part) for part in value]
    return type(value), value


@pytest.mark.parametrize("value", PLAIN, ids=repr)
def test_plain_values_are_msgpack(value: Any):
    data = encode_plain(value)

    assert data == msgpack.encode(value) == calls.encode(value)
    assert typed(msgpack.decode(data)) == typed(value) == typed(calls.decode(data))


@pytest.mark.parametrize("value", OTHERS, ids=ascii)
def test_other_values_are_restored_with_their_types(value: Any):
    assert encode_plain(value) is None
    assert typed(calls.decode(calls.encode(value))) == typed(value)


def test_a_list_that_contains_itself_and_nan_are_restored():
    endless: list[Any] = []
    endless.append(endless)

    again = calls.decode(calls.encode(endless))

    assert again[0] is again
    assert math.isnan(calls.decode(calls.encode(math.nan)))


class Bomb:
    def __reduce__(self) -> Any:
        return pytest.fail, ("the pickle was loaded",)


@pytest.mark.parametrize(
    ("value", "json"),
    [
        ([1], [1]),
        ((1, {2}), [1, [2]]),
        (Counter("aab"), {"a": 2, "b": 1}),
        (datetime.date(2026, 1, 2), "2026-01-02"),
        ({(1, 2): 3}, {"(1, 2)": 3}),
        ((math.nan, -math.inf, None), ["NaN", "-Infinity", None]),
        ([Point(1), Pair(Level.LOW, Name("a")), PurePosixPath("/x"), b"a"], [{"x": 1}, [1, "a"], "/x", "YQ=="]),
        ({1: decimal.Decimal("0.10"), None: 2**70}, {"1": "0.10", "null": 2**70}),
    ],
)
def test_readers_without_pickles_get_a_json_representation(value: object, json: object):
    assert decode_plain(calls.encode(value)) == json


class Account(pydantic.BaseModel):
    user_name: str = pydantic.Field(alias="userName")
    password: pydantic.SecretStr
    owner: Any = pydantic.Field(default=None, exclude=True)


@pydantic.dataclasses.dataclass
class Session:
    account: Account
    key: str = pydantic.Field(exclude=True)


class Box(pydantic.BaseModel, extra="allow"):
    content: Any = None


class Unserializable(pydantic.BaseModel):
    @pydantic.model_serializer
    def refuse(self) -> None:
        raise KeyError


def test_the_json_copy_of_a_pydantic_model_follows_the_settings_of_its_fields():
    account = Account(userName="a", password=pydantic.SecretStr("b"))
    account.owner = account
    expected = {"userName": "a", "password": "**********"}

    assert decode_plain(calls.encode(account)) == expected
    assert decode_plain(calls.encode([Session(account, "c")])) == [{"account": expected}]


def doubled(pair: Any) -> Any:
    """Return a small value that has 2 ** 22 parts if shared parts are repeated."""
    value = None
    for _ in range(22):
        value = pair(value, value)
    return value


@pytest.mark.parametrize(
    ("value", "reason"),
    [
        ([{"a": Bomb()}], "no equivalent of the type Bomb"),
        ((bytes(2 << 20),), "its pickle has 2097"),
        ({1: 2, "1": 3}, "two keys"),
        (("\ud800",), "UnicodeEncodeError"),
        (doubled(Pair), "would have more than"),
        (doubled(lambda a, b: Point([a, b])), "would have more than"),
        (("x" * 10_000,) * 1_000, "would have more than"),
        (Unserializable(), "converting it raised"),
        (Box(content=iter(int, 1)), "contains an iterator"),
        (doubled(lambda a, b: Box.model_validate({"content": a, "extra": [b]})), "would have more than"),
    ],
    ids=range(10),
)
def test_a_value_has_a_complete_and_small_json_copy_or_none(value: object, reason: str):
    data = calls.encode(value, has_text=False)

    assert len(data) < len(calls.dumps(value)) + 200
    with pytest.raises(NoJson, match=reason):
        decode_plain(data)
    assert as_json(data)[0] == "pickle-only"


def test_json_lines_do_not_hide_a_missing_value_or_nan(capsys: pytest.CaptureFixture[str]):
    file = io.BytesIO()
    results = [Result(0, [math.inf, None], "", 1, "succeeded"), Result(1, None, "no copy", 1, "succeeded")]

    assert write_results(file, results) == {"succeeded", "failed"}

    assert b'"value":["Infinity",null]' in file.getvalue()
    assert "task 1: no copy" in capsys.readouterr().err
    assert bytes(as_json(calls.encode({"a": math.nan}))[1]) == b'{"a":"NaN"}'


def test_a_value_that_cannot_be_pickled_raises_an_error():
    with pytest.raises((pickle.PicklingError, TypeError), match="generator"):
        calls.encode(value for value in ())


def test_an_object_that_occurs_twice_in_a_value_is_restored_as_one_object():
    row = [0]
    deep: list[Any] = [1]
    for _ in range(50):
        deep = [deep, deep]  # 2 ** 50 values if shared lists were repeated

    rows = calls.decode(calls.encode([row, row]))

    assert rows[0] is rows[1]
    assert len(calls.encode(deep)) < 10_000
