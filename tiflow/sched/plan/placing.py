"""The one path on which calls are placed: it serves the head of one queue, or says what blocks the queue."""

from collections import Counter
from operator import attrgetter

from msgspec import Struct
from msgspec.structs import replace

from tiflow.sched.actions import gangs, grants
from tiflow.sched.actions.lookup import options_of, template_of
from tiflow.sched.plan import executor_choice, fit, limit_admission, warmth
from tiflow.sched.plan.demands import ROUNDS_MIN, Conditions, Demand
from tiflow.sched.plan.executor_choice import IsWanted
from tiflow.sched.plan.obstacles import Obstacle, Reason
from tiflow.sched.state.calls import LEASE_ITEMS_MAX, Allocation, Call
from tiflow.sched.state.cluster import Template
from tiflow.sched.state.index import Bucket
from tiflow.sched.state.queues import SchedulingClass
from tiflow.sched.state.state import State

_free_slots = attrgetter("free_slots")


class Blocked(Struct, frozen=True):
    """Why a queue could not be served."""

    obstacle: Obstacle
    demand: Demand
    is_whole_class: bool = True


def serve(
    state: State, conditions: Conditions, sched_class: SchedulingClass, keys: tuple[str, ...], is_wanted: IsWanted
) -> Blocked | None:
    """Grant one allocation's worth of calls from the head of a queue, or all members of a gang.

    A head that no longer belongs in its queue is moved instead. The result is None if the queue has changed.
    """
    classes = state.index.descendants[conditions.origin] if conditions.origin else state.index.sched_classes
    queues = classes[sched_class]
    call = state.calls[queues[keys].head]
    template, options = template_of(state, call), options_of(state, call)
    if template is None and state.index.is_paused:  # it must not fail before its app was deployed again
        demand = Demand(sched_class, call, Template(sched_class.function), options)
        return Blocked(Obstacle(Reason.CLUSTER_PAUSED), demand)
    if grants.move_if_misplaced(state, call, template, options):
        return None
    assert template is not None

    demand = Demand(sched_class, call, template, options)
    obstacle = fit.class_obstacle(state, conditions, demand)
    if obstacle is not None:
        return Blocked(obstacle, demand)
    if keys:
        obstacle = limit_admission.queue_obstacle(state, call, options)
        if obstacle is not None:
            return Blocked(obstacle, demand, is_whole_class=False)
    if options.limits and (conditions.reservations.by_class or conditions.limit_reservations.by_class):
        obstacle = limit_admission.reserved_limit_obstacle(state, conditions, demand)
        if obstacle is not None:
            _, key = obstacle.subject
            return Blocked(obstacle, demand, is_whole_class=not key)
    if options.limits and state.index.limits_with_cost:
        obstacle = limit_admission.cost_obstacle(state, conditions, demand)
        if obstacle is not None:
            cost = demand.costs(state)[obstacle.subject]
            conditions.cost_claims.note_refusal(state, (sched_class, keys), demand.buckets, obstacle, cost)
            return Blocked(obstacle, demand, is_whole_class=False)
    serial = warmth.serial_bucket(state, demand) if options.limits else None
    if serial is not None:
        obstacle = warmth.obstacle_of(state, conditions, demand, serial)
        if obstacle is not None:
            return Blocked(obstacle, demand)

    if options.gang and sched_class.map:
        is_placed = _place_gang(state, conditions, demand)
    else:
        is_placed = _place_calls(state, conditions, demand, queues[keys].items, is_wanted, serial)
    if is_placed and options.limits and conditions.limit_reservations.by_class:
        for bucket in demand.buckets:
            conditions.limit_reservations.note_free(bucket)
    if is_placed:
        return None
    return Blocked(fit.project_obstacle(state, conditions, demand) or Obstacle(Reason.SLOTS), demand)


def _place_calls(
    state: State, conditions: Conditions, demand: Demand, waiting: int, is_wanted: IsWanted, serial: Bucket | None
) -> bool:
    """Fill one allocation. Async calls prefer a process that is running, and other calls prefer a free slot."""
    calls_max = executor_choice.capacity(state, demand)
    shunned = fit.shunned_executors(state, conditions, demand)
    load = None
    if state.index.free and fit.project_obstacle(state, conditions, demand) is None:
        candidates = executor_choice.ranked_executors(state, conditions, demand)
        if serial is not None:
            warmth.prefer(conditions, candidates, serial)
        for candidate in candidates:
            if isinstance(fit.room_on(state, conditions, candidate, demand, shunned), int):
                load = candidate
                break
    is_async = demand.options.calls_per_worker > 1

    if load is None or is_async:
        use = executor_choice.find_shared(state, conditions, demand, calls_max, shunned, is_wanted)
        if use is not None:
            count = calls_max - use.items
            if not is_async:
                shared_count = executor_choice.count_shared(state, demand)
                count = min(count, executor_choice.batch_size(state, demand.sched_class, waiting, shared_count))
            _fill(state, conditions, demand, use.allocation, count)
            return True
    if load is None:
        return False
    allocation = executor_choice.open_allocation(state, conditions, load, demand, is_shared=calls_max > 1)
    if serial is not None:
        warmth.remember(conditions, serial, allocation.executor)
    count = calls_max if allocation.sharing_key else 1
    if not is_async and min(count, waiting) > 1:
        free_slots = sum(map(_free_slots, state.index.free.values()))
        count = min(count, executor_choice.batch_size(state, demand.sched_class, waiting, free_slots))
    _fill(state, conditions, demand, allocation, count)
    return True


def _fill(state: State, conditions: Conditions, demand: Demand, allocation: Allocation, count: int) -> None:
    """Grant up to `count` items from the head of a queue. A call with limits needs its own visit and check."""
    sched_class, first, template, options = demand.sched_class, demand.call, demand.template, demand.options
    if options.limits and not sched_class.has_limits_already:
        count = 1
    classes = state.index.descendants[conditions.origin] if conditions.origin else state.index.sched_classes
    call, rounds = first, 0
    while True:
        items = min(count, call.count, LEASE_ITEMS_MAX)
        grants.grant(state, call, items, allocation, template, options)
        count -= items
        if not count or first.keys not in classes.get(sched_class, ()):
            return
        rounds += 1
        if rounds >= ROUNDS_MIN and conditions.is_entry_late():
            return
        call = state.calls[classes[sched_class][first.keys].head]
        if (call.request.unique or call.lost_on) and executor_choice.capacity(state, replace(demand, call=call)) == 1:
            return
        if call.kind is not first.kind or grants.move_if_misplaced(state, call, template, options):
            return


def _place_gang(state: State, conditions: Conditions, demand: Demand) -> bool:
    """Give each member of a gang an allocation, if all of them fit."""
    shunned = fit.shunned_executors(state, conditions, demand)
    rooms = Counter[str]()
    for uid, load in state.index.free.items():
        room = fit.room_on(state, conditions, load, demand, shunned)
        if isinstance(room, int):
            rooms[uid] = room
    if rooms.total() < demand.slots or fit.project_obstacle(state, conditions, demand) is not None:
        return False

    gangs.open_attempt(state, demand.call.owner, demand.slots)
    rest: Call | None = demand.call
    while rest is not None:
        ranked = executor_choice.ranked_executors(state, conditions, demand)
        load = next(load for load in ranked if load.executor is not None and rooms[load.executor.uid])
        allocation = executor_choice.open_allocation(state, conditions, load, demand, is_shared=False)
        rooms[allocation.executor] -= 1
        rest = grants.grant(state, rest, 1, allocation, demand.template, demand.options)
    return True
