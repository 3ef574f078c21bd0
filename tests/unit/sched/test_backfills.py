"""Backfills, the history of a schedule, and stuck runs. The leader's own functions make the commands."""

from collections import Counter
from typing import Any
from unittest.mock import Mock

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from tests.unit.sched.support import Cluster
from tests.unit.sched.test_schedules import MINUTE_MS, SPEC, finish, put
from tiflow.base.bitsets import merged
from tiflow.errors import FailedPrecondition, InvalidArgument
from tiflow.master.api.schedules import backfill_times
from tiflow.master.leader.schedules import due_backfills, due_fires
from tiflow.master.views.problems import under_its_cause
from tiflow.rpc import api
from tiflow.sched.apply import schedules
from tiflow.sched.apply.schedules import active_runs, state_at, time_of
from tiflow.sched.state.commands import (
    CancelJob,
    FireSchedule,
    PauseSchedule,
    RetryTasks,
    SetProject,
    StartBackfill,
    StopBackfill,
    SubmitJob,
    TriggerSchedule,
)
from tiflow.sched.state.model import Job, Schedule
from tiflow.spec.cron import iso_local, next_fire_ms, parse_period, schedule_of
from tiflow.spec.model import ScheduledTime
from tiflow.views.overview import Problem

NOW_MS, _ = parse_period("2030-01-01", "UTC")


class Scheduled(Cluster):
    """A cluster with one schedule, which fires each minute by default."""

    def __init__(self, **fields: Any) -> None:
        super().__init__()
        self.now_ms = NOW_MS
        put(self, **fields)

    @property
    def own(self) -> Schedule:
        return self.state.schedules["s"]

    def times(self, start: str, end: str, *only: str) -> dict[int, int]:
        return backfill_times(self.own, api.StartBackfill("s", start, end, "t", only=only), self.now_ms)

    def backfill(self, count: int, *only: str, concurrency: int = 1) -> list[int]:
        times = self.times("2025-01-01", f"2025-01-01T00:{count - 1:02}", *only)
        token, periods = str(self.state.revision), tuple(merged(times.items()))
        command = StartBackfill("s", self.own.uid, token, periods, len(times), concurrency, bool(only))
        assert self.apply(command).backfill == self.apply(command).backfill
        return list(times)

    def next_run(self) -> Job:
        (command,) = due_backfills(self.state, self.now_ms)
        return self.apply(command)

    def tick(self) -> Job:
        self.now_ms = self.own.next_at_ms
        (command,) = due_fires(self.state, self.now_ms)
        return self.apply(command)


ACTIONS = ("fire", "fire", "repeat", "refuse", "succeed", "cancel", "tick", "deploy", "restore")


@pytest.mark.tier(2)
@settings(max_examples=60, deadline=None)
@given(st.sampled_from(("skip", "allow", "replace")), st.lists(st.sampled_from(ACTIONS), min_size=10, max_size=40))
def test_each_time_runs_once_and_in_order_whatever_happens(overlap: str, actions: list[str]):
    cluster = Scheduled(overlap=overlap)
    concurrency = 3 if overlap == "allow" else 1
    past = cluster.backfill(6, concurrency=concurrency)
    expected, sent = list(past), []

    def act(action: str) -> None:
        active, due = active_runs(cluster.state, cluster.own), due_backfills(cluster.state, 1 << 60)
        sent.extend(due)
        match action:
            case "fire":
                cluster.replies(*due)
            case "repeat":  # deposed leaders
                cluster.replies(*sent)
            case "refuse":
                cluster.replies(*(replace(command, failure="no items") for command in due))
            case "succeed" if active:
                finish(cluster, active[-1])
            case "cancel" if active:
                cluster.apply(CancelJob(active[0].id))
            case "tick":
                cluster.tick()
                if overlap != "skip" or all(time_of(run) in past for run in active):
                    expected.append(cluster.now_ms)
            case "deploy":
                put(cluster, overlap=overlap, replaces=True, token=str(cluster.state.revision))
            case "restore":
                cluster.machine.restore(b"".join(cluster.machine.snapshot()))
        active = active_runs(cluster.state, cluster.own)
        assert sum(time_of(run) in past or overlap != "allow" for run in active) <= concurrency

    for action in actions:
        act(action)
    for action in ("succeed", "fire") * (len(expected) + 1):
        act(action)

    runs = sorted(cluster.state.jobs.values(), key=lambda run: run.uid)
    assert Counter(map(time_of, runs)) == Counter(expected)
    assert [time_of(run) for run in runs if time_of(run) in past] == past
    assert cluster.own.backfill.started == cluster.own.backfill.total
    for run in runs:
        assert state_at(cluster.own, time_of(run)) == cluster.status(run).replace("canceled", "failed")


#: cron lines, by the minutes between their times
LINES = {1: "* * * * *", 5: "*/5 * * * *", 60: "0 * * * *"}


class Audited(Scheduled):
    """A schedule with its own record of the times that are owed a run. Each run must be for one of these times."""

    def __init__(self, overlap: str, minutes: int) -> None:
        super().__init__(overlap=overlap, cron=LINES[minutes], next_at_ms=NOW_MS + minutes * MINUTE_MS)
        self.minutes = minutes
        self.changed_ms = 0
        self.requested: list[int] = []
        self.postponed: list[int] = []
        self.started: list[Job] = []
        self.sent: list[FireSchedule] = []

    def act(self, action: str) -> None:
        self.now_ms += 1
        active = active_runs(self.state, self.own)
        due = due_backfills(self.state, self.now_ms)
        self.sent.extend(due)
        match action.split():
            case ["tick"]:
                self.reach_next_time(active)
            case ["fire"]:
                self.replies(*due)
            case ["repeat"]:  # deposed leaders
                self.replies(*self.sent)
            case ["succeed"] if active:
                finish(self, active[-1])
            case ["cancel"] if active:
                self.apply(CancelJob(active[0].id))
            case ["stop"]:
                self.stop()
            case ["pause" | "resume"]:
                self.apply(PauseSchedule("s", action == "pause", self.next_ms()))
            case ["every", minutes]:
                self.deploy(int(minutes))
            case ["backfill", count, *only]:
                self.request(int(count), only, active)
            case ["restore"]:
                self.machine.restore(b"".join(self.machine.snapshot()))
        for run in self.state.jobs.values():
            if run.uid not in {known.uid for known in self.started}:
                owed = self.requested or self.postponed
                assert owed[:1] == [time_of(run)]
                del owed[0]
                self.started.append(run)

    def next_ms(self) -> int:
        return next_fire_ms(LINES[self.minutes], "UTC", self.now_ms)

    def outcomes(self, at_ms: int) -> list[str]:
        return [self.status(run) for run in self.started if time_of(run) == at_ms]

    def reach_next_time(self, active: list[Job]) -> None:
        self.now_ms = self.next_ms()
        if self.own.paused:
            return
        (command,) = due_fires(self.state, self.now_ms)
        self.sent.append(command)
        assert command.at_ms == self.now_ms
        assert not self.outcomes(self.now_ms)
        if run := self.apply(command):
            self.started.append(run)
        elif self.own.outcome.kind == "postponed":
            self.postponed.append(self.now_ms)
        else:
            assert active
            assert self.own.overlap == "skip"

    def stop(self) -> None:
        self.apply(StopBackfill("s"))
        self.requested.clear()
        if self.own.paused:
            self.postponed.clear()

    def deploy(self, minutes: int) -> None:
        if minutes != self.minutes:
            self.requested.clear()
            self.changed_ms = self.now_ms
        self.minutes = minutes
        fields = {"cron": LINES[minutes], "overlap": self.own.overlap, "paused": None, "next_at_ms": self.next_ms()}
        put(self, replaces=True, token=str(self.state.revision), **fields)

    def request(self, count: int, only: list[str], active: list[Job]) -> None:
        """Backfill the last `count` times, as the API does."""
        step_ms = self.minutes * MINUTE_MS
        wanted = list(range(self.next_ms() - count * step_ms, self.now_ms, step_ms))
        if only and wanted[0] < self.changed_ms:
            return
        times = self.times(iso_local(wanted[0], "UTC")[:16], "2031-01-01", *only)
        if only:
            busy = set(map(time_of, active))
            times = {at_ms: next_ms for at_ms, next_ms in times.items() if at_ms not in busy}
            wanted = [at_ms for at_ms in wanted if self.is_selected(at_ms, only)]
        assert list(times) == wanted
        periods = tuple(merged(times.items()))
        command = StartBackfill("s", self.own.uid, str(self.state.revision), periods, len(times), 1, bool(only))
        (reply,) = self.replies(command)
        assert bool(reply.error) == bool(self.requested or self.postponed)
        if not reply.error:
            self.requested = wanted

    def is_selected(self, at_ms: int, only: list[str]) -> bool:
        outcomes = self.outcomes(at_ms)
        return not outcomes or ("failed" in only and outcomes[-1] == "canceled")


BACKFILLS = ("backfill 1", "backfill 3", "backfill 1 missing", "backfill 3 failed missing")
CHANGES = ("stop", "pause", "resume", "resume", "every 1", "every 5", "every 60")
EVENTS = ("tick", "tick", "tick", "tick", "fire", "fire", "fire", "repeat", "succeed", "cancel", "restore")


@pytest.mark.tier(2)
@settings(max_examples=60, deadline=None)
@example("skip", 1, "backfill 1 missing", ["tick", "tick", "every 60"])
@example("skip", 1, "backfill 1", ["tick", "pause", "every 5"])
@example("skip", 60, "backfill 1", ["every 1", "tick", "stop"])
@example("skip", 60, "backfill 1 missing", ["every 1", "tick", "every 5"])
@given(
    st.sampled_from(("skip", "replace", "allow")),
    st.sampled_from(tuple(LINES)),
    st.sampled_from(BACKFILLS),
    st.lists(st.sampled_from(EVENTS + CHANGES + BACKFILLS), min_size=10, max_size=40),
)
def test_each_postponed_time_runs_once_whatever_changes(overlap: str, minutes: int, first: str, actions: list[str]):
    cluster = Audited(overlap, minutes)

    for action in (first, "fire", *actions):
        cluster.act(action)
    steps = len(active_runs(cluster.state, cluster.own)) + len(cluster.requested) + len(cluster.postponed)
    for action in ("succeed", "fire") * (steps + 1):
        cluster.act(action)

    assert (cluster.requested, cluster.postponed) == ([], [])
    assert cluster.own.backfill.pending == ()


@pytest.mark.parametrize(
    ("day", "hours", "nightly"), [("2025-03-30", 23, "03:00:00+02:00"), ("2025-10-26", 25, "02:30:00+02:00")]
)
def test_a_date_is_a_local_day_when_clocks_change(day: str, hours: int, nightly: str):
    zone = "Europe/Berlin"
    assert len(Scheduled(cron="0 * * * *", timezone=zone).times(day, day)) == hours
    (at_ms,) = Scheduled(cron="30 2 * * *", timezone=zone).times(day, day)
    assert iso_local(at_ms, zone) == f"{day}T{nightly}"


@pytest.mark.parametrize(
    ("start", "message"),
    [("2031-01-01", "no past time"), ("2025-01-01", "at most 10,000"), ("May", "not a date"), ("0001-01-01", "year")],
)
def test_a_bad_range_is_refused(start: str, message: str):
    with pytest.raises(InvalidArgument, match=message):
        Scheduled().times(start, "2032-01-01")


def test_only_selects_by_the_history_and_leaves_out_a_time_that_a_retry_has_repaired():
    cluster = Scheduled()
    times = cluster.backfill(3)
    finish(cluster, cluster.next_run())
    cluster.apply(CancelJob((first := cluster.next_run()).id))
    cluster.apply(CancelJob((second := cluster.next_run()).id))
    assert list(cluster.times("2025-01-01", "2025-01-01T00:03", "missing")) == [times[2] + MINUTE_MS]
    assert cluster.backfill(4, "failed") == times[1:]

    cluster.apply(RetryTasks(first.id, "retry"))
    cluster.event(*cluster.schedule(), "succeeded")

    assert cluster.next_run() is None
    again = cluster.next_run()
    assert (again.id, schedule_of(again.id)) == (f"{second.id}_2", "s")
    assert again.key != second.key


def test_only_refuses_times_that_the_history_has_forgotten(monkeypatch):
    monkeypatch.setattr(schedules, "HISTORY_MAX", 1)
    cluster = Scheduled()
    cluster.backfill(2)
    finish(cluster, cluster.next_run())
    cluster.apply(CancelJob(cluster.next_run().id))

    with pytest.raises(FailedPrecondition, match="are no longer known"):
        cluster.backfill(2, "missing")


def test_one_backfill_runs_until_it_is_stopped_or_the_times_change():
    cluster = Scheduled()
    with pytest.raises(FailedPrecondition, match='overlap = "allow"'):
        cluster.backfill(3, concurrency=2)
    cluster.backfill(3)
    (late,) = due_backfills(cluster.state, cluster.now_ms)
    with pytest.raises(FailedPrecondition, match="already has a backfill"):
        cluster.backfill(3)
    cluster.apply(replace(late, failure="no items"))
    assert (cluster.own.problem, due_backfills(cluster.state, cluster.now_ms)) == ("backfill: no items", [])

    cluster.apply(StopBackfill("s"))
    assert cluster.apply(late) is None
    cluster.backfill(3)
    assert cluster.apply(late) is None
    put(cluster, cron="0 * * * *", replaces=True, token="new")
    assert not cluster.state.backfills


@pytest.mark.parametrize("new_cron", ["* * * * *", "*/10 * * * * *"], ids=["stopped", "changed"])
def test_a_postponed_time_runs_once_although_the_backfill_ends_early(new_cron: str):
    cluster = Scheduled()
    cluster.backfill(3)
    first = cluster.next_run()
    assert cluster.tick() is None
    postponed_ms = cluster.now_ms
    cluster.now_ms += 45_000

    put(cluster, cron=new_cron, replaces=True, token="new")
    cluster.apply(StopBackfill("s"))
    finish(cluster, first)

    last = cluster.next_run()
    finish(cluster, last)
    assert time_of(last) == postponed_ms
    assert not due_backfills(cluster.state, 1 << 60)


@pytest.mark.parametrize("is_paused", [False, True])
def test_each_postponed_time_runs_after_a_change_to_a_rarer_cron_line(is_paused: bool):
    cluster = Scheduled()
    cluster.backfill(3, "missing")
    first = cluster.next_run()
    postponed = []
    for _ in range(3):
        cluster.tick()
        postponed.append(cluster.now_ms)
    cluster.now_ms += 1_000

    put(cluster, cron="0 0 * * *", replaces=True, token="new", paused=is_paused)
    finish(cluster, first)

    for at_ms in postponed:
        run = cluster.next_run()
        assert time_of(run) == at_ms
        finish(cluster, run)
    assert cluster.own.backfill.pending == ()


def test_stopping_the_backfill_of_a_paused_schedule_drops_the_postponed_times():
    cluster = Scheduled()
    cluster.backfill(3)
    cluster.next_run()
    cluster.tick()

    cluster.replies(PauseSchedule("s", True, 0), StopBackfill("s"))

    assert cluster.own.backfill.pending == ()


@pytest.mark.parametrize("ends_before_the_change", [False, True])
def test_a_run_of_the_old_cron_line_does_not_count_for_times_of_the_new_one(ends_before_the_change: bool):
    cluster = Scheduled(cron="30 2 * * *")
    run = cluster.tick()
    cluster.now_ms += 1_000
    if ends_before_the_change:
        finish(cluster, run)
    put(cluster, cron="0 * * * *", replaces=True, token="new")
    if not ends_before_the_change:
        finish(cluster, run)

    assert state_at(cluster.own, time_of(run)) == "succeeded"
    assert state_at(cluster.own, cluster.now_ms + 3_600_000) == "missing"


def test_only_refuses_the_times_before_a_schedule_was_changed():
    cluster = Scheduled(cron="30 2 * * *")
    run = cluster.tick()
    finish(cluster, run)
    cluster.now_ms += 1_000
    put(cluster, cron="0 2 * * *", replaces=True, token="new")

    with pytest.raises(FailedPrecondition, match="cannot tell which earlier times have run"):
        cluster.times("2029-12-30", "2029-12-31", "failed", "missing")
    assert len(cluster.times("2029-12-30", "2029-12-31")) == 2


def test_succeeded_runs_do_not_displace_a_failed_one():
    cluster = Scheduled()
    cluster.limit(schedule_ended_runs=1)
    cluster.apply(CancelJob((failed := cluster.tick()).id))
    for _ in range(4):
        finish(cluster, cluster.tick())

    assert (cluster.own.runs[0], len(cluster.own.runs)) == (failed.uid, 3)


def test_a_run_by_hand_follows_overlap():
    skipping, replacing = Scheduled(), Scheduled(overlap="replace")
    skipping.tick()
    earlier = replacing.tick()
    trigger = TriggerSchedule("s", "s-now", "t", skipping.now_ms)

    with pytest.raises(FailedPrecondition, match="has not ended"):
        skipping.apply(trigger)
    replacing.apply(trigger)
    assert replacing.status(earlier) == "canceled"


@pytest.mark.parametrize(("cron", "skips"), [("* * * * *", 10), ("30 2 * * *", 1)])
def test_a_stuck_run_is_reported_once_and_needs_attention_until_it_ends(cron: str, skips: int):
    cluster = Scheduled(cron=cron, spec=replace(SPEC, on_failure=SPEC))
    run = cluster.tick()
    for _ in range(skips):
        assert (cluster.own.problem, cluster.own.follow_up) == ("", None)
        cluster.tick()
    alarm = cluster.own.follow_up
    finish(cluster, cluster.state.jobs[alarm.id])
    cluster.tick()

    assert f"{run.id} has not ended and seems stuck" in cluster.own.problem
    assert cluster.own.follow_up == alarm
    finish(cluster, run)
    assert not cluster.own.problem


def test_the_report_of_a_stuck_run_has_the_time_that_was_blocked():
    cluster = Scheduled(cron="30 2 * * *", spec=replace(SPEC, on_failure=SPEC))
    cluster.tick()
    cluster.tick()

    assert cluster.state.jobs[cluster.own.follow_up.id].spec.scheduled.local == iso_local(cluster.now_ms, "UTC")


@pytest.mark.parametrize("overlap", ["skip", "replace"])
def test_a_retry_follows_overlap_even_if_the_schedule_no_longer_lists_the_run(overlap: str):
    cluster = Scheduled(overlap=overlap)
    cluster.limit(schedule_ended_runs=1)
    cluster.backfill(4)
    oldest = cluster.next_run()
    cluster.apply(CancelJob(oldest.id))
    cluster.apply(CancelJob(cluster.next_run().id))
    active = cluster.next_run()
    assert oldest.uid not in cluster.own.runs

    with pytest.raises(FailedPrecondition, match=f"{active.id} has not ended"):
        cluster.apply(RetryTasks(oldest.id, "retry"))
    finish(cluster, active)
    cluster.apply(RetryTasks(oldest.id, "retry"))
    cluster.apply(RetryTasks(oldest.id, "retry"))

    assert [run.id for run in active_runs(cluster.state, cluster.own)] == [oldest.id]
    assert not due_backfills(cluster.state, cluster.now_ms)


@pytest.mark.parametrize("overlap", ["skip", "allow"])
def test_a_run_is_not_retried_if_another_run_does_the_work_of_its_time(overlap: str):
    cluster = Scheduled(overlap=overlap)
    cluster.backfill(1)
    first = cluster.next_run()
    cluster.apply(CancelJob(first.id))
    cluster.backfill(1, "failed")
    second = cluster.next_run()

    with pytest.raises(FailedPrecondition, match=second.id):
        cluster.apply(RetryTasks(first.id, "while it runs"))
    finish(cluster, second)
    with pytest.raises(FailedPrecondition, match="another run for the same time has succeeded"):
        cluster.apply(RetryTasks(first.id, "afterwards"))


def test_a_run_that_blocks_the_backfill_of_a_paused_schedule_becomes_stuck():
    cluster = Scheduled(paused=True)
    cluster.backfill(2)
    run = cluster.next_run()
    later_ms = cluster.state.wall_ms + schedules.STUCK_MS

    assert not schedules.problem_of(cluster.state, cluster.own, later_ms - 1)
    assert f"{run.id} has not ended" in schedules.problem_of(cluster.state, cluster.own, later_ms)
    finish(cluster, run)
    assert not schedules.problem_of(cluster.state, cluster.own, later_ms)


def test_a_job_of_another_project_cannot_pose_as_a_run():
    cluster = Scheduled()
    cluster.apply(SetProject("s-eng"))
    before = cluster.own
    group = replace(SPEC.groups[0], scheduled=ScheduledTime("2030", "UTC", "s-eng:x", 1, NOW_MS))
    job = cluster.apply(SubmitJob(replace(SPEC, id="s-eng:x", project="s-eng", groups=(group,)), "t", NOW_MS))

    cluster.apply(CancelJob(job.id))
    cluster.apply(RetryTasks(job.id, "retry", job.uid))

    assert cluster.own == before


@pytest.mark.parametrize("follows", ["", "victim", "other:victim"])
def test_the_problem_of_a_notification_stays_in_its_project(follows: str):
    info = Mock(id="s.on-call:x", follows=follows)
    problem = under_its_cause(Problem("job", info.id, "undelivered", "", 0), info)
    assert problem.name.startswith("s.on-call:")
