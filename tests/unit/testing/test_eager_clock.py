"""Eager mode follows freezegun and time-machine."""

import subprocess
import sys
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from functools import partial

import freezegun
import pytest
import time_machine

import tiflow
from tiflow.testing import eager

freeze = partial(freezegun.freeze_time, real_asyncio=True)
each_library = pytest.mark.parametrize(
    "travel", [freeze, partial(time_machine.travel, tick=False)], ids=["freezegun", "time-machine"]
)


@tiflow.task
async def remind():
    return "sent"


@tiflow.workflow
def now():
    return tiflow.now().timestamp()


@tiflow.workflow(deadline="2d")
def forgotten():
    tiflow.signal("never").result()


@each_library
@pytest.mark.parametrize("year", [2020, 2040])
@pytest.mark.parametrize("is_first", [True, False])
def test_the_clock_has_their_date_and_skips_from_there(travel, year, is_first):
    date = datetime(year, 5, 1, tzinfo=UTC)
    with ExitStack() as stack:
        if is_first:
            stack.enter_context(travel(date))
        client = stack.enter_context(eager())
        if not is_first:
            client.skip_time("1h")
            stack.enter_context(travel(date))
        assert now.start().result() == date.timestamp()
        jobs = remind.options(delay=date + timedelta(days=1)).start(), forgotten.start()
        states = []
        for duration in ("23h", "1h", "1d"):
            client.skip_time(duration)
            states.append([job.info().state for job in jobs])
        assert states == [["waiting", "waiting"], ["succeeded", "waiting"], ["succeeded", "failed"]]
        assert now.start().result() == (date + timedelta(days=2)).timestamp()


@each_library
async def test_work_runs_when_they_move_the_clock(tiflow_eager, travel):
    date = datetime(2020, 5, 1, tzinfo=UTC)
    with travel(date) as clock:
        first, second = remind.options(delay="2h").start(), remind.options(delay="3h").start()
        tiflow_eager.skip_time("1h")
        clock.move_to(date + timedelta(hours=1))
        assert [(await job.ainfo()).state for job in (first, second)] == ["succeeded", "waiting"]
        clock.move_to(date + timedelta(hours=2))
        assert second.result(timeout=0) == "sent"
    assert now.start().result() > datetime(2021, 1, 1, tzinfo=UTC).timestamp()


@each_library
def test_an_explicit_beginning_wins(travel):
    date = datetime(2030, 1, 1, tzinfo=UTC)
    with eager(now=date), travel(date - timedelta(days=9)):
        assert now.start().result() == date.timestamp()


def test_tiflow_can_be_imported_while_the_clock_is_frozen():
    code = """
import freezegun
with freezegun.freeze_time("2020-05-01"):
    import tiflow.testing
    with tiflow.testing.eager():
        assert tiflow.workflow(lambda: tiflow.now().year).start().result() == 2020
with tiflow.testing.eager():
    assert tiflow.workflow(lambda: tiflow.now().year).start().result() > 2020
"""
    subprocess.run([sys.executable, "-c", code], check=True)
