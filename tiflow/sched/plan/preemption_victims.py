"""Chooses the calls that make room for another call: as few as possible, and the lowest priority first.

The running calls are **occupants**, and the room that they would leave is a **vacancy**. For example, if a call needs
2 GPUs, two occupants with one GPU each make one vacancy. An occupant that may not be preempted makes room by ending,
so reservations rank vacancies in the same way.
"""

from collections.abc import Callable, Iterator
from enum import IntEnum
from operator import attrgetter
from typing import TypeAlias

from msgspec import Struct

from tiflow.sched.actions.lookup import options_of
from tiflow.sched.plan import fit, gpus
from tiflow.sched.plan.demands import Demand
from tiflow.sched.state.calls import Allocation, Call, Code
from tiflow.sched.state.loads import AllocationUse, Load
from tiflow.sched.state.state import State
from tiflow.spec.model import Millis

#: Whether the calls on an allocation, of this priority, may be preempted.
MayStop: TypeAlias = Callable[[Allocation, int], bool]


class Departure(IntEnum):
    """How the calls in a busy slot would leave it to a waiting call, from the best case to the worst."""

    STOPPING = 0
    PREEMPTED = 1
    ENDING = 2  #: they run to their end


class Occupant(Struct, frozen=True):
    """The calls in one busy slot."""

    use: AllocationUse
    calls: list[Call]
    departure: Departure
    cost: int = 0  #: for PREEMPTED the priority, and for ENDING the wall clock of the expected end
    ends_by_ms: Millis = 0  #: for ENDING, the wall clock at which a timeout ends the call; 0 if none does


class Vacancy(Struct, frozen=True):
    """A slot with its resources, which a call can take once some occupants have left."""

    allocation: Allocation
    leaving: tuple[Occupant, ...]  #: includes the occupants that must leave for the executor's earlier vacancies
    rank: tuple[Departure, int, int]  #: the lowest is the best; it never falls from one vacancy to the next

    @property
    def needs_waiting(self) -> bool:
        return self.rank[0] is Departure.ENDING


def vacancies_on(state: State, load: Load, demand: Demand, may_stop: MayStop) -> Iterator[Vacancy]:
    """Yield the allocations that a suitable executor can offer to a call, the best first."""
    executor = load.executor
    assert executor is not None
    occupants = iter(_occupants_of(state, load, demand, may_stop))
    load = load.copy()
    leaving: list[Occupant] = []
    rank = (Departure.STOPPING, 0, 0)
    for number in range(1, executor.slots + 1):
        while not isinstance(fit.free_room(load, demand), int):
            occupant = next(occupants, None)
            if occupant is None:
                return
            _count(load, occupant, -1)
            leaving.append(occupant)
            rank = (occupant.departure, occupant.cost, len(leaving))
        resources = demand.options.resources
        allocation = Allocation(-number, executor.uid, executor.incarnation, resources, gpus.choose(load, resources))
        load.count_items(allocation, 1)
        load.items_by_owner[demand.call.owner] += 1
        yield Vacancy(allocation, tuple(leaving), rank)


def in_the_way(load: Load, demand: Demand, vacancies: list[Vacancy]) -> list[Occupant]:
    """Return the running calls that must really leave an executor to make the room of these vacancies.

    For example, a call with 1 GPU is spared if a call with 4 GPUs must leave anyway, and frees enough.
    """
    load = load.copy()
    leaving = vacancies[-1].leaving
    for occupant in leaving:
        _count(load, occupant, -1)
    needed = []
    for occupant in reversed(leaving):
        _count(load, occupant, 1)
        room = fit.free_room(load, demand)
        if not isinstance(room, int) or room < len(vacancies):
            _count(load, occupant, -1)
            needed.append(occupant)
    return needed


def _count(load: Load, occupant: Occupant, sign: int) -> None:
    use = occupant.use
    load.count_items(use.allocation, sign * use.items, sign * use.begun, sign * use.blocked)


def _occupants_of(state: State, load: Load, demand: Demand, may_stop: MayStop) -> list[Occupant]:
    """Return the calls in an executor's busy slots, in the order in which they should make room for `demand`."""
    assert load.executor is not None
    calls_by_allocation: dict[int, list[Call]] = {}
    for uid in state.index.leased_on(load.executor.uid):
        call = state.calls[uid]
        assert call.lease is not None
        if not call.lease.seat.is_spare:  # its end frees no room
            calls_by_allocation.setdefault(call.lease.seat.id, []).append(call)

    occupants = []
    for allocation_id, calls in calls_by_allocation.items():
        use, priority = load.allocations[allocation_id], calls[0].priority
        if all(call.lease and call.lease.stop not in (None, Code.GIVEN_BACK) for call in calls):
            occupants.append(Occupant(use, calls, Departure.STOPPING))
        elif may_stop(use.allocation, priority):
            occupants.append(Occupant(use, calls, Departure.PREEMPTED, priority))
        elif use.blocked < use.items:  # a blocked call may wait for the very call that a reservation would keep out
            occupants.append(_ending(state, use, calls))

    def size_and_youth(occupant: Occupant) -> tuple[list[int], int]:
        amounts = dict(occupant.use.allocation.resources)
        return [amounts.get(name, 0) for name, _ in demand.options.resources], occupant.use.allocation.id

    # Among equals, a large call spares several small ones, and a young call loses the least work.
    occupants.sort(key=size_and_youth, reverse=True)
    occupants.sort(key=attrgetter("departure", "cost"))
    return occupants


def _ending(state: State, use: AllocationUse, calls: list[Call]) -> Occupant:
    """Return an `Occupant` that estimates when a busy slot becomes free if its calls are not preempted.

    The estimate follows from the timeout. Without a timeout, or in a shared slot, the calls are assumed to be half
    done.
    """
    lease, options = calls[0].lease, options_of(state, calls[0])
    assert lease is not None
    if not options.timeout_ms or use.allocation.sharing_key:
        return Occupant(use, calls, Departure.ENDING, 2 * state.clock.wall_ms - lease.granted_at_ms)
    ends_by_ms = lease.granted_at_ms + options.timeout_ms + options.grace_ms
    return Occupant(use, calls, Departure.ENDING, ends_by_ms, ends_by_ms)
