"""The digests by which a replay compares arguments."""

import cmath
import collections
import dataclasses
import datetime
import decimal
import functools
import io
import math
import pickle
import re
import threading
import traceback
import types
import uuid
from email.mime.multipart import MIMEMultipart
from pathlib import Path
from zoneinfo import ZoneInfo

import numpy as np
import pydantic
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from tiflow.exec.data import layout
from tiflow.python.pickling.digests import Digest, scalars_digest
from tiflow.python.pickling.exact_digests import exact_digest
from tiflow.replay.lost_changes import ChangeCheck
from tiflow.sdk.task import FutureList


class Plain:
    def __init__(self, value):
        self.value = value

    @functools.cached_property
    def token(self):
        return uuid.uuid4()


class Slotted:
    __slots__ = ("_value",)

    def __init__(self, value):
        self._value = value


class Model(pydantic.BaseModel, extra="allow"):
    value: int = 0
    _cache_key: int = 0

    def with_key(self, key):
        self._cache_key = key
        return self


@dataclasses.dataclass(frozen=True)
class Noted:
    note: int = dataclasses.field(compare=False)


class Table(dict):
    pass


class Handle:
    def __getstate__(self):
        return {"address": id(self)}


def number(value):
    return Digest.reliable([value]).number


def nested(value, depth, width):
    for _ in range(depth):
        value = [value] * width
    return value


def clique(value):
    nodes = [Plain(one) for one in (*range(10, 30), value)]
    for node in nodes:
        node.neighbors = set(nodes)
    return nodes[0]


VALUES = {
    "plain": Plain,
    "slots": Slotted,
    "model": lambda x: Model(value=x),
    "extra": lambda x: Model(other=x),
    "private": lambda x: Model().with_key(x),
    "unset": lambda x: Model(value=0) if x == 1 else Model(),
    "uncompared field": Noted,
    "uncompared field in a closure": lambda x: lambda noted=Noted(x): noted,
    "keyword-only default": lambda x: lambda *, key=x: key,
    "order of a dict": lambda x: dict.fromkeys([x, 3 - x]),
    "order of a subclass": lambda x: Table.fromkeys([x, 3 - x]),
    "order of extras": lambda x: Model(**dict.fromkeys([f"k{x}", f"k{3 - x}"])),
    "order of attributes": lambda x: types.SimpleNamespace(**dict.fromkeys([f"k{x}", f"k{3 - x}"])),
    "kind of sequence": lambda x: [] if x == 1 else (),
    "zone": lambda x: datetime.datetime(2027, 1, 1, tzinfo=ZoneInfo(["Europe/Paris", "Europe/Rome"][x - 1])),
    "futures": lambda x: FutureList(range(x - 1)),
    "wide": lambda x: dict(enumerate([*range(500), x])),
    "deep": lambda x: nested(x, 5_000, 1),
    "shared": lambda x: nested(x, 100, 2),
    "cycles": clique,
    "array": lambda x: np.array([*range(5_000), x]),
    "objects": lambda x: np.array([Plain(x)]),
    "records": lambda x: np.array([(1, x)], np.dtype("i1,i8", align=True)),
    "days": lambda x: np.array(x, "datetime64[D]"),
    "masked": lambda x: np.ma.masked_equal([1, 2], x),
    "scalar": np.float32,
    "deque": lambda x: collections.deque([x]),
    "defaultdict": lambda x: collections.defaultdict(list, a=x),
    "ordered": lambda x: collections.OrderedDict.fromkeys([x, 3 - x]),
    "exception": lambda x: KeyError(Plain(x)),
    "pattern": lambda x: re.compile(str(x)),
    "bytearray": bytearray,
    "huge": lambda x: 10**5_000 + x,
    "closure": lambda x: lambda: x,
    "partial": lambda x: functools.partial(abs, x),
    "wallet": lambda x: f"<b>pay at 0x{x:040x}</b>",
}


@pytest.mark.parametrize("name", VALUES)
def test_a_digest_depends_on_the_whole_content(name):
    first, again, other = map(VALUES[name], (1, 1, 2))

    assert number(first) == number(again) != number(other)
    assert not Digest.reliable(first).uncompared


def test_caches_identity_layout_and_the_order_of_sets_do_not_count():
    used, part, matrix = Plain(1), [1], np.arange(6).reshape(2, 3)
    used._cache = {1: used.token}

    assert number(used) == number(Plain(1))
    assert number([part, part]) == number([[1], [1]])
    assert number({0, 8}) == number({8, 0})
    assert number(matrix) == number(np.asfortranarray(matrix)) != number(matrix.reshape(3, 2))
    assert number(f"sorry, {used}") == number(f"sorry, {Plain(1)}")


def test_the_version_of_the_code_does_not_count():
    def version(file, source):
        names = {"__name__": Path(file).stem}
        exec(compile(source, file, "exec"), names)
        with pytest.raises(KeyError) as caught:
            names["load"]()
        return number([names["load"], "".join(traceback.format_exception(caught.value))])

    assert version("/v1/a.py", "def load(): {}[1]") == version("/v2/b.py", "\ndef load(): raise KeyError(1)")


def test_an_object_that_differs_from_its_copy_is_named_and_the_rest_is_compared():
    handle = Handle()
    first = Digest.reliable([handle, 1])

    assert first.uncompared == {"Handle"}
    assert first.number == Digest([Handle(), 1], ["Handle"]).number != Digest([handle, 2], ["Handle"]).number


def test_the_encoding_is_the_same_in_every_process_and_release():
    value = [None, 1.5, b"", {"a", "b", "é"}, Path("a"), datetime.date(2027, 1, 1), decimal.Decimal(1), Model()]

    assert number(value) == number(pickle.loads(pickle.dumps(value))) == 4671017013108161251


def test_a_replay_agrees_if_a_closure_and_an_argument_have_the_same_class():
    weights = np.ones(2)
    values = [lambda: weights, np.zeros(2)]
    first = Digest.reliable(values)

    assert first.number == Digest(values, first.uncompared).number


@pytest.mark.parametrize("name", ["_django_version", "_sklearn_version"])
def test_the_release_that_a_library_adds_to_its_pickles_does_not_count(name):
    old, new = Plain(1), Plain(1)
    setattr(old, name, "5.2.1")
    setattr(new, name, "5.2.2")

    assert number(old) == number(new)


class Deferred:
    """Loads its value as a deferred field of Django does."""

    def __get__(self, instance, owner):
        return vars(instance).setdefault("name", "loaded")


class Account:
    name = Deferred()

    def __init__(self):
        self.paid_at = None
        self._client = None
        self._items = []


def lost_change(value, step):
    return ChangeCheck(step, [value], {}).error(step(value))


@pytest.mark.parametrize(
    ("make", "step"),
    [
        (Account, lambda account: setattr(account, "_client", object())),
        (Account, lambda account: setattr(account, "_parsed", 1)),
        (Account, lambda account: account.name),
        (MIMEMultipart, str),
        (lambda: io.BytesIO(b"report"), io.BytesIO.read),
        (list, lambda items: items.append(1) or Plain([items] * 200)),
    ],
)
def test_a_step_may_read_a_lazy_argument_or_return_a_changed_one_inside_its_result(make, step):
    assert lost_change(make(), step) is None
    assert lost_change(make(), step) is None  # now the hashes of long containers are remembered


@pytest.mark.parametrize(("make", "is_lost"), [(threading.Lock, False), (int, True)])
def test_a_step_may_give_a_shared_object_a_connection_but_no_data(make, is_lost):
    step = functools.partial(lambda account: setattr(account, "_client", make()), Account())

    assert bool(ChangeCheck(step, (), {}).error(step())) is is_lost


@pytest.mark.parametrize(
    ("make", "step"),
    [
        (Account, lambda account: setattr(account, "paid_at", 1)),
        (Account, lambda account: setattr(account, "discount", 1)),
        (Account, lambda account: account._items.append(1)),
        (Model, lambda model: setattr(model, "value", 1)),
        (io.BytesIO, lambda buffer: buffer.write(b"report")),
        (lambda: np.ones(2), lambda array: array.fill(0)),
    ],
)
def test_a_lost_change_of_data_is_an_error(make, step):
    assert lost_change(make(), step)


@dataclasses.dataclass
class Tagged:
    names: set[str]
    note: str = dataclasses.field(default="", compare=False)


class Tags(pydantic.BaseModel):
    names: set[int]


def test_a_path_has_the_same_digest_in_a_script_an_app_and_a_fork_of_the_previous_release():
    top = layout.sandboxes_dir("/data")
    directories = (f"{top}/1/w7", f"{top}/482019374655/w12", f"{top}/1.forks/2/w0")

    assert len({Digest([f"{directory}/in.csv"]).number for directory in directories}) == 1


def test_an_exact_digest_ignores_only_the_order_of_sets_and_dicts():
    paths = ["/mnt/a/work/2025/w01/in.csv", "/mnt/b/work/2026/w52/in.csv"]
    different = [*paths, math.sqrt, cmath.sqrt, Tagged({"a"}), Tagged({"a"}, "x"), 1, 1.0, True, [1], (1,), {1}]

    assert len({exact_digest([value]) for value in different} - {0}) == len(different)
    assert exact_digest({"a": Tags(names=[0, 8]), "b": 1}) == exact_digest({"b": 1, "a": Tags(names=[8, 0])}) != 0
    assert exact_digest(threading.Lock()) == 0


@given(st.lists(st.none() | st.booleans() | st.integers() | st.floats() | st.text() | st.binary(), max_size=120))
@example(["<object at 0x7f0123456789>"])
def test_the_digest_of_scalars_is_the_same_on_both_paths(values):
    assert Digest(values).number == scalars_digest(values)
