"""Gives an executor that is shutting down, or is drained, the calls that its blocked tasks have started.

For example, a task with `at_most_once` waits for a subtask when the only executor receives SIGTERM. The executor
waits for the task, which cannot run again. So the executor must also run the subtask, and whatever the subtask
starts, but no other call of the same function.

`Index.descendants` has separate queues for the calls that each attempt has started. `placing.serve` serves these
queues like any others, under conditions in which only the attempt's own executor exists.
"""

from collections.abc import Collection, Iterator

from msgspec.structs import replace

from tiflow.sched.actions.lookup import call_with_fence, options_of, template_of
from tiflow.sched.plan import fit, placing
from tiflow.sched.plan.cost_claims import CostClaims
from tiflow.sched.plan.demands import Conditions, Demand
from tiflow.sched.plan.limit_reservations import LimitReservations
from tiflow.sched.plan.reservations import Reservations
from tiflow.sched.state.queues import SchedulingClass
from tiflow.sched.state.state import State
from tiflow.sched.transaction import Transaction
from tiflow.spec.model import Millis

WRITES_MAX = 50  #: rows in one plan
ERROR_PAUSE_MS = 1_000


def plan(transaction: Transaction, conditions: Conditions) -> Millis | None:
    """Grant stopping executors the calls that their blocked tasks have started. Serve the ordinary queues first.

    Return the log time at which another plan is due; None if only a change of the state can help.
    """
    state = transaction.state
    writes_max = len(state.undo_log) + WRITES_MAX
    alarms_ms: list[Millis] = []
    for own in _blocked_origins(state, conditions):
        for sched_class in list(state.index.descendants.get(own.origin, ())):
            alarms_ms += _serve_class(transaction, conditions, own, sched_class, writes_max)
    return min(alarms_ms, default=None)


def _blocked_origins(state: State, conditions: Conditions) -> Iterator[Conditions]:
    """Yield planning conditions for each attempt that waits for its subtasks on a stopping executor.

    The conditions place only that attempt's subtasks, and only on that executor. They ignore what other calls have
    reserved, because those calls cannot run there.
    """
    for executor, fences in (_fences_on_drained(state, conditions) | conditions.awaited).items():
        for fence in sorted(fences):
            call = call_with_fence(state, fence)
            if call is None or call.lease is None or call.lease.seat.executor != executor:
                continue
            if call.lease.blocked and fence in state.index.descendants:
                yield replace(
                    conditions,
                    origin=fence,
                    connected=(executor,),
                    reservations=Reservations(),
                    limit_reservations=LimitReservations(),
                    cost_claims=CostClaims(),
                    warmth={},
                )


def _fences_on_drained(state: State, conditions: Conditions) -> dict[str, frozenset[int]]:
    """Return the fences of the attempts on each connected executor that is being drained, by the executor's uid.

    These executors may still run the subtasks of those attempts. Drains with a deadline are left out, because they
    would stop subtasks that have only just begun.
    """
    fences = {}
    for uid, load in state.index.loads.items():
        drain = state.drains.get(load.executor.name) if load.executor else None
        if drain is not None and not drain.deadline_at_ms and not drain.is_overdue and uid in conditions.connected:
            leases = (state.calls[call].lease for call in load.calls)
            fences[uid] = frozenset(lease.fence for lease in leases if lease is not None)
    return fences


def _serve_class(
    transaction: Transaction, conditions: Conditions, own: Conditions, sched_class: SchedulingClass, writes_max: int
) -> Iterator[Millis]:
    """Serve the queues of a scheduling class until they are blocked. Yield the log times at which obstacles end."""
    state = transaction.state
    for keys in list(_keys_of(state, own.origin, sched_class)):
        while keys in _keys_of(state, own.origin, sched_class):
            if len(state.undo_log) >= writes_max:
                yield state.clock.now_ms
                return
            if _can_run_elsewhere(state, conditions, own, sched_class, keys):
                return
            reply = transaction.run(placing.serve, own, sched_class, keys, lambda *_: False)
            if reply.error is not None:
                yield state.clock.now_ms + ERROR_PAUSE_MS
                return
            blocked: placing.Blocked | None = reply.value
            if blocked is None:
                continue
            if blocked.obstacle.until_ms:
                yield blocked.obstacle.until_ms
            if blocked.is_whole_class:
                return
            break


def _keys_of(state: State, origin: int, sched_class: SchedulingClass) -> Collection[tuple[str, ...]]:
    return state.index.descendants.get(origin, {}).get(sched_class, ())


def _can_run_elsewhere(
    state: State, conditions: Conditions, own: Conditions, sched_class: SchedulingClass, keys: tuple[str, ...]
) -> bool:
    """Whether other executors have room for the head of a queue, which the planner may not have reached yet.

    A drain has no time limit, so it also waits for executors that are busy.
    """
    call = state.calls[state.index.descendants[own.origin][sched_class][keys].head]
    template = template_of(state, call)
    if template is None:
        return False
    demand = Demand(sched_class, call, template, options_of(state, call))
    if not any(executor in own.connected for executor in conditions.awaited):
        others = (load.executor for load in state.index.loads.values())
        return any(one and fit.mismatch(state, conditions, one, demand) is None for one in others)
    shunned = fit.shunned_executors(state, conditions, demand)
    rooms = [fit.room_on(state, conditions, load, demand, shunned) for load in state.index.free.values()]
    return sum(room for room in rooms if isinstance(room, int)) >= demand.slots
