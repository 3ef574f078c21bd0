"""Checks that the cluster does its work, and that it keeps nothing after the work is done."""

from collections import Counter, deque

from tests.sim.sched.oracle import Violation, require
from tests.unit.sched import invariants
from tiflow.sched.actions.busy.spare_quantum import SLOT_WAIT_MS
from tiflow.sched.actions.lookup import options_of
from tiflow.sched.plan.demands import Conditions
from tiflow.sched.plan.explain import explain
from tiflow.sched.plan.obstacles import Obstacle, Reason
from tiflow.sched.plan.planner import Planner
from tiflow.sched.state.calls import Hold, Kind, Phase
from tiflow.sched.state.state import State

_LASTING_TABLES = ("cluster", "executors", "projects")
#: These have an entry for each executor or project, or are caches of a bounded size.
_LASTING_ATTRIBUTES = ("connected", "_debts", "warmth")


def check_nothing_could_start(state, conditions):
    """The leader is about to sleep, so each queue must have an obstacle that a user can be shown."""
    for sched_class, queues in state.index.sched_classes.items():
        if _may_be_behind_a_younger_class(state, conditions.reservations, sched_class):
            continue
        for queue in queues.values():
            call = state.calls[queue.head]
            why = explain(state, conditions, call)
            if why is not None and why.obstacle is None and why.room >= why.slots:
                if _may_be_behind_a_costly_call(state, conditions, call):
                    continue
                raise Violation(f"the leader sleeps although this call could start: {call}")


def check_no_spare_is_missed(state, conditions, oracle, now_ms, idle_ms):
    """If a woken workflow lacks only a slot, and could use a free spare process, the leader must wake up in time."""
    leases = [call.lease for call in state.calls.values() if call.lease is not None]
    taken = {lease.seat.executor for lease in leases if lease.seat.is_spare}
    for call in state.calls.values():
        if call.kind is not Kind.WORKFLOW or call.phase is not Phase.QUEUED or not call.attempt:
            continue
        if call.hold is Hold.HELD:
            continue
        if (call.uid, call.attempt, call.cleanup_from) in oracle.spare_attempts and not call.spare_at_ms:
            continue
        why = explain(state, conditions, call)
        if why is None or why.obstacle is not None or (options_of(state, call).limits and not call.holds):
            continue
        if why.executors[Obstacle(Reason.SLOTS)] > len(taken):
            is_in_time = idle_ms is not None and now_ms + idle_ms <= call.spare_at_ms <= now_ms + SLOT_WAIT_MS
            require(is_in_time, call.request.id, "is woken, and does not get a free spare process")


def _may_be_behind_a_costly_call(state, conditions, call):
    """Whether a rate that this call needs still refuses the cost of another call. See `plan.wait_channels`."""
    needed = state.index.limits_with_cost & {limit.name for limit in options_of(state, call).limits}
    for refused in conditions.cost_claims.refused.values():
        why = explain(state, conditions, state.calls[refused.head])
        is_refused = why is not None and why.obstacle is not None and why.obstacle.reason is not Reason.TOO_COSTLY
        if is_refused and any(limit in needed for limit, _ in refused.refused_by):
            return True
    return False


def _may_be_behind_a_younger_class(state, reservations, sched_class):
    """Whether only its age exempts a class from a reservation that binds an equal class. See `plan.wait_channels`."""
    if sched_class in reservations.by_class:
        return False
    for owner, reservation in reservations.by_class.items():
        if owner.priority != sched_class.priority or not reservations.goes_before(sched_class, owner):
            continue
        equals = (
            one
            for one in state.index.sched_classes
            if (one.project, one.priority) == (sched_class.project, sched_class.priority)
        )
        if any(reservations.binds(state, reservation, one) for one in equals):
            return True
    return False


def check_nothing_is_left(state, planner):
    for name, table in state.tables.items():
        require(name in _LASTING_TABLES or not table, f"table {name}", f"still has {list(table.values())[:3]}")
    empty = State(state.bounds)
    for executor in state.executors.values():
        empty.executors.put(executor)
    require(invariants.index_of(state.index) == invariants.index_of(empty.index), "the index", "is not empty")
    kept = _sizes(planner, "planner", set()) - _sizes(Planner(empty, Conditions(())), "planner", set())
    require(not kept, "the planner", f"still has {dict(kept)}")


def _sizes(value, path, seen):
    """Return the lengths of the containers within an object of the planner, by the paths of their attributes."""
    sizes = Counter()
    if isinstance(value, (dict, list, set, deque)):
        sizes[path] = len(value)
    elif type(value).__module__.startswith("tiflow.sched.plan") and id(value) not in seen:
        seen.add(id(value))
        for name in getattr(value, "__struct_fields__", None) or getattr(value, "__slots__", None) or vars(value):
            if name not in _LASTING_ATTRIBUTES:
                sizes += _sizes(getattr(value, name), f"{path}.{name}", seen)
    return sizes
