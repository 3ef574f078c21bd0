"""Long leases, which let attempts continue while their executor has no contact with the masters.

The state holds only durations: `Executor.lease_ms` for all attempts of an executor, and `Lease.ttl_ms` for a single
attempt. The leader and the executor each count them from the last heartbeat. See decisions/leases.md for the proof.
"""

from msgspec.structs import replace

from tiflow.sched.actions import executors
from tiflow.sched.actions.lookup import live_executor
from tiflow.sched.state.calls import Kind
from tiflow.sched.state.cluster import Ending, Executor
from tiflow.sched.state.state import State
from tiflow.spec.model import Millis


def extend(state: State, uid: int) -> None:
    """Lengthen the lease of an attempt that has run for a while, so that it survives longer without the masters.

    The leases of the other members of its gang are lengthened too.
    """
    call = state.calls[uid]
    members = [call]
    if call.kind is Kind.ITEMS and state.maps[call.owner].gang is not None:
        members = [state.calls[key[2]] for key in state.index.owned.with_prefix((call.owner,))]
    for member in members:
        if member.lease is not None:
            ttl_ms = max(member.lease.ttl_ms, state.bounds.long_lease_ms)
            state.calls.put(replace(member, lease=replace(member.lease, ttl_ms=ttl_ms, extends_at_ms=0)))


def set_cluster_lease(state: State, uid: str, incarnation: int, lease_ms: Millis) -> None:
    """Store the new length of a running executor's lease, after the cluster's setting has changed.

    Before shortening the lease, the caller must know that the executor no longer relies on the old length.
    """
    executor = state.executors.get(uid)
    if executor is not None and executor.incarnation == incarnation:
        state.executors.put(replace(executor, lease_ms=lease_ms))


def durations_ms(state: State, executor: Executor) -> dict[int, Millis]:
    """Return how long each call of an executor may run after the last heartbeat, by uid; 0 without a long lease.

    The calls of an allocation may share a process, which can only be killed as a whole. They all have the longest
    lease among them.
    """
    allocations: dict[int, int] = {}
    by_allocation: dict[int, Millis] = {}
    for uid in state.index.leased_on(executor.uid):
        lease = state.calls[uid].lease
        assert lease is not None
        if lease.seat.incarnation == executor.incarnation:
            allocations[uid] = lease.seat.id
            by_allocation[lease.seat.id] = max(by_allocation.get(lease.seat.id, executor.lease_ms), lease.ttl_ms)
    return {uid: by_allocation[allocation] for uid, allocation in allocations.items()}


def end_expired(state: State, uid: str, incarnation: int, silent_ms: Millis) -> Millis | None:
    """End the attempts of a silent executor whose leases are at most `silent_ms` long, or a slice of them.

    Returns:
        The shortest lease that remains, after which the leader must call this function again. None means that no
        attempt can still be running, so the leader must end the whole incarnation.
    """
    executor = live_executor(state, uid, incarnation)
    if executor is None:
        return None
    durations = durations_ms(state, executor)
    if max(durations.values(), default=0) <= silent_ms:
        return None

    # A chore could run after the executor has come back, so the leader asks for each slice instead.
    writes_max = len(state.undo_log) + state.bounds.slice_rows
    for call_uid, duration_ms in list(durations.items()):
        if duration_ms <= silent_ms and len(state.undo_log) < writes_max:
            executors.lose(state, state.calls[call_uid], Ending.LEASE_EXPIRED)
            del durations[call_uid]
    return min(durations.values())
