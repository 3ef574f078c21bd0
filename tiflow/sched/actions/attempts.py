"""Records what executors report about attempts. `retries` then decides whether a call runs again."""

from msgspec.structs import replace

from tiflow.base import bitsets
from tiflow.errors import InvalidArgument, ResourceExhausted
from tiflow.sched.actions import calls, executor_exclusion, limits, retries
from tiflow.sched.actions.busy import spare_quantum
from tiflow.sched.actions.lookup import leased_call, options_of
from tiflow.sched.state.calls import (
    CANCELLATIONS,
    Call,
    Code,
    Event,
    Kind,
    Lease,
    Outcome,
    PastAttempt,
    Phase,
)
from tiflow.sched.state.cluster import RunTime
from tiflow.sched.state.parts import Chore, Work
from tiflow.sched.state.state import State
from tiflow.spec.model import ERROR_CHARS_MAX, Millis
from tiflow.spec.record import Record
from tiflow.spec.steps import SHOWN_AFTER_MS

ATTEMPTS_KEPT = 10
RECALL_MS = 5_000  #: how long a step that was given back waits for its cancellation; see `workflows.recall_step`
#: Run times outside this range make no difference to the planner, so they are not told apart.
RUN_US_MIN, RUN_US_MAX = 100, 1_000_000

_BEGUN = frozenset({Code.SUCCEEDED, Code.RAISED, Code.CRASHED, Code.TIMED_OUT, Code.SNOOZED})
_REPORTABLE = retries.FAILURES | {Code.SUCCEEDED, Code.GIVEN_BACK, Code.RUN_ALONE, Code.STOPPED, Code.SNOOZED}


class Report(Record, frozen=True):
    """An executor's report that some items of a lease have begun or ended. It is safe to repeat."""

    uid: int
    fence: int
    outcome: Outcome | None = None  #: None if the items have only begun
    items: int = 1  #: a bit set, as in `Lease`
    run_us: int = 0  #: of each item
    cpu_us: int = 0  #: of all items together
    memory_bytes: int = 0
    step: int = 0  #: the step that the process of a workflow was running when it died or was stopped for a timeout
    paused_limits: tuple[str, ...] = ()  #: the ids of the limits that a snooze pauses


def record(state: State, executor: str, report: Report) -> bool:
    """Record a report. Return False if it is a repeat, or comes from an attempt that has lost its lease.

    Raises:
        InvalidArgument: No correct executor sends such a report.
    """
    call = leased_call(state, report.uid, report.fence)
    if call is None or call.lease is None or call.lease.seat.executor != executor:
        return False
    if not 0 < report.items < 1 << call.count:
        raise InvalidArgument(f"items = {report.items:#b}: must be some of the {call.count} items of the lease")
    if not report.items & call.lease.left:
        return False
    outcome = report.outcome
    if outcome is None:
        _record_beginning(state, call, call.lease, report.items & call.lease.left)
        return True

    if outcome.code not in _REPORTABLE:
        raise InvalidArgument(f"code = {outcome.code.name}: only the leader can end an attempt in this way")
    if outcome.code is Code.SUCCEEDED and len(outcome.values) not in (0, report.items.bit_count()):
        raise InvalidArgument(f"values: got {len(outcome.values)} for {report.items.bit_count()} items")
    if len(outcome.message) > ERROR_CHARS_MAX:
        report = replace(report, outcome=replace(outcome, message=outcome.message[:ERROR_CHARS_MAX]))
    _update_run_time(state, call, call.lease, report, outcome.code)
    if state.faults or outcome.code is Code.NOT_STARTED:
        executor_exclusion.count_attempt(state, call, executor, outcome)
    if report.paused_limits:
        limits.pause_held(state, call, report.paused_limits, outcome.retry_after_ms)
    end_items(state, call, report)
    return True


def _record_beginning(state: State, call: Call, lease: Lease, items: int) -> None:
    if not items & ~lease.begun:
        return
    if lease.is_first_holder:
        limits.count_start(state, call)
    if lease.quantum_ends_at_ms:
        lease = replace(lease, quantum_ends_at_ms=state.clock.now_ms + spare_quantum.QUANTUM_MS)
    if not lease.ttl_ms and not lease.extends_at_ms:
        lease = _with_long_lease(state, call, lease)
    begun_at_ms = lease.begun_at_ms or state.clock.wall_ms
    call = replace(call, lease=replace(lease, begun=lease.begun | items, begun_at_ms=begun_at_ms, expires_at_ms=0))
    if items & lease.prefetched:
        call = with_slot(call, items, state.clock.wall_ms)
    state.calls.put(call)


def _with_long_lease(state: State, call: Call, lease: Lease) -> Lease:
    """Return the lease of an attempt that has begun, with the time for which it may run without the masters.

    The option `lease` sets that time. Without the option, a timer lengthens the lease once the attempt has run for a
    while.
    """
    ttl_ms = options_of(state, call).lease_ms
    if ttl_ms:
        return replace(lease, ttl_ms=ttl_ms)
    return replace(lease, extends_at_ms=state.clock.now_ms + state.bounds.long_lease_after_ms)


def with_slot(call: Call, items: int, wall_ms: Millis) -> Call:
    """Return a call after some of its prefetched items have got a slot. The time before that counts as waiting."""
    lease = call.lease
    assert lease is not None
    if call.count == 1:
        lease = replace(lease, slot_at_ms=wall_ms)
    if call.attempt == 1:
        call = replace(call, started_at_ms=wall_ms)
    return replace(call, lease=replace(lease, prefetched=lease.prefetched & ~items))


def set_blocked(state: State, uid: int, fence: int, items: int, is_stalled: bool = False) -> None:
    """Set which items of a lease wait for other jobs. These items give up their slot, so that the other jobs can run.

    Raises:
        ResourceExhausted: Too many processes of the executor would be waiting.
    """
    call = leased_call(state, uid, fence)
    if call is None or call.lease is None:
        return
    lease = call.lease
    if not may_block(state, lease, items):
        raise ResourceExhausted("too many tasks of this executor wait for other jobs at the same time")
    state.calls.put(replace(call, lease=replace(lease, blocked=items & lease.left, is_stalled=is_stalled)))


def may_block(state: State, lease: Lease, items: int) -> bool:
    """Whether an executor has room for these items to wait for other jobs, which keeps their process in memory."""
    load = state.index.loads[lease.seat.executor]
    use = load.allocations[lease.seat.id]
    blocked = use.blocked - lease.blocked.bit_count() + (items & lease.left).bit_count()
    if blocked < use.items or use.blocked == use.items:
        return True
    slots = 0 if load.executor is None else load.executor.slots
    return load.blocked_allocations < state.bounds.blocked_max + slots


def _update_run_time(state: State, call: Call, lease: Lease, report: Report, code: Code) -> None:
    """Update a function's estimated run time, which guides prefetching. It rises at once, and halves per item."""
    function = call.request.function
    known = state.run_times.get(function)
    if code is Code.GIVEN_BACK and lease.stop is None and known is not None:
        state.run_times.delete(function)  # the call in front was slower than expected
    if not report.run_us:
        return
    run_us = min(max(report.run_us, RUN_US_MIN), RUN_US_MAX)
    if known is None or run_us > 2 * known.run_us:
        if function in state.index.current:
            state.run_times.put(RunTime(function, run_us))
    elif 2 * run_us <= known.run_us:
        state.run_times.put(RunTime(function, max(run_us, known.run_us >> report.items.bit_count())))


# ---- the end of an attempt


def end_items(state: State, call: Call, report: Report) -> None:
    """End the attempt of the items in a report, except for items that have ended earlier."""
    lease, outcome = call.lease, report.outcome
    assert lease is not None
    assert outcome is not None
    if outcome.code is Code.STOPPED and not report.run_us and not report.items & ~lease.prefetched:
        outcome = Outcome(Code.GIVEN_BACK)  # the stop has reached the items while they were waiting
    if call.count == 1:
        _end_attempt(state, call, lease, report, outcome)
        return

    left = lease.left & ~report.items
    if left:
        begun, blocked, canceled = lease.begun & left, lease.blocked & left, lease.canceled & left
        rest = replace(lease, left=left, begun=begun, blocked=blocked, canceled=canceled)
        rest = replace(rest, prefetched=lease.prefetched & left, withdrawn=lease.withdrawn & left)
        state.calls.put(replace(call, lease=rest))
    else:
        state.calls.delete(call.uid)
    ended = report.items & lease.left
    unwanted = lease.canceled
    if outcome.code is Code.GIVEN_BACK:
        unwanted |= lease.withdrawn & ~lease.begun
    for items in (ended & unwanted, ended & ~unwanted):
        for start, stop in bitsets.runs(items, 0):
            part = replace(call, uid=state.new_uid(), position=call.position + start, count=stop - start)
            if items & unwanted:
                part = replace(part, stop=call.stop or Outcome(Code.CANCELED))
            _end_attempt(state, part, lease, report, _share_of(outcome, report.items, start, stop))


def _share_of(outcome: Outcome, items: int, start: int, stop: int) -> Outcome:
    """Return the outcome of the items [start, stop), given the outcome of the bit set `items`."""
    if outcome.code is not Code.SUCCEEDED or not outcome.values:
        return outcome
    skipped = (items & bitsets.full(start)).bit_count()
    return replace(outcome, values=outcome.values[skipped : skipped + stop - start])


def _end_attempt(state: State, call: Call, lease: Lease, report: Report, outcome: Outcome) -> None:
    if report.step and call.kind is Kind.WORKFLOW:
        outcome = _blame_step(state, call, lease, report, outcome)
    if outcome.code is Code.STOPPED and outcome.values and _fails_with_its_cleanup(state, call):
        outcome = replace(outcome, code=Code.RAISED, caused_by=Code.CANCELED)
        call = replace(call, stop=outcome)
    if outcome.code is Code.STOPPED and lease.stop not in (None, Code.GIVEN_BACK):
        outcome = replace(outcome, code=lease.stop)
    if outcome.code is Code.PREEMPTED and lease.preemptor is not None:
        outcome = replace(outcome, message=lease.preemptor[0], exit_code=lease.preemptor[1])
    # A workflow may leave between two steps before its start is reported. Its next attempt must not be number 1
    # again, because a first attempt does not read the recorded steps.
    has_steps = call.kind is Kind.WORKFLOW and state.workflows[call.uid].order > 0
    if lease.prefetched and call.attempt > 1:
        has_steps = False  # the steps belong to earlier attempts
    if lease.expires_at_ms and outcome.code not in _BEGUN and not (report.run_us or has_steps):
        call = _with_expiry(call, lease)
    if outcome.code is Code.GIVEN_BACK and not (lease.begun & report.items or has_steps):
        call = _as_if_never_granted(call, lease)
        if lease.withdrawal is not None and call.owner in state.workflows and not call.request.id:
            call = replace(call, retry_at_ms=state.clock.now_ms + RECALL_MS)
        elif lease.withdrawal is not None and call.stop is None:
            call = calls.with_note(state, call, Event.CANCELED, *lease.withdrawal)
            call = replace(call, stop=Outcome(Code.CANCELED))
        elif call.cleanup_from and lease.prefetched and not call.attempt:  # there is nothing to clean up
            call = replace(call, stop=call.stop or Outcome(Code.CANCELED))
    else:
        is_unloaded = outcome.caused_by is Code.NOT_STARTED  # a slow import in a shared process looks like a start
        if outcome.code is Code.GIVEN_BACK and not is_unloaded and options_of(state, call).at_most_once:
            outcome = Outcome(Code.STOPPED)  # its start was reported
        if lease.prefetched and call.attempt == 1:
            began_at_ms = state.clock.wall_ms - report.run_us // 1_000
            call = replace(call, started_at_ms=max(lease.granted_at_ms, began_at_ms))
        call = without_lease(state, call, _attempt_of(state, call, lease, report, outcome))

    if call.kind is Kind.ITEMS and state.maps[call.owner].gang is not None:
        state.calls.put(replace(call, phase=Phase.AWAITING_PEERS, gang_outcome=outcome))
        _tell_gang(state, call, outcome)
    else:
        retries.retry_or_close(state, call, outcome)


def _blame_step(state: State, workflow: Call, lease: Lease, report: Report, outcome: Outcome) -> Outcome:
    """Keep the failure of the step that has ended a workflow's process, so that the next replay can record or retry
    that step. Return the outcome of the workflow's own attempt, which has failed only if the process has crashed."""
    progress, wall_ms = state.workflows[workflow.uid], state.clock.wall_ms
    run_ms = min(report.run_us // 1_000, SHOWN_AFTER_MS)
    if progress.local_step is not None and progress.local_step.fence == lease.fence:
        run_ms = max(0, wall_ms - progress.local_step.began_at_ms)
    attempt = _attempt_of(state, workflow, lease, report, outcome)
    attempt = replace(attempt, granted_at_ms=wall_ms - run_ms, run_us=1_000 * run_ms, cpu_us=0)
    progress = replace(progress, crashed_step=report.step, crash=outcome, crashed_attempt=attempt, local_step=None)
    state.workflows.put(progress)
    if outcome.code in (Code.TIMED_OUT, Code.RAISED, Code.SNOOZED):
        return Outcome(Code.STOPPED, message=f"step {report.step}: {outcome.message}"[:ERROR_CHARS_MAX])
    return outcome


def _fails_with_its_cleanup(state: State, call: Call) -> bool:
    """Whether a call is a canceled job or step that counts as failed if it raises an exception while it stops."""
    if call.kind is not Kind.CALL or call.stop is None or call.stop.code not in CANCELLATIONS:
        return False
    return bool(call.request.id) or call.owner in state.workflows


def _attempt_of(state: State, call: Call, lease: Lease, report: Report, outcome: Outcome) -> PastAttempt:
    return PastAttempt(
        call.attempt,
        outcome.code,
        lease.seat.executor,
        lease.seat.incarnation,
        lease.placed_at_ms,
        state.clock.wall_ms,
        report.run_us,
        report.cpu_us * call.count // report.items.bit_count(),
        report.memory_bytes,
        outcome.message,
        outcome.exit_code,
        call.version,
    )


def _with_expiry(call: Call, lease: Lease) -> Call:
    """Return a call with the `expires` time from before its lease, so that the next attempt cannot begin late."""
    if call.stop is not None or call.cleanup_from:
        return call
    return replace(call, expires_at_ms=lease.expires_at_ms)


def _as_if_never_granted(call: Call, lease: Lease) -> Call:
    holds = call.holds
    if lease.is_first_holder:
        holds = ()
    if call.attempt == 1:
        call = replace(call, started_at_ms=0)
    return replace(call, lease=None, attempt=call.attempt - 1, holds=holds)


def without_lease(state: State, call: Call, attempt: PastAttempt | None) -> Call:
    """Return a call whose lease has ended, with the attempt in its history. The caller must store the call."""
    lease = call.lease
    assert lease is not None
    if lease.is_first_holder and not lease.begun:
        limits.count_start(state, call)
    holds = call.holds if call.kind is Kind.WORKFLOW else ()
    attempts = call.attempts
    if attempt is not None:
        attempts = (*attempts, attempt)[-ATTEMPTS_KEPT:]
    return replace(call, lease=None, holds=holds, attempts=attempts)


def _tell_gang(state: State, member: Call, outcome: Outcome) -> None:
    progress = state.maps[member.owner]
    gang = progress.gang
    assert gang is not None
    is_first_to_break = outcome.code is not Code.SUCCEEDED and gang.breaker is None
    if is_first_to_break:
        state.maps.put(replace(progress, gang=replace(gang, breaker=member.position)))
    if is_first_to_break or member.owner not in state.index.owned_running:
        state.chores.put(Chore(member.owner, Work.REVIEW_GANG))
