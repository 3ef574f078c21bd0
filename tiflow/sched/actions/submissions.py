"""The calls of `submit` and `map`, which belong to a client.

A client opens one job of the kind SUBMISSIONS for each function, with `jobs.start`. That job owns the calls, counts
them, and keeps their failures. A call's row stays until the client has its outcome and releases the row. The leader
tracks the clients' sessions in memory, as it does for executors, and calls `expire_client` when a session expires.

The client chooses the position of each call, in ascending order; a map takes one position for each item.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from tiflow.errors import FailedPrecondition, InvalidArgument, NotFound, Unavailable
from tiflow.sched.actions import calls, cancel_and_pause, jobs
from tiflow.sched.actions.inputs import InputSource
from tiflow.sched.actions.quotas import Level
from tiflow.sched.state.calls import CANCELLATIONS, Call, CallRequest, Code, Kind, Outcome
from tiflow.sched.state.state import State


def submit(
    state: State,
    uid: int,
    position: int,
    request: CallRequest,
    sources: Sequence[InputSource] = (),
    level: Level = Level.NEW,
) -> int:
    """Add a call or a map to a client's submissions. Return its uid, or 0 for a late repeat that needs no answer.

    Raises:
        FailedPrecondition: The submissions were canceled, or their client's session has expired.
        NotFound: The submissions no longer exist. See `jobs.start` for further errors.
    """
    owner = _find(state, uid)
    if request.id or request.unique or request.client or request.project != owner.request.project:
        raise InvalidArgument("a submitted call cannot have an id, a unique key or a project of its own; use start")
    if request.items == 0:
        raise InvalidArgument("a map without items would share its position with the next call; do not submit it")
    known = find_submitted(state, uid, position)
    if known is not None:
        return known.uid
    if position < state.maps[uid].acknowledged:
        return 0
    if owner.stop is not None or owner.outcome is not None:
        raise FailedPrecondition(f"job {owner.request.id} was stopped, so it takes no more calls; connect again")
    call = jobs.create(state, request, sources, level, owner, position)
    progress = state.maps[uid]
    state.maps.put(replace(progress, count=progress.count + call.count))
    return call.uid


def find_submitted(state: State, uid: int, position: int) -> Call | None:
    """Return the call or the map that was submitted at a position, unless it was released."""
    found = state.index.owned.with_prefix((uid, position), 1)
    if not found:
        return None
    return state.calls[found[0][2]]


def release(state: State, uid: int, acknowledged: int, positions: Sequence[int]) -> None:
    """Delete ended calls whose outcomes the client has received.

    Args:
        acknowledged: The client has received the answers to all submissions at lower positions. Only these calls are
            deleted, because a repeat of any other submission would otherwise run again.

    Raises:
        Unavailable: The end of a call is still being processed.
    """
    _find(state, uid)
    progress = state.maps[uid]
    if acknowledged > progress.acknowledged:
        progress = state.maps.put(replace(progress, acknowledged=acknowledged))
    for position in positions:
        call = find_submitted(state, uid, position)
        if call is None or call.outcome is None or position >= progress.acknowledged:
            continue
        if calls.is_unsettled(state, call):
            raise Unavailable("a call has only just ended; try again")
        calls.discard(state, call)


def cancel(state: State, uid: int, position: int, *, stops_running: bool) -> bool:
    """Cancel a submitted call or map. Return whether the call is certain never to begin."""
    call = find_submitted(state, uid, position)
    if call is None:
        return False
    if call.outcome is not None:
        return call.outcome.code in CANCELLATIONS and not call.started_at_ms  # this answers a repeat
    may_have_begun = call.attempt > 0 or call.uid in state.index.owned_running
    if stops_running or not may_have_begun:
        cancel_and_pause.cancel_call(state, call, Outcome(Code.CANCELED))
    else:
        calls.withdraw_prefetched(state, call)
    return not call.started_at_ms


def close(state: State, uid: int) -> None:
    """End a client's submissions, because the client needs no more outcomes. Unfinished calls are canceled."""
    owner, progress = _find(state, uid), state.maps[uid]
    outcome = Outcome()  # unfinished calls may still succeed, so `maps.end_if_done` decides after the last one
    if progress.failed:
        outcome = Outcome(Code.ITEMS_FAILED, message=progress.first_error)
    calls.stop(state, owner, outcome)


def expire_client(state: State, client: str) -> None:
    """Stop all calls of a client whose session has expired.

    A job fails even if all its calls have ended. The client may still have outcomes to read or calls to send, and if
    it was only paused, it must learn why it has lost them.
    """
    for _, uid in state.index.clients.with_prefix((client,)):
        expire_job(state, uid)


def expire_job(state: State, uid: int) -> None:
    """Stop the calls of one job, because its client no longer asks for their outcomes."""
    if uid in state.calls:
        calls.stop(state, state.calls[uid], Outcome(Code.CLIENT_GONE))


def _find(state: State, uid: int) -> Call:
    owner = state.calls.get(uid)
    if owner is None or owner.kind is not Kind.SUBMISSIONS:
        raise NotFound("the job of these calls no longer exists; connect again")
    return owner
