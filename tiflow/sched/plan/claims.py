"""Finds room for the waiting tasks of one shape: free room, room that preemption frees, or room to wait for."""

from collections.abc import Iterator
from functools import cached_property, partial
from heapq import heappop, heappush
from itertools import islice
from typing import NamedTuple

from tiflow.sched.plan.candidates import Demand
from tiflow.sched.plan.outlook import SLOT, Amounts, Occupant, Outlook, Wait
from tiflow.sched.plan.reservations import Reservation, Share
from tiflow.sched.plan.survey import REVIEW_STEPS_MAX, Borrower, Queue, Survey
from tiflow.sched.state.room import UNLIMITED
from tiflow.spec.model import Millis

#: against jobs of its own priority, a shape reserves room on only one in this many suitable executors
EXECUTORS_PER_RESERVED = 4
STAY_MS = 30_000  #: shortest time for which a reservation stays on its executors
MOVE_FACTOR = 4  #: after that time, it moves if the expected wait elsewhere is this many times shorter
EXECUTORS_MAX = 32  #: executors that a shape reserves or compares at most, unless a gang needs more
PREEMPTIONS_COMPARED = 100  #: executors that are compared to find the one with the fewest victims


class Claim:
    """Finds room for the tasks of a queue. `previous` is their reservation from the last review."""

    def __init__(self, survey: Survey, queue: Queue, previous: Reservation | None, *, binds_equals: bool) -> None:
        self.tasks = 0  #: number of tasks for which the claim has found room
        self._shares: dict[str, Share] = {}
        self._survey = survey
        self._queue = queue
        self._shape = queue.shape
        self._previous = previous
        self._binds_equals = binds_equals
        self._needs: Amounts = {SLOT: 1, **dict(queue.shape.needs)}
        self._before: dict[str, int] = {}  #: number of tasks by executor uid in the previous reservation
        if previous is not None:
            self._before = {uid: share.tasks for uid, share in previous.shares.items()}
        self._stays = previous is not None and survey.now_ms < previous.stays_until_ms
        self._left = 0  #: number of tasks that have no room yet
        self._must_wait: set[str] = set()  #: uids of the executors whose share is not free yet
        self._needs_certainty = False  #: whether free room counts only if its GPUs are certain to be usable
        self._may_lend = True  #: False if borrowers could not be preempted, because that might free no GPU

    def take(self, count: int) -> Iterator[Reservation]:
        """Claim room for up to `count` tasks, and yield the reservation if one is needed."""
        survey, shape = self._survey, self._shape
        if not shape.gang:
            count = min(count, survey.free_slots(shape.project))
        if count <= 0 or (shape.gang and self._gang_fits(is_idle=True) < count):
            return
        if survey.free_slots(shape.project) < count:  # a gang reserves its quota first, and only then its room
            self.tasks = count
            survey.claimed[shape.project] += count
            yield Reservation(shape, self._queue.groups, {}, self._binds_equals)
            return
        self._left = count
        # unless the whole gang can start once tasks have stopped, preemption would only waste work
        may_preempt = not shape.gang or self._gang_fits(is_idle=False) >= count
        if may_preempt and shape.gang and "gpu" in self._needs:
            # preemption for some members is wasted if the others find no devices
            outlooks = map(survey.outlook, self._executors)
            free = (min(one.fitting(self._needs), self._allowed(one.executor.uid)) for one in outlooks)
            self._needs_certainty = sum(free) < count
        self._take_free_room()
        if may_preempt:
            self._take_by_preemption()
        # the planner holds quota only for gangs, so others may use it while single tasks wait for their room
        survey.claimed[shape.project] += shape.gang or count - self._left
        if shape.is_large:
            self._take_later()
        self.tasks = sum(share.tasks for share in self._shares.values())
        yield from self._reservation(is_gang_waiting=not may_preempt)

    @cached_property
    def _executors(self) -> list[str]:
        """The uids of the suitable executors: first the previously reserved ones, then the ones with the fewest
        tasks."""
        state = self._survey.state
        return sorted(
            self._survey.suitable(self._shape), key=lambda uid: (uid not in self._before, state.active(uid))
        )

    @cached_property
    def _demand(self) -> Demand:
        state, key = self._survey.state, self._queue.groups[0]
        job = state.jobs[state.job_ids[key[0]]]
        demand = Demand(state, job, state.groups[key], 0)
        demand.avoided = self._survey.avoided.get(key, ()) + self._survey.avoided.get(job.spec.project, ())
        return demand

    def _allowed(self, uid: str) -> int:
        return self._demand.allowed_on(self._survey.state.executors[uid]) - self._taken(uid)

    def _taken(self, uid: str) -> int:
        return self._shares.get(uid, Share()).tasks

    def _add(self, uid: str, count: int) -> Share:
        self._survey.outlook(uid).promise(self._needs, count)
        self._left -= count
        share = self._shares.setdefault(uid, Share())
        share.tasks += count
        return share

    def _may_stop(self, occupant: Occupant) -> bool:
        if not occupant.is_preemptible or occupant.priority > self._shape.priority:
            return False
        if occupant.priority < self._shape.priority:
            return True
        placement = occupant.placement
        return placement.executor in self._before and Borrower.of(placement) in self._survey.borrowers

    # ---- gangs

    def _gang_fits(self, *, is_idle: bool) -> int:
        """Count the members that fit on idle executors, or else after preemption; stop once the whole gang fits."""
        count = 0
        for uid in self._executors:
            outlook = self._survey.outlook(uid)
            if is_idle:
                fitting = outlook.fitting(self._needs, _ends)
            else:
                fitting = outlook.fitting(outlook.with_devices(self._needs), partial(self._can_leave_now, outlook))
            count += max(0, min(fitting, self._allowed(uid)))
            if count >= self._shape.gang:
                break
        return count

    def _can_leave_now(self, outlook: Outlook, occupant: Occupant) -> bool:
        return outlook.is_stopping(occupant) or self._may_stop(occupant)

    # ---- the three kinds of room

    def _take_free_room(self) -> None:
        """Take the room that is free, and then the room of the tasks that are stopping."""
        stopping_on = self._survey.census.stopping_on
        for uid in self._executors:
            if self._left:
                self._take_fitting(uid, is_soon=False)
        for uid in self._executors:
            if self._left and uid in stopping_on:
                self._take_fitting(uid, is_soon=True)

    def _take_fitting(self, uid: str, *, is_soon: bool) -> None:
        outlook = self._survey.outlook(uid)
        needs = self._needs
        if self._needs_certainty:
            needs = outlook.with_devices(needs)
        fitting = outlook.fitting(needs, outlook.is_stopping if is_soon else None)
        if not fitting:
            return
        count = min(fitting, self._allowed(uid), self._left)
        if count > 0:
            self._add(uid, count)
            if is_soon:
                self._must_wait.add(uid)

    def _take_by_preemption(self) -> None:
        """Make room for one task at a time, always on the executor where the fewest tasks must stop."""
        survey = self._survey
        heap: list[tuple[tuple[int, int, int], str]] = []

        def offer(uid: str) -> list[Occupant] | None:
            victims = None
            if self._allowed(uid) > 0:
                victims = survey.outlook(uid).victims_for(self._needs, self._may_stop)
            if victims is not None:
                heappush(heap, (_harm(survey.outlook(uid), victims), uid))
            return victims

        uids = (uid for uid in self._executors if uid in survey.census.preemptible_on)
        while self._left:
            while len(heap) < PREEMPTIONS_COMPARED and (uid := next(uids, "")):
                offer(uid)
            if not heap:
                return
            _, uid = heappop(heap)
            victims = survey.outlook(uid).victims_for(self._needs, self._may_stop) or []
            for victim in victims:
                survey.preempt(victim, self._queue)
            self._add(uid, 1)
            self._must_wait.add(uid)
            if any(victim.spec.gang for victim in victims):
                self._take_free_room()  # the other members of a preempted gang free room on other executors
            if not self._shape.gang and survey.steps > REVIEW_STEPS_MAX:
                return  # the next review continues
            offer(uid)

    def _take_later(self) -> None:
        """Take the room that is expected to be free first. One task per executor is enough unless it is a gang,
        because the reservation is renewed when that task has started."""
        gang, compared = self._shape.gang, EXECUTORS_MAX
        if not gang:
            self._left = min(self._left, EXECUTORS_MAX)
        if self._binds_equals and not gang:
            self._left = min(self._left, max(1, len(self._executors) // EXECUTORS_PER_RESERVED))
        if self._stays and self._left <= sum(self._before.values()):
            compared = 1
        heap: list[_Offer] = []
        uids = iter(self._executors)
        for uid in islice(uids, len(self._before)):
            self._offer(heap, uid)
        while self._left:
            while len(heap) < compared and (uid := next(uids, "")):
                self._offer(heap, uid)
            if not heap:
                return
            offer = heappop(heap)
            self._accept(offer)
            if gang:
                self._offer(heap, offer.executor)

    def _offer(self, heap: "list[_Offer]", uid: str) -> None:
        """Add the room that an executor has for the next task, or for the next few members of a large gang."""
        outlook, gang = self._survey.outlook(uid), self._shape.gang
        if self._allowed(uid) <= 0 or not (gang or self._is_crowded(uid)):
            return
        tasks = 1
        if gang > EXECUTORS_MAX:
            fitting = min(self._allowed(uid), outlook.fitting(self._needs, _ends))
            tasks = max(1, min(gang // EXECUTORS_MAX, fitting))
        wait = outlook.wait_for({resource: need * tasks for resource, need in self._needs.items()}, self._may_stop)
        if wait is None:
            return
        is_kept, expected_ms = self._taken(uid) < self._before.get(uid, 0), wait.expected_ms
        if is_kept:
            expected_ms //= MOVE_FACTOR
        heappush(heap, _Offer(not (is_kept and self._stays), expected_ms, len(wait.leavers), uid, tasks, wait))

    def _is_crowded(self, uid: str) -> bool:
        """Whether the end of the smaller tasks would make enough room. If not, a task of at least the same size must
        end first. That alone makes enough room, so a reservation would only waste the leftover room until then."""
        outlook = self._survey.outlook(uid)
        if not (outlook.has_smaller(self._shape.needs) or uid in self._survey.census.gangs_on):
            return False
        return outlook.fitting(self._needs, self._is_smaller) > 0

    def _is_smaller(self, occupant: Occupant) -> bool:
        if occupant.is_permanent:
            return False
        if occupant.spec.gang:  # the next gang would reserve its room
            return True
        return self._shape.exceeds(occupant.spec.resources)

    def _accept(self, offer: "_Offer") -> None:
        survey, wait = self._survey, offer.wait
        is_first = offer.executor not in self._shares
        share = self._add(offer.executor, min(offer.tasks, self._left))
        if is_first or self._shape.gang:  # otherwise an earlier task needs its room at once, so nothing may be lent
            share.start_ms = min(UNLIMITED, survey.now_ms + wait.longest_ms)
        self._must_wait.add(offer.executor)
        self._may_lend &= wait.is_certain
        for occupant in wait.leavers:
            if occupant.placement.worker and occupant.priority < self._shape.priority + self._binds_equals:
                survey.closed_workers.add(occupant.placement.worker)

    def _reservation(self, *, is_gang_waiting: bool) -> Iterator[Reservation]:
        shares, now_ms = self._shares, self._survey.now_ms
        if is_gang_waiting:  # each member waits for the last one
            start_ms = max(share.start_ms for share in shares.values()) or UNLIMITED
            shares = {uid: Share(share.tasks, start_ms) for uid, share in shares.items()}
        elif not (self._binds_equals and (self._previous or self._shape.gang)):
            # the next plan gives the free room to these tasks, unless other tasks of the same priority come first
            needed = shares if self._shape.gang and self._must_wait else self._must_wait
            shares = {uid: share for uid, share in shares.items() if uid in needed}
        if not shares:
            return
        if not self._may_lend:
            shares = {uid: Share(share.tasks) for uid, share in shares.items()}
        stays_until_ms = now_ms + max(STAY_MS, now_ms - self._queue.since_ms)
        if self._stays and self._previous:
            stays_until_ms = self._previous.stays_until_ms
        yield Reservation(self._shape, self._queue.groups, shares, self._binds_equals, stays_until_ms)


class _Offer(NamedTuple):
    """Room that becomes free later. The best offer sorts first."""

    is_new: bool  #: False if the reservation must stay on this executor
    expected_ms: Millis
    leavers: int
    executor: str
    tasks: int
    wait: Wait


def _ends(occupant: Occupant) -> bool:
    return not occupant.is_permanent


def _harm(outlook: Outlook, victims: list[Occupant]) -> tuple[int, int, int]:
    """Return the number of stopped tasks, their highest priority, and the work that they lose."""
    priority = max((one.priority for one in victims), default=0)
    return sum(one.cost for one in victims), priority, sum(outlook.age_ms(one) * one.cost for one in victims)
