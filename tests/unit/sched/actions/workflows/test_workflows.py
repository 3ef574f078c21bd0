"""Workflows: their steps, their waits, their cancellation and their rounds."""

from functools import partial

import pytest

from tests.unit.sched.runs import Run, cluster_with_workflow
from tests.unit.sched.support import own
from tiflow.errors import FailedPrecondition, InvalidArgument, ResourceExhausted
from tiflow.sched.actions import cancel_and_pause, executors, workflows
from tiflow.sched.actions.calls import OUTCOME_IS_LOST, missed_job
from tiflow.sched.actions.inputs import InputSource
from tiflow.sched.actions.quotas import QuotaExceeded
from tiflow.sched.actions.workflows import history, signals
from tiflow.sched.actions.workflows.process import pause_at_lost_outcome
from tiflow.sched.state.calls import CallRequest, Code, Outcome, Phase
from tiflow.spec.model import GRACE_MS
from tiflow.spec.steps import ANY, CALL, CONTINUE, END, JOB, START, StepSpec

OK = Code.SUCCEEDED


def test_a_workflow_of_three_local_steps_takes_four_log_entries() -> None:
    cluster = cluster_with_workflow()
    before = len(cluster.entries)

    run = Run.start(cluster)
    run.local(1)
    run.local(2)
    last_step = partial(workflows.record_step, holder=run.holder, spec=StepSpec(3, CALL), outcome=Outcome())
    cluster.commit(last_step, cluster.reporting(run.job))
    cluster.settle()

    assert run.job.phase is Phase.SUCCEEDED
    assert run.codes() == {1: OK, 2: OK, 3: OK}
    assert len(cluster.entries) - before == 4


def test_a_remote_step_uses_the_slot_of_its_suspended_workflow_and_wakes_it() -> None:
    cluster = cluster_with_workflow(slots=1)
    run = Run.start(cluster)
    old_holder = run.holder
    call = run.call(1)
    assert run.call(1) == call

    run.suspend(1)
    cluster.report(call, values=(b"42",))
    cluster.run(workflows.record_step, old_holder, StepSpec(2, CALL), Outcome())

    assert [step.outcome.values for step in run.read().steps] == [(b"42",)]
    assert list(cluster.state.calls) == [run.uid]


def test_a_first_attempt_that_failed_locally_uses_up_a_retry() -> None:
    cluster = cluster_with_workflow()
    cluster.function("flaky", retries=1)
    run = Run.start(cluster)

    call = run.call(1, "flaky", failure=Outcome(Code.RAISED), run_us=5_000)
    assert cluster[call].phase is Phase.BACKING_OFF
    cluster.advance(1_200)
    cluster.report(call, Code.RAISED)

    assert run.codes() == {1: Code.RAISED}
    assert [(attempt.number, attempt.run_us) for attempt in run.steps[1].attempts] == [(1, 5_000), (2, 0)]


def test_a_step_waits_for_the_futures_among_its_arguments_and_is_skipped_if_one_fails() -> None:
    cluster = cluster_with_workflow()
    run = Run.start(cluster)
    first, second = run.call(1), run.call(2, needs=(1,))
    run.call(3, needs=(2,))
    run.call(4, needs=(1, 3))

    cluster.report(first, values=(b"a",))
    assert cluster.state.inputs[second, 0, 0].outcome.values == (b"a",)
    cluster.report(second, Code.RAISED, values=(b"error",))
    run.call(5, needs=(2,))

    assert run.codes() == {1: OK, 2: Code.RAISED} | dict.fromkeys((3, 4, 5), Code.INPUT_FAILED)
    assert [(run.steps[number].cause, run.steps[number].outcome.values) for number in (3, 4, 5)] == [(2, ())] * 3


def test_a_workflow_that_leaves_after_a_step_keeps_its_attempt_although_its_start_was_not_reported() -> None:
    cluster = cluster_with_workflow()
    run = Run.start(cluster)
    run.ask(workflows.record_step, StepSpec(1, CALL), Outcome())

    cluster.report(run.uid, Code.GIVEN_BACK)

    assert cluster[run.uid].attempt == 2


def test_a_parent_takes_the_value_that_its_child_has_recorded() -> None:
    cluster = cluster_with_workflow()
    run = Run.start(cluster)
    child = run.child(1)
    child.ask(workflows.record_step, StepSpec(1, END), Outcome(values=(b"blob",)))

    cluster.report(child.uid, values=(b"file",))

    assert run.steps[1].outcome.values == (b"blob",)


def test_a_started_job_can_be_awaited_and_outlives_the_workflow() -> None:
    cluster = cluster_with_workflow()
    run = Run.start(cluster)
    run.ask(workflows.start_job, StepSpec(1, START), CallRequest("f", id="mail"))
    run.ask(workflows.start_job, StepSpec(2, START, ordinal=1), CallRequest("f", id="print"))
    mail, printing = run.steps[1].call, run.steps[2].call
    run.ask(workflows.await_job, StepSpec(3, JOB), InputSource(mail))
    run.suspend(3)

    cluster.report(mail, values=(b"sent",))
    run.ask(workflows.await_job, StepSpec(4, JOB), InputSource(mail))
    run.ask(workflows.await_job, StepSpec(5, JOB), InputSource(printing))
    cluster.report(run.uid)

    assert [run.steps[number].outcome.values for number in (3, 4)] == [(b"sent",), (b"sent",)]
    assert run.job.phase is Phase.SUCCEEDED
    assert cluster[printing].lease.stop is None


@pytest.mark.parametrize("awaits", [1, ANY])
@pytest.mark.parametrize("ends_first", [False, True])
def test_a_suspension_never_misses_the_end_of_its_step(awaits: int, ends_first: bool) -> None:
    cluster = cluster_with_workflow()
    run = Run.start(cluster)
    call = run.call(1)
    suspension = partial(workflows.suspend, holder=run.holder, awaits=awaits, after=run.steps[1].order)
    requests = [suspension, cluster.reporting(cluster[call])]

    for request in reversed(requests) if ends_first else requests:
        cluster.run(request)

    assert (run.job.phase, run.job.attempt) == (Phase.RUNNING, 2)


def test_a_sleep_survives_an_election_and_other_steps_do_not_end_it() -> None:
    cluster = cluster_with_workflow()
    run = Run.start(cluster)
    run.sleep(1, 60_000)
    run.sleep(2, 1_000)
    run.suspend(1)
    cluster.elect()

    cluster.advance(59_999)
    assert run.job.phase is Phase.SUSPENDED
    cluster.advance(1)
    assert run.job.phase is Phase.RUNNING


def test_signals_arrive_once_and_in_order_whether_they_come_early_or_late() -> None:
    cluster = cluster_with_workflow()
    run = Run.start(cluster)
    for value in (b"a", b"b", b"a"):
        run.signal(value)
    run.signal(b"x", "other")
    for number in (1, 2, 3, 4):
        run.listen(number)
    run.suspend(3)

    run.signal(b"b")
    run.signal(b"c")

    assert [step.outcome and step.outcome.values for step in run.steps.values()] == [(b"a",), (b"b",), (b"c",), None]
    cluster.report(run.uid)
    with pytest.raises(FailedPrecondition, match="no longer accepts"):
        run.signal(b"d")


def test_a_future_is_canceled_at_once_unless_its_call_is_running() -> None:
    cluster = cluster_with_workflow()
    run = Run.start(cluster)
    running = run.call(1)
    run.call(2, needs=(1,))
    run.call(3, needs=(2,))
    run.sleep(4, 60_000)
    child = run.child(5)
    run.ask(workflows.await_job, StepSpec(6, JOB), InputSource(cluster.start()))

    for number, canceled in enumerate((1, 2, 4, 5, 6), 7):
        run.cancel_step(number, canceled, stops_running=False)
    assert [run.codes()[number] for number in range(1, 7)] == [None] + [Code.FUTURE_CANCELED] * 5
    assert cluster[running].lease.stop is None
    assert child.job.cleanup_from

    run.cancel_step(12, 1)
    assert run.codes()[1] is None
    run.stop_calls()
    assert run.codes()[1] is Code.FUTURE_CANCELED


def test_a_process_reads_its_steps_in_pages_in_the_order_of_their_changes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(history, "PAGE_STEPS", 2)
    cluster = cluster_with_workflow()
    run = Run.start(cluster)
    call = run.call(1)
    run.local(2)
    run.local(3)
    cluster.report(call)

    first = run.read()
    second = run.read(first.steps[-1].order)

    assert ([step.number for step in first.steps], first.has_more) == ([2, 3], True)
    assert ([step.number for step in second.steps], second.has_more) == ([1], False)
    assert run.read(second.steps[-1].order + 1) is None


@pytest.mark.parametrize(
    "interruption",
    [
        partial(cancel_and_pause.set_paused, job_id="run", is_paused=True),
        partial(cancel_and_pause.cancel, job_id="run"),
        partial(executors.drain, name="e0"),
    ],
)
def test_a_process_exits_between_two_steps_if_it_must_not_continue(interruption) -> None:
    cluster = cluster_with_workflow()
    run = Run.start(cluster, id="run")
    cluster.report(run.uid, None)

    cluster.run(interruption)
    run.local(1)

    assert run.read() is None
    assert run.codes() == {1: OK}


def test_a_crash_is_charged_to_its_step_and_progress_renews_the_retries_of_the_workflow() -> None:
    cluster = cluster_with_workflow()
    cluster.function("tough", is_workflow=True, retries=1, backoff_ms=0)
    run = Run.start(cluster, "tough")

    for number in (1, 2):
        cluster.report(run.uid, Code.CRASHED, step=number, message="signal 9")
        assert (run.read().crashed_step, run.read().crash.message) == (number, "signal 9")
        run.local(number, Code.CRASHED)
        assert run.read().crash is None

    cluster.report(run.uid, Code.CRASHED)
    cluster.report(run.uid, Code.CRASHED)
    assert run.job.phase is Phase.FAILED


def test_a_workflow_that_fails_stops_its_calls_and_children_and_ends_after_its_calls() -> None:
    cluster = cluster_with_workflow()
    run = Run.start(cluster)
    call, child = run.call(1), run.child(2)

    cluster.report(run.uid, Code.RAISED)
    assert run.job.phase is Phase.CLOSING
    cluster.report(call, Code.STOPPED)

    assert run.job.phase is Phase.FAILED
    assert child.job.cleanup_from
    assert run.codes() == {1: None, 2: None}


# ---- cancellation


def _cleaning_up() -> tuple[Run, Run]:
    """Return a workflow that was canceled while it had a call and a child, and that child."""
    cluster = cluster_with_workflow()
    run = Run.start(cluster)
    run.call(1)
    child = run.child(2)
    run.cancel()
    run.ask(workflows.begin_call, StepSpec(3, CALL), CallRequest("f"))  # the old process does not know of the cancel
    run.stop_calls()
    return run, child


def test_a_canceled_workflow_stops_its_steps_and_is_replayed_to_clean_up() -> None:
    run, child = _cleaning_up()
    assert run.codes() == {1: Code.OWNER_CANCELED, 2: None}
    assert run.read().cancel_order == 3

    child.fail(Code.OWNER_CANCELED)
    run.cluster.report(run.call(3))
    run.fail(Code.OWNER_CANCELED)

    assert run.codes() == {1: Code.OWNER_CANCELED, 2: Code.OWNER_CANCELED, 3: OK, 4: Code.OWNER_CANCELED}
    assert run.job.outcome == child.job.outcome == Outcome(Code.CANCELED)


def test_a_failed_cleanup_fails_its_job_and_a_cleanup_that_outlasts_its_grace_is_canceled() -> None:
    run, child = _cleaning_up()
    child.fail()
    run.sleep(3, 3_600_000)
    run.suspend(3)
    assert (child.job.phase, child.job.outcome.is_failed_cleanup) == (Phase.FAILED, True)

    run.cluster.advance(GRACE_MS)

    assert (run.job.phase, run.job.outcome.caused_by) == (Phase.CANCELED, Code.DEADLINE_PASSED)


def test_force_ends_the_cleanup_of_a_workflow_and_of_its_children() -> None:
    run, child = _cleaning_up()

    run.cancel(force=True)
    run.stop_calls()

    assert run.job.outcome.code is child.job.outcome.code is Code.KILLED


# ---- rounds and bounds


def test_a_new_round_has_one_step_and_the_signals_that_were_not_received(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(signals, "SIGNALS_KEPT", 1)
    cluster = cluster_with_workflow(slice_rows=2)
    run = Run.start(cluster)
    for number, value in enumerate((b"a", b"b", b"c", b"d", b"lost a race"), 1):
        run.signal(value)
        run.listen(number)
    run.listen(6)
    spec = StepSpec(7, CONTINUE, unclaimed=(5, 6))

    cluster.commit(
        partial(workflows.continue_as_new, holder=run.holder, spec=spec, arguments=Outcome(values=(b"args",))),
        lambda state: workflows.send_signal(state, run.job.request.id, 0, "e", "go", b"e"),
    )
    cluster.settle()
    run.signal(b"d")
    for number in (2, 3, 4):
        run.listen(number)

    values = [step.outcome and step.outcome.values for step in run.steps.values()]
    assert values == [(b"args",), (b"lost a race",), (b"e",), None]
    assert run.steps[1].spec.begins_round
    assert {token for _, token in cluster.state.signals} == {"d", "lost a race", "e"}


def test_a_call_that_can_outlive_a_round_cannot_wait_for_a_step() -> None:
    cluster = cluster_with_workflow()
    run, other = Run.start(cluster), Run.start(cluster)
    run.listen(1)
    step = InputSource(run.uid, 1)

    with pytest.raises(InvalidArgument, match="only of a step of the same workflow"):
        cluster.start("f", step)
    with pytest.raises(InvalidArgument, match="only of a step of the same workflow"):
        run.ask(workflows.begin_call, StepSpec(2, JOB), CallRequest("w", id="child"), [step])
    with pytest.raises(InvalidArgument, match="only of a step of the same workflow"):
        other.ask(workflows.begin_call, StepSpec(1, CALL), CallRequest("f"), [step])


@pytest.mark.parametrize("bounds", [{"steps_max": 2}, {"workflow_bytes_max": 1_200}])
def test_a_workflow_that_is_too_large_fails_without_starting_more_work(bounds: dict[str, int]) -> None:
    cluster = cluster_with_workflow(**bounds)
    run = Run.start(cluster)
    run.local(1)
    run.local(2)
    assert run.read() is not None

    run.ask(workflows.begin_call, StepSpec(3, JOB), CallRequest("w", id="child"))
    run.stop_calls()

    assert run.job.outcome.code is Code.TOO_MANY_STEPS
    assert list(cluster.state.calls) == [run.uid]


def test_signals_and_the_values_of_steps_count_against_their_bounds() -> None:
    cluster = cluster_with_workflow(signals_max=1, memory_bytes_max=100_000)
    run = Run.start(cluster)
    run.signal(b"a")

    with pytest.raises(ResourceExhausted, match="at most 1 signals"):
        run.signal(b"b")
    with pytest.raises(QuotaExceeded):
        run.ask(workflows.record_step, StepSpec(1, END), Outcome(values=(bytes(100_000),)))

    run.suspend(0, retry_after_ms=1_000)
    assert run.job.phase is Phase.BACKING_OFF


def test_a_child_takes_the_priority_of_its_parent_unless_it_has_its_own() -> None:
    cluster = cluster_with_workflow()
    cluster.function("urgent", is_workflow=True, priority=90)
    run = Run.start(cluster, overrides=own(priority=10))

    children = [run.child(1), run.child(2, "urgent"), run.child(3, "urgent", overrides=own(priority=50))]

    assert [child.job.priority for child in children] == [10, 90, 50]


def test_a_child_that_its_parent_has_canceled_passes_on_the_failure_of_its_cleanup() -> None:
    run = Run.start(cluster_with_workflow())
    child = run.child(1)
    child.listen(1)
    child.suspend(1)

    run.cancel_step(2, 1)
    assert run.codes()[1] is None
    child.fail()

    assert run.codes()[1] is Code.RAISED


def test_the_reason_that_a_user_gives_for_a_pause_is_not_mistaken_for_a_lost_outcome() -> None:
    cluster = cluster_with_workflow()
    run = Run.start(cluster)
    set_paused = partial(cancel_and_pause.set_paused, job_id=run.job.request.id)

    cluster.run(pause_at_lost_outcome, run.holder, StepSpec(1, JOB), "child")
    assert missed_job(run.job) == "child"

    cluster.commit(partial(set_paused, is_paused=False))
    cluster.commit(partial(set_paused, is_paused=True, reason=f"{OUTCOME_IS_LOST}child"))
    assert run.job.is_paused
    assert missed_job(run.job) == ""
