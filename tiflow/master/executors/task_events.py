"""The actions that record what executors report about tasks. The events are validated and limited in size."""

from typing import Annotated

from msgspec import Meta, convert, msgpack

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
from tiflow.sched.actions.retries import FREE_FAULTS
from tiflow.sched.state.calls import LEASE_ITEMS_MAX, Call, Code, Outcome
from tiflow.sched.state.state import State
from tiflow.spec.data.logs import LogEnd
from tiflow.spec.failures import cut, describe
from tiflow.spec.limits import limit_id
from tiflow.spec.model import (
    AMOUNT_MAX,
    COLLECTED_INLINE_BYTES_MAX,
    ERROR_CHARS_MAX,
    EXECUTOR_FAULT,
    HUNG,
    KEPT_TEXT_CHARS_MAX,
    NOT_STARTED,
    RUN_ALONE,
    SNOOZED,
    TIMED_OUT,
    TIMEOUT_MS_MAX,
    BatchResult,
    Blob,
    Command,
    TaskSpec,
)

EXCEPTION_BYTES_MAX = 2 * COLLECTED_INLINE_BYTES_MAX + 4 * KEPT_TEXT_CHARS_MAX

_CODES = {
    NOT_STARTED: Code.NOT_STARTED,
    EXECUTOR_FAULT: Code.EXECUTOR_FAULT,
    TIMED_OUT: Code.TIMED_OUT,
    HUNG: Code.TIMED_OUT,
}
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

    kind = event.kind
    paused_limits: tuple[str, ...] = ()
    if kind == "succeeded":
        outcome: Outcome | None = _success(event, count)
    elif kind == "started":
        outcome = None
    elif kind == "failed":
        outcome = _failure(call, payloads.task_spec_of(state, call), event)
        if event.exit_code == SNOOZED:
            outcome = outcomes.as_snooze(outcome)
        if outcome.code is Code.SNOOZED:
            paused_limits = _paused_limits(call, event)
    elif kind in ("released", "canceled"):
        outcome = _interruption(event)
    else:
        return
    if event.log_ends and outcome is not None:
        keep_log_ends(state, fence=event.fence, data=event.log_ends, is_final=outcome.is_final or kind != "failed")
    report = Report(
        call.uid,
        event.fence,
        outcome,
        items=((1 << count) - 1) << offset,
        run_us=min(event.run_us // count, AMOUNT_MAX),
        cpu_us=min(event.cpu_us, AMOUNT_MAX),
        memory_bytes=min(event.memory_bytes, AMOUNT_MAX),
        step=event.step,
        paused_limits=paused_limits,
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


def _failure(call: Call, task: TaskSpec, event: pb.TaskEvent) -> Outcome:
    values, blobs = _exception_of(event)
    exit_code = event.exit_code
    has_exited = isinstance(task.work, Command) and 0 < exit_code < NOT_STARTED
    code = _CODES.get(exit_code, Code.CRASHED)
    if code is Code.CRASHED and (values or has_exited):
        code = Code.RAISED

    # Only the worker has the class of an exception, so it has compared the exception with `retry_on`.
    is_final = event.final or (not values and _is_excluded(call, task, exit_code))
    message = cut(event.error[:ERROR_CHARS_MAX]) or f"exit code {exit_code}"
    if exit_code >= NOT_STARTED:
        exit_code = 0
    retry_after_ms = min(event.retry_after_ms, TIMEOUT_MS_MAX)
    caused_by = Code.CRASHED if event.exit_code == HUNG else None
    return Outcome(code, values, blobs, message, exit_code, is_final, caused_by, retry_after_ms=retry_after_ms)


def _paused_limits(call: Call, event: pb.TaskEvent) -> tuple[str, ...]:
    """Return the ids of the limits that a snooze asks to pause; none if its exception cannot be read."""
    if len(event.exception) > EXCEPTION_BYTES_MAX:
        return ()
    try:
        names = previews.paused_limits(msgpack.decode(event.exception, type=bytes))
    except (ValueError, RecursionError):
        return ()
    return tuple(limit_id(call.request.project, name) for name in names)


def _is_excluded(call: Call, task: TaskSpec, exit_code: int) -> bool:
    """Whether `retry_on` excludes a failure without an exception."""
    retry = task.retry
    if not retry.retry_on:
        return False
    if exit_code in (NOT_STARTED, EXECUTOR_FAULT) and retry.attempts and len(call.lost_on) < FREE_FAULTS:
        return False  # the executor is probably to blame, so this attempt uses up no retry
    if isinstance(task.work, Command) and exit_code in retry.retry_on:
        return False
    if isinstance(task.work, Command) and 0 < exit_code < NOT_STARTED:
        return True
    return not retry.retries_crashes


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


def _interruption(event: pb.TaskEvent) -> Outcome:
    """Return the outcome of a stopped or released attempt. Only the event shows whether a short attempt has begun. If
    it has, it keeps its number, under which the executor has stored its log."""
    code = Code.STOPPED
    if event.kind == "released" and event.exit_code == NOT_STARTED:
        return Outcome(Code.GIVEN_BACK, caused_by=Code.NOT_STARTED)
    if event.exit_code == RUN_ALONE:
        code = Code.RUN_ALONE
    elif event.kind == "released" and not event.run_us and not event.error:
        code = Code.GIVEN_BACK
    values, blobs = _exception_of(event)  # of a cleanup that has failed
    return Outcome(code, values, blobs, cut(event.error[:ERROR_CHARS_MAX]))
