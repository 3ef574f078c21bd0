"""Gangs: maps whose items (the members) start together and restart together. See decisions/placement.md.

1. The planner grants all members in one action, each with its own row, and calls `open_attempt`.
2. Each executor prepares its members and calls `join`. The members start once all of them are ready.
3. A member whose attempt ends waits for its peers. If it has not succeeded, `review` stops the peers.
4. When the last attempt has ended, `review` gives all members the same fate. Between two attempts, a gang is one row.

Members crash when a peer disappears, and their errors often arrive before the leader knows what has happened to that
peer. So nothing is decided until every member is accounted for, and a failure counts only if nothing else went wrong.
"""

from msgspec.structs import replace

from tiflow.base.addresses import parse_address
from tiflow.sched.actions import calls, retries
from tiflow.sched.actions.lookup import leased_call
from tiflow.sched.state.calls import Call, Code, Outcome, Phase
from tiflow.sched.state.cluster import Ending
from tiflow.sched.state.parts import Gang
from tiflow.sched.state.state import State


def open_attempt(state: State, uid: int, size: int) -> None:
    state.maps.put(replace(state.maps[uid], gang=Gang(unready=size)))


def join(state: State, uid: int, fence: int, port: int = 0) -> None:
    """Record that a member of a gang is ready. `port` is a free port of its executor, used only for rank 0."""
    member = leased_call(state, uid, fence)
    if member is None or member.lease is None or member.lease.is_ready or member.owner not in state.maps:
        return
    progress = state.maps[member.owner]
    if progress.gang is None:
        return
    gang = replace(progress.gang, unready=progress.gang.unready - 1)
    if member.position == 0:
        host, _ = parse_address(state.executors[member.lease.seat.executor].address, "address")
        gang = replace(gang, host=host, port=port)
    state.maps.put(replace(progress, gang=gang))
    state.calls.put(replace(member, lease=replace(member.lease, is_ready=True)))


def review(state: State, uid: int) -> None:
    """Stop the members of a broken gang, or decide the fate of a gang whose members have all ended their attempts."""
    progress = state.maps.get(uid)
    if progress is None or progress.gang is None:
        return
    members = [state.calls[key[2]] for key in state.index.owned.with_prefix((uid,))]
    if uid in state.index.owned_running:
        for member in members:
            if member.lease is not None and progress.gang.breaker is not None:
                calls.interrupt(state, member, Code.GANG_BROKEN)
        return

    state.maps.put(replace(progress, gang=None))
    members = [member for member in members if member.phase is Phase.AWAITING_PEERS]
    if progress.gang.breaker is None:
        for member in members:
            calls.close(state, replace(member, gang_outcome=None), _outcome_of(member))
        return
    breaker = progress.gang.breaker
    cause = min(members, key=lambda member: _precedence(member, breaker))
    for member in members:
        state.calls.delete(member.uid)
    whole = replace(
        cause,
        position=members[0].position,
        count=len(members),
        attempt=max(member.attempt for member in members),
        lost_on=min((member.lost_on for member in members), key=len),  # often only one member saves checkpoints
        excused_failures=max(member.excused_failures for member in members),
        gang_outcome=None,
    )
    retries.retry_or_close(state, whole, replace(_outcome_of(cause), rank=cause.position))


def _outcome_of(member: Call) -> Outcome:
    assert member.gang_outcome is not None
    return member.gang_outcome


def _precedence(member: Call, breaker: int) -> tuple[int, bool, bool]:
    """Return a sort key that is lowest for the member whose end best explains why the other members have ended."""
    is_breaker = member.position == breaker
    outcome = _outcome_of(member)
    # A surviving executor reports first, but must not hide that another member has brought its machine down.
    has_lapsed = outcome.code is Code.LOST and outcome.exit_code == Ending.LAPSED
    match outcome.code:
        case Code.LOST:
            order = 0
        case Code.NOT_STARTED | Code.EXECUTOR_FAULT:
            order = 2
        case Code.RAISED | Code.CRASHED | Code.TIMED_OUT:
            order = 3
        case Code.GIVEN_BACK if not is_breaker:  # a member that had not begun is given back when its gang breaks
            order = 4
        case Code.GANG_BROKEN:
            order = 5
        case Code.SUCCEEDED:
            order = 6
        case _:  # for example, the member was drained, preempted, or given back because of a deploy
            order = 1
    return order, has_lapsed, not is_breaker
