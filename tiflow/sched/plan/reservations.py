"""Room that is held back for a waiting call, and the rules for who must respect it and who may borrow it.

`reserve_or_preempt` makes the reservations, and `fit` applies them. They exist only in the memory of the leader.
"""

from msgspec import Struct

from tiflow.sched.plan.project_shares import slots_per_weight
from tiflow.sched.state.calls import Allocation
from tiflow.sched.state.index import Bucket
from tiflow.sched.state.loads import Load
from tiflow.sched.state.options import CallOptions
from tiflow.sched.state.queues import SchedulingClass
from tiflow.sched.state.state import State
from tiflow.spec.model import Millis

#: How long a scheduling class waits before its reservation also binds calls of its own priority. Reserved room is
#: often idle, and most calls find room without a reservation.
PATIENCE_MS = 2_000
#: Each one is renewed whenever a call ends; further scheduling classes wait until they are among the oldest.
RESERVATIONS_MAX = 16


class Reservation(Struct, frozen=True):
    """The slots and resources that a waiting call will take, once the calls in its way have ended."""

    sched_class: SchedulingClass
    uid: int  #: the call
    options: CallOptions
    #: By the uid of the executor; they exist in no lease, and have negative ids.
    allocations: dict[str, list[Allocation]]
    buckets: tuple[Bucket, ...]  #: a place in each of these is held back too, or small calls would always take it
    free_by_ms: Millis | None  #: wall clock at which timeouts will have freed the allocations; None if they do not
    #: Whether preemptible calls may borrow the room. They may not while calls are being preempted, because the
    #: preempted calls would come back one by one, and the room would never be free all at once.
    lends_to_preemptible: bool
    #: Whether projects that are further below their share may ignore the reservation. They may if a call of the same
    #: size is running, whose end makes room. Otherwise the reservation may be the call's only chance to start.
    respects_weights: bool
    stays_until_ms: Millis  #: log time before which the reservation does not move to other executors
    #: The ids of the allocations that have borrowed room; the call may preempt them at any priority.
    borrowers: set[int]

    @property
    def allocation_count(self) -> int:
        return sum(map(len, self.allocations.values()))

    def lends_to(self, options: CallOptions, wall_ms: Millis) -> bool:
        """Whether a call may borrow the reserved room, as it ends in time (Lifka's backfilling, 1995).

        For example, if the room will be complete in ten minutes, a call with a timeout of one minute may use a part
        of it now.
        """
        if options.preemptible and self.lends_to_preemptible:
            return True
        if not options.timeout_ms or options.calls_per_worker > 1 or self.free_by_ms is None:
            return False
        return wall_ms + options.timeout_ms + options.grace_ms <= self.free_by_ms

    def added_to(self, load: Load) -> Load:
        """Return the load that an executor would have with its reserved allocations."""
        assert load.executor is not None
        with_allocations = load.copy()
        for allocation in self.allocations[load.executor.uid]:
            with_allocations.count_items(allocation, 1)
        return with_allocations


class Reservations:
    """The room that is held back for waiting calls. A scheduling class or an executor has at most one reservation.

    Attributes:
        waiting_since_ms: For each class that has found no room since it was last served, the log time at which that
            first happened. It includes the classes that have a reservation.
    """

    def __init__(self) -> None:
        self.by_class: dict[SchedulingClass, Reservation] = {}
        self.by_executor: dict[str, Reservation] = {}
        self.waiting_since_ms: dict[SchedulingClass, Millis] = {}

    def clear(self) -> None:
        self.by_class.clear()
        self.by_executor.clear()
        self.waiting_since_ms.clear()

    def has_place_for(self, sched_class: SchedulingClass) -> bool:
        """Whether a scheduling class may have one of the RESERVATIONS_MAX reservations."""
        if len(self.by_class) < RESERVATIONS_MAX:
            return True
        return any(self.goes_before(sched_class, other) for other in self.by_class)

    def add(self, reservation: Reservation) -> bool:
        """Add a scheduling class's only reservation. Return whether other reservations had to give way."""
        displaced = {self.by_executor[uid].sched_class for uid in reservation.allocations if uid in self.by_executor}
        if not displaced and len(self.by_class) >= RESERVATIONS_MAX:
            least_urgent = max(self.by_class, key=lambda owner: (-owner.priority, self.waiting_since_ms[owner]))
            displaced.add(least_urgent)
        for sched_class in displaced:
            self.release(sched_class)
        self.by_class[reservation.sched_class] = reservation
        self.by_executor.update(dict.fromkeys(reservation.allocations, reservation))
        return bool(displaced)

    def release(self, sched_class: SchedulingClass) -> Reservation | None:
        """Remove the reservation of a scheduling class, if it has one, and return that reservation."""
        reservation = self.by_class.pop(sched_class, None)
        if reservation is not None:
            for uid in reservation.allocations:
                del self.by_executor[uid]
        return reservation

    def goes_before(self, sched_class: SchedulingClass, other: SchedulingClass) -> bool:
        """Whether a class has a higher priority than a waiting class, or has waited longer at the same priority."""
        if sched_class.priority != other.priority:
            return sched_class.priority > other.priority
        since_ms = self.waiting_since_ms
        return sched_class in since_ms and since_ms[sched_class] < since_ms[other]

    def may_reserve(self, sched_class: SchedulingClass, executor: str) -> bool:
        """Whether an executor has no reservation, or only a reservation that must give way to this class."""
        reservation = self.by_executor.get(executor)
        if reservation is None or reservation.sched_class == sched_class:
            return True
        return self.goes_before(sched_class, reservation.sched_class)

    def binding_on(self, state: State, executor: str, sched_class: SchedulingClass) -> Reservation | None:
        """Return the reservation that the calls of a scheduling class must respect on an executor, if any."""
        reservation = self.by_executor.get(executor)
        if reservation is not None and self.binds(state, reservation, sched_class):
            return reservation
        return None

    def binds(self, state: State, reservation: Reservation, sched_class: SchedulingClass) -> bool:
        """Whether the calls of a scheduling class must leave the room of a reservation free."""
        owner = reservation.sched_class
        if sched_class == owner or self.goes_before(sched_class, owner):
            return False
        if sched_class.priority < owner.priority:
            return True
        if state.clock.now_ms < self.waiting_since_ms[owner] + PATIENCE_MS:
            return False
        is_further_below = slots_per_weight(state, sched_class.project) < slots_per_weight(state, owner.project)
        return not (reservation.respects_weights and is_further_below)
