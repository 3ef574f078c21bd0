"""Workflows: their steps begin and end, and wake the function that waits for them. Decision 46 has the reasons.

The function of a workflow runs under a lease, like any call, and only the holder of that lease can add steps. Each
action is safe to repeat, because a step with a known number is never added again. Actions of one log entry become
durable together, so the last step of a workflow can share an entry with the report of its end.

A step that ran inside the workflow's process is recorded with its outcome. A step that runs elsewhere is a call that
the workflow owns, and its outcome is copied to the step when the call ends.
"""

from collections.abc import Sequence

from msgspec import Struct
from msgspec.structs import replace

from tiflow.core.actions import attempts, calls, inputs, jobs
from tiflow.core.actions.inputs import Source
from tiflow.core.actions.lookup import find_job, key_of, leased_call
from tiflow.core.actions.quotas import Level, check_quota
from tiflow.core.state import sizes
from tiflow.core.state.calls import CANCELLATIONS, Attempt, Call, Code, Kind, Outcome, Phase, Request
from tiflow.core.state.parts import Chore, Signal, Step, Work
from tiflow.core.state.state import State
from tiflow.errors import FailedPrecondition, InvalidArgument, ResourceExhausted
from tiflow.spec.keys import derive_key
from tiflow.spec.model import Millis
from tiflow.spec.steps import ANY, SIGNAL, StepSpec

SIGNALS_KEPT = 1_000  #: received signals that the next round still recognizes when they are repeated


class Holder(Struct, frozen=True):
    """The process that runs a workflow function."""

    uid: int
    fence: int


# ---- steps begin


def record_step(state: State, holder: Holder, spec: StepSpec, outcome: Outcome, run_us: int = 0) -> None:
    """Record a step that has run in the workflow's process. It is recorded even if the workflow is being stopped."""
    workflow = _workflow_of(state, holder)
    if workflow is None or (holder.uid, spec.number) in state.steps:
        return
    step = _add_step(state, workflow, spec, Level.DONE)
    if run_us:
        attempt = _local_attempt(state, workflow, outcome, run_us)
        step = replace(step, began_at_ms=attempt.granted_at_ms, attempts=(attempt,))
    end_step(state, step, outcome)


def begin_call(
    state: State,
    holder: Holder,
    spec: StepSpec,
    request: Request,
    sources: Sequence[Source] = (),
    failure: Outcome | None = None,
) -> None:
    """Begin a step that runs in another process. With `request.id`, the step is a child workflow.

    Args:
        failure: How a first attempt in the workflow's own process has failed. It uses up a retry.

    Raises:
        QuotaExceeded: The workflow can suspend itself, and try again later. See `jobs.start` for further errors.
    """
    workflow = _may_begin(state, holder, spec)
    if workflow is None:
        return
    if request.items is not None or request.client:
        raise InvalidArgument("a step is a single call; begin one step for each item")
    level = Level.ADDED if failure is None else Level.DONE  # a replay would repeat the attempt that has failed
    step = _add_step(state, workflow, spec, level)
    call = jobs.create(state, _of_step(state, workflow, spec, request), sources, level, workflow, spec.number)
    _put_step(state, replace(step, call=call.uid, job_id=request.id))
    if failure is not None and call.outcome is None:
        attempt = _local_attempt(state, workflow, failure, 0)
        attempts.retry_or_close(state, replace(call, attempt=1, attempts=(attempt,)), failure)


def start_job(state: State, holder: Holder, spec: StepSpec, request: Request, sources: Sequence[Source] = ()) -> None:
    """Start a job that belongs to the cluster, and record the step in the same action."""
    workflow = _may_begin(state, holder, spec)
    if workflow is None:
        return
    request = _of_step(state, workflow, spec, request)
    job = state.calls.get(state.index.jobs.get(request.id, 0))
    if job is None or job.request.key != request.key:  # otherwise a retry repeats the step, and finds its job
        job = jobs.find_same_job(state, request) or jobs.create(state, request, sources, Level.ADDED)
    step = _add_step(state, workflow, spec, Level.ADDED)
    end_step(state, replace(step, call=job.uid, job_id=job.request.id), Outcome())


def await_job(state: State, holder: Holder, spec: StepSpec, source: Source) -> None:
    """Begin a step that ends with the outcome of a job which the workflow does not own."""
    workflow = _may_begin(state, holder, spec)
    if workflow is None:
        return
    step = _add_step(state, workflow, spec, Level.ADDED)
    inputs.link(state, workflow.uid, step.project, [source], spec.number)
    outcome = state.inputs[workflow.uid, spec.number, 0].outcome
    if outcome is not None:
        end_awaiting_step(state, workflow.uid, spec.number, outcome)


def end_awaiting_step(state: State, uid: int, number: int, outcome: Outcome) -> None:
    state.inputs.delete((uid, number, 0))
    step = state.steps.get((uid, number))
    if step is not None and step.outcome is None and uid in state.workflows:
        end_step(state, step, outcome)


def begin_wait(state: State, holder: Holder, spec: StepSpec) -> None:
    """Begin a step that sleeps for `spec.wait_ms`, or waits for the signal `spec.name`."""
    workflow = _may_begin(state, holder, spec)
    if workflow is None:
        return
    step = _add_step(state, workflow, spec, Level.ADDED)
    waiting = state.index.inbox.with_prefix((workflow.uid, spec.name), 1)
    if spec.kind == SIGNAL and waiting:
        _deliver(state, step, state.signals[workflow.uid, waiting[0][3]])
    elif spec.wait_ms == 0:
        end_step(state, step, Outcome())


def cancel_step(state: State, holder: Holder, spec: StepSpec, number: int, *, stops_running: bool) -> None:
    """Cancel the step with this number, and record that as the step `spec`.

    A call that is running keeps its step open until the call has ended. The step of a child ends at once, although
    the child may still clean up.
    """
    workflow = _may_begin(state, holder, spec)
    if workflow is None:
        return
    step = state.steps.get((workflow.uid, number))
    if step is not None and step.outcome is None:
        _cancel_open_step(state, step, stops_running)
    end_step(state, _add_step(state, state.calls[workflow.uid], spec, Level.DONE), Outcome())


def _cancel_open_step(state: State, step: Step, stops_running: bool) -> None:
    canceled = Outcome(Code.FUTURE_CANCELED)
    call = state.calls.get(step.call)
    if call is not None and call.outcome is not None:
        end_owned(state, state.calls[step.uid], call)
    elif call is None or call.request.id or call.lease is None:
        if call is not None:
            jobs.cancel_call(state, call, canceled)
        end_step(state, step, canceled)
    elif stops_running:
        calls.stop(state, call, canceled)


def _workflow_of(state: State, holder: Holder) -> Call | None:
    workflow = leased_call(state, holder.uid, holder.fence)
    if workflow is not None and workflow.kind is not Kind.WORKFLOW:
        raise InvalidArgument("only a workflow can have steps")
    return workflow


def _may_begin(state: State, holder: Holder, spec: StepSpec) -> Call | None:
    """Return the workflow if its process may begin this step. A process that began before a cancellation may not,
    because the replay that cleans up would take a different step under the same number."""
    workflow = _workflow_of(state, holder)
    if workflow is None or workflow.stop is not None or holder.fence < workflow.cleanup_from:
        return None
    if (holder.uid, spec.number) in state.steps:
        return None
    return workflow


def _of_step(state: State, workflow: Call, spec: StepSpec, request: Request) -> Request:
    parent = workflow.request
    key = derive_key(key_of(state, workflow), spec.path)
    return replace(request, key=key, project=parent.project, by=parent.by, scheduled=parent.scheduled, schedule="")


def _local_attempt(state: State, workflow: Call, outcome: Outcome, run_us: int) -> Attempt:
    assert workflow.lease is not None
    seat, wall_ms = workflow.lease.seat, state.clock.wall_ms
    began_at_ms = wall_ms - run_us // 1_000
    return Attempt(
        1, outcome.code, seat.executor, seat.incarnation, began_at_ms, wall_ms, run_us, message=outcome.message
    )


def _add_step(state: State, workflow: Call, spec: StepSpec, level: Level) -> Step:
    project, bounds = workflow.request.project, state.bounds
    step = Step(workflow.uid, spec.number, spec, 0, state.clock.wall_ms, project=project)
    check_quota(state, project, level, sizes.step_bytes(step))
    step = _put_step(state, step)
    progress = state.workflows[workflow.uid]
    if progress.steps > bounds.steps_max or progress.size_bytes > bounds.workflow_bytes_max:
        calls.stop(state, workflow, Outcome(Code.TOO_MANY_STEPS))
    elif workflow.failures or workflow.lost_on:  # a workflow that makes progress may survive any number of crashes
        state.calls.put(replace(workflow, failures=0, lost_on=()))
    return step


def _put_step(state: State, step: Step) -> Step:
    """Store a step as the newest change of its workflow."""
    workflow = state.workflows[step.uid]
    old = state.steps.get((step.uid, step.number))
    grown_bytes = sizes.step_bytes(step)
    if old is not None:
        grown_bytes -= sizes.step_bytes(old)
    order = workflow.order + 1
    steps = workflow.steps + (old is None)
    state.workflows.put(replace(workflow, order=order, steps=steps, size_bytes=workflow.size_bytes + grown_bytes))
    return state.steps.put(replace(step, order=order))


def delete_step(state: State, step: Step) -> None:
    workflow = state.workflows[step.uid]
    size_bytes = workflow.size_bytes - sizes.step_bytes(step)
    state.workflows.put(replace(workflow, steps=workflow.steps - 1, size_bytes=size_bytes))
    state.steps.delete((step.uid, step.number))
    if (step.uid, step.number, 0) in state.inputs:
        state.inputs.delete((step.uid, step.number, 0))


# ---- steps end


def end_step(state: State, step: Step, outcome: Outcome) -> None:
    """Give an open step its outcome, and wake what waits for the step."""
    _put_step(state, replace(step, outcome=outcome, ended_at_ms=state.clock.wall_ms))
    inputs.announce(state, step.uid, step.number, outcome)
    workflow = state.calls[step.uid]
    if workflow.phase is Phase.SUSPENDED and state.workflows[step.uid].awaits in (ANY, step.number):
        calls.wait(state, workflow)


def end_sleep(state: State, key: tuple[int, int]) -> None:
    step = state.steps[key]
    if step.uid in state.workflows:
        end_step(state, step, Outcome())
    else:
        state.steps.delete(key)  # its workflow was archived, and a chore is deleting the steps


def end_owned(state: State, workflow: Call, call: Call) -> None:
    """Copy the outcome of a step's call, or of a child, to its step."""
    step, outcome = state.steps.get((workflow.uid, call.position)), call.outcome
    assert outcome is not None
    if step is None or step.call != call.uid or step.outcome is not None:
        return
    is_stopping = workflow.stop is not None or workflow.outcome is not None
    if is_stopping and outcome.code is not Code.SUCCEEDED:
        return  # the call had no chance to use its retries, so a retry of the workflow must repeat the step
    if outcome.code in CANCELLATIONS and call.uid < workflow.cleanup_from:
        outcome = Outcome(Code.OWNER_CANCELED)
    end_step(state, replace(step, attempts=call.attempts), outcome)


# ---- the function waits


def suspend(state: State, holder: Holder, awaits: int, after: int = 0, retry_after_ms: Millis = 0) -> None:
    """End the lease of a workflow function until a step has ended. The workflow then needs no process and no slot.

    Args:
        awaits: The number of the step; ANY for whichever step changes next; 0 to queue the function again at once.
        after: With ANY, the newest `Step.order` that the function knows.
        retry_after_ms: Instead of a step, the time after which the function runs again, because it has met a quota.
    """
    workflow = _workflow_of(state, holder)
    if workflow is None:
        return
    progress = state.workflows[holder.uid]
    if awaits == ANY:
        must_wait = progress.order <= after
    else:
        step = state.steps.get((holder.uid, awaits))
        must_wait = step is not None and step.outcome is None
    workflow = attempts.without_lease(state, workflow, None)
    if workflow.stop is not None or holder.fence < workflow.cleanup_from:
        calls.wait(state, workflow)
    elif retry_after_ms:
        calls.wait(state, replace(workflow, retry_at_ms=state.clock.now_ms + retry_after_ms))
    elif must_wait:
        state.workflows.put(replace(progress, awaits=awaits))
        state.calls.put(replace(workflow, phase=Phase.SUSPENDED))
    else:
        calls.wait(state, workflow)


def continue_as_new(state: State, holder: Holder, spec: StepSpec, arguments: Outcome) -> None:
    """End a round of a workflow. Its steps are replaced with one step that holds the new arguments."""
    if _workflow_of(state, holder) is None:
        return
    record_step(state, holder, spec, arguments)
    state.workflows.put(replace(state.workflows[holder.uid], continues=spec.number))
    suspend(state, holder, 0)


def next_round_slice(state: State, uid: int) -> None:
    """Delete some steps of the round that has ended, and begin the next round after the last of them.

    This waits until the calls of the old round have ended, because the numbers of steps repeat in each round.
    """
    workflow, progress = state.calls.get(uid), state.workflows.get(uid)
    if workflow is None or progress is None or not progress.continues or uid in state.index.owned_calls:
        return
    last = state.steps[uid, progress.continues]
    keys = [key for _, _, key in state.index.parts.with_prefix((uid, "steps"), state.bounds.slice_rows + 1)]
    old_steps = [state.steps[key] for key in keys if key[1] != last.number]
    for step in old_steps:
        _end_round_of(state, step, is_unclaimed=step.number in last.spec.unclaimed)
    if old_steps or uid in state.index.chores_by_call:  # an old outcome must not reach an input of the new round
        state.chores.put(Chore(uid, Work.NEXT_ROUND))
        return

    delete_step(state, last)
    _put_step(state, replace(last, number=1, spec=last.spec.for_next_round()))
    _forget_old_signals(state, uid)
    state.workflows.put(replace(state.workflows[uid], continues=0, crashed_step=0, renewals=()))
    if workflow.phase is Phase.SUSPENDED:
        calls.wait(state, workflow)


def _end_round_of(state: State, step: Step, *, is_unclaimed: bool) -> None:
    if step.outcome is None:
        inputs.announce(state, step.uid, step.number, Outcome(Code.OWNER_ENDED))
    if is_unclaimed:
        return_signal(state, step)
    delete_step(state, step)


# ---- signals


def send_signal(state: State, job_id: str, uid: int, token: str, name: str, value: bytes) -> None:
    """Give a value to the next step of a workflow that waits for this name. A repeated `token` does nothing.

    Raises:
        FailedPrecondition: The job is not a workflow, or has ended.
        ResourceExhausted: The workflow or its project has no room for the signal.
    """
    job, bounds = find_job(state, job_id, uid), state.bounds
    if (job.uid, token) in state.signals:
        return
    if job.kind is not Kind.WORKFLOW:
        raise FailedPrecondition(
            f"job {job_id} cannot receive signals, because it is not a @tiflow.workflow function"
        )
    if job.stop is not None or job.outcome is not None:
        raise FailedPrecondition(f"job {job_id} no longer accepts signals, because it has ended or is being stopped")
    progress = state.workflows[job.uid]
    if progress.signals >= bounds.signals_max or progress.size_bytes >= bounds.workflow_bytes_max // 2:
        raise ResourceExhausted(
            f"job {job_id} can receive at most {bounds.signals_max} signals, and none once its steps and signals "
            f"reach {bounds.workflow_bytes_max // 2} bytes; start another job"
        )
    signal = Signal(job.uid, token, name, state.new_uid(), value, project=job.request.project)
    check_quota(state, signal.project, Level.RUNNING, sizes.signal_bytes(signal))
    _replace_signal(state, None, signal)
    listeners = state.index.listeners.with_prefix((job.uid, name), 1)
    if listeners and not progress.continues:
        _deliver(state, state.steps[job.uid, listeners[0][2]], signal)


def _deliver(state: State, step: Step, signal: Signal) -> None:
    _replace_signal(state, signal, replace(signal, value=b"", is_received=True))
    end_step(state, replace(step, signal=signal.token), Outcome(values=(signal.value,)))


def return_signal(state: State, step: Step) -> None:
    """Put the signal that a step has received back into the inbox, at its original position."""
    signal = state.signals.get((step.uid, step.signal))
    if signal is not None and step.outcome is not None:
        _replace_signal(state, signal, replace(signal, value=step.outcome.values[0], is_received=False))


def _forget_old_signals(state: State, uid: int) -> None:
    if state.workflows[uid].signals <= SIGNALS_KEPT:
        return
    signals = [state.signals[key] for _, _, key in state.index.parts.with_prefix((uid, "signals"))]
    received = sorted((signal for signal in signals if signal.is_received), key=lambda signal: signal.arrival)
    for signal in received[:-SIGNALS_KEPT]:
        _replace_signal(state, signal, None)


def _replace_signal(state: State, old: Signal | None, new: Signal | None) -> None:
    signal = new or old
    assert signal is not None
    workflow = state.workflows[signal.uid]
    count, size_bytes = workflow.signals, workflow.size_bytes
    if old is not None:
        count, size_bytes = count - 1, size_bytes - sizes.signal_bytes(old)
    if new is not None:
        count, size_bytes = count + 1, size_bytes + sizes.signal_bytes(new)
        state.signals.put(new)
    else:
        state.signals.delete((signal.uid, signal.token))
    state.workflows.put(replace(workflow, signals=count, size_bytes=size_bytes))
