"""NAME=VALUE matches only a whole argument, in the previews that tiflow really writes."""

import random
from dataclasses import dataclass
from datetime import date, timedelta
from decimal import Decimal
from pathlib import PurePosixPath
from typing import Any
from uuid import UUID

import pytest
from celery.utils.saferepr import saferepr

from tiflow.celery.previews import arguments_preview
from tiflow.errors import InvalidArgument
from tiflow.python.previews import describe_arguments, join_arguments, whole_json
from tiflow.views.argument_filter import check_is_whole, has_arguments

LONG = "word " * 100


@dataclass
class Order:
    rows: Any = None
    customer: Any = 7
    note: Any = None


def preview(*args: Any, **kwargs: Any) -> str:
    return join_arguments((), describe_arguments(args, kwargs))


@pytest.mark.parametrize(
    ("shown", "verdict"),
    [
        (preview(customer=7), True),
        (preview(customer="7"), True),
        (preview(a="it's", customer=7, b=b"x", c=timedelta(1)), True),
        (preview(a=LONG, customer=7, b=LONG), True),
        (preview(a="line\n" * 100, customer=7), True),
        (preview(customer=7, **{f"a{n}": n for n in range(20)}), True),
        (preview(customer=71), False),
        (preview(customer=7.5), False),
        (preview(customer=-7), False),
        (preview(old_customer=7), False),
        (preview(note="customer=7"), False),
        (preview(note="a, customer=7, b"), False),
        (preview(note="'\", customer=7, b"), False),
        (preview(order=Order()), False),
        (preview(opts={"customer": 7}), False),
        (preview(path=PurePosixPath("a, customer=7, b")), False),
        (preview(PurePosixPath("customer=7")), False),
        (preview(**{"a, customer": 7}), False),
        (preview(body=LONG), False),
        (preview(rows=list(range(99)), password="x"), False),
        (preview(customer=8, **{f"a{n}": n for n in range(20)}), False),
        (preview(8), False),
        (preview(), False),
        ("customer=8…", False),
        ("customer=7…", None),
        ("custo…=7", None),
        ("customer=******", None),
        ("customer=<job j-1>", None),
        ("path=it's, note='a, customer=7, b'", None),  # stored before such paths had quotes
        (preview(7), None),
        (preview(**{f"a{n}": n for n in range(20)}, customer=7), None),
        (join_arguments((), arguments_preview({"argsrepr": "hidden", "kwargsrepr": "{}"}, ["customer"])), None),
    ],
)
def test_customer_7(shown: str, verdict: bool | None):
    assert has_arguments(shown, "customer=7") is verdict


@pytest.mark.parametrize(
    ("text", "value", "verdict"),
    [
        ("x=asia", "asia", True),
        ("x='asia'", "asia", True),
        ('x="asia"', "asia", True),
        ("x=asia", "Asia", False),
        ("x=asia", "asia-2", False),
        ("x='7'", 7, False),
        ("x=''", "", True),
        ("x=it's", "it's", True),
        ("x=a, b", "a, b", True),
        ("x=[1, 2]", [1, 2], True),
        ("x=2026-01-02", date(2026, 1, 2), True),
        ("x=1 day", timedelta(1), None),
        ("x=1 day, 0:00:00", timedelta(1), True),
        ("y=1, x=asia", "asia", True),
        ("y=2, x=asia", "asia", False),
        (f"x={LONG}", LONG, None),
        ("password=hunter2", 0, None),
        ("password=******", 0, None),
        ("sia", "asia", True),
    ],
)
def test_what_users_type(text: str, value: Any, verdict: bool | None):
    assert has_arguments(preview(x=value, y=1, password="hunter2"), text) is verdict


@pytest.mark.parametrize("text", ["7", "customer", "customer=", "=7", "customer = 7"])
def test_an_action_refuses_a_part(text: str):
    with pytest.raises(InvalidArgument, match="write NAME=VALUE"):
        check_is_whole(text)


def test_a_comma_without_a_space_is_refused():
    with pytest.raises(InvalidArgument, match="put a space after the comma"):
        check_is_whole("customer=7,region=asia")
    assert has_arguments(preview(x="7,y=8"), "x='7,y=8'")


@pytest.mark.parametrize("value", [object(), b"ab", [object()]])
def test_a_text_that_different_objects_share_decides_nothing(value: Any):
    assert has_arguments(preview(x=value), preview(x=value)) is None


@pytest.mark.parametrize("by_name", [False, True])
@pytest.mark.parametrize(
    ("rows", "customer", "verdict"),
    [
        ([], 7, True),
        ([], UUID(int=7), True),
        ([], Decimal("7.5"), True),
        (list(range(300)), 7, None),
        ([{"sku": f"item-{n}", "count": n} for n in range(40)], 7, None),
        (b"ab", 7, None),
        ("C:\\", 7, None),
    ],
)
def test_no_celery_task_is_missed_in_silence(rows: Any, customer: Any, verdict: bool | None, by_name: bool):
    args, kwargs = ((), {"rows": rows, "customer": customer}) if by_name else ((rows, customer), {})
    headers = {"argsrepr": saferepr(args, maxlen=1_024), "kwargsrepr": saferepr(kwargs, maxlen=1_024)}
    shown = join_arguments((), arguments_preview(headers, ["rows", "customer"]))

    assert has_arguments(shown, f"customer={customer}") in (verdict, True), shown


def test_a_whole_path_gets_no_quotes():
    assert whole_json(PurePosixPath("/data/day=1")) == b'"/data/day=1"'


def test_no_cut_causes_a_wrong_answer():
    dice = random.Random(1)
    pieces = [", customer=7, ", ", customer=7", "'", '"', "\\", "\n", "…", ", ", "x=", ")", "[", "word " * 4]

    def value(depth: int) -> Any:
        kind = dice.randrange(5 if depth else 2)
        if kind == 0:
            return dice.choice([1, 7, 10**30])
        if kind == 1:
            return "".join(dice.choices(pieces, k=dice.randrange(12)))
        if kind == 2:
            return [value(depth - 1) for _ in range(dice.randrange(4))]
        return Order(value(depth - 1), 7, value(depth - 1))

    verdicts = set()
    for _ in range(3_000):
        pairs = [(f"{'n' * dice.randrange(1, 30)}{n}", value(2)) for n in range(dice.choice([1, 2, 3, 4, 6, 13]))]
        if customer := dice.choice([0, 7, 71]):
            pairs.insert(dice.randint(0, len(pairs)), ("customer", customer))
        shown = preview(**dict(pairs))
        verdict = has_arguments(shown, "customer=7")
        assert verdict in (None, customer == 7), shown
        verdicts.add(verdict)
    assert verdicts == {True, False, None}
