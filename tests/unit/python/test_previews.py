"""The texts for the arguments and the results of calls."""

import dataclasses
import datetime
import enum
import itertools
from decimal import Decimal
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import urlsplit

import numpy as np
import pytest
from msgspec import Raw, msgpack

from tiflow.base.output_masking import Mask
from tiflow.base.secret_patterns import masked
from tiflow.python import calls, previews
from tiflow.python.encoding import call_item
from tiflow.python.raised import Raised
from tiflow.spec.model import RESULT_INLINE_BYTES_MAX, TEXT_CHARS_MAX


@dataclasses.dataclass(slots=True)
class Login:
    user: str
    password: str
    pin: int = dataclasses.field(default=1234, repr=False)


class Point(NamedTuple):
    x: int
    y: float


class Color(enum.StrEnum):
    RED = "red"


class Hostile(list[int]):
    """`pytest.fail` raises a BaseException, which the texts do not catch."""

    def _fail(self, *args: object) -> Any:
        pytest.fail("the code of the user was called")

    __repr__ = __str__ = __iter__ = __len__ = __getattribute__ = _fail


@pytest.mark.parametrize(
    ("value", "text"),
    [
        (None, "None"),
        (float("nan"), "nan"),
        (2**70, str(2**70)),
        ("é\n\x1b[2J\u202e", r"'é\n\x1b[2J\u202e'"),
        (b"\0" * 32, "<bytes, 32 B>"),
        (list(range(100)), "[0, 1, 2, 3, 4, 5, 6, 7, …]"),
        ({"rows": (1, 2), 3: {4}}, "{'rows': (1, 2), 3: {4}}"),
        (
            [datetime.date(2026, 3, 1), Decimal("1.50"), Path("/a b"), Color.RED],
            "[2026-03-01, 1.50, /a b, Color.RED]",
        ),
        (Point(1, 2.5), "Point(x=1, y=2.5)"),
        (Login("ada", "hunter2"), "Login(user='ada', password=******)"),
        ({"author": "ada", "api_key": "hunter2"}, "{'author': 'ada', 'api_key': ******}"),
        ("postgres://ada:hunter2@db/shop", "'postgres://******@db/shop'"),
        (np.zeros((1_000, 3)), "<ndarray 1,000 \N{MULTIPLICATION SIGN} 3>"),
        (np.float32(1.5), "1.5"),
    ],
)
def test_a_master_shows_the_text_that_the_worker_would_make(value: object, text: str):
    assert previews.value_text(value) == previews.result_text(calls.encode(value)) == text


def test_only_keys_that_identify_something_are_shown():
    for name in ("key", "keys", "Key", "primary_key", "cache_key", "object_key", "api_key_file"):
        assert previews.join_arguments([name], [("", "7")]) == f"{name}=7"
        assert previews.value_text({name: 7}) == f"{{'{name}': 7}}"
    for name in (
        "api_key",
        "apiKey",
        "X-API-Key",
        "secret_key",
        "private_keys",
        "acme_key",
        "escrow_key",
        "aws_s3_key",
        "key_password",
    ):
        assert previews.join_arguments([name], [("", "7")]) == f"{name}=******"
    assert masked({"key": 7}) == {"key": "******"}  # settings


@pytest.mark.parametrize("is_grouped", [False, True])
def test_a_traceback_that_has_passed_through_two_workers_shows_no_internals(is_grouped: bool):
    def step() -> None:
        raise ValueError("bad row")

    with pytest.raises(ValueError, match="bad row") as caught:
        step()
    error = Raised.capture(caught.value).load()
    trace = Raised.capture(BaseExceptionGroup("steps", [error]) if is_grouped else error).trace

    assert 'raise ValueError("bad row")' in trace
    assert "RemoteTraceback" not in trace
    assert '"""' not in trace


@pytest.mark.parametrize("letter", "a\N{SNOWMAN}")
def test_a_text_never_makes_a_result_too_large_for_the_log(letter: str):
    for length in range(200):
        value = (letter * length,)
        fits = len(calls.encode(value, has_text=False)) <= RESULT_INLINE_BYTES_MAX
        assert (len(calls.encode(value)) <= RESULT_INLINE_BYTES_MAX) == fits, length


def test_secrets_stay_hidden_in_pairs_commands_urls_and_classes_that_hide_them():
    @dataclasses.dataclass(repr=False)
    class Login:
        value: str

    @dataclasses.dataclass
    class Redacted:
        value: str

        def __repr__(self) -> str:
            return "Redacted"

    class Hidden(str):
        def __repr__(self) -> str:
            return "Hidden"

    class Unprintable(str):
        def __str__(self) -> str:
            return "***"

    class Name(str):
        pass

    secret = "hunter2"
    hidden = [Login(secret), Redacted(secret), Hidden(secret)]
    assert previews.value_text(hidden) == "[<Login>, <Redacted>, <Hidden>]"
    assert previews.value_text(["mysql", "--password", secret, "shop"]) == "['mysql', '--password', ******, 'shop']"
    assert previews.value_text([("Authorization", secret), (Name("eu"),)]) == "[('Authorization', ******), ('eu',)]"
    assert previews.value_text(("/data/tokens/a.txt", 7)) == "('/data/tokens/a.txt', 7)"
    for name in ("db.password", "API Key", b"authorization", "--spring.datasource.password"):
        assert secret not in previews.value_text((name, secret))
    url = urlsplit(f"mysql://ada:{secret}@db/shop")
    for value in ({b"password": secret}, url, ["curl", "-u", f"ada:{secret}"], Unprintable(secret)):
        assert secret not in previews.value_text(value)


def test_no_code_of_the_user_runs_and_no_iterator_is_consumed():
    class Lazy:
        __repr__ = __getattr__ = Hostile._fail
        id = property(Hostile._fail)
        __class__ = property(Hostile._fail)  # type: ignore[assignment]

    numbers = itertools.count()

    assert previews.value_text([Hostile([1]), Lazy(), numbers]) == "[<Hostile>, <Lazy>, <count>]"
    assert next(numbers) == 0


def test_huge_and_endless_values_have_short_texts():
    endless: list[Any] = []
    endless += [endless] * 1_000
    for value in (endless, 10**100_000, "x" * 10_000_000, dict.fromkeys(map(str, range(100_000)), "y" * 1_000)):
        assert 10 < len(previews.value_text(value)) <= TEXT_CHARS_MAX


def test_arguments_have_their_names_and_a_long_one_leaves_room_for_the_others():
    def load(rows: str, token: str, region: str, *others: int, dry: bool) -> None: ...

    text = previews.arguments_text(load, ("x" * 1_000, "hunter2", "asia", 7), {"dry": True})

    assert text.endswith("xx…', token=******, region='asia', 7, dry=True")
    item = Raw(msgpack.encode(call_item(0, b"pickle", previews.describe_arguments([Point(1, 2), "hunter2"], {}))))
    assert previews.item_text(("at", "password"), item) == "at=Point(x=1, y=2), password=******"


def test_the_secrets_of_the_task_are_masked_before_a_text_is_cut(monkeypatch: pytest.MonkeyPatch):
    secret = "s3" * 500
    monkeypatch.setattr(previews, "mask_secrets", Mask({"A": "p/a", "B": "p/b"}, {"A": secret, "B": "98765"}).text)
    value = [f"is {secret}", 98765]
    encoded = calls.encode(value)
    monkeypatch.setattr(previews, "mask_secrets", None)  # as on a master

    assert previews.result_text(encoded) == "['is [secret p/a]…', [secret p/b]]"
    assert calls.decode(encoded) == value


def test_commands_and_tracebacks_are_masked():
    assert (
        previews.command_text(["gzip", "--password", "hunter2", "a b", "{item}"])
        == "gzip --password ****** 'a b' {item}"
    )
    raised = Raised("E", "login(password='hunter2')\n\x1b[2J" + "x" * 30_000 + "\nValueError: bad\n")
    trace = previews.traceback_text(raised.encode())
    assert trace.startswith("login(password=******)\n\\u001b[2J")
    assert trace.endswith("ValueError: bad\n")
    assert len(trace) <= 4_000


def test_no_pickle_is_loaded_and_damaged_data_shows_its_size(tmp_path: Path):
    class Attack:
        def __reduce__(self) -> object:
            return Path.touch, (tmp_path / "loaded",)

    assert previews.result_text(calls.encode(Attack())) == "<Attack>"
    assert not (tmp_path / "loaded").exists()
    for data in (b"\xc1", b"\x91" * 900, *(msgpack.encode(msgpack.Ext(code, b"x")) for code in range(1, 6))):
        assert previews.result_text(data) == previews.item_text((), Raw(data)) == f"<{len(data)} B>"
        assert previews.traceback_text(data) == ""
