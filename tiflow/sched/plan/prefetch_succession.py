"""Infers when a prefetched call begins, so that users see it as running.

Executors do not report the start of a short call. But if calls A, B and C were sent to one slot and A has ended, then
B must be running. The leader records that in the same log entry as the end of A. This decides only what users see.
Whether a call can still expire or be withdrawn is always left to its executor.
"""

from tiflow.sched.actions import attempts
from tiflow.sched.state.calls import Allocation
from tiflow.sched.state.state import State


def follow_writes(state: State) -> None:
    """Pass each slot whose running call has ended in this transaction to its oldest prefetched call."""
    index = state.index
    changed: dict[int, Allocation] = {}
    for table, _, old in state.undo_log:
        if table is state.calls and old is not None and old.lease is not None:
            changed[old.lease.seat.id] = old.lease.seat
    for allocation in changed.values():
        waiting = index.prefetched.get(allocation.id)
        if waiting and sum(waiting.values()) == index.loads[allocation.executor].allocations[allocation.id].items:
            _pass_slot(state, min(waiting))


def _pass_slot(state: State, fence: int) -> None:
    call = state.calls[state.index.fences[fence]]
    lease = call.lease
    assert lease is not None
    first_item = lease.prefetched & -lease.prefetched
    if lease.withdrawal is None and not first_item & lease.withdrawn:  # a caller waits for the executor's answer
        state.calls.put(attempts.with_slot(call, first_item, state.clock.wall_ms))
