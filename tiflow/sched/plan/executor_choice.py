"""Chooses where a call runs: in a free slot of the best executor, or in a busy slot that the call can share."""

from collections import Counter
from collections.abc import Callable, Container
from operator import attrgetter
from typing import TypeAlias

from msgspec.structs import replace

from tiflow.sched.plan import fit, gpus
from tiflow.sched.plan.demands import Conditions, Demand, demand_of
from tiflow.sched.plan.reservations import Reservation
from tiflow.sched.state.calls import Allocation, Call, Kind
from tiflow.sched.state.loads import SUSPECT_LOSSES, AllocationUse, Load
from tiflow.sched.state.queues import SchedulingClass, sharing_key
from tiflow.sched.state.state import State
from tiflow.spec.steps import PARKED_STEPS_MIN

IsWanted: TypeAlias = Callable[[Allocation, SchedulingClass, bool], bool]  #: see `Contenders.want_slot`
PREFETCH_US = 100_000  #: short calls are prefetched until their allocation has about this much work
PREFETCH_MAX = 512
#: Behind a task that is not short, but takes at most this long, one call is prefetched, so that the slot is not idle
#: during a commit. Longer tasks would gain only a few percent.
MEDIUM_US_MAX = 250_000
#: Short calls are divided among allocations only in batches of this much work. Each batch costs a message and a
#: wake-up of a process, which takes about as long.
BATCH_US = 2_000
#: How long a process for async calls takes new calls although other work waits for its slot.
PROCESS_QUANTUM_MS = 5_000
LOCAL_BYTES_MIN = 1 << 20  #: smaller data is fetched within milliseconds, so its location does not matter
_free_slots = attrgetter("free_slots")
_items = attrgetter("items")


def capacity(state: State, demand: Demand) -> int:
    """Return how many calls like this one may share a slot, for example 50 calls that take 2 ms each.

    With `calls_per_worker`, the calls run at the same time. Otherwise they run one after another, so they must be
    short, and waiting on the executor must do no harm. It does harm if the call would hold a limit meanwhile, if a
    start with the same `unique` key must know whether the call has begun, or if the call was lost so often that one
    more loss would fail it.
    """
    options, sched_class = demand.options, demand.sched_class
    if sched_class.is_alone or len(sched_class.avoided) >= SUSPECT_LOSSES or options.gang or options.max_per_executor:
        return 1
    if options.calls_per_worker > 1:
        return options.calls_per_worker
    if options.at_most_once:  # a lost executor would also fail all the calls that were only waiting there
        return 1
    if demand.call.request.unique or len(demand.call.lost_on) >= SUSPECT_LOSSES:
        return 1
    known = state.run_times.get(sched_class.function)
    if known is None or (options.limits and not sched_class.has_limits_already):
        return 1
    if 2 * known.run_us <= PREFETCH_US:
        return min(PREFETCH_US // known.run_us, PREFETCH_MAX)
    return 2 if is_medium(state, demand.call) else 1


def is_medium(state: State, call: Call) -> bool:
    """Whether a call is a task of 50 to 250 ms: too long for batches, but one call may wait behind it."""
    known = state.run_times.get(call.request.function)
    return known is not None and PREFETCH_US // 2 < known.run_us <= MEDIUM_US_MAX and call.kind is not Kind.WORKFLOW


def batch_size(state: State, sched_class: SchedulingClass, waiting: int, allocations: int) -> int:
    """Return how many short calls the next slot gets: for example 25, if 100 calls of 1 ms wait for 4 slots."""
    run_us = state.run_times[sched_class.function].run_us
    if 2 * run_us > PREFETCH_US:
        return 1
    even_share = -(-waiting // allocations)
    return max(even_share, BATCH_US // run_us)


def ranked_executors(state: State, conditions: Conditions, demand: Demand) -> list[Load]:
    """Return the executors that have a free slot, in the order in which a call prefers them.

    Equal executors always have the same order. Calls that come one at a time therefore find the same warm process,
    and the other executors stay idle, so that an autoscaler can remove them.
    """
    free = state.index.free
    loads = list(map(free.__getitem__, sorted(free)))
    loads.sort(key=_free_slots, reverse=demand.options.strategy == "spread")
    call = demand.call
    if demand.options.spread_over and call.owner:
        _prefer_emptiest_zone(state, loads, demand)
    elif call.kind is Kind.WORKFLOW and call.attempts and state.workflows[call.uid].steps >= PARKED_STEPS_MIN:
        parked = free.get(call.attempts[-1].executor)
        loads.sort(key=lambda load: load is not parked)
    elif demand.options.strategy == "spread" and (call.request.blobs or call.kind is Kind.ITEMS):
        _prefer_local_data(conditions, loads, demand)
    return loads


def _prefer_emptiest_zone(state: State, loads: list[Load], demand: Demand) -> None:
    def zone_of(load: Load) -> str | None:
        return load.executor.labels.get(demand.options.spread_over) if load.executor else None

    items_by_zone = Counter[str | None]()
    for load in state.index.loads.values():
        items_by_zone[zone_of(load)] += load.items_by_owner[demand.call.owner]
    loads.sort(key=lambda load: items_by_zone[zone_of(load)])


def _prefer_local_data(conditions: Conditions, loads: list[Load], demand: Demand) -> None:
    local_bytes = conditions.local_bytes(demand.call)

    def amount_on(load: Load) -> int:
        return local_bytes.get(load.executor.uid, 0) // LOCAL_BYTES_MIN if load.executor else 0

    if local_bytes:
        loads.sort(key=amount_on, reverse=True)


def open_allocation(state: State, conditions: Conditions, load: Load, demand: Demand, is_shared: bool) -> Allocation:
    """Return a new allocation on an executor that has room. A `sharing_key` lets further calls join it."""
    executor, options = load.executor, demand.options
    assert executor is not None
    lender = None
    if executor.uid in conditions.reservations.by_executor:
        load, lender = _beside_reservation(state, conditions, load, demand)
    allocation = Allocation(state.new_uid(), executor.uid, executor.incarnation, is_preemptible=options.preemptible)
    if options.spread_over or options.max_per_executor:
        allocation = replace(allocation, is_spread=True)
    if options.resources:
        allocation = replace(allocation, resources=options.resources, devices=gpus.choose(load, options.resources))
    if lender is not None and options.preemptible and lender.lends_to_preemptible:
        lender.borrowers.add(allocation.id)
    elif lender is not None:
        return allocation  # the timeout guarantees the end of one call, but not of the calls that would follow it
    if not is_shared:
        return allocation
    quantum_ms = PROCESS_QUANTUM_MS if options.calls_per_worker > 1 else 0
    key = sharing_key(demand.sched_class, demand.template)
    return replace(allocation, sharing_key=key, refill_until_ms=state.clock.now_ms + quantum_ms)


def _beside_reservation(
    state: State, conditions: Conditions, load: Load, demand: Demand
) -> tuple[Load, Reservation | None]:
    """Return the load against which to place a call on an executor, and the reservation that it borrows from, if any.

    If the call fits without the reserved room, the load counts that room as used, and nothing is borrowed.
    """
    assert load.executor is not None
    reservation = conditions.reservations.binding_on(state, load.executor.uid, demand.sched_class)
    if reservation is None:
        return load, None
    with_reserved = reservation.added_to(load)
    if isinstance(fit.free_room(with_reserved, demand), int):
        return with_reserved, None
    return load, reservation


def has_shared(state: State, sched_class: SchedulingClass) -> bool:
    if not state.index.shared_allocations:
        return False
    demand = demand_of(state, sched_class)
    return demand is not None and count_shared(state, demand) > 0


def count_shared(state: State, demand: Demand) -> int:
    return len(state.index.shared_allocations.get(sharing_key(demand.sched_class, demand.template), ()))


def find_shared(
    state: State,
    conditions: Conditions,
    demand: Demand,
    calls_max: int,
    shunned: Container[str],
    is_wanted: IsWanted,
) -> AllocationUse | None:
    """Return a busy slot that can take one more call like this one; None if there is no such slot.

    A large map could refill its slots forever. So a slot takes no more calls while `is_wanted` says that other work
    should get it.
    """
    allocations = state.index.shared_allocations.get(sharing_key(demand.sched_class, demand.template))
    if calls_max == 1 or allocations is None:
        return None
    is_async = demand.options.calls_per_worker > 1
    wanted: set[tuple[str, bool]] = set()  # the allocations are alike, apart from their executors and their quanta
    # Async calls fill the fullest process, so that spare processes become empty. Short calls take the shortest wait.
    for use in sorted(allocations.values(), key=_items, reverse=is_async):
        allocation, load = use.allocation, state.index.loads[use.allocation.executor]
        if use.items >= calls_max or use.blocked == use.items or allocation.executor in shunned:
            continue
        is_in_quantum = state.clock.now_ms < allocation.refill_until_ms
        if (allocation.executor, is_in_quantum) in wanted or allocation.id in conditions.stopping:
            continue
        if not is_async and (use.blocked or (use.begun and is_overdue(state, demand.call, use))):
            continue
        if load.executor is None or load.executor.incarnation != allocation.incarnation:
            continue
        if fit.mismatch(state, conditions, load.executor, demand) is not None:
            continue
        reservation = conditions.reservations.binding_on(state, allocation.executor, demand.sched_class)
        if reservation is not None and allocation.is_preemptible and not reservation.lends_to_preemptible:
            continue  # the calls on the allocation may be stopping
        if (is_in_quantum or reservation is None) and not is_wanted(allocation, demand.sched_class, is_in_quantum):
            return use
        wanted.add((allocation.executor, is_in_quantum))
    return None


def is_overdue(state: State, call: Call, use: AllocationUse) -> bool:
    """Whether the call that runs in a shared slot takes longer than is usual for the function of `call`."""
    if not is_medium(state, call):
        return True  # an executor reports the start only of a call that lasts
    run_us = state.run_times[call.request.function].run_us
    return 1_000 * (state.clock.wall_ms - use.begun_at_ms) > run_us
