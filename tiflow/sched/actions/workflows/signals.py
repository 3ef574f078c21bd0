"""Signals: messages that wait in the inbox of a workflow until a step receives them, oldest first."""

from msgspec.structs import replace

from tiflow.errors import FailedPrecondition, ResourceExhausted
from tiflow.sched.actions.lookup import find_job
from tiflow.sched.actions.quotas import Level, check_quota
from tiflow.sched.actions.workflows.steps import end_step
from tiflow.sched.state import sizes
from tiflow.sched.state.calls import Kind, Outcome
from tiflow.sched.state.parts import Signal, Step
from tiflow.sched.state.state import State

SIGNALS_KEPT = 1_000  #: received signals that the next round still recognizes when they are repeated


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
    _put_signal(state, signal)
    if not progress.continues:  # otherwise the steps that wait belong to a round that has ended
        deliver(state, job.uid, name)


def deliver(state: State, uid: int, name: str) -> None:
    """Give the oldest signal with this name to the oldest step that waits for it, if both exist."""
    inbox = state.index.inbox.with_prefix((uid, name), 1)
    listeners = state.index.listeners.with_prefix((uid, name), 1)
    if not inbox or not listeners:
        return
    signal, step = state.signals[uid, inbox[0][3]], state.steps[uid, listeners[0][2]]
    _put_signal(state, replace(signal, value=b"", is_received=True))
    end_step(state, replace(step, signal=signal.token), Outcome(values=(signal.value,)))


def return_signal(state: State, step: Step) -> None:
    """If a step has received a signal, put the signal back into the inbox, at its original position."""
    if step.signal and step.outcome is not None:
        signal = state.signals[step.uid, step.signal]
        _put_signal(state, replace(signal, value=step.outcome.values[0], is_received=False))


def forget_old_signals(state: State, uid: int) -> bool:
    """Delete a slice of the received signals beyond the newest SIGNALS_KEPT. Return whether there were any."""
    old = state.index.received.with_prefix((uid,), SIGNALS_KEPT + state.bounds.slice_rows)[:-SIGNALS_KEPT]
    for _, _, token in old:
        _count(state, state.signals[uid, token], -1)
        state.signals.delete((uid, token))
    return bool(old)


def _put_signal(state: State, signal: Signal) -> None:
    old = state.signals.get((signal.uid, signal.token))
    if old is not None:
        _count(state, old, -1)
    _count(state, state.signals.put(signal), 1)


def _count(state: State, signal: Signal, sign: int) -> None:
    progress = state.workflows[signal.uid]
    size_bytes = progress.size_bytes + sign * sizes.signal_bytes(signal)
    state.workflows.put(replace(progress, signals=progress.signals + sign, size_bytes=size_bytes))
