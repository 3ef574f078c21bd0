"""A value that a workflow cannot use is set aside, and every replay makes the same decision."""

import asyncio
import dataclasses
import errno
from contextlib import suppress
from typing import ClassVar

import pytest

import tiflow
from tiflow.errors import InvalidArgument
from tiflow.python.signals import load_data
from tiflow.replay.history import WorkflowHistory

seats = tiflow.Signal("seats", int)


class Unloadable:
    def __reduce__(self):
        return int, ("not a number",)


@tiflow.workflow
def plain():
    first = tiflow.signal(seats)
    tiflow.wait([first, tiflow.signal("never")], return_when="FIRST_COMPLETED")
    return [first.result(), *tiflow.gather([tiflow.signal(seats), tiflow.signal("note")])]


@tiflow.workflow
async def concurrent():
    return await asyncio.gather(tiflow.signal(seats), tiflow.signal(seats), tiflow.signal("note"))


@pytest.mark.parametrize("workflow", [plain, concurrent])
def test_a_workflow_keeps_waiting_for_a_value_that_it_can_use(tiflow_eager, workflow):
    job = workflow.start()
    for value in ("all", 1, Unloadable(), None, 2):
        job.signal("seats", value)
    with pytest.raises(InvalidArgument, match="signal note: the value cannot be used: ValueError"):
        job.ask("note", Unloadable())
    job.signal("note", "aisle")

    assert job.result() == [1, 2, "aisle"]
    assert job.info().warnings == ()


def test_a_run_that_has_caught_the_error_of_release_0_2_replays_as_before(tiflow_eager, monkeypatch):
    @tiflow.workflow
    def book():
        try:
            return tiflow.signal(seats).result()
        except InvalidArgument:
            tiflow.publish("state", "invalid")
        return "second try", tiflow.signal(seats).result()

    with monkeypatch.context() as old_release:
        old_release.setattr(WorkflowHistory, "refuses", lambda *args, **kwargs: False)
        job = book.start()
        job.signal("seats", "all")
        assert job.get("state") == "invalid"
    job.signal("seats", "some")
    job.signal("seats", 2)

    assert job.result() == ("second try", 2)


@tiflow.workflow
def drain():
    tiflow.signal("go").result()
    found = []
    while (future := tiflow.signal(seats)).done():
        found.append(future.result())
    return found


def test_a_refused_value_does_not_hide_the_values_behind_it(tiflow_eager):
    job = drain.start()
    for value in (1, "all", "some", 2, "none"):
        job.signal("seats", value)
    job.signal("go")

    assert job.result() == [1, 2]


@tiflow.workflow
async def race():
    answer, deadline = tiflow.signal(seats), tiflow.timer("1h")
    await asyncio.wait([answer], timeout=1)
    await tiflow.signal("go")
    done, _ = await asyncio.wait([answer, deadline], return_when=asyncio.FIRST_COMPLETED)
    return answer.result() if answer in done else "too late"


@pytest.mark.parametrize(("values", "result"), [(["all", 2], 2), (["all"], "too late")])
def test_a_value_behind_a_refused_value_is_in_time_although_the_run_looks_late(tiflow_eager, values, result):
    job = race.start()
    tiflow_eager.skip_time("1m")
    for value in values:
        job.signal("seats", value)
    tiflow_eager.skip_time("2h")
    job.signal("go")

    assert job.result() == result


@dataclasses.dataclass
class Seat:
    row: int
    faults: ClassVar[list[Exception]] = []

    def __post_init__(self):
        if self.faults:
            raise self.faults[0]


seat = tiflow.Signal("seat", Seat | None)


@pytest.mark.parametrize("fault", [MemoryError(), ConnectionRefusedError(), OSError(errno.EMFILE, "Too many files")])
def test_a_passing_fault_does_not_set_a_value_aside(tiflow_eager, monkeypatch, fault):
    @tiflow.workflow
    def book():
        with suppress(Exception):
            tiflow.signal(seat).result()

    monkeypatch.setattr(Seat, "faults", [fault])
    job = book.start()
    job.signal("seat", {"row": 7})

    assert "the value is kept" in job.wait("1m").error


class RefusedData:
    """Loads like a value that the role `caller` has sent, and that the worker does not accept."""

    def __reduce__(self):
        return load_data, (b"{",)


def test_refused_data_does_not_reach_a_wait_by_name(tiflow_eager):
    @tiflow.workflow
    def note():
        return tiflow.signal("note").result()

    job = note.start()
    job.signal("note", RefusedData())
    job.signal("note", "aisle")

    assert job.result() == "aisle"
