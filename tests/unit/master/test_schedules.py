"""The leader fires schedules that are due."""

from datetime import UTC, datetime
from itertools import pairwise, takewhile
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.unit.sched.support import Cluster
from tiflow.master.leader.schedules import FIRES_MAX, MISSED_AFTER_MS, due_fires, next_fire_in_ms, rewind
from tiflow.sched.state.commands import FORMAT, FireSchedule, PauseSchedule, PutSchedule, SetFormat
from tiflow.spec.cron import fire_times, next_fire_ms, run_id
from tiflow.spec.model import Command, GroupSpec, JobSpec

SPEC = JobSpec("", (GroupSpec("g", Command(("true",))),))
NOON_MS = round(datetime(2026, 11, 25, 12, tzinfo=UTC).timestamp() * 1_000)
HOUR_MS = 3_600_000


@pytest.fixture
def cluster() -> Cluster:
    cluster = Cluster()
    cluster.now_ms = NOON_MS
    return cluster


def put(cluster: Cluster, name: str = "s", cron: str = "*/5 * * * *", **fields: Any) -> None:
    next_ms = next_fire_ms(cron, "UTC", cluster.now_ms)
    defaults = {"overlap": "allow", "missed": "skip", "next_at_ms": next_ms}
    cluster.apply(PutSchedule(name, SPEC, cron, "UTC", f"token {name}", **{**defaults, **fields}))


def fire_due(cluster: Cluster) -> list[str]:
    """Fire all schedules that are due. Return the ids of the started jobs."""
    started = []
    while commands := due_fires(cluster.state, cluster.now_ms):
        for command in commands:
            job = cluster.apply(command)
            started += [job.id] if job else []
    return started


def test_nothing_is_due_before_its_time(cluster):
    put(cluster)
    assert next_fire_in_ms(cluster.state, cluster.now_ms) == 300_000

    cluster.now_ms += 299_999

    assert due_fires(cluster.state, cluster.now_ms) == []
    cluster.now_ms += 1
    assert fire_due(cluster) == ["s-20261125T120500Z"]
    assert next_fire_in_ms(cluster.state, cluster.now_ms) == 300_000


def test_runs_that_were_due_during_an_election_all_start_afterward(cluster):
    put(cluster, cron="*/10 * * * * *")

    cluster.now_ms += 35_000

    assert fire_due(cluster) == [run_id("s", NOON_MS + 10_000 * n) for n in (1, 2, 3)]


@pytest.mark.parametrize(("missed", "runs"), [("skip", []), ("run-once", ["s-20261125T143500Z"])])
def test_runs_that_were_due_while_there_was_no_leader_are_skipped_or_run_once(cluster, missed, runs):
    put(cluster, missed=missed)

    cluster.now_ms += 2 * HOUR_MS + 37 * 60_000

    assert fire_due(cluster) == runs
    assert cluster.state.schedules["s"].next_at_ms == NOON_MS + 2 * HOUR_MS + 40 * 60_000


def test_after_an_outage_a_run_of_the_last_minute_still_starts(cluster):
    put(cluster)

    cluster.now_ms += HOUR_MS + 30_000

    assert fire_due(cluster) == ["s-20261125T130000Z"]


def test_a_clock_that_jumps_ahead_and_back_fires_nothing_twice(cluster):
    put(cluster)
    started = []
    for step_ms in (300_000, HOUR_MS, -HOUR_MS, 300_000, 300_000, HOUR_MS):
        cluster.now_ms += step_ms
        started += fire_due(cluster)

    assert len(started) == len(set(started)) >= 3


def test_a_schedule_without_further_run_times_fires_its_last_one(cluster):
    """A time zone that this master does not know must not block the other schedules, either."""
    put(cluster)
    schedule = cluster.state.schedules["s"]
    strange = PutSchedule("t", SPEC, "* * * * *", "Europe/Atlantis", "t", "skip", "skip", NOON_MS + 1)
    cluster.apply(strange)
    cluster.now_ms = schedule.next_at_ms

    assert sorted(fire_due(cluster)) == ["s-20261125T120500Z"], "the other schedule has missed its run"
    assert cluster.state.schedules["t"].next_at_ms == 0


def test_many_due_schedules_fire_in_several_entries(cluster):
    for number in range(FIRES_MAX + 5):
        put(cluster, f"s{number}")
    cluster.now_ms += 300_000

    assert len(due_fires(cluster.state, cluster.now_ms)) == FIRES_MAX
    assert len(fire_due(cluster)) == FIRES_MAX + 5


@given(
    steps=st.lists(st.sampled_from([1_000, 7_000, 45_000, 90_000, -5_000, -90_000]), max_size=30),
    missed=st.sampled_from(["skip", "run-once"]),
    cron=st.sampled_from(["* * * * *", "*/7 * * * * *", "30 * * * * *"]),
)
@settings(deadline=None)
def test_every_run_starts_once_or_is_missed(steps, missed, cron):
    """This holds for any clocks of the leaders. In each step, two leaders see the same state."""
    cluster = Cluster()
    cluster.now_ms = NOON_MS
    put(cluster, cron=cron, missed=missed)
    ran: list[int] = []
    latest_ms = NOON_MS
    for step_ms in steps:
        cluster.now_ms += step_ms
        latest_ms = max(latest_ms, cluster.now_ms)
        while commands := due_fires(cluster.state, cluster.now_ms):
            ahead = due_fires(cluster.state, cluster.now_ms + 100_000)
            for command in (*commands, *ahead, *commands):
                if (job := cluster.apply(command)) is not None:
                    assert isinstance(command, FireSchedule)
                    assert job.id == run_id("s", command.at_ms)
                    ran.append(command.at_ms)

    times = list(takewhile(lambda at_ms: at_ms <= latest_ms, fire_times(cron, "UTC", NOON_MS)))
    if max(steps, default=0) <= MISSED_AFTER_MS:
        assert ran == times
    else:
        assert set(ran) <= set(times)
        assert all(earlier < later for earlier, later in pairwise(ran))


def test_a_paused_schedule_is_never_due(cluster):
    put(cluster)
    cluster.apply(PauseSchedule("s", True, 0))
    cluster.now_ms += HOUR_MS

    assert due_fires(cluster.state, cluster.now_ms) == []
    assert next_fire_in_ms(cluster.state, cluster.now_ms) is None


@pytest.mark.tier(2)
@given(wrong_by=st.lists(st.integers(-30, 30), max_size=15), missed=st.sampled_from(["skip", "run-once"]))
@settings(max_examples=50, deadline=None)
def test_after_any_wrong_clocks_each_coming_time_runs_and_none_runs_twice(wrong_by: list[int], missed: str):
    cluster, started = Cluster(), []
    cluster.apply(SetFormat(FORMAT))
    for minute, minutes in enumerate([*wrong_by, *[0] * 50]):
        cluster.now_ms = NOON_MS + (minute + minutes) * 60_000 + 1_000
        if not minute:
            put(cluster, cron="* * * * *", missed=missed, overlap="replace")
        if (command := rewind(cluster.state.schedules["s"], cluster.now_ms)) is not None:
            cluster.apply(command)
        started += fire_due(cluster)

    assert len(started) == len(set(started))
    assert set(started) >= {run_id("s", NOON_MS + (len(wrong_by) + minute) * 60_000) for minute in range(1, 50)}
