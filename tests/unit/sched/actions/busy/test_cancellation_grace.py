"""The grace period of a canceled workflow counts only the time in which its cleanup can work."""

import pytest
from msgspec.structs import replace

from tests.unit.sched.runs import Run, cluster_with_workflow
from tests.unit.sched.support import own
from tiflow.sched.actions import executors, workflows
from tiflow.sched.actions.busy import grace
from tiflow.sched.actions.busy.spare_quantum import SLOT_WAIT_MS
from tiflow.sched.state.calls import CallRequest, Code, Phase
from tiflow.spec.steps import CALL, StepSpec

GRACE_MS = 30_000
LONG_MS = 2 * GRACE_MS


def cleaning_up() -> Run:
    """Return a canceled workflow that runs in the only slot."""
    run = Run.start(cluster_with_workflow(slots=1), overrides=own(grace_ms=GRACE_MS))
    run.cancel()
    run.stop_calls()
    return run


def assert_ends_after(run: Run, duration_ms: int) -> None:
    run.cluster.advance(duration_ms - 1)
    assert (run.job.stop, run.job.outcome) == (None, None)
    run.cluster.advance(1)
    run.stop_calls()
    assert (run.job.phase, run.job.outcome.caused_by) == (Phase.CANCELED, Code.DEADLINE_PASSED)


@pytest.mark.parametrize("depth", [0, 1, 2])
def test_a_step_of_any_descendant_pauses_the_period_while_it_waits_for_a_slot(depth: int):
    run = youngest = cleaning_up()
    cluster = run.cluster
    for _ in range(depth):
        parent, youngest = youngest, youngest.child(1)
        parent.suspend(1)
    cluster.advance(4_000)
    export = cluster.start(overrides=own(priority=100))
    youngest.call(1)
    youngest.suspend(1)

    cluster.advance(LONG_MS)
    cluster.elect()
    cluster.report(export)

    assert_ends_after(run, GRACE_MS - 4_000)


@pytest.mark.parametrize("is_child", [False, True])
def test_steps_do_not_use_up_the_period_while_the_function_that_would_stop_them_cannot_run(is_child: bool):
    run = booking = Run.start(cluster_with_workflow(slots=1), overrides=own(grace_ms=GRACE_MS))
    if is_child:
        booking = run.child(1)
        run.suspend(1)
    booking.ask(workflows.begin_call, StepSpec(1, CALL, "book", is_async=True), CallRequest("f"))
    booking.suspend(1)
    run.cluster.run(executors.drain, "e0")

    run.cancel()
    run.cluster.advance(LONG_MS)

    assert (run.job.phase, booking.job.phase) == (Phase.QUEUED, Phase.QUEUED)
    assert grace.left_ms(run.cluster.state, run.job) == GRACE_MS
    run.cluster.run(executors.undrain, "e0")
    run.cluster.report(booking.steps[1].call)
    assert_ends_after(run, GRACE_MS)


def test_the_period_runs_while_one_step_runs_and_another_waits():
    run = cleaning_up()
    run.call(1)
    run.call(2)
    run.suspend(2)

    assert_ends_after(run, GRACE_MS)


def canceled_beside_its_calls() -> Run:
    """Return a canceled async workflow in a spare process. One of its calls has the only slot, and another waits."""
    run = Run.start(cluster_with_workflow(slots=1), overrides=own(grace_ms=GRACE_MS))
    for number in (1, 2):
        run.ask(workflows.begin_call, StepSpec(number, CALL, str(number), is_async=True), CallRequest("f"))
    run.suspend(1)
    run.cancel()
    run.cluster.advance(SLOT_WAIT_MS)
    run.ask(workflows.release_steps)
    return run


def test_calls_from_before_the_cancellation_do_not_use_up_the_period_of_a_cleanup_that_needs_their_slots():
    run = canceled_beside_its_calls()
    run.ask(workflows.begin_call, StepSpec(3, CALL, "3", is_async=True, is_cleanup=True), CallRequest("f"))
    run.suspend(3)

    for number in (1, 2):
        run.cluster.advance(LONG_MS)
        run.cluster.report(run.steps[number].call)

    assert_ends_after(run, GRACE_MS)


def test_the_period_limits_shielded_calls_that_the_cleanup_awaits():
    run = canceled_beside_its_calls()
    run.suspend(2)

    assert_ends_after(run, GRACE_MS)


def test_a_wait_for_a_signal_counts_and_a_new_leader_knows_about_how_long_it_has_lasted():
    run = cleaning_up()
    run.listen(1)
    run.suspend(1)

    run.cluster.advance(25_000)

    assert grace.left_ms(run.cluster.follower.state, run.job) == GRACE_MS - 20_000
    assert_ends_after(run, GRACE_MS - 25_000)


def test_force_ends_a_cleanup_that_cannot_work():
    run = cleaning_up()
    run.cluster.lose()
    run.cluster.advance(LONG_MS)
    assert run.job.phase is Phase.QUEUED

    run.cancel(force=True)

    assert run.job.outcome.code is Code.KILLED


def test_a_workflow_without_grace_does_not_wait_for_a_slot():
    run = Run.start(cluster_with_workflow(), overrides=own(grace_ms=0))
    run.cluster.lose()

    run.cancel()

    assert_ends_after(run, 1)


def test_a_cleanup_from_the_previous_release_gets_its_whole_period_once_more():
    run = cleaning_up()

    run.cluster.run(lambda state: state.workflows.put(replace(state.workflows[run.uid], grace=None)))

    assert_ends_after(run, 2 * GRACE_MS)
