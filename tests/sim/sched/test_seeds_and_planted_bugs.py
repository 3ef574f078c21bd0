"""Simulations of the scheduler with fixed seeds. `make sim` runs new ones."""

import os
import subprocess
import sys
from collections import Counter

import pytest

from tests.sim.raft.runner import find_planted_bug
from tests.sim.sched.planted import APIS, BUSY, CROWDED, LONG_LEASES, MOVES, ONCE, PLANTS, TIGHT
from tests.sim.sched.schedule import run
from tests.sim.sched.world import ACTIVITIES, FAULTS
from tiflow.sched.entries import UnreadableEntry

SHORT_STEPS = 600
_EVERYTHING = {"activities": tuple(ACTIVITIES), "faults": FAULTS, "activity_rate": 0.05, "fault_rate": 0.015}


def test_schedules_make_progress_and_break_no_promise():
    counts = sum((run(seed, changes=_EVERYTHING, steps=SHORT_STEPS) for seed in range(7, 13)), Counter())

    assert counts["ended: SUCCEEDED"] >= 50, counts
    for what in (
        "inputs",
        "members",
        "submitted",
        "steps",
        "signals",
        "rounds",
        "follow-ups",
        "lost leases",
        *FAULTS,
    ):
        assert counts[what], counts


@pytest.mark.tier(2)
def test_workflows_react_and_clean_up_without_free_slots():
    counts = sum((run(seed, changes=CROWDED, steps=SHORT_STEPS) for seed in range(2, 5)), Counter())

    for what in ("runs in spare processes", "spins", "paused graces", "cleanups"):
        assert counts[what], counts


@pytest.mark.tier(2)
def test_dedicated_executors_run_only_their_own_work():
    counts = run(7, changes=_EVERYTHING | {"has_dedications": True}, steps=SHORT_STEPS)

    assert counts["dedicated attempts"], counts


@pytest.mark.tier(2)
def test_accepted_work_ends_under_tight_quotas():
    counts = sum((run(seed, changes=TIGHT, steps=SHORT_STEPS // 2) for seed in range(3)), Counter())

    assert counts["held runs"], counts


@pytest.mark.tier(2)
def test_a_busy_cluster_keeps_priorities_and_shares():
    counts = sum((run(seed, changes=BUSY, steps=SHORT_STEPS) for seed in range(2)), Counter())

    assert counts["steps with a backlog"] > SHORT_STEPS, counts
    for what in ("priorities", "projects", "functions", "keys"):
        assert counts[f"compared {what}"], counts


@pytest.mark.tier(2)
def test_attempts_with_different_leases_never_overlap():
    counts = sum((run(seed, changes=LONG_LEASES, steps=SHORT_STEPS) for seed in range(3)), Counter())

    for what in ("elect", "postponed expiries", "lost beside a long lease"):
        assert counts[what], counts


@pytest.mark.tier(2)
def test_calls_with_at_most_once_are_never_repeated():
    changes = ONCE | {"has_lapses": True}
    counts = sum((run(seed, changes=changes, steps=SHORT_STEPS) for seed in range(3)), Counter())

    assert counts["ended: NOT_REPEATED"], counts
    assert counts["lapses"], counts


@pytest.mark.tier(2)
def test_snoozes_pauses_and_costs_hold_across_elections():
    changes = APIS | {"faults": ("elect", "crash"), "fault_rate": 0.015}
    counts = sum((run(seed, changes=changes, steps=SHORT_STEPS) for seed in range(2)), Counter())

    for what in ("elect", "snoozes", "costs"):
        assert counts[what], counts


@pytest.mark.tier(2)
def test_runs_move_between_versions_without_changing_the_order_of_their_calls():
    counts = sum((run(seed, changes=MOVES, steps=SHORT_STEPS) for seed in range(2)), Counter())

    for what in ("upgrades", "resent calls", "ordered"):
        assert counts[what], counts


@pytest.mark.tier(3)
@pytest.mark.parametrize("name", PLANTS)
def test_a_planted_bug_is_found(name):
    """If this test has become slow, run it with `-s`, and put the printed seeds into planted.py."""
    task = find_planted_bug("sched", name, SHORT_STEPS, (AssertionError, UnreadableEntry))

    task._replace(bug=None).run()


@pytest.mark.tier(2)
def test_a_seed_gives_the_same_schedule_in_every_process(popen):
    """Even with another hash seed, and after other schedules."""
    script = "from tests.sim.sched.schedule import run; run(2, trace=print)"
    process = popen([sys.executable, "-c", script], env=os.environ | {"PYTHONHASHSEED": "1"}, stdout=subprocess.PIPE)
    events = []

    run(2, trace=lambda *event: events.append(" ".join(event) + "\n"))

    assert process.communicate()[0].decode().splitlines() == "".join(events).splitlines()
    assert len(events) > 100
