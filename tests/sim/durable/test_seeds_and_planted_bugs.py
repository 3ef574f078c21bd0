"""Simulations of workflows with fixed seeds. `make sim` runs new ones."""

import os
import subprocess
import sys
from collections import Counter
from itertools import count
from random import Random

import pytest
from msgspec import msgpack

from tests.sim.durable.faults import Faults
from tests.sim.durable.planted import PLANTS
from tests.sim.durable.programs import STRAYS
from tests.sim.durable.schedule import run, simulation
from tests.sim.durable.world import Session
from tests.sim.raft.runner import find_planted_bug
from tiflow.master.translation.steps import rows_of
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.sched.actions import archive, cancel_and_pause
from tiflow.sched.state.calls import Phase
from tiflow.spec import model, steps

PLANTED_STEPS = 400
RETRIED = {"retries": 1}
ORDER = [
    ["call", RETRIED, [], 0],
    ["submit", RETRIED, [], 300],
    ["submit", RETRIED, [0], 0],
    ["child", [["call", RETRIED, [], 0]], [0]],
    ["attempt", [["signal", "a", None], ["fail"]], [["call", RETRIED, [0], 0]], [["sleep", 5]], False],
    ["as_completed", None, []],
]


def test_three_schedules_violate_no_invariant():
    """A short version of the next test for the first tier."""
    assert sum(map(run, range(3)), Counter())["finished"]


def test_async_workflows_violate_no_invariant():
    counts = sum((run(seed, changes={"async": True}) for seed in range(4)), Counter())

    assert counts["finished"], counts
    assert counts["replayed"], counts


@pytest.mark.tier(2)
def test_canceled_async_workflows_learn_of_all_successes_and_finish_their_cleanups():
    counts = sum((run(seed, changes={"async": True, "guards": True}) for seed in range(4)), Counter())

    assert counts["undone"] >= 4, counts


@pytest.mark.tier(2)
def test_the_rule_of_cancellation_holds_while_slots_are_scarce():
    changes = {"async": True, "guards": True, "crowded": True, "cleanups": True, "failures": 0.3}
    counts = sum((run(seed, changes=changes, steps=PLANTED_STEPS) for seed in range(4)), Counter())

    for what in ("canceled awaits", "shielded", "failed cleanups"):
        assert counts[what], counts


@pytest.mark.tier(2)
@pytest.mark.parametrize("is_async", [False, True])
def test_timed_steps_time_out_and_give_way_in_the_process_of_their_workflow(is_async):
    changes = {"timed": True, "async": is_async, "crowded": True, "cleanups": True}
    counts = sum((run(seed, changes=changes, steps=PLANTED_STEPS) for seed in range(4)), Counter())

    for what in ("timeouts", "timeouts in canceled jobs", "yielded slots"):
        assert counts[what], counts


@pytest.mark.tier(2)
def test_schedules_make_progress_and_violate_no_invariant():
    counts = sum(map(run, range(16)), Counter())

    for what in (
        "repeated effects",
        "suspended",
        "signal ended",
        "job ended",
        "failures repeated",
        "unarchived",
        "unparked",
    ):
        assert counts[what] >= 5, counts
    for what in ("restores", "moves", "rebuilds", "empty starts", "effects after a loss", "rounds"):
        assert counts[what] >= 3, counts
    for what in (
        "values of steps",
        "values of functions",
        "repeated batches",
        "outdated batches",
        "checkpoints resumed",
    ):
        assert counts[what] >= 3, counts
    assert counts["finished"] >= 15, counts


@pytest.mark.tier(2)
def test_an_inbox_loses_no_signal_and_answers_each_request_once():
    counts = sum((run(seed, changes={"inboxes": True}, steps=PLANTED_STEPS) for seed in range(8)), Counter())

    for what in ("answered", "unanswered", "next runs", "overtaken timers", "refused signals"):
        assert counts[what] >= 2, counts


@pytest.mark.tier(2)
@pytest.mark.parametrize("fault", ["kill", "change_leader"])
def test_a_job_finishes_after_a_fault_at_any_single_boundary(fault):
    """Each run is the same up to its fault."""
    hit = set()
    for target in count():
        with simulation(Random(0)) as world:
            passed = []

            def on_boundary(process, target=target, passed=passed, world=world):
                passed.append(process.at)
                if len(passed) == target + 1:
                    hit.add(process.at)
                    getattr(Faults(world), fault)(process)

            world.on_boundary = on_boundary
            world.submit("order", ORDER)
            world.settle()
            assert all(job.phase is Phase.SUCCEEDED for job in world.jobs), target
            assert world.model.counts["effects"] == 5, target
            assert world.model.counts["repeated effects"] <= (fault == "kill"), target
        if len(passed) <= target:
            break

    assert len(hit) == 7, hit
    assert target > 40


@pytest.mark.parametrize("how", STRAYS)
def test_a_replay_that_differs_fails_the_job_and_changes_no_step(how):
    with simulation(Random(0)) as world:
        world.submit("stray", [["call", {}, [], 0], ["stray", how]])
        world.settle()

        assert "the replay differs: step 2 was call act at programs.py:" in world.job("stray").outcome.message
        assert [row.number for row in rows_of(world.state, world.roots[0])] == [1, 2, 3]


def test_a_retried_workflow_that_waits_for_its_old_timers_is_suspended():
    """The retry deletes the newest steps, so the function never learns of the newest order."""
    with simulation(Random(0)) as world:
        world.submit("timers", [["timer", 5], ["timer", 5], ["wait", None, "FIRST_COMPLETED"]])
        while world.step():
            pass
        world.apply(cancel_and_pause.cancel, "timers")
        while world.step():
            pass
        Faults(world).retry(world.roots[0])
        world.settle()

        assert world.job("timers").phase is Phase.SUCCEEDED


def test_a_request_whose_job_is_deleted_before_it_is_served_ends_its_process():
    with simulation(Random(0)) as world:
        world.submit("gone", [["sleep", 5]])
        (process,) = world.processes
        session = Session(process.allocation.executor)

        world.requests.take(session, [pb.StepCall(fence=process.fence, request=b"\x80")])
        world.apply(cancel_and_pause.cancel, "gone", force=True)
        process.stop()
        world.report(process)
        world.commit()
        assert world.apply(archive.delete_job, "gone").error is None
        world.loop.run_once()

        assert msgpack.decode(session.replies[0].reply, type=steps.StepReply).must_exit


def test_the_last_step_shares_a_log_entry_with_the_end_of_its_workflow():
    with simulation(Random(0)) as world:
        world.submit("order", [["call", {}, [], 0]] * 3)
        (process,), first_revision = world.processes, world.state.revision
        while process.end is None:
            if process.is_waiting:
                world.step()
            else:
                process.resume()
        assert len(rows_of(world.state, process.uid)) == world.state.revision - first_revision == 2

        world.report(process)
        world.commit(takes_all=True)

        assert world.job("order").phase is Phase.SUCCEEDED
        assert len(rows_of(world.state, process.uid)) == world.state.revision - first_revision == 3


def test_the_format_has_room_for_what_processes_send():
    assert model.INLINE_BYTES_MAX <= steps.DATA_BYTES_MAX


@pytest.mark.tier(3)
@pytest.mark.parametrize("name", [name for name, plant in PLANTS.items() if plant.seeds])
def test_a_planted_bug_is_found(name):
    """If this test has become slow, run it with `-s`, and put the printed seeds into planted.py."""
    task = find_planted_bug("durable", name, PLANTED_STEPS, AssertionError)  # includes `tests.unit.sched.invariants`

    task._replace(bug=None).run()


@pytest.mark.tier(2)
def test_a_seed_gives_the_same_schedule_in_every_process(popen):
    """Even with another hash seed, and after other schedules."""
    script = "from tests.sim.durable.schedule import run; run(2, trace=print)"
    process = popen([sys.executable, "-c", script], env=os.environ | {"PYTHONHASHSEED": "1"}, stdout=subprocess.PIPE)
    events = []

    run(2, trace=lambda *event: events.append(" ".join(event) + "\n"))

    assert process.communicate()[0].decode().splitlines() == "".join(events).splitlines()
    assert len(events) > 100
