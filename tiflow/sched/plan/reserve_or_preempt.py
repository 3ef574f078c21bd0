"""Reserves room for a call that smaller calls would overtake forever, and preempts calls for a higher priority.

For example, a call needs all 4 GPUs of an executor, but whenever a GPU becomes free, a small call takes it. The large
call then reserves an executor, where no new call may get in its way. If all calls in its way may be preempted, they
are preempted at once. Otherwise, nothing is preempted until the other calls have ended. `preemption_victims` ranks
the executors.

A call in the way may never end, so a reservation may move to a better executor. The time between two moves doubles,
so the reservation eventually stays long enough for any call that does end.
"""

from collections.abc import Iterable
from heapq import merge
from itertools import chain, islice, takewhile
from math import ceil
from operator import attrgetter, itemgetter

from msgspec.structs import replace

from tiflow.sched.actions import calls
from tiflow.sched.plan import executor_choice, fit, gpus, limit_admission
from tiflow.sched.plan.demands import Conditions, Demand, demand_of
from tiflow.sched.plan.limit_reservations import LimitReservation
from tiflow.sched.plan.obstacles import UNLIMITED, Reason
from tiflow.sched.plan.placing import Blocked
from tiflow.sched.plan.preemption_victims import Departure, Occupant, Vacancy, in_the_way, vacancies_on
from tiflow.sched.plan.reservations import PATIENCE_MS, Reservation
from tiflow.sched.state.calls import Allocation, Call, Code, Phase
from tiflow.sched.state.loads import Load
from tiflow.sched.state.queues import SchedulingClass
from tiflow.sched.state.state import State

CANDIDATES_MAX = 16  #: executors that are compared for one call, in addition to one for each allocation that it wants
#: Allocations that are freed for a scheduling class at the same time, unless it is a larger gang.
PREEMPTED_ALLOCATIONS_MAX = 100


def may_preempt(state: State, conditions: Conditions, sched_class: SchedulingClass) -> bool:
    """Whether any running call might be preempted for a scheduling class."""
    preemptible = state.index.preemptible
    if not preemptible.size:
        return False
    return preemptible.first[0] < sched_class.priority or sched_class in conditions.reservations.by_class


def is_new_and_large(state: State, conditions: Conditions, sched_class: SchedulingClass) -> bool:
    """Whether the planner should try to reserve room for a scheduling class, even though no slot is free.

    It should if the next call needs resources or several slots, and is not yet recorded as waiting for room.
    """
    if sched_class in conditions.reservations.waiting_since_ms:
        return False
    demand = demand_of(state, sched_class)
    return demand is not None and (demand.slots > 1 or bool(demand.options.resources))


def reserve(state: State, conditions: Conditions, blocked: Blocked) -> bool:
    """Make, renew or release the reservation of a blocked scheduling class.

    Return whether other classes may have gained room.
    """
    reservations, demand, reason = conditions.reservations, blocked.demand, blocked.obstacle.reason
    if reason in (Reason.CONCURRENCY, Reason.RATE, Reason.SLOTS) and demand.buckets:
        _reserve_limits(state, conditions, demand)
    old = reservations.by_class.get(demand.sched_class)
    if old is not None and not blocked.is_whole_class and state.calls[old.uid].keys != demand.call.keys:
        return False  # the reservation is for another queue of the scheduling class

    new = None
    if reason is Reason.SLOTS or (reason is Reason.PROJECT_SLOTS and _can_fill_quota(state, demand)):
        reservations.waiting_since_ms.setdefault(demand.sched_class, state.clock.now_ms)
        if old is not None or reservations.has_place_for(demand.sched_class):
            new = _VacancySearch(state, conditions, blocked, old).reserve()
    reservations.release(demand.sched_class)
    if new is None:
        return old is not None

    has_displaced = reservations.add(new)
    return has_displaced or (old is not None and new != old)


def _reserve_limits(state: State, conditions: Conditions, demand: Demand) -> None:
    """Reserve places in the limits of a blocked call, so that other calls cannot overtake it forever.

    The reservation takes effect only after the call has waited for a while, and after each of its limits and some
    executor have had room at least once.
    """
    reservations, now_ms = conditions.limit_reservations, state.clock.now_ms
    if demand.sched_class not in reservations.by_class:
        new = LimitReservation(demand.sched_class, demand.call.keys, demand.buckets, now_ms)
        reservations.add(new, state.next_uid)
    reservation = reservations.by_class[demand.sched_class]
    if reservation.buckets != demand.buckets:
        return
    for bucket in reservation.buckets:
        if limit_admission.bucket_obstacle(state, bucket) is None:
            reservations.note_free(bucket)
    if not reservations.is_due(reservation, now_ms):
        return
    if _has_had_room(state, conditions, demand, reservation.first_new_allocation):
        reservations.hold(reservation, now_ms, state.next_uid)


def _has_had_room(state: State, conditions: Conditions, demand: Demand, first_new_allocation: int) -> bool:
    """Whether a call would fit on some executor, if no call had started since `first_new_allocation`."""
    shunned = fit.shunned_executors(state, conditions, demand)
    for load in state.index.loads.values():
        if load.executor is None or not fit.idle_room(state, conditions, load.executor, demand):
            continue
        room = fit.room_on(state, conditions, _without_new_allocations(load, first_new_allocation), demand, shunned)
        if isinstance(room, int):
            return True
    return False


def _without_new_allocations(load: Load, first_new_allocation: int) -> Load:
    if max(load.allocations, default=0) < first_new_allocation:
        return load
    older = load.copy()
    for use in load.allocations.values():
        if use.allocation.id >= first_new_allocation:
            older.count_items(use.allocation, -use.items, -use.begun, -use.blocked)
    return older


def _can_fill_quota(state: State, demand: Demand) -> bool:
    """Whether a call is a gang that needs several slots of its project's quota at once, but not more than it has."""
    return 1 < demand.slots <= state.projects[demand.sched_class.project].slots_max


class _VacancySearch:
    """Searches for the room that a blocked call can get soonest. `old` is the reservation that it has so far."""

    def __init__(self, state: State, conditions: Conditions, blocked: Blocked, old: Reservation | None) -> None:
        self._state = state
        self._conditions = conditions
        self._demand = demand = blocked.demand
        self._old = old
        self._old_executors = list(old.allocations) if old is not None else []
        self._borrowers = old.borrowers if old is not None else set()
        self._can_preempt = blocked.obstacle.reason is Reason.SLOTS and not gpus.is_fraction(demand.options.resources)

    def reserve(self) -> Reservation | None:
        """Return the reservation that the class should have, and preempt calls if that frees all its room."""
        vacancies = self._vacancies_by_preemption()
        if vacancies:
            return self._take(vacancies)
        vacancies = self._old_vacancies()
        if vacancies and self._old is not None:  # even the GPUs stay the same
            renewed = self._take(vacancies)
            return replace(renewed, allocations=self._old.allocations, stays_until_ms=self._old.stays_until_ms)
        vacancies = self._new_vacancies()
        if vacancies:
            return self._take(vacancies)
        return None

    def _take(self, vacancies: list[Vacancy]) -> Reservation:
        state, demand = self._state, self._demand
        by_executor: dict[str, list[Vacancy]] = {}
        for vacancy in vacancies:
            by_executor.setdefault(vacancy.allocation.executor, []).append(vacancy)
        leaving: list[Occupant] = []
        for uid, chosen in by_executor.items():
            leaving += in_the_way(state.index.loads[uid], demand, chosen)
        ends_by_ms = [occupant.ends_by_ms for occupant in leaving if occupant.departure is Departure.ENDING]
        if not ends_by_ms:
            _preempt(state, leaving, demand.call)

        waited_ms = state.clock.now_ms - self._conditions.reservations.waiting_since_ms[demand.sched_class]
        return Reservation(
            demand.sched_class,
            demand.call.uid,
            demand.options,
            allocations={uid: [vacancy.allocation for vacancy in chosen] for uid, chosen in by_executor.items()},
            buckets=demand.buckets,
            free_by_ms=max(ends_by_ms, default=0) if all(ends_by_ms) else None,
            lends_to_preemptible=self._can_preempt and bool(ends_by_ms),
            respects_weights=bool(ends_by_ms) and self._has_equal_running(),
            stays_until_ms=state.clock.now_ms + max(PATIENCE_MS, waited_ms),
            borrowers=self._borrowers,
        )

    def _has_equal_running(self) -> bool:
        """Whether the blocked call needs just one slot, and work like it is already running.

        That means that its function runs somewhere, and that the first suitable executor has an allocation with the
        same resources. The call's reservation then gives way to projects that are further below their fair share.
        """
        state, demand = self._state, self._demand
        if demand.slots > 1 or (demand.sched_class.function, Phase.RUNNING) not in state.index.counts:
            return False
        loads = self._candidates(state.index.loads, 1).values()
        return any(
            use.allocation.resources == demand.options.resources
            for load in loads
            for use in load.allocations.values()
        )

    def _vacancies_by_preemption(self) -> list[Vacancy]:
        """Return a vacancy for as many waiting calls of the queue as possible, without waiting for any call's end."""
        state, demand = self._state, self._demand
        if not self._can_preempt or not may_preempt(state, self._conditions, demand.sched_class):
            return []
        wanted = _wanted_allocations(state, demand)
        lower = takewhile(lambda key: key[0] < demand.sched_class.priority, state.index.preemptible)
        loads = self._candidates(chain(self._old_executors, map(itemgetter(1), lower)), wanted)
        if demand.slots > 1:
            loads |= self._candidates(state.index.free, wanted)
        vacancies = [vacancy for vacancy in self._best(loads, wanted) if not vacancy.needs_waiting]
        return vacancies if len(vacancies) >= demand.slots else []

    def _old_vacancies(self) -> list[Vacancy]:
        """Return the room that the call has already reserved; empty if it is gone or the reservation may move."""
        demand, old = self._demand, self._old
        if old is None or old.options != demand.options or self._state.clock.now_ms >= old.stays_until_ms:
            return []
        vacancies: list[Vacancy] = []
        for uid, load in self._candidates(old.allocations, demand.slots).items():
            vacancies += self._best({uid: load}, len(old.allocations[uid]))
        return vacancies if len(vacancies) == demand.slots == old.allocation_count else []

    def _new_vacancies(self) -> list[Vacancy]:
        """Return the room that the blocked call can get soonest; empty if there is none or it needs none reserved."""
        demand, loads = self._demand, self._state.index.loads
        if demand.slots == 1 and not demand.options.resources:
            return []
        # Executors whose oldest allocation is young are the likeliest to have room soon. The ids of allocations rise
        # with time.
        uids = sorted(loads, key=lambda uid: min(loads[uid].allocations, default=UNLIMITED), reverse=True)
        candidates = self._candidates(chain(self._old_executors, uids), demand.slots)
        if demand.slots == 1 and not any(_has_smaller_allocation(load, demand) for load in candidates.values()):
            return []
        vacancies = self._best(candidates, demand.slots)
        return vacancies if len(vacancies) == demand.slots else []

    def _candidates(self, uids: Iterable[str], wanted: int) -> dict[str, Load]:
        """Return the first of these executors that suit the call, and that no more urgent class has reserved."""
        state, conditions, demand = self._state, self._conditions, self._demand
        shunned = fit.shunned_executors(state, conditions, demand)
        found: dict[str, Load] = {}
        for uid in uids:
            if len(found) == CANDIDATES_MAX + wanted:
                break
            load = state.index.loads.get(uid)
            if load is None or load.executor is None or uid in found or uid in shunned:
                continue
            if not conditions.reservations.may_reserve(demand.sched_class, uid):
                continue
            if fit.mismatch(state, conditions, load.executor, demand) is None:
                found[uid] = load
        return found

    def _best(self, loads: dict[str, Load], most: int) -> list[Vacancy]:
        offers = [vacancies_on(self._state, load, self._demand, self._may_stop) for load in loads.values()]
        return list(islice(merge(*offers, key=attrgetter("rank")), most))

    def _may_stop(self, allocation: Allocation, priority: int) -> bool:
        if not self._can_preempt or not allocation.is_preemptible:
            return False
        return priority < self._demand.sched_class.priority or allocation.id in self._borrowers


def _has_smaller_allocation(load: Load, demand: Demand) -> bool:
    """Whether some running call frees too little when it ends, such as 1 GPU if the waiting call needs 4."""
    for use in load.allocations.values():
        amounts = dict(use.allocation.resources)
        if not any(name in amounts for name, _ in demand.options.resources):
            continue  # it competes only for a slot, for which the scheduling classes take turns
        if any(amounts.get(name, 0) < amount for name, amount in demand.options.resources):
            return True
    return False


def _wanted_allocations(state: State, demand: Demand) -> int:
    """Return how many allocations the queue of a call is certain to take if they become free."""
    if demand.options.gang or demand.buckets:
        return demand.slots
    waiting = state.index.sched_classes[demand.sched_class][demand.call.keys].items
    wanted = ceil(waiting / executor_choice.capacity(state, demand))
    return min(wanted, fit.free_quota(state, demand.sched_class.project), PREEMPTED_ALLOCATIONS_MAX)


def _preempt(state: State, occupants: list[Occupant], waiting: Call) -> None:
    job = waiting
    while not job.request.id and job.owner in state.calls:
        job = state.calls[job.owner]
    for occupant in occupants:
        for call in occupant.calls:
            assert call.lease is not None
            job_id = job.request.id if job.request.project == call.request.project else ""
            lease = replace(call.lease, preemptor=(job_id, waiting.priority))
            calls.interrupt(state, replace(call, lease=lease), Code.PREEMPTED)
