"""Values of the common types of the standard library. Every supported Python can import this file on its own."""

import array
import collections
import dataclasses
import datetime
import decimal
import enum
import fractions
import functools
import http
import io
import ipaddress
import json
import operator
import pathlib
import queue
import re
import signal
import subprocess
import time
import tomllib
import types
import typing
import urllib.parse
import uuid
import zoneinfo
from collections.abc import Callable
from typing import Any, NamedTuple


class Color(enum.Enum):
    RED = 1


class Size(enum.StrEnum):
    SMALL = "s"


class Access(enum.Flag):
    READ = 1
    WRITE = 2


class Point(NamedTuple):
    x: int
    y: int


@dataclasses.dataclass
class Order:
    file: pathlib.Path
    color: Color


@dataclasses.dataclass(frozen=True, slots=True)
class Price:
    amount: decimal.Decimal


class Refused(Exception):
    def __init__(self, code: int) -> None:
        super().__init__(f"refused with {code}")
        self.code = code


def values() -> dict[str, Any]:
    paris = zoneinfo.ZoneInfo("Europe/Paris")
    return {
        "int": 21,
        "scalars": (None, True, 2**80, 1.5, "é", b"\xff", 1j),
        "long-text": "x" * 70_000,
        "containers": [{1, 2}, frozenset({3}), {(1, 2): [3]}, range(3), slice(1, 2), ...],
        "bytearray": bytearray(b"ab"),
        "array": array.array("d", [1.5]),
        "path": pathlib.Path("/srv/a/b.txt"),
        "joined-path": pathlib.Path("srv") / "a/b.txt",
        "pure-path": pathlib.PurePosixPath("/srv/a"),
        "windows-path": pathlib.PureWindowsPath("C:/srv/a"),
        "path-class": pathlib.Path,
        "date": datetime.date(2024, 2, 29),
        "time": datetime.time(2, 30, tzinfo=datetime.UTC),
        "datetime": datetime.datetime(2024, 10, 27, 2, 30, fold=1, tzinfo=paris),
        "timedelta": datetime.timedelta(1, 2, 3),
        "timezone": datetime.timezone(datetime.timedelta(hours=2)),
        "zone": paris,
        "struct-time": time.gmtime(0),
        "decimal": decimal.Decimal("1.50"),
        "fraction": fractions.Fraction(1, 3),
        "enum": Color.RED,
        "str-enum": Size.SMALL,
        "flag": Access.READ | Access.WRITE,
        "status": http.HTTPStatus.NOT_FOUND,
        "renamed-status": http.HTTPStatus(422),
        "signal": signal.SIGTERM,
        "uuid": uuid.UUID(int=7),
        "pattern": re.compile("a+", re.IGNORECASE),
        "pattern-flags": re.IGNORECASE | re.MULTILINE,
        "deque": collections.deque([1, 2], 5),
        "ordered-dict": collections.OrderedDict(b=1, a=2),
        "default-dict": collections.defaultdict(list, a=[1]),
        "counter": collections.Counter("aab"),
        "chain-map": collections.ChainMap({"a": 1}, {"b": 2}),
        "user-dict": collections.UserDict(a=1),
        "named-tuple": Point(1, 2),
        "dataclass": Order(pathlib.Path("a/b"), Color.RED),
        "slots": Price(decimal.Decimal(3)),
        "namespace": types.SimpleNamespace(file=pathlib.Path("a/b"), color=Color.RED),
        "address": ipaddress.ip_address("10.0.0.1"),
        "ipv6": ipaddress.ip_address("::1"),
        "network": [ipaddress.ip_network("10.0.0.0/8"), ipaddress.ip_interface("::1/64")],
        "split-url": urllib.parse.urlsplit("https://example.com/a?b"),
        "parsed-url": urllib.parse.urlparse("https://example.com/a?b"),
        "partial": functools.partial(operator.add, 1),
        "types": [int, list[int]],
        "union": int | None,
        "bytes-io": io.BytesIO(b"ab"),
        "process": subprocess.CompletedProcess(["ls"], 0, b"a"),
    }


def errors() -> dict[str, BaseException]:
    noted = _caught(operator.getitem, {}, "key")
    noted.add_note("a note")
    return {
        "key-error": noted,
        "os-error": _caught(open, "/no/such/file"),
        "unicode-error": _caught(b"\xff".decode),
        "json-error": _caught(json.loads, "x"),
        "toml-error": _caught(tomllib.loads, "="),
        "pattern-error": _caught(re.compile, "("),
        "decimal-error": _caught(decimal.Decimal, "x"),
        "address-error": _caught(ipaddress.IPv4Address, "x"),
        "zone-error": _caught(zoneinfo.ZoneInfo, "No/Where"),
        "attribute-error": _caught(getattr, 1, "missing"),
        "import-error": _caught(__import__, "no_such_module"),
        "syntax-error": _caught(compile, "1 +", "file", "exec"),
        "process-error": subprocess.CalledProcessError(1, ["ls"], b"out"),
        "empty-error": queue.Empty(),
        "own-error": Refused(7),
        "group": ExceptionGroup("outer", [_caught(int, "x"), ExceptionGroup("inner", [Refused(7)])]),
    }


def _caught(function: Callable[..., object], *args: object) -> Exception:
    try:
        function(*args)
    except Exception as error:  # noqa: BLE001  any error is a sample
        return error
    raise AssertionError(function)


def content(value: Any) -> object:
    """Return something that is equal for a value and its copy."""
    if isinstance(value, BaseExceptionGroup):
        return type(value), value.message, [content(one) for one in value.exceptions]
    if isinstance(value, BaseException):
        return type(value), str(value)
    if isinstance(value, io.BytesIO):
        return value.getvalue()
    if hasattr(value, "geturl"):
        return value, value.geturl()
    if typing.get_args(value):
        return value
    return type(value), repr(value)
