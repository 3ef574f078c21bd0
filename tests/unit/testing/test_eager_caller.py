"""Eager mode with the role `caller`."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import date
from pathlib import Path

import pytest
from pydantic import BaseModel, Field

import tiflow
from tiflow.errors import InvalidArgument, PermissionDenied

pytestmark = pytest.mark.usefixtures("tiflow_caller")


class Change(BaseModel):
    name: str = ""
    day: date = Field(default_factory=date.today)


@dataclass
class Note:
    text: str


changes = tiflow.Signal("eager-changes", list[Change])


@tiflow.task
def update(change: Change, ids: tuple[int, ...] = ()):
    return change.model_dump(exclude_unset=True), ids


@tiflow.task
def echo(value):
    return value


@tiflow.task
def pass_on():
    return echo.start(Path("a")).result(), echo.submit({1}).result()


@tiflow.workflow
def collect():
    (change,) = tiflow.signal(changes).result()
    return echo.start((change.model_fields_set,)).result()


def test_a_thread_of_a_task_is_no_caller():
    @tiflow.task
    def fan_out():
        with ThreadPoolExecutor() as pool:
            return pool.submit(echo.start, Path("a")).result().result()

    assert fan_out.start().result() == Path("a")
    with ThreadPoolExecutor() as pool, pytest.raises(InvalidArgument):
        pool.submit(echo.start, Path("a")).result()


def test_data_arrives():
    assert update.start(Change(name="Ada"), (1,)).result() == ({"name": "Ada"}, (1,))
    assert update.start_map([Change()], ids=(2,)).result() == [({}, (2,))]
    assert echo.options(id="plain", priority=3).start([1]).result() == [1]


@pytest.mark.parametrize("value", [Path("a"), (1,), Note("not annotated")])
def test_other_values_are_refused(value: object):
    starts = (
        lambda: echo.start(value),
        lambda: asyncio.run(echo.astart(value)),
        lambda: echo.start_many([value]),
        lambda: echo.start_map([value]),
        lambda: collect.start().signal("untyped", value),
        lambda: collect.options(unique="one", signal=("untyped", value)).start(),
    )
    for start in starts:
        with pytest.raises(InvalidArgument, match="sent as data"):
            start()


def test_other_options_and_methods_are_refused():
    with pytest.raises(PermissionDenied, match="keep: the role caller"):
        echo.options(keep="1d").start(1)
    with pytest.raises(PermissionDenied, match=r"write echo\.start"):
        echo.submit(1)
    with pytest.raises(PermissionDenied, match="cannot start a command"):
        tiflow.command(["true"]).start()


def test_tasks_and_workflows_are_not_restricted():
    assert pass_on.start().result() == (Path("a"), {1})
    job = collect.start()
    job.signal(changes, [Change(name="Ada")])
    assert job.result() == ({"name"},)
