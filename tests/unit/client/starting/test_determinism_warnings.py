"""What tiflow tells the author of a workflow that is not deterministic."""

import dataclasses
import functools
import linecache
import secrets  # noqa: F401  the check knows only the modules that are loaded
import uuid
import warnings
from unittest import mock

import pytest

import tiflow
from tiflow.client.starting import determinism

#: Each line that must cause a warning names the replacement in a comment.
CELL = """
import datetime as dt, random, time, uuid, tiflow
from datetime import datetime
from django.utils import timezone
from random import choice as pick
from time import sleep

seeded, retrying = random.Random(1), tiflow.task(retries=3)

@tiflow.workflow(id=str(uuid.uuid4()))
def direct():
    datetime.now()  # tiflow.now()
    dt.date.today().isoformat()  # tiflow.now()
    timezone.now()  # tiflow.now()
    time.strftime("%Y")  # tiflow.now()
    str(uuid.uuid4())  # tiflow.uuid()
    [pick("ab") for _ in "ab"]  # a task
    random.Random()  # a task
    import os, secrets
    os.urandom(8)  # a task
    secrets.token_hex()  # a task
    sleep(1)  # tiflow.sleep()
    def helper():
        from time import monotonic as clock
        return clock()  # tiflow.now()

def factory(clock=time):
    @tiflow.workflow
    async def indented():
        '''A text
that is not indented.'''
        clock.sleep(1)  # asyncio.sleep()
    return indented

@tiflow.workflow
def harmless(pick):
    time = datetime.fromtimestamp(0)
    time.time(), pick(), seeded.random(), random.Random(7).random(), uuid.uuid5(uuid.NAMESPACE_URL, "a")
    tiflow.now(), tiflow.task(sleep)(1), tiflow.task(retries=1)(lambda: datetime.now())()
    @tiflow.task
    def plain(): return datetime.now()
    @tiflow.task(retries=1)
    async def with_options(): return datetime.now()
    @retrying
    def with_alias(): return datetime.now()
    def later(): return datetime.now()
    tiflow.task(later)()

workflows = [direct, factory(), harmless, tiflow.workflow(lambda: 1)]
"""


def test_direct_calls_are_named_with_their_lines_and_replacements(monkeypatch):
    file, lines, names = "<cell 1>", CELL.splitlines(keepends=True), {"__name__": "__main__"}
    monkeypatch.setitem(linecache.cache, file, (len(CELL), None, lines, file))  # as IPython does
    exec(compile(CELL, file, "exec"), names)
    expected = {number: line.split("  # ")[1].strip() for number, line in enumerate(lines, 1) if "  # " in line}

    with pytest.warns(RuntimeWarning) as caught:
        list(map(determinism.check, names["workflows"]))

    assert [(one.filename, one.lineno) for one in caught] == [(file, number) for number in expected]
    assert all(str(one.message).endswith(expected[one.lineno]) for one in caught)


def test_only_the_first_start_warns_and_a_filter_silences_it(tiflow_eager):
    @tiflow.workflow
    def noisy():
        uuid.uuid4()

    with pytest.warns(RuntimeWarning, match=r"workflow noisy calls uuid.uuid4\(\)") as caught:
        noisy.start().result()
    assert [one.filename for one in caught] == [__file__]

    with warnings.catch_warnings(action="error"):
        noisy.options(id="again").start().result()
        warnings.filterwarnings("ignore", "workflow noisy calls")
        determinism.check(noisy)


@dataclasses.dataclass
class Order:
    id: uuid.UUID = dataclasses.field(default_factory=uuid.uuid4, compare=False)


@tiflow.task
def take(*args, **kwargs):
    return None


@pytest.mark.parametrize(
    ("step", "difference"),
    [
        (lambda names: take(Order()), "another value of"),
        (lambda names: take(**dict.fromkeys(names)), "another value of"),
        (lambda names: tiflow.task(functools.partial(dict, **dict.fromkeys(names)))(), "other arguments in its"),
    ],
    ids=["uncompared field", "keywords", "keywords of a partial"],
)
def test_a_replay_fails_if_a_step_would_see_a_difference(tiflow_eager, step, difference):
    orders = iter(["ab", "ba", "ba"])

    @tiflow.workflow
    def buy():
        step(next(orders))
        tiflow.signal("go").result()

    job = buy.start()
    job.signal("go")
    with pytest.raises(tiflow.TaskFailed, match=difference):
        job.result()


def test_the_futures_of_an_empty_map_cause_no_warning(tiflow_eager):
    job = tiflow.workflow(lambda: take(take.map([]))).start()

    assert (job.result(), job.info().warnings) == (None, ())


def test_a_parser_that_fails_in_a_race_of_threads_does_not_fail_the_start():
    workflow = tiflow.workflow(test_a_parser_that_fails_in_a_race_of_threads_does_not_fail_the_start)
    with mock.patch("ast.parse", side_effect=SystemError("AST constructor recursion depth mismatch")) as parse:
        determinism.check(workflow)
    assert parse.called
