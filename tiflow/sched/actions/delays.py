"""Ends delays, backoffs and snoozes, either when they are due, or because a user has asked to run a job now."""

from msgspec import msgpack
from msgspec.structs import replace

from tiflow.errors import FailedPrecondition
from tiflow.sched.actions import calls, jobs
from tiflow.sched.actions.lookup import find_job, options_of
from tiflow.sched.state.calls import Call, Event, Phase
from tiflow.sched.state.parts import Chore, Work
from tiflow.sched.state.state import State
from tiflow.spec.idempotency_keys import first_fence

_NOT_DUE = (1,)  #: a cursor for `Index.retrying` that skips the calls whose backoff is over


def run_now(state: State, job_id: str, uid: int = 0, *, token: str, by: str = "") -> None:
    """End the delay of a job, or the backoffs and snoozes of the job and of its steps or items.

    Args:
        token: Identifies the request. A repeat must not end the next backoff too, which would use up a retry.

    Raises:
        FailedPrecondition: The job is paused, or waits neither for a delay nor for a backoff.
    """
    job = find_job(state, job_id, uid)
    if has_run_now(job, token):
        return
    if job.is_paused:
        raise FailedPrecondition(f"job {job_id} is paused; resume it first")
    if not can_run_now(state, job):
        raise nothing_to_end(job)
    job = calls.with_note(state, job, Event.RUN_NOW, by, token)
    if job.phase is Phase.DELAYED:
        # Retries, deadlines after an outage, and views all read the end of the delay from the request.
        request = replace(job.request, delay_ms=0, start_at_ms=state.clock.wall_ms)
        size_bytes = len(msgpack.encode(request))
        state.calls.put(replace(job, request=request, request_bytes=size_bytes, start_at_ms=request.start_at_ms))
        end_delay(state, job.uid)
    else:
        state.calls.put(job)
        state.chores.put(Chore(job.uid, Work.END_BACKOFFS, cursor=(state.next_uid, *_NOT_DUE)))
        if _is_backing_off(job):
            end_backoff(state, job.uid)


def has_run_now(job: Call, token: str) -> bool:
    return any(note.event is Event.RUN_NOW and note.text == token for note in job.notes)


def can_run_now(state: State, job: Call) -> bool:
    if job.phase is Phase.DELAYED or _is_backing_off(job):
        return True
    return bool(_owned_backoffs(state, job.uid, 1, _NOT_DUE))


def _owned_backoffs(state: State, owner: int, most: int, cursor: tuple[int, ...]) -> list[tuple[int, int, int]]:
    """Return up to `most` index entries of the steps or items of a job that wait for a backoff or a snooze."""
    retrying = state.index.retrying.with_prefix((owner,), most, cursor)
    snoozed = state.index.snoozed.with_prefix((owner,), most, cursor)
    return sorted(retrying + snoozed)[:most]


def _is_backing_off(job: Call) -> bool:
    return job.is_snoozed or (job.is_retrying and job.retry_at_ms != 0)


def nothing_to_end(job: Call) -> FailedPrecondition:
    if job.outcome is not None:
        return FailedPrecondition(f"job {job.request.id} has ended; if it has not succeeded, use an ordinary retry")
    return FailedPrecondition(
        f"job {job.request.id} waits neither for a backoff nor for a delay; `tiflow job get` shows what it is doing"
    )


def end_backoffs_slice(state: State, chore: Chore) -> None:
    """End the backoffs of a slice of a job's steps or items, except for calls that have failed since the request. The
    chore's cursor begins with `State.next_uid` at the time of that request."""
    cutoff, most = chore.cursor[0], state.bounds.slice_rows
    keys = _owned_backoffs(state, chore.uid, most, chore.cursor[1:])
    for _, _, uid in keys:
        if first_fence(state.calls[uid].attempts[-1].ended_at_ms) <= cutoff:
            end_backoff(state, uid)
    if len(keys) == most:
        _, retry_at_ms, uid = keys[-1]
        state.chores.put(replace(chore, cursor=(cutoff, retry_at_ms, uid + 1)))


def end_delay(state: State, uid: int) -> None:
    call = state.calls[uid]
    late_ms = state.clock.wall_ms - call.start_at_ms  # the deadlines count from the end of the delay
    call = jobs.with_deadlines(call, options_of(state, call), state.clock.now_ms - late_ms)
    calls.wait(state, replace(call, start_at_ms=0))


def end_backoff(state: State, uid: int) -> None:
    calls.wait(state, replace(state.calls[uid], retry_at_ms=0))
