"""The placeholders of `unique`, and which jobs a call may join."""

from decimal import Decimal
from functools import partial, wraps
from itertools import product
from unittest.mock import Mock

import pytest

import tiflow
from tiflow.errors import AlreadyExists, InvalidArgument
from tiflow.python.identity import with_filled_key
from tiflow.python.signatures import parameters_of
from tiflow.sched.state import callees
from tiflow.spec.deployed.call_options import call_keys
from tiflow.spec.deployed.unique_keys import KeyPattern
from tiflow.spec.model import UNIQUE_CHARS_MAX
from tiflow.testing import eager


def pair(a, b="default"):
    return a, b


def calling(function, value):
    return lambda: function(value)


class Counter:
    def __init__(self, count):
        self.count = count

    def read(self):
        return self.count


@pytest.fixture(autouse=True)
def client():
    with eager() as client:
        yield client


@pytest.mark.parametrize("text", ["{a}-{b}", "{a}{b}", '{a}"{b}', "{a}--{b}-", "x" * 250 + "{a}{b}"], ids=range(5))
def test_different_arguments_have_different_keys(text):
    values = ["".join(chars) for size in range(3) for chars in product('x-"\\\n', repeat=size)]
    values += ["x" * 300, "x" * 301, ("x", "x"), 1, Decimal("1.00000000000000000001")]
    pattern = KeyPattern(text, parameters_of(pair))

    keys = {pattern.fill(2, (), call_keys(args), is_map=False) for args in product(values, repeat=2)}

    assert len(keys) == len(values) ** 2
    assert all(0 < len(key) <= UNIQUE_CHARS_MAX for key in keys)


@pytest.mark.parametrize("decorator", [tiflow.task, tiflow.workflow])
def test_only_the_key_of_a_decorator_is_filled_in(decorator):
    function = decorator(pair, unique="{{{a}}}:{b}")

    assert function.start(1).info().unique == "{1}:default"
    assert function.options(priority=1).start(b="{a}", a=2).info().unique == "{2}:{a}"
    assert function.options(unique="{a}").start(1).info().unique == "{a}"


def test_a_decorator_can_give_another_task_a_key():
    assert tiflow.task(tiflow.task(pair), unique="{a}").start(1).info().unique == "1"


@pytest.mark.parametrize("key", ["a", "{c}", "{}", "{a.id}", "{a:.1}", "{a", "{b}"])
def test_a_key_that_cannot_be_filled_in_fails_only_at_start(key):
    task = tiflow.task(pair, unique=key)
    assert task.submit(1, {}).result() == (1, {})
    with pytest.raises(InvalidArgument, match="unique = "):
        task.start(1, {})


def test_the_key_of_a_map_cannot_depend_on_its_items():
    assert tiflow.task(pair, unique="{b}").start_map([1, 2], b=3).info().unique == "3"
    with pytest.raises(InvalidArgument, match="each item has its own a"):
        tiflow.task(pair, unique="{a}").start_map([1, 2])


@pytest.mark.parametrize("if_exists", ["join", "queue", "replace"])
def test_a_call_waits_behind_the_jobs_of_other_functions(if_exists):
    functions = [lambda: 1, lambda: 2, calling(abs, 3), calling(abs, 4), partial(abs, 5), partial(abs, 6)]
    jobs = [tiflow.task(one, unique="key", if_exists=if_exists, delay=1).start() for one in functions]

    assert tiflow.gather(jobs) == [1, 2, 3, 4, 5, 6]


def test_a_start_does_not_decode_the_other_jobs_with_its_key(monkeypatch: pytest.MonkeyPatch):
    decode = Mock(wraps=callees._decode)
    monkeypatch.setattr(callees, "_decode", decode)
    counts = []
    for number in range(20):
        decode.reset_mock()
        tiflow.task(partial(abs, number), unique="key", delay=1).start()
        counts.append(decode.call_count)

    assert counts[-1] == counts[1]


def test_an_id_that_has_joined_a_job_does_not_lead_another_function_to_it():
    for id in ("first", "second"):
        assert tiflow.task(calling(abs, 1), unique="key", delay=1, id=id).start().id == "first"
    with pytest.raises(AlreadyExists, match="different function"):
        tiflow.task(calling(int, 2), unique="key", id="second").start()


def test_a_method_stays_the_same_function_when_its_object_changes():
    jobs = [tiflow.task(Counter(value).read, unique="key", delay=1).start() for value in (1, 2)]

    assert jobs[0].id == jobs[1].id


def adding(function, *added):
    return wraps(function)(lambda *args, **kwargs: function(*added, *args, **kwargs))


def test_a_decorator_keeps_the_positions_that_are_certain():
    assert tiflow.task(adding(pair), unique="{a}-{b}").start(1).info().unique == "1-default"
    assert tiflow.task(adding(pair), unique="{b}").start(1, 2).info().unique == "2"
    assert tiflow.task(adding(lambda a, b, c: 0), unique="{b}").start(1, 2, c=3).info().unique == "2"


@pytest.mark.parametrize(
    "function",
    [
        adding(lambda db, user, full=False: user, "db"),
        adding(lambda db, log, user="", full=False: user, "db", "log"),
        adding(lambda db, user, *more: user, "db"),
        wraps(lambda user, full=False: user)(lambda tenant="", user="": user),
    ],
)
def test_an_argument_that_a_decorator_may_move_needs_a_keyword(function):
    task = tiflow.task(function, unique="{user}")

    assert with_filled_key(task, (), {"user": "ada"})._caller_options == {"unique": "ada"}
    with pytest.raises(InvalidArgument, match="pass user by keyword"):
        task.start("ada", "other")
