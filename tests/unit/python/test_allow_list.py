"""The allow-list loads the standard value types, and no pickle gets further through it."""

import datetime as dt
import pickle
import sys
from collections import Counter, OrderedDict, defaultdict, deque
from contextlib import suppress
from decimal import Decimal
from fractions import Fraction
from pathlib import Path, PurePosixPath
from uuid import uuid4
from zoneinfo import ZoneInfo

import pytest
from msgspec import msgpack

from tiflow.errors import NotFound, PermissionDenied, RemoteError, TaskFailed
from tiflow.python import allow_list, calls
from tiflow.python.encoding import PICKLED, Pickled
from tiflow.python.raised import Raised, remote_traceback

VALUES = [
    (1, 2**70, 1j, bytearray(b"a"), {1: {2}}, frozenset("a")),
    [dt.date(2030, 1, 2), dt.time(3), dt.timedelta(4), dt.datetime(2030, 1, 2, tzinfo=dt.UTC)],
    dt.datetime(2030, 10, 27, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin")),
    [Decimal("1.10"), Fraction(1, 3), uuid4(), Path("a/b"), PurePosixPath("/c")],
    [OrderedDict(a=1), defaultdict(list, a=[1]), deque([1], 3), Counter("aab")],
    [defaultdict(Counter, a=Counter("b")), defaultdict(str), deque([[0] * 1_000] * 1_000)],
    OrderedDict.fromkeys(range(1_000), "x" * 10_000),
    [defaultdict(int, a=1), defaultdict(Decimal), 10**4_000, {(1, (2,)): frozenset({(3,)})}],
    [[("shared", [1] * 100)] * 1_000, [{"key" * 30: (number,)} for number in range(10_000)], bytes(100_000)],
]


def load(data: bytes) -> object:
    return calls.decode(data, allow_list.loads)


@pytest.fixture
def any_instruction(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lets the readable instructions of protocol 0 reach the list of names."""
    monkeypatch.setattr(allow_list, "first_excess", lambda *_: None)


@pytest.mark.parametrize("value", VALUES)
def test_standard_values_arrive_unchanged(value: object):
    assert repr(load(calls.encode(value))) == repr(value)


@pytest.mark.parametrize(
    "error", [KeyError("a"), FileNotFoundError(2, "a", "b"), NotFound("a"), TaskFailed("a", "b")]
)
def test_standard_exceptions_keep_their_type(error: Exception):
    with pytest.raises(type(error)) as caught:
        load(Raised.capture(error).encode())
    assert str(caught.value) == str(error)


def test_another_exception_keeps_its_text_and_names_the_remedy():
    with pytest.raises(RemoteError, match=r"PicklingError: sold out.*PicklingError.*pickles=True") as caught:
        load(Raised.capture(pickle.PicklingError("sold out")).encode())
    assert "sold out" in remote_traceback(caught.value)


@pytest.mark.parametrize(
    "pickled",
    [
        b"cos\ngetpid\n)R.",
        b"(ios\ngetpid\n.",
        b"cthis\ns\n.",
        b"cpickle\nloads\n.",
        b"cuuid\nUUID.__init__\n.",
        b"cbuiltins\ngetattr\n(cuuid\nUUID\nV__init__\ntR.",
        b"cbuiltins\ngetattr\n(czoneinfo\nZoneInfo\nV__globals__\ntR.",
        b"ctiflow.python.pickling.singletons\n_import\n(Vthis\nVs\ntR.",
        b"ctiflow.python.pickling.reducers\n_exception\n(cbuiltins\nlist\n)tR.",
        b"cfractions\nFraction\n.",
    ],
)
def test_other_names_are_refused_without_an_import(pickled: bytes, any_instruction: None):
    value = msgpack.Ext(PICKLED, msgpack.encode(Pickled(b"", pickled)))
    for data in (value, [value]):
        with pytest.raises(PermissionDenied, match="pickles=True"):
            load(msgpack.encode(data))
    assert "this" not in sys.modules


def test_no_pickle_changes_a_listed_class(any_instruction: None):
    for (module, name), target in (allow_list._CLASSES | allow_list._CALLS).items():
        for state in ({"changed": 1}, (None, {"changed": 1})):
            with suppress(Exception):
                allow_list.loads(f"c{module}\n{name}\n".encode() + pickle.dumps(state, 0)[:-1] + b"b.")
            assert not hasattr(target, "changed"), name


def pushed(value: object) -> bytes:
    """Return the instructions that push a value."""
    return pickle.dumps(value, 5)[2:-1]


def called(function: object, *args: bytes) -> bytes:
    return pushed(function) + b"(" + b"".join(args) + b"tR"


DOUBLED = b")\x94" + b"".join(b"h%c\x86\x94" % index for index in range(20))
#: each is small enough to do no harm if it loads
COSTLY = {
    "deep key": b"})" + b"\x85" * 2_000 + b"Ns",
    "deep lists": b"]" * 2_000 + b"a" * 1_999,
    "lists that grow after they are shared": b"]\x94h\x00\x85h\x00]a",
    "doubled key": b"}" + DOUBLED + b"Ns",
    "doubled member": b"\x8f(" + DOUBLED + b"\x90",
    "doubled frozen member": b"(" + DOUBLED + b"\x91",
    "doubled argument": DOUBLED + called(ValueError, b"h\x14"),
    "repeated key": b"(" + b"N" * 2_000 + b"t\x94\x8f(" + b"h\x00" * 2_000 + b"\x90",
    "repeated copy": b"]\x94(" + b"N" * 2_000 + b"e" + called(list, b"h\x00") * 500,
    "memo index": b"Nr\x00\x00\x10\x00",
    "memo index as text": b"Np1000000\n",
    "instruction across the end of a frame": b"\x95\x02" + bytes(7) + b"J\x00NNNN",
    "huge integer": pushed(1 << 100_000),
    "integer from a decimal": called(int, called(Decimal, pushed("1e9999"))),
    "fraction from text": called(Fraction, pushed("1e9999")),
    "slot of a fraction": called(Fraction) + pushed((None, {"_numerator": "any"})) + b"b",
    "bytes": called(bytes, pushed(1_000_000)),
    "bytearray": called(bytearray, pushed(1_000_000)),
}


@pytest.mark.parametrize("name", COSTLY)
def test_a_value_that_costs_more_than_its_size_is_refused(name: str):
    with pytest.raises(PermissionDenied, match="pickles=True"):
        allow_list.loads(b"\x80\x05" + COSTLY[name] + b".")
