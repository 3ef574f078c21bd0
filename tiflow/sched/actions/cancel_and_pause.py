"""Cancels, pauses and resumes jobs. `busy.grace` times the cleanup of a canceled workflow."""

from collections.abc import Callable
from functools import partial

from msgspec.structs import replace

from tiflow.sched.actions import calls
from tiflow.sched.actions.busy import grace
from tiflow.sched.actions.lookup import find_job
from tiflow.sched.state.calls import ENDED, Call, Code, Event, Kind, Outcome
from tiflow.sched.state.state import State


def cancellation(*, force: bool, running: bool) -> Callable[..., None]:
    """Return the action that cancels a job. Without `running`, the action spares a job that has begun."""
    return partial(cancel if running else withdraw, force=force)


def cancel(state: State, job_id: str, uid: int = 0, *, by: str = "", reason: str = "", force: bool = False) -> None:
    """Cancel a job. With `force`, a workflow and its children do not clean up. Raises NotFound."""
    job = find_job(state, job_id, uid)
    if job.phase in ENDED or job.stop is not None or (job.cleanup_from and not force):
        return
    job = calls.with_note(state, job, Event.CANCELED, by, reason)
    cancel_call(state, job, Outcome(Code.KILLED if force else Code.CANCELED))


def withdraw(state: State, job_id: str, uid: int = 0, *, by: str = "", reason: str = "", force: bool = False) -> None:
    """Cancel a job unless it has begun. Raises NotFound.

    Executors do not report the start of a short call, so only the executor knows whether a job with a lease has
    begun. It is asked to give the job back, and the answer decides.
    """
    job = find_job(state, job_id, uid)
    lease = job.lease
    if job.uid in state.maps and job.started_at_ms:
        return
    if lease is None and not job.attempt:
        cancel(state, job_id, uid, by=by, reason=reason, force=force)
    elif lease is not None and job.attempt == 1 and not lease.begun and lease.withdrawal is None:
        lease = replace(lease, withdrawal=(by, reason[: calls.NOTE_CHARS_MAX]))
        calls.interrupt(state, state.calls.put(replace(job, lease=lease)), Code.GIVEN_BACK)


def cancel_call(state: State, call: Call, outcome: Outcome) -> None:
    """Stop a call. A workflow that has started first gets its grace period to clean up, unless it is killed.

    The function is replayed, and receives the cancellation at `cancel_order`. The steps of a plain function are
    stopped first, whereas an async function stops its steps itself.
    """
    if call.kind is not Kind.WORKFLOW or not call.started_at_ms or outcome.code is Code.KILLED:
        calls.stop(state, call, outcome)
        return
    if call.phase in ENDED or call.stop is not None or call.cleanup_from:
        return
    workflow = state.workflows[call.uid]
    state.workflows.put(replace(workflow, cancel_order=workflow.order + 1, needs_slot_after=0, holds_steps=True))
    call = grace.begin(state, call)
    call = replace(call, cleanup_from=state.next_uid, expires_at_ms=0, is_paused=False, retry_at_ms=0)
    calls.review_owned(state, call.uid)
    if call.lease is None:
        calls.wait(state, call)
    else:
        calls.interrupt(state, state.calls.put(call), Code.CANCELED)


def set_paused(
    state: State, job_id: str, uid: int = 0, *, is_paused: bool, by: str = "", reason: str = "", missed_job: str = ""
) -> None:
    """Pause or resume a job. Attempts that have begun continue. See `Note` for `missed_job`. Raises NotFound."""
    job = find_job(state, job_id, uid)
    if job.is_paused == is_paused or job.phase in ENDED or job.stop is not None or job.cleanup_from:
        return
    event = Event.PAUSED if is_paused else Event.RESUMED
    job = calls.with_note(state, job, event, by, reason, missed_job)
    calls.reconsider(state, replace(job, is_paused=is_paused))
    calls.review_owned(state, job.uid)
