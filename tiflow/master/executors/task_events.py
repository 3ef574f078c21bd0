"""The actions that record what executors report about tasks. The events are validated and limited in size."""

from typing import Annotated

from msgspec import Meta, convert, msgpack
from msgspec.structs import replace

from tiflow.base.counting import array_length
from tiflow.master.replica.disk_reserve import ends_work
from tiflow.master.translation import outcomes, payloads
from tiflow.master.translation.locations import location_of
from tiflow.python import previews
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.sched.actions import attempts
from tiflow.sched.actions.attempts import Report
from tiflow.sched.actions.data import log_ends
from tiflow.sched.actions.lookup import call_with_fence
from tiflow.sched.actions.retries import FAILURES, FREE_FAULTS
from tiflow.sched.state.calls import LEASE_ITEMS_MAX, Call, Code, Kind, Outcome
from tiflow.sched.state.state import State
from tiflow.spec.causes import Cause
from tiflow.spec.data.logs import LogEnd
from tiflow.spec.failures import cut, describe
from tiflow.spec.limits import limit_id
from tiflow.spec.model import (
    AMOUNT_MAX,
    COLLECTED_INLINE_BYTES_MAX,
    ERROR_CHARS_MAX,
    KEPT_TEXT_CHARS_MAX,
    TIMEOUT_MS_MAX,
    BatchResult,
    Blob,
    KeptResult,
    decode_results,
)

EXCEPTION_BYTES_MAX = 2 * COLLECTED_INLINE_BYTES_MAX + 4 * KEPT_TEXT_CHARS_MAX

_CODES: dict[int, Code] = {
    Cause.SNOOZED: Code.SNOOZED,
    Cause.RAISED: Code.RAISED,
    Cause.CRASHED: Code.CRASHED,
    Cause.NOT_STARTED: Code.NOT_STARTED,
    Cause.EXECUTOR_FAULT: Code.EXECUTOR_FAULT,
    Cause.RUN_ALONE: Code.RUN_ALONE,
    **dict.fromkeys((Cause.TIMED_OUT, Cause.HUNG), Code.TIMED_OUT),
    **dict.fromkeys((Cause.CANCELED, Cause.RELEASED), Code.STOPPED),
    **dict.fromkeys((Cause.GIVEN_BACK, Cause.NOT_LOADED, Cause.PROCESS_STOPPING), Code.GIVEN_BACK),
}
_CAUSED_BY: dict[int, Code] = {Cause.HUNG: Code.CRASHED, Cause.NOT_LOADED: Code.NOT_STARTED}
_decode_log_ends = msgpack.Decoder(Annotated[list[LogEnd], Meta(max_length=LEASE_ITEMS_MAX)]).decode
_decode_batch = msgpack.Decoder(tuple[BatchResult, ...]).decode


@ends_work  # the number of reports is limited while the disk is nearly full, because nothing is granted then
def record_event(state: State, *, executor: str, incarnation: int, event: pb.TaskEvent) -> None:
    """Record an event, unless it is a repeat, comes too late, or names tasks that the executor does not have."""
    call = call_with_fence(state, event.fence)
    if call is None or call.lease is None:
        return
    if call.lease.seat.executor != executor or call.lease.seat.incarnation != incarnation:
        return
    offset, count = event.start, event.stop - event.start
    if not call.request.id:
        offset -= location_of(state, call).index
    if offset < 0 or count <= 0 or offset + count > call.count:
        return

    if event.cause == Cause.SUCCEEDED:
        outcome: Outcome | None = _success(event, count)
        if call.kind is Kind.ITEMS and outcome is not None and outcome.values:
            _await_copies(state, state.calls[call.owner], event)
    elif event.cause == Cause.STARTED:
        outcome = None
    elif event.cause in _CODES:
        outcome = _outcome_of(state, call, event)
    else:
        return
    if event.log_ends and outcome is not None:
        may_be_retried = outcome.code in (*FAILURES, Code.SNOOZED) and not outcome.is_final
        keep_log_ends(state, fence=event.fence, data=event.log_ends, is_final=not may_be_retried)
    report = Report(
        call.uid,
        event.fence,
        outcome,
        items=((1 << count) - 1) << offset,
        run_us=min(event.run_us // count, AMOUNT_MAX),
        cpu_us=min(event.cpu_us, AMOUNT_MAX),
        memory_bytes=min(event.memory_bytes, AMOUNT_MAX),
        step=event.step,
        paused_limits=_paused_limits(call, event),
    )
    attempts.record(state, executor, report)


def keep_log_ends(state: State, *, fence: int, data: bytes, is_final: bool = False) -> None:
    """Keep the ends of the logs of some tasks of a lease. Ends that are invalid, or come too late, are ignored."""
    call = call_with_fence(state, fence)
    if call is None or call.lease is None:
        return
    try:
        ends = _decode_log_ends(data)
    except (ValueError, RecursionError):
        return
    location = location_of(state, call)
    for end in ends:
        item = end.task - location.index
        if item >= 0 and call.lease.left >> item & 1:
            log_ends.keep_end(state, location.job, call, end, is_final=is_final)


@ends_work
def end_lease(state: State, *, fence: int, outcome: Outcome) -> None:
    """An action that ends the remaining tasks of a lease as if its executor had reported `outcome`. The leader uses
    it when it cannot send an assignment or record a report."""
    call = call_with_fence(state, fence)
    if call is not None and call.lease is not None:
        attempts.record(state, call.lease.seat.executor, Report(call.uid, fence, outcome, call.lease.left))


def bug_outcome(error: Exception) -> Outcome:
    """Return the outcome of a call that runs into a bug of the leader. A retry would meet the same bug."""
    message = cut(f"the masters cannot handle this job: {describe(error)}")
    return Outcome(Code.EXECUTOR_FAULT, message=message, is_final=True)


def _success(event: pb.TaskEvent, count: int) -> Outcome:
    """Return the outcome of a reported success. Unreadable results are a failure, as a retry may succeed."""
    results = event.results
    try:
        if results and array_length(results) != count:  # checked first, because many results are slow to decode
            raise ValueError(f"{array_length(results)} results for {count} tasks")
        if results and count > 1:
            _decode_batch(results)
        values, blobs = outcomes.values_of_results(results)
        if blobs:
            convert(blobs, tuple[Blob, ...])  # the log could not be read back with an invalid name
    except (ValueError, RecursionError) as error:
        return Outcome(
            Code.EXECUTOR_FAULT, message=cut(f"its executor reported results that cannot be read: {error}")
        )
    return Outcome(Code.SUCCEEDED, values, blobs)


def _await_copies(state: State, owner: Call, event: pb.TaskEvent) -> None:
    """Keep a started map from succeeding while some of its results are only on one executor."""
    progress = state.maps[owner.uid]
    if progress.awaits_copies or not owner.request.id or not state.is_upgraded:
        return
    if any(type(kept) is KeptResult and not (kept.url or kept.is_blob) for kept in decode_results(event.results)):
        state.maps.put(replace(progress, awaits_copies=True))


def _outcome_of(state: State, call: Call, event: pb.TaskEvent) -> Outcome:
    """Return the outcome of an attempt that has not succeeded."""
    code, caused_by = _CODES[event.cause], _CAUSED_BY.get(event.cause)
    values, blobs = _exception_of(event)  # after a stop, of a cleanup that has failed
    message = cut(event.error[:ERROR_CHARS_MAX])
    retry_after_ms = min(event.retry_after_ms, TIMEOUT_MS_MAX)
    if code is Code.SNOOZED:
        return outcomes.snooze(message, retry_after_ms)
    if code not in FAILURES:
        return Outcome(code, values, blobs, message, caused_by=caused_by)
    exit_code = event.exit_code if code in (Code.RAISED, Code.CRASHED) else 0
    # Only the worker has the class of an exception, so it has compared the exception with `retry_on`.
    is_final = event.final or (not values and _is_excluded(state, call, code, exit_code))
    return Outcome(code, values, blobs, message, exit_code, is_final, caused_by, retry_after_ms=retry_after_ms)


def _paused_limits(call: Call, event: pb.TaskEvent) -> tuple[str, ...]:
    """Return the ids of the limits that a snooze asks to pause; none if its exception cannot be read."""
    if event.cause != Cause.SNOOZED or len(event.exception) > EXCEPTION_BYTES_MAX:
        return ()
    try:
        names = previews.paused_limits(msgpack.decode(event.exception, type=bytes))
    except (ValueError, RecursionError):
        return ()
    return tuple(limit_id(call.request.project, name) for name in names)


def _is_excluded(state: State, call: Call, code: Code, exit_code: int) -> bool:
    """Whether `retry_on` excludes a failure without an exception."""
    retry = payloads.task_spec_of(state, call).retry
    if not retry.retry_on or exit_code in retry.retry_on:
        return False
    if code in (Code.NOT_STARTED, Code.EXECUTOR_FAULT) and retry.attempts and len(call.lost_on) < FREE_FAULTS:
        return False  # the executor is probably to blame, so this attempt uses up no retry
    return exit_code > 0 or not retry.retries_crashes


def _exception_of(event: pb.TaskEvent) -> outcomes.Values:
    """Return the values and blobs of a reported exception; both are empty if it is too large or unreadable."""
    if len(event.exception) > EXCEPTION_BYTES_MAX:
        return (), ()
    try:
        values, blobs = outcomes.values_of_exception(event.exception)
        convert(blobs, tuple[Blob, ...])
    except (ValueError, RecursionError):
        return (), ()
    return values, blobs
