"""The statistics of deployed functions, and the trends that they show."""

import random
from collections import Counter
from functools import partial
from types import SimpleNamespace

import pytest

from tests.unit.master.views.support import Viewed
from tiflow.master.monitoring.durations import add_duration, percentile
from tiflow.master.monitoring.function_stats import HOUR_MS, MINUTE_MS, SCALES, Period, store_period, total
from tiflow.master.monitoring.job_metrics import WorkMetrics
from tiflow.master.monitoring.trends import trend_of
from tiflow.master.replica.machine import ReplicaMachine
from tiflow.sched.actions import app_versions
from tiflow.sched.state.calls import Code
from tiflow.sched.state.cluster import Template
from tiflow.spec.model import DAY_MS


class Recorded(Viewed):
    def __init__(self, **bounds) -> None:
        super().__init__(**bounds)
        self.stats = WorkMetrics(self.machine, SimpleNamespace(is_leader=True)).stats
        self.join(slots=2)
        self.deploy("v1", Template("app/f"), Template("app/g"))

    def _apply(self, entry: bytes) -> None:
        self.entries.append(entry)
        super()._apply(entry)

    def call(self, function: str = "app/f", code: Code = Code.SUCCEEDED) -> None:
        self.report(self.start(function), code, run_us=5_000)

    def storing(self) -> list:
        return [partial(self.stats.store, function=one) for one in self.stats.unstored(self.state)]

    def store(self) -> None:
        self.commit(*self.storing(), self.stats.prune)

    def sum(self, last: str = "hour", function: str = "app/f") -> Period:
        return total(self.stats.periods(self.state, function, last, self.clock.wall_ms), 0)


def test_each_call_counts_once_on_every_master_after_every_entry():
    cluster = Recorded()
    follower = ReplicaMachine()
    of_follower = WorkMetrics(follower, SimpleNamespace(is_leader=False)).stats
    applied = 0

    def check(succeeded: int, failed: int) -> None:
        nonlocal applied
        for entry in cluster.entries[applied:]:
            follower.apply(entry)
        applied = len(cluster.entries)
        for last in SCALES:
            whole = cluster.sum(last)
            assert (whole.succeeded, whole.failed, sum(whole.runs_ms)) == (succeeded, failed, succeeded + failed)
            assert total(of_follower.periods(follower.state, "app/f", last, cluster.clock.wall_ms), 0) == whole

    cluster.call()
    cluster.advance(MINUTE_MS)
    cluster.call(code=Code.RAISED)
    check(1, 1)
    ending = cluster.reporting(cluster[cluster.start("app/f")], run_us=5_000)
    cluster.commit(ending, *cluster.storing(), *cluster.storing())
    check(2, 1)
    cluster.store()
    check(2, 1)
    assert not cluster.storing(), "an idle cluster writes no entries"
    assert not of_follower.unstored(follower.state)

    cluster.call()
    check(3, 1)
    cluster.store()
    applied = len(cluster.entries)
    follower.restore(b"".join(cluster.machine.snapshot()))
    check(3, 1)


def test_a_duration_is_accurate_to_an_eighth_and_has_two_digits():
    for ms in (*range(3_000), HOUR_MS, 400 * DAY_MS):
        durations = []
        add_duration(durations, ms, 1)
        shown_ms = percentile(durations, 0.5)
        assert abs(shown_ms - ms) <= ms / 8
        assert len(str(shown_ms).rstrip("0")) <= 2


def test_each_span_keeps_a_limited_number_of_periods():
    cluster = Recorded()
    now_ms = cluster.clock.wall_ms

    def store_forty_days(state) -> None:
        for at_ms in range(now_ms - 40 * DAY_MS, now_ms + 1, HOUR_MS):
            store_period(state, "app/f", Period(at_ms, succeeded=1))

    cluster.run(store_forty_days)

    assert [cluster.sum(last).succeeded for last in SCALES] == [2, 25, 7 * 24 + 1, 30 * 24 + 9]
    assert len(cluster.state.stats["app/f", "hour"].earlier) < 61 * 16


def test_a_queue_that_stands_still_is_stored_once_a_minute():
    cluster = Recorded()
    stored = []
    for _ in range(4):
        cluster.stats.note_queues(cluster.state, Counter({"app/f": 7}), cluster.clock.wall_ms)
        stored.append(len(cluster.storing()))
        cluster.store()
        cluster.advance(20_000)

    assert (stored, cluster.sum().queued_max) == ([1, 0, 0, 1], 7)


@pytest.mark.parametrize(("bounds", "pause_ms"), [({"stats_bytes_max": 3_000}, 1), ({}, 32 * DAY_MS)])
def test_the_function_that_was_called_least_recently_is_forgotten(bounds: dict, pause_ms: int):
    cluster = Recorded(**bounds)
    for function in ("app/f", "app/g"):
        cluster.advance(pause_ms)
        cluster.call(function)
        cluster.store()

    assert {function for function, _ in cluster.state.stats} == {"app/g"}


def test_statistics_are_deleted_with_their_app():
    cluster = Recorded()
    cluster.call()
    cluster.store()
    cluster.call()
    cluster.run(app_versions.delete_app, "app", cluster.state.apps["app"].deploy)
    cluster.deploy("v1", Template("app/f"))

    assert cluster.sum() == Period(0)


def periods_of(medians_ms: list[int], runs: int = 20, spread: float = 0.2, seed: int = 0) -> list[Period]:
    rng, periods = random.Random(seed), []
    for minute, median_ms in enumerate(medians_ms):
        periods.append(Period(minute * MINUTE_MS))
        for _ in range(runs):
            add_duration(periods[-1].runs_ms, round(median_ms * rng.lognormvariate(0, spread)), 1)
    return periods


def test_few_running_times_have_no_trend():
    assert trend_of(periods_of([100, 100, 900, 900], runs=1), "hour") is None


@pytest.mark.parametrize(("after_ms", "shown_ms"), [(575, 610), (640, 610), (710, 740)])
def test_a_step_into_the_next_bucket_is_no_change(after_ms: int, shown_ms: int):
    trend = trend_of(periods_of([600, after_ms], spread=0), "hour")

    assert (trend.before_ms, trend.after_ms) == (610, shown_ms)
