"""Maps: counts the items that have ended, ends a map after its last item, and cancels or requeues single items."""

from contextlib import suppress

from msgspec.structs import replace

from tiflow.base import bitsets
from tiflow.errors import Unavailable
from tiflow.sched.actions import at_most_once, calls, inputs, jobs, ordered_limits
from tiflow.sched.actions.data import results
from tiflow.sched.actions.lookup import options_of, rows_of_items, template_of
from tiflow.sched.state.calls import CANCELLATIONS, HELD_BACK, Call, Code, Kind, Outcome, Phase
from tiflow.sched.state.parts import CHUNK_ITEMS, Chore, Map, ResultRange, Work
from tiflow.sched.state.state import State
from tiflow.spec.arguments import decode_arguments
from tiflow.spec.data.items import items_slice

FAILURE_PAGES_KEPT = 1_000  #: of a client's submissions, which may stay open for months
FAILED_ITEMS_BYTES_MAX = 2_000


def count_ended(state: State, owner: Call, call: Call) -> None:
    """Record the end of some items of a map, or of a submitted call."""
    outcome = call.outcome
    assert outcome is not None
    if call.kind is Kind.MAP:
        return  # its items were counted one by one
    if call.kind is not Kind.ITEMS:
        _count_submitted(state, call, ResultRange(0, 1, outcome, call.attempts))
        return

    start, stop = call.position, _end_of_slice(state, call, outcome)
    if stop < call.position + call.count:
        state.calls.put(replace(call, position=stop, count=call.position + call.count - stop))
        state.chores.put(Chore(call.uid, Work.SETTLE))
    else:
        state.calls.delete(call.uid)
    result = ResultRange(start, stop - start, outcome, call.attempts)
    page = results.append(state, owner, result)
    if outcome.code not in CANCELLATIONS:
        results.mark(state, owner, result, page)
    progress = results.counted(state, state.maps[owner.uid], result)
    state.maps.put(replace(progress, attempt=max(progress.attempt, call.attempt)))
    for position in inputs.awaited_positions(state, owner.uid, start, stop):
        inputs.announce(state, owner.uid, position, results.outcome_of_item(result, position))
    if owner.owner in state.maps:
        _count_submitted(state, owner, result)

    max_failures = options_of(state, owner).max_failures
    if 0 < max_failures <= progress.failed - progress.failed_before and calls.has_job_options(owner):
        calls.stop(state, owner, Outcome(Code.TOO_MANY_FAILURES, message=progress.first_error))


def _end_of_slice(state: State, call: Call, outcome: Outcome) -> int:
    """Return the position up to which the ended items of a map's row are recorded in one slice.

    Millions of items may fail or be canceled together, which is too much work for one log entry.
    """
    most = state.bounds.slice_rows
    stop = call.position + call.count
    if outcome.code is Code.SUCCEEDED:  # only the few items of a lease succeed together
        return stop
    if outcome.code not in CANCELLATIONS:
        stop = min(stop, call.position + most * CHUNK_ITEMS)
    awaited = inputs.awaited_positions(state, call.owner, call.position, stop, most + 1)
    if len(awaited) > most:
        return awaited[-1]
    return stop


def _count_submitted(state: State, submitted: Call, own: ResultRange) -> None:
    """Add a result of a submitted call or map to the progress of its call group's job.

    The job also keeps copies of recent failures. The client reads all other results from the submitted calls.
    """
    owner = state.calls[submitted.owner]
    result = replace(own, position=submitted.position + own.position)
    if result.outcome.code is not Code.SUCCEEDED and result.outcome.code not in CANCELLATIONS:
        result = replace(result, items=_failed_items(submitted, own))
        oldest = (owner.uid, results.append(state, owner, result) - FAILURE_PAGES_KEPT)
        if oldest in state.pages:
            state.pages.delete(oldest)
    state.maps.put(results.counted(state, state.maps[owner.uid], result))


def _failed_items(submitted: Call, own: ResultRange) -> bytes:
    """Return the encoded arguments of a submitted call's failed items, for users to see; b"" if too large."""
    with suppress(ValueError, IndexError):  # the scheduler has not checked the arguments
        blocks = decode_arguments(submitted.request.arguments).items
        items = items_slice(blocks, own.position, own.position + own.count)
        if len(items) <= FAILED_ITEMS_BYTES_MAX:
            return items
    return b""


def end_if_done(state: State, owner: Call) -> None:
    """End a map whose items have all ended, or an owner that was only waiting for its calls to stop."""
    if owner.outcome is not None or calls.has_unfinished_work(state, owner):
        return
    if owner.kind is Kind.MAP:
        progress = state.maps[owner.uid]
        if owner.phase in HELD_BACK and not progress.canceled:  # a map without items waits like any other
            return
        if progress.awaits_copies and owner.stop is None and progress.succeeded == progress.count:
            return
        if owner.stop is None or progress.succeeded == progress.count:
            calls.end(state, owner, _outcome_of(progress))
            return
    if owner.phase is not Phase.CLOSING or owner.stop is None:
        return
    if owner.kind is Kind.SUBMISSIONS and owner.stop.code is Code.SUCCEEDED:  # their client has closed them
        calls.end(state, owner, _outcome_of(state.maps[owner.uid]))
    else:
        calls.end(state, owner, owner.stop)


def _outcome_of(progress: Map) -> Outcome:
    if progress.failed:
        return Outcome(Code.ITEMS_FAILED, message=progress.first_error)
    if progress.canceled:
        return Outcome(Code.CANCELED)
    return Outcome()


def cancel_items(state: State, uid: int, start: int, stop: int, *, stops_running: bool) -> int:
    """Cancel the items [start, stop) of a map. Items that have begun are stopped only if `stops_running` is set.

    The items may be scattered over many rows. The result is the position from which the caller must repeat the
    action, or `stop` if nothing is left.

    Raises:
        Unavailable: A retry has not queued all its items yet.
    """
    owner = state.calls.get(uid)
    if owner is None or owner.kind is not Kind.MAP:
        return stop
    progress = state.maps[uid]
    if progress.unqueued:
        raise Unavailable("the map is being retried; try again")
    if progress.gang is not None or options_of(state, owner).gang:
        if stops_running or progress.gang is None:
            calls.stop(state, owner, Outcome(Code.CANCELED))
        return stop

    most = state.bounds.slice_rows
    rows = rows_of_items(state, uid, start, stop, most)
    if len(rows) >= most and rows[-1].position > start:
        stop = rows[-1].position
    for call in rows:
        first, last = max(start, call.position), min(stop, call.position + call.count)
        if first >= last or call.outcome is not None:
            continue
        if call.lease is None:
            if stops_running or not call.attempt:
                calls.stop(state, _isolate(state, call, first, last), Outcome(Code.CANCELED))
        elif stops_running and call.count == 1:
            calls.stop(state, call, Outcome(Code.CANCELED))
        elif stops_running:
            canceled = bitsets.mask(first, last, call.position) & call.lease.left
            state.calls.put(replace(call, lease=replace(call.lease, canceled=call.lease.canceled | canceled)))
        else:
            calls.withdraw_prefetched(state, call, bitsets.mask(first, last, call.position))
    return stop


def _isolate(state: State, call: Call, start: int, stop: int) -> Call:
    """Move the items outside [start, stop) of a waiting row to new rows. Return the row of the items inside."""
    end = call.position + call.count
    if call.position < start:
        calls.wait(state, replace(call, uid=state.new_uid(), count=start - call.position))
    if stop < end:
        calls.wait(state, replace(call, uid=state.new_uid(), position=stop, count=end - stop))
    return replace(call, position=start, count=stop - start)


def requeue_slice(state: State, uid: int) -> None:
    """Queue a slice of the unsuccessful items of a retried map. The retry has already reset their counts."""
    owner, progress = state.calls[uid], state.maps[uid]
    (start, stop), *later = progress.unqueued
    slice_stop = min(stop, start - start % CHUNK_ITEMS + CHUNK_ITEMS)
    (marks,) = results.marks(state, uid, start, slice_stop)
    failed = set(bitsets.runs(marks.failed, marks.first))
    ranges = sorted([*failed, *bitsets.runs(marks.items & ~marks.succeeded & ~marks.failed, marks.first)])
    if len(ranges) > state.bounds.slice_rows:
        del ranges[state.bounds.slice_rows :]
        slice_stop = ranges[-1][1]
    if slice_stop < stop:
        later.insert(0, (slice_stop, stop))
    state.maps.put(replace(progress, unqueued=tuple(later)))
    for range_start, range_stop in ranges:
        results.unmark(state, uid, range_start, range_stop)
        items = replace(jobs.new_items(state, owner, range_start, range_stop), attempt=progress.attempt)
        if (range_start, range_stop) in failed:  # so that they join no batches
            items = replace(items, failed_revision=progress.failed_revision)
        if not owner.request.id and options_of(state, owner).at_most_once:  # nobody can retry a submitted map
            items = replace(items, stop=at_most_once.LOST_RESULT)
        ordered_limits.line_up(state, calls.wait(state, items), template_of(state, items))
    if later:
        state.chores.put(Chore(uid, Work.REQUEUE_ITEMS))
