"""How a new leader counts the time without a leader. The simulation compares all timers with the true time."""

from functools import partial

import pytest
from msgspec.structs import replace

from tests.unit.sched.runs import Run, cluster_with_workflow
from tests.unit.sched.support import WALL_MS, Cluster, own
from tiflow.sched.actions import cancel_and_pause
from tiflow.sched.actions.recovery import outages
from tiflow.sched.actions.recovery.outages import DRIFT_MS, Gap, Offset, Readings
from tiflow.sched.actions.repairs import manual_retries
from tiflow.sched.state.calls import Code

MASTERS = ("m1", "m2", "m3")
MINUTE_MS = 60_000


def readings(*minutes: int | None) -> Readings:
    """Return clocks that are this many minutes ahead of the wall clock of the log. None is a master that is down."""
    offsets = {}
    for master, ahead in zip(MASTERS, minutes, strict=True):
        if ahead is not None:
            offsets[master] = Offset(WALL_MS + ahead * MINUTE_MS, WALL_MS + ahead * MINUTE_MS)
    return Readings(MASTERS, offsets)


@pytest.mark.parametrize(
    ("before", "after", "minutes", "is_disputed"),
    [
        pytest.param((0, 0, 0), (90, 90, None), 90, False, id="two clocks agree"),
        pytest.param((0, 0, 0), (999, 90, 90), 90, False, id="a clock has jumped ahead"),
        pytest.param((0, 0, 0), (-999, 90, 90), 90, False, id="a clock was reset"),
        pytest.param((-60, 0, 0), (30, 90, None), 90, False, id="a clock is always behind"),
        pytest.param((-60, 0, None), (0, None, 0), 0, True, id="a clock was corrected"),
        pytest.param((0, 0, 0), (999, 90, None), 90, True, id="two clocks disagree"),
        pytest.param((0, 0, 0), (90, None, None), 0, True, id="no second clock"),
        pytest.param((60, 60, 60), (60, 60, 60), 0, False, id="all clocks were set during the term"),
        pytest.param((None, None, None), (5, 5, 5), 5, False, id="data of 0.1.0, whose log time lags"),
    ],
)
def test_the_gap_is_what_a_majority_of_the_clocks_has_measured(before, after, minutes: int, is_disputed: bool):
    cluster = Cluster()
    cluster.run(outages.record_clocks, readings(*before))

    gap = outages.measure_gap(cluster.state, readings(*after))

    assert 0 <= minutes * MINUTE_MS - gap.confirmed_ms <= DRIFT_MS
    assert (gap.dispute is not None) is is_disputed


def test_a_master_that_was_down_does_not_inherit_the_error_of_another_clock():
    cluster = Cluster()
    cluster.run(outages.record_clocks, readings(0, 120, 0))
    cluster.run(outages.begin_term, Gap(), readings(0, 120, None))

    assert outages.measure_gap(cluster.state, readings(60, 60, 60)) == Gap(60 * MINUTE_MS - DRIFT_MS)


@pytest.mark.parametrize(("after", "minutes", "is_disputed"), [((60, 2, 2), 0, True), ((62, 2, 2), 2, False)])
def test_a_master_that_has_missed_a_dispute_cannot_confirm_the_next_gap(after, minutes: int, is_disputed: bool):
    cluster = Cluster()
    cluster.run(outages.record_clocks, readings(0, 0, 0))
    first = readings(60, 0, None)
    cluster.run(outages.begin_term, outages.measure_gap(cluster.state, first), first)

    gap = outages.measure_gap(cluster.state, readings(*after))

    assert 0 <= minutes * MINUTE_MS - gap.confirmed_ms <= DRIFT_MS
    assert (gap.dispute is not None) is is_disputed


def test_a_master_that_has_kept_running_knows_that_the_clocks_were_set():
    cluster = Cluster()
    cluster.run(outages.record_clocks, readings(0, 0, 0))

    assert outages.measure_gap(cluster.state, replace(readings(0, 60, 60), elapsed_ms_max=900)) == Gap(900)


def test_only_a_clock_that_was_set_needs_a_log_entry():
    cluster = Cluster()
    cluster.run(outages.record_clocks, readings(0, 0, 0))

    assert [outages.needs_record(cluster.state, readings(0, 0, ahead)) for ahead in (-1, 0, 1)] == [True, False, True]


def test_a_late_confirmation_shortens_only_the_periods_that_include_the_outage():
    cluster = Cluster(slice_rows=1)
    cluster.function(deadline_ms=100 * MINUTE_MS, expires_ms=80 * MINUTE_MS)
    short = cluster.start(overrides=own(expires_ms=30 * MINUTE_MS))
    older, retried = cluster.start(), cluster.start()
    gap = outages.measure_gap(cluster.state, readings(60, 0, None))
    cluster.advance(1)
    cluster.run(outages.begin_term, gap, readings(60, 0, None))
    newer = cluster.start()
    cluster.run(cancel_and_pause.cancel, cluster.id_of(retried))
    cluster.run(manual_retries.retry, cluster.id_of(retried), retried, "again")
    assert cluster[short].outcome is None

    for _ in range(2):
        cluster.run(outages.record_clocks, readings(60, 0, 60))

    assert cluster[short].outcome.code is Code.EXPIRED
    assert [cluster[uid].deadline_at_ms // MINUTE_MS for uid in (older, retried, newer)] == [40, 100, 100]
    assert [cluster[uid].expires_at_ms // MINUTE_MS for uid in (older, retried, newer)] == [20, 80, 80]


def test_a_canceled_workflow_gets_its_grace_period_after_an_outage():
    cluster = cluster_with_workflow()
    run = Run.start(cluster, overrides=own(grace_ms=MINUTE_MS))
    cluster.run(cancel_and_pause.cancel, run.job.request.id)

    cluster.now_ms += 60 * MINUTE_MS
    cluster.leaderless_ms += 60 * MINUTE_MS
    cluster.commit(partial(outages.begin_term, gap=Gap(60 * MINUTE_MS), readings=readings(0, 0, 0)))

    cluster.advance(MINUTE_MS - 1)
    assert run.job.stop is None
    cluster.advance(1)
    assert run.job.stop is not None
