"""Maps: counts the items that have ended, ends a map after its last item, and cancels or requeues single items."""

from msgspec.structs import replace

from tiflow.base import bitsets
from tiflow.core.actions import calls, inputs, jobs, results
from tiflow.core.actions.lookup import options_of
from tiflow.core.state.calls import CANCELLATIONS, Call, Code, Kind, Outcome, Phase
from tiflow.core.state.parts import CHUNK_ITEMS, Chore, Result, Work
from tiflow.core.state.state import State


def count_ended(state: State, owner: Call, call: Call) -> None:
    """Record the end of some items of a map, or of a submitted call."""
    outcome = call.outcome
    assert outcome is not None
    if call.kind is Kind.MAP:
        return  # its items were counted one by one
    if call.kind is not Kind.ITEMS:
        _count_submitted(state, owner, Result(call.position, 1, outcome, call.attempts))
        return

    start, stop = call.position, call.position + call.count
    result = Result(start, call.count, outcome, call.attempts)
    results.append(state, owner, result)
    if outcome.code not in CANCELLATIONS:
        has_succeeded = outcome.code is Code.SUCCEEDED
        results.mark(state, owner, start, stop, succeeded=has_succeeded, failed=not has_succeeded)
    progress = results.counted(state.maps[owner.uid], outcome, call.count)
    state.maps.put(replace(progress, attempt=max(progress.attempt, call.attempt)))
    state.calls.delete(call.uid)
    for position in inputs.awaited_positions(state, owner.uid, start, stop):
        inputs.announce(state, owner.uid, position, results.outcome_of_item(result, position))
    if owner.owner in state.maps:
        _count_submitted(state, state.calls[owner.owner], replace(result, position=owner.position + start))

    max_failures = options_of(state, owner).max_failures
    if 0 < max_failures <= progress.failed - progress.failed_before and calls.has_job_options(owner):
        calls.stop(state, owner, Outcome(Code.TOO_MANY_FAILURES, message=progress.first_error))


def _count_submitted(state: State, owner: Call, result: Result) -> None:
    """Count submitted calls. Only their failures are kept, because the client reads the rest from their own rows."""
    if result.outcome.code is not Code.SUCCEEDED and result.outcome.code not in CANCELLATIONS:
        results.append(state, owner, result)
    state.maps.put(results.counted(state.maps[owner.uid], result.outcome, result.count))


def end_if_done(state: State, owner: Call) -> None:
    """End a map whose items have all ended, or an owner that was only waiting for its calls to stop."""
    if owner.outcome is not None or calls.has_unfinished_work(state, owner):
        return
    if owner.kind is not Kind.MAP:
        if owner.phase is Phase.CLOSING and owner.stop is not None:
            calls.end(state, owner, owner.stop)
        return
    if owner.phase in (Phase.DELAYED, Phase.AWAITING_INPUTS, Phase.AWAITING_TURN):
        return
    progress = state.maps[owner.uid]
    if progress.succeeded == progress.count:
        outcome = Outcome()
    elif owner.stop is not None:
        outcome = owner.stop
    elif progress.failed:
        outcome = Outcome(Code.ITEMS_FAILED, message=progress.first_error)
    else:
        outcome = Outcome(Code.CANCELED)
    calls.end(state, owner, outcome)


def cancel_items(state: State, uid: int, start: int, stop: int, *, stops_running: bool) -> None:
    """Cancel the items [start, stop) of a map. Items that have a lease are stopped only if `stops_running` is set."""
    owner = state.calls.get(uid)
    if owner is None or owner.kind is not Kind.MAP:
        return
    if options_of(state, owner).gang:
        calls.stop(state, owner, Outcome(Code.CANCELED))
        return
    for _, _, row_uid in state.index.owned.with_prefix((uid,)):
        call = state.calls[row_uid]
        first, last = max(start, call.position), min(stop, call.position + call.count)
        if first >= last or call.outcome is not None:
            continue
        if call.lease is None:
            calls.stop(state, _isolate(state, call, first, last), Outcome(Code.CANCELED))
        elif stops_running and call.count == 1:
            calls.stop(state, call, Outcome(Code.CANCELED))
        elif stops_running:
            canceled = call.lease.canceled | bitsets.mask(first, last, call.position) & call.lease.left
            state.calls.put(replace(call, lease=replace(call.lease, canceled=canceled)))


def _isolate(state: State, call: Call, start: int, stop: int) -> Call:
    """Move the items outside [start, stop) of a waiting row to new rows. Return the row of the items inside."""
    end = call.position + call.count
    if call.position < start:
        calls.wait(state, replace(call, uid=state.new_uid(), count=start - call.position))
    if stop < end:
        calls.wait(state, replace(call, uid=state.new_uid(), position=stop, count=end - stop))
    return replace(call, position=start, count=stop - start)


def requeue_slice(state: State, uid: int) -> None:
    """Queue the unsuccessful items of the next part of `Map.unqueued`. The retry has already reset their counts."""
    owner, progress = state.calls[uid], state.maps[uid]
    (start, stop), *later = progress.unqueued
    slice_stop = min(stop, start - start % CHUNK_ITEMS + CHUNK_ITEMS)
    ((first, items, succeeded, _),) = results.marks(state, uid, start, slice_stop)
    ranges = list(bitsets.runs(items & ~succeeded, first))
    if len(ranges) > state.bounds.slice_rows:
        del ranges[state.bounds.slice_rows :]
        slice_stop = ranges[-1][1]
    if slice_stop < stop:
        later.insert(0, (slice_stop, stop))
    state.maps.put(replace(progress, unqueued=tuple(later)))
    for range_start, range_stop in ranges:
        results.mark(state, owner, range_start, range_stop)
        calls.wait(state, replace(jobs.new_items(state, owner, range_start, range_stop), attempt=progress.attempt))
    if later:
        state.chores.put(Chore(uid, Work.REQUEUE_ITEMS))
