"""Steps in the process of their workflow: their timeouts, how they are shown, and when other work gets the slot."""

import pytest

from tests.unit.sched.runs import Run, cluster_with_workflow
from tiflow.errors import FailedPrecondition
from tiflow.master.views.step_pages import all_steps, capture
from tiflow.sched.actions import workflows
from tiflow.sched.plan.contenders import WORKFLOW_QUANTUM_MS
from tiflow.sched.state.calls import Code, Outcome
from tiflow.sched.state.options import DEFAULT_PRIORITY
from tiflow.spec.steps import CALL, StepSpec


def shown(run: Run) -> dict[int, tuple[str, int]]:
    return all_steps(capture(run.cluster.state, run.job))[1]


def test_a_timeout_is_an_attempt_of_the_step_and_no_failure_of_the_workflow() -> None:
    cluster = cluster_with_workflow()
    cluster.function("retried", retries=1)
    run = Run.start(cluster)
    run.ask(workflows.show_step, StepSpec(1, CALL), 3_000_000)

    cluster.report(run.uid, Code.TIMED_OUT, step=1, message="timed out after 3 s")
    assert (run.job.failures, run.job.attempt) == (0, 2)

    call = cluster[run.call(1, "retried", failure=Outcome(Code.RAISED), run_us=1)]
    (attempt,) = call.attempts
    assert (call.failures, attempt.code, attempt.workflow_attempt) == (1, Code.TIMED_OUT, 1)
    assert attempt.run_us >= 3_000_000


def test_a_step_is_shown_as_running_until_it_or_its_lease_ends() -> None:
    cluster = cluster_with_workflow()
    run = Run.start(cluster)
    run.ask(workflows.show_step, StepSpec(1, CALL), 1)
    assert shown(run) == {1: ("running", 1)}
    assert run.read().steps == []

    run.local(1)
    run.ask(workflows.show_step, StepSpec(1, CALL), 1)  # a repeat
    assert shown(run) == {}

    run.ask(workflows.show_step, StepSpec(2, CALL), 1)
    cluster.report(run.uid, Code.STOPPED)
    assert shown(run) == {}


def test_a_retry_is_refused_if_the_first_step_of_a_cleanup_was_cut_short() -> None:
    run = Run.start(cluster_with_workflow())
    run.local(1)
    run.cancel()
    run.stop_calls()
    run.ask(workflows.show_step, StepSpec(2, CALL, is_cleanup=True), 1)
    run.cancel(force=True)
    run.stop_calls()

    with pytest.raises(FailedPrecondition, match="has begun to undo its work at step 2"):
        run.retry()
    run.retry(1)


@pytest.mark.parametrize("is_cleanup", [False, True])
def test_a_child_continues_after_a_step_was_cut_short_unless_that_step_was_its_cleanup(is_cleanup: bool) -> None:
    run = Run.start(cluster_with_workflow())
    child = run.child(1)
    child.local(1)
    if is_cleanup:
        run.cancel()
        run.stop_calls()
    child.ask(workflows.show_step, StepSpec(2, CALL, is_cleanup=is_cleanup), 1)
    run.cancel(force=True)
    run.stop_calls()

    run.retry()
    run.child(1)

    assert (child.job.outcome is not None) == is_cleanup


@pytest.mark.parametrize(("priority", "expected"), [(1, (True, True)), (0, (False, True)), (-1, (False, False))])
def test_the_quantum_of_a_workflow_depends_on_the_priority_of_waiting_work(priority, expected) -> None:
    cluster = cluster_with_workflow(slots=1)
    run = Run.start(cluster)
    cluster.start(cluster.function("other", priority=DEFAULT_PRIORITY + priority))
    cluster.advance(WORKFLOW_QUANTUM_MS)  # the workflow has not begun yet
    cluster.report(run.uid, None)

    at_once = cluster.leader.planner.must_yield_slot(run.uid)
    cluster.advance(WORKFLOW_QUANTUM_MS)
    run.local(1)

    assert (at_once, cluster.leader.planner.must_yield_slot(run.uid)) == expected


@pytest.mark.parametrize("amount", [1, 2])
def test_a_workflow_does_not_give_way_to_work_that_could_not_use_its_slot(amount: int) -> None:
    cluster = cluster_with_workflow(slots=1)
    cluster.start("f")
    cluster.join("licensed", slots=2, capacity={"license": 1})
    cluster.start(cluster.function("holder", resources=(("license", 1),)))
    run = Run.start(cluster)

    cluster.start(cluster.function("urgent", priority=DEFAULT_PRIORITY + 1, resources=(("license", amount),)))

    assert run.job.lease is not None
    assert not cluster.leader.planner.must_yield_slot(run.uid)
