"""Decides which waiting tasks get a reservation, on which executors, and which running tasks are preempted.

A *review* goes through the shapes of the waiting tasks, by priority and then by the time for which they have not been
served. Each shape claims room from what the earlier shapes have left: first room that is free or is being freed, then
room that preemption can free, and last room that becomes free when tasks end. The last kind is a reservation as in
backfill scheduling (Lifka, 1995): a task may borrow it only if that cannot delay the owner.

Against lower priorities, all waiting tasks claim room at once. Against their own priority, they claim it only after
PATIENCE_MS, only while they have less than their share of the cluster, and only on a part of the executors. Room
that is kept free does no work, and most tasks find room without that.

A reservation stays on its executors, where no new task gets in its way. That bounds the wait of its owner. It moves
to a much better executor only at times that double, so that it eventually stays long enough for any task to end.
"""

from collections import Counter
from collections.abc import Container, Iterable, Iterator, Mapping
from functools import cached_property, partial
from heapq import heappop, heappush
from itertools import groupby, islice
from math import ceil
from typing import NamedTuple

from tiflow.sched.plan.budget import STEPS_MAX
from tiflow.sched.plan.candidates import Candidates, Demand, workers_by_kind
from tiflow.sched.plan.explain import obstacle_of
from tiflow.sched.plan.limit_queues import LimitQueues
from tiflow.sched.plan.limited_tasks import LINES_MAX, Avoided
from tiflow.sched.plan.outlook import SLOT, Amounts, Cache, Occupant, Outlook
from tiflow.sched.plan.reservations import NO_RESERVATIONS, Reservation, Reservations, Shape, Share, shape_of
from tiflow.sched.plan.runs import gang_runs, ready_tasks
from tiflow.sched.plan.shapes import WaitingShapes
from tiflow.sched.plan.shared_workers import PlannedWorkers
from tiflow.sched.state.bitsets import runs
from tiflow.sched.state.commands import Place, Preemption, PreemptTasks
from tiflow.sched.state.commit import State
from tiflow.sched.state.model import Group, Placement
from tiflow.sched.state.quota import free_slots
from tiflow.sched.state.room import UNLIMITED, Needs, Room, room_when_idle
from tiflow.sched.state.shared_workers import sharing_key
from tiflow.sched.state.tables import GroupKey
from tiflow.spec.model import Millis, Selector

PATIENCE_MS = 2_000  #: how long tasks wait before they reserve room against their own priority
EXECUTORS_PER_RESERVED = 4  #: against its own priority, a shape reserves room on one in this many suitable executors
STAY_MS = 30_000  #: shortest time for which a reservation stays on its executors
MOVE_FACTOR = 4  #: after that time, it moves if the expected wait elsewhere is this many times shorter
REVIEW_EVERY_MS = 100  #: shortest interval between two reviews
STEPS_PER_MS = 20  #: the interval is longer after many steps, which limits reviews to about 5 % of the leader's time
REVIEW_STEPS_MAX = 30_000  #: a review reaches no further shapes after this many steps
GROUPS_MAX = 100  #: groups of a shape that a review looks at
EXECUTORS_MAX = 100  #: executors that a shape compares in detail, apart from those that it needs for a gang
FILLERS_MAX = 20


class _Borrower(NamedTuple):
    """Identifies a placement that `backfill` has made, before it has an id."""

    uid: int
    group: str
    start: int
    attempt: int

    @classmethod
    def of(cls, row: Place | Placement) -> "_Borrower":
        return cls(row.uid, row.group, row.start, row.attempt)


class Reserver:
    """The memory of the reviews. The leader keeps one for its term.

    Attributes:
        reservations: The argument for the next plans.
        next_ms: Log time at which another review is needed even if the state does not change; None: never.
    """

    def __init__(self) -> None:
        self.reservations = NO_RESERVATIONS
        self.next_ms: Millis | None = None
        self.shapes = WaitingShapes()
        self.waiting_since_ms: dict[Shape, Millis] = {}  #: since when some tasks of each shape have been waiting
        self.limited_since_ms: dict[tuple[GroupKey, int], Millis] = {}  #: by group with limits, and its next task
        self.borrowers: dict[_Borrower, str] = {}  #: with the uid of the executor, while that is reserved
        self.suitable: dict[tuple[tuple[Selector, ...], Needs], list[str]] = {}  #: sorted uids of executors
        self.occupants: Cache = {}
        self._executors: set[tuple[str, int]] = set()  #: for which `suitable` is valid, with their revisions
        self._earliest_ms: Millis = 0  #: of the next review

    def review(
        self,
        state: State,
        now_ms: Millis,
        targets: Mapping[str, int],
        limits: LimitQueues,
        keys: Container[str] | None = None,
        avoided: Avoided | None = None,
    ) -> PreemptTasks | None:
        """Renew `reservations`. Return the command that preempts tasks, if any must be preempted.

        Call this before a plan if `is_due`, and apply the command before the next review. `limits` must be up to
        date; see `plan` for the other arguments.
        """
        usable = [state.executors[uid] for uid in sorted(targets) if uid in state.executors]
        usable = [one for one in usable if one.alive and one.name not in state.drains]
        executors = {(one.uid, one.mod_revision) for one in usable}
        if executors != self._executors or len(self.suitable) > 2 * len(self.shapes.groups) + LINES_MAX:
            self._executors, self.suitable, self.occupants = executors, {}, {}
        self.shapes.update(state, now_ms)
        rooms = [Room.of(state, one, targets[one.uid]) for one in usable]
        review = _Review(self, state, now_ms, rooms, keys, avoided or {})
        self.reservations = review.run(limits)
        reserved = {uid for reservation in self.reservations.held for uid in reservation.shares}
        self.borrowers = {key: uid for key, uid in self.borrowers.items() if uid in reserved}
        self._earliest_ms = now_ms + max(REVIEW_EVERY_MS, review.steps // STEPS_PER_MS)
        self.next_ms = None
        if review.next_ms < UNLIMITED:
            self.next_ms = max(self._earliest_ms, review.next_ms)
        return review.preemptions()

    def is_due(self, state: State, now_ms: Millis) -> bool:
        """Return whether to review now. If a review is needed but must wait, set `next_ms`."""
        if not (state.constrained and state.has_waiting()):
            self.reservations, self.next_ms, self.waiting_since_ms = NO_RESERVATIONS, None, {}
            return False
        held = self.reservations.held
        if now_ms >= self._earliest_ms or not all(_has_owner(state, reservation) for reservation in held):
            return True
        self.next_ms = self._earliest_ms
        return False

    def lend(self, places: Iterable[Place]) -> None:
        """Remember the result of `backfill`. The owner of the room may preempt these tasks even at equal priority."""
        self.borrowers.update((_Borrower.of(place), place.executor) for place in places)


def _has_owner(state: State, reservation: Reservation) -> bool:
    limited = state.limit_index.queued
    return any(name in state.waiting.get(uid, ()) or (uid, name) in limited for uid, name in reservation.groups)


class _Queue(NamedTuple):
    """The groups of a shape whose tasks wait only for room."""

    shape: Shape
    since_ms: Millis  #: since when the first group has not been served
    groups: tuple[GroupKey, ...]
    tasks: int  #: slots that they could use now


class _Review:
    """One review. See `Reserver.review` for the arguments."""

    def __init__(
        self,
        memory: Reserver,
        state: State,
        now_ms: Millis,
        rooms: list[Room],
        keys: Container[str] | None,
        avoided: Avoided,
    ) -> None:
        self.state, self.now_ms, self.memory, self.avoided = state, now_ms, memory, avoided
        self.next_ms: Millis = UNLIMITED  #: see `Reserver`
        self.closed_workers: set[str] = set()
        self._rooms = rooms
        self._keys = keys
        self._candidates = Candidates(rooms, STEPS_MAX)
        self._outlooks: dict[str, Outlook] = {}
        self._victims: dict[int, int] = {}  #: bit sets by placement id
        self._reasons: dict[int, str] = {}  #: by placement id
        self._limited: dict[
            Shape, dict[GroupKey, tuple[Millis, int]]
        ] = {}  #: with `since_ms` and the number of tasks
        self._previous = {(one.shape, one.binds_equals): one for one in memory.reservations.held}
        self._steps = len(rooms)

    @property
    def steps(self) -> int:
        return self._steps + sum(outlook.steps for outlook in self._outlooks.values())

    def run(self, limits: LimitQueues) -> Reservations:
        self._add_limited(limits)
        shapes = [*self.memory.shapes.groups, *(one for one in self._limited if one not in self.memory.shapes.groups)]
        shapes.sort(key=lambda shape: (-shape.priority, self._since_ms(shape)))
        before = self.memory.waiting_since_ms
        self.memory.waiting_since_ms = {shape: before.get(shape, self.now_ms) for shape in shapes}
        held: list[Reservation] = []
        for _, level in groupby(shapes, key=lambda shape: shape.priority):
            held += self._reserve_level(list(level))
        self._steps += len(shapes)
        if not held:
            return Reservations(closed_workers=frozenset(self.closed_workers))
        fillers = (key for shape in shapes if shape.can_backfill for key in self._fillers(shape, held))
        return Reservations(tuple(held), tuple(islice(fillers, FILLERS_MAX)), frozenset(self.closed_workers))

    def _reserve_level(self, shapes: list[Shape]) -> Iterator[Reservation]:
        """Yield the reservations of the shapes of one priority."""
        left: list[tuple[_Queue, dict[str, Share]]] = []
        for shape in shapes:
            if not (shape.is_large or shape.priority > self.census.lowest_preemptible):
                continue
            if self.memory.suitable.get((shape.selectors, shape.needs)) == [] or self._is_exhausted():
                continue
            queue = self._queue_of(shape)
            if not (queue.tasks and self.suitable(shape)):
                continue
            previous = self._previous.get((shape, True)) or self._previous.get((shape, False))
            claim = _Claim(self, queue, previous, binds_equals=True)
            if shape.is_large and self._is_overdue(queue):
                yield from claim.take(min(queue.tasks, self._lacking(shape, shapes)))
            left.append((queue, claim.shares))
        for queue, taken in left:
            wanted = queue.tasks - sum(share.tasks for share in taken.values())
            if not self._is_exhausted():
                claim = _Claim(self, queue, self._previous.get((queue.shape, False)), binds_equals=False)
                yield from claim.take(wanted)

    def _is_exhausted(self) -> bool:
        if self.steps < REVIEW_STEPS_MAX:
            return False
        self.next_ms = self.now_ms
        return True

    def _is_overdue(self, queue: _Queue) -> bool:
        due_ms = self.memory.waiting_since_ms[queue.shape] + PATIENCE_MS
        if due_ms <= self.now_ms:
            return True
        self.next_ms = min(self.next_ms, due_ms)
        return False

    def _lacking(self, shape: Shape, level: list[Shape]) -> int:
        """Return how many more tasks of a shape should run, if projects share the executors by weight, and the
        waiting groups of a project share them evenly."""
        state = self.state
        groups = Counter[str]()
        for other in level:
            groups[other.project] += self._group_count(other)
        self._steps += len(level) + len(self.suitable(shape))
        share = state.project(shape.project).weight / sum(state.project(name).weight for name in groups)
        share *= self._group_count(shape) / groups[shape.project]
        fitting = sum(room_when_idle(state.executors[uid], shape.needs) for uid in self.suitable(shape))
        lacking = ceil(share * fitting) - self.census.running[shape]
        if lacking > 0 and shape.gang:
            return shape.gang
        return lacking

    def _group_count(self, shape: Shape) -> int:
        return len(self.memory.shapes.groups.get(shape, ())) + len(self._limited.get(shape, ()))

    # ---- the waiting tasks

    def _add_limited(self, limits: LimitQueues) -> None:
        """Add the tasks that their limits allow to start next. Tasks behind them in a line could not use the room."""
        before, self.memory.limited_since_ms = self.memory.limited_since_ms, {}
        for line in [line for lines in limits.open.values() for line in islice(lines, LINES_MAX)]:
            self._steps += 1
            if (head := limits.head(line)) is None:
                continue
            tasks = head.tasks
            key = (tasks.uid, tasks.group)
            since_ms = self.memory.limited_since_ms[key, tasks.start] = before.get((key, tasks.start), self.now_ms)
            count = min(tasks.stop - tasks.start, limits.grants.room_in_all(line.buckets(head.lane)))
            self._limited.setdefault(self.shape_of(key), {})[key] = (since_ms, count)

    def shape_of(self, key: GroupKey) -> Shape:
        state = self.state
        return shape_of(state.jobs[state.job_ids[key[0]]], state.spec_of(state.groups[key]))

    def _since_ms(self, shape: Shape) -> Millis:
        times_ms = [since_ms for since_ms, _ in self._limited.get(shape, {}).values()]
        return min([*times_ms, *islice(self.memory.shapes.groups.get(shape, {}).values(), 1)])

    def _queue_of(self, shape: Shape) -> _Queue:
        state, index = self.state, self.memory.shapes
        found = [(since_ms, key, count) for key, (since_ms, count) in self._limited.get(shape, {}).items()]
        for key, since_ms in list(islice(index.groups.get(shape, {}).items(), GROUPS_MAX)):
            if count := self._ready(state.groups[key], shape):
                found.append((since_ms, key, count))
            else:
                index.send_to_end(shape, key, self.now_ms)
            self._steps += 5
            if found and shape.gang:
                break
        if not found:
            return _Queue(shape, self.now_ms, (), 0)
        found.sort(key=lambda one: one[0])
        tasks = sum(self._slots_for(key, count) for _, key, count in found)
        if not shape.gang:
            tasks = min(tasks, free_slots(state, shape.project))
        return _Queue(shape, found[0][0], tuple(key for _, key, _ in found), tasks)

    def _ready(self, group: Group, shape: Shape) -> int:
        """Return how many tasks of a group lack nothing but room."""
        state = self.state
        obstacle = obstacle_of(state, state.jobs[state.job_ids[group.uid]], group, self.now_ms, self._keys)
        if not shape.gang:
            return 0 if obstacle else ready_tasks(state, group, self.now_ms)
        if obstacle and obstacle.cause != "quota":  # other tasks would take each slot of the quota, too
            return 0
        if 0 < state.project(shape.project).slots_max < shape.gang or not gang_runs(state, group, self.now_ms):
            return 0
        return shape.gang

    def _slots_for(self, key: GroupKey, tasks: int) -> int:
        """Return how many free slots these tasks need. Async calls join the running processes if they can."""
        spec = self.state.spec_of(self.state.groups[key])
        size = spec.calls_per_worker
        if size == 1:
            return tasks
        job = self.state.jobs[self.state.job_ids[key[0]]]
        return max(0, ceil((tasks - self._workers.room(sharing_key(job, spec), size)) / size))

    @cached_property
    def _workers(self) -> PlannedWorkers:
        workers = PlannedWorkers(self.state, self._rooms)
        workers.close(self.memory.reservations.closed_workers)
        return workers

    def _fillers(self, shape: Shape, held: list[Reservation]) -> Iterator[GroupKey]:
        """Yield some groups of a shape, if its tasks fit into the reserved room now."""
        uids = {uid for one in held if one.shape != shape for uid in one.shares}
        rooms = (room for room in self._rooms if room.slots and room.executor.uid in uids)
        self._steps += len(uids)
        if any(room.takes(shape.needs) and room.executor.uid in self.suitable(shape) for room in rooms):
            yield from islice(self.memory.shapes.groups.get(shape, ()), FILLERS_MAX // 2)

    # ---- the executors

    def suitable(self, shape: Shape) -> list[str]:
        """Return the uids of the executors on which a task would fit if they were idle."""
        key = (shape.selectors, shape.needs)
        if key not in self.memory.suitable:
            uids = sorted(self._candidates.suitable(*key))
            self._steps += len(self._rooms)
            if not self._candidates.finished:
                self.next_ms = self.now_ms
                return []
            self.memory.suitable[key] = uids
        return self.memory.suitable[key]

    def outlook(self, uid: str) -> Outlook:
        if uid not in self._outlooks:
            wall_ms = self.state.wall_ms + self.now_ms - self.state.now_ms
            self._outlooks[uid] = Outlook(
                self.state, self.state.executors[uid], wall_ms, self._victims, self.memory.occupants
            )
        return self._outlooks[uid]

    @cached_property
    def census(self) -> "_Census":
        state, census = self.state, _Census()
        shapes: dict[GroupKey, tuple[Shape, bool]] = {}
        for placement in state.placements.values():
            key = (placement.uid, placement.group)
            if placement.preempted or placement.revoked or placement.uid in state.closing:
                census.stopping_on.add(placement.executor)
            if placement.preempted and placement.worker:
                self.closed_workers.add(placement.worker)
            if key not in state.constrained:
                continue
            if key not in shapes:
                shapes[key] = self.shape_of(key), state.spec_of(state.groups[key]).preemptible
            shape, is_preemptible = shapes[key]
            census.running[shape] += (placement.left & ~placement.blocked).bit_count()
            if shape.gang:
                census.gangs_on.add(placement.executor)
            if is_preemptible:
                census.preemptible_on.add(placement.executor)
                census.lowest_preemptible = min(census.lowest_preemptible, shape.priority)
        self._steps += len(state.placements) // 4
        return census

    # ---- preemption

    def preempt(self, victim: Occupant, queue: _Queue) -> None:
        """Choose a victim. If it is a member of a gang, all other members are stopped with it."""
        state, placement = self.state, victim.placement
        tasks = victim.tasks
        if victim.spec.gang:
            tasks = tuple(
                (one, one.left) for one in state.placements_of(placement.uid) if one.group == placement.group
            )
        if placement.worker:
            self.closed_workers.add(placement.worker)
        for row, bits in tasks:
            self._victims[row.id] = self._victims.get(row.id, 0) | bits
            self.census.stopping_on.add(row.executor)
            owner = "a job of another project"  # its users may not see that job
            if state.jobs[row.job_id].spec.project == queue.shape.project:
                owner = f"job {state.job_ids[queue.groups[0][0]]}"
            self._reasons[row.id] = f"to make room for {owner} (priority {queue.shape.priority})"

    def preemptions(self) -> PreemptTasks | None:
        found = []
        for id, bits in self._victims.items():
            ranges = runs(bits, self.state.placements[id].start)
            tasks = tuple(index for start, stop in ranges for index in range(start, stop))
            found.append(Preemption(id, tasks, self._reasons[id]))
        if not found:
            return None
        return PreemptTasks(tuple(found))


class _Census:
    """A summary of all placements."""

    def __init__(self) -> None:
        self.running = Counter[Shape]()  #: tasks by shape, if the shape is large or preemptible
        self.stopping_on: set[str] = set()  #: uids of the executors with tasks that were told to stop
        self.gangs_on: set[str] = set()  #: uids of the executors with members of gangs
        self.preemptible_on: set[str] = set()  #: uids of the executors with preemptible tasks
        self.lowest_preemptible = UNLIMITED  #: the lowest priority of these tasks


class _Claim:
    """Finds room for the tasks of a queue. `previous` is their reservation of the last review."""

    def __init__(self, review: _Review, queue: _Queue, previous: Reservation | None, *, binds_equals: bool) -> None:
        self.shares: dict[str, Share] = {}
        self._review = review
        self._queue = queue
        self._shape = queue.shape
        self._previous = previous
        self._binds_equals = binds_equals
        self._needs: Amounts = {SLOT: 1, **dict(queue.shape.needs)}
        self._before: dict[str, int] = {}  #: number of tasks by executor uid in the previous reservation
        if previous is not None:
            self._before = {uid: share.tasks for uid, share in previous.shares.items()}
        self._stays = previous is not None and review.now_ms < previous.stays_until_ms
        self._left = 0  #: number of tasks that have no room yet
        self._must_wait: set[str] = set()  #: uids of the executors whose share is not free yet

    def take(self, count: int) -> Iterator[Reservation]:
        """Claim room for up to `count` tasks, and yield the reservation if one is needed."""
        if count <= 0:
            return
        self._left = count
        if self._shape.gang and self._gang_fits(is_idle=True) < count:
            return
        may_preempt = not self._shape.gang or self._can_start_gang()
        self._take_free_room()
        if may_preempt:
            self._take_by_preemption()
        if self._shape.is_large:
            self._take_later()
        yield from self._reservation(is_gang_waiting=not may_preempt)

    @cached_property
    def _executors(self) -> list[str]:
        """Uids of the suitable executors, those of the previous reservation first."""
        return sorted(self._review.suitable(self._shape), key=lambda uid: uid not in self._before)

    @cached_property
    def _demand(self) -> Demand:
        state, key = self._review.state, self._queue.groups[0]
        job = state.jobs[state.job_ids[key[0]]]
        demand = Demand(state, job, state.groups[key], 0, workers_by_kind(state, job))
        demand.avoided = self._review.avoided.get(key, ()) + self._review.avoided.get(job.spec.project, ())
        return demand

    def _allowed(self, uid: str) -> int:
        taken = self.shares[uid].tasks if uid in self.shares else 0
        return self._demand.allowed_on(self._review.state.executors[uid]) - taken

    def _add(self, uid: str, count: int) -> Share:
        self._review.outlook(uid).promise(self._needs, count)
        self._left -= count
        share = self.shares.setdefault(uid, Share())
        share.tasks += count
        return share

    def _may_stop(self, occupant: Occupant) -> bool:
        if not occupant.is_preemptible or occupant.priority > self._shape.priority:
            return False
        if occupant.priority < self._shape.priority:
            return True
        placement = occupant.placement
        return placement.executor in self._before and _Borrower.of(placement) in self._review.memory.borrowers

    # ---- gangs

    def _can_start_gang(self) -> bool:
        """Whether the whole gang can start once tasks have stopped. Otherwise preemption would only waste work."""
        size = self._shape.gang
        return free_slots(self._review.state, self._shape.project) >= size and self._gang_fits(is_idle=False) >= size

    def _gang_fits(self, *, is_idle: bool) -> int:
        """Count the members that fit on idle executors, or else after preemption; stop once the whole gang fits."""
        count = 0
        for uid in self._executors:
            outlook = self._review.outlook(uid)
            is_gone = _ends if is_idle else partial(self._can_leave_now, outlook)
            count += max(0, min(outlook.fitting(self._needs, is_gone), self._allowed(uid)))
            if count >= self._shape.gang:
                break
        return count

    def _can_leave_now(self, outlook: Outlook, occupant: Occupant) -> bool:
        return outlook.is_stopping(occupant) or self._may_stop(occupant)

    # ---- the three kinds of room

    def _take_free_room(self) -> None:
        """Take the room that is free, and then the room of the tasks that are stopping."""
        stopping_on = self._review.census.stopping_on
        for uid in self._executors:
            if self._left:
                self._take_fitting(uid, is_soon=False)
        for uid in self._executors:
            if self._left and uid in stopping_on:
                self._take_fitting(uid, is_soon=True)

    def _take_fitting(self, uid: str, *, is_soon: bool) -> None:
        outlook = self._review.outlook(uid)
        fitting = outlook.fitting(self._needs, outlook.is_stopping if is_soon else None)
        if fitting and (count := min(fitting, self._allowed(uid), self._left)) > 0:
            self._add(uid, count)
            if is_soon:
                self._must_wait.add(uid)

    def _take_by_preemption(self) -> None:
        """Make room for one task after the other, each time where the fewest tasks must stop."""
        review = self._review
        heap: list[tuple[tuple[int, int, int], str]] = []

        def offer(uid: str) -> list[Occupant] | None:
            victims = None
            if self._allowed(uid) > 0:
                victims = review.outlook(uid).victims_for(self._needs, self._may_stop)
            if victims is not None:
                heappush(heap, (_harm(review.outlook(uid), victims), uid))
            return victims

        uids = (uid for uid in self._executors if uid in review.census.preemptible_on)
        while self._left and (self._shape.gang or review.steps < REVIEW_STEPS_MAX):
            while len(heap) < EXECUTORS_MAX and (uid := next(uids, "")):
                offer(uid)
            if not heap:
                return
            _, uid = heappop(heap)
            victims = review.outlook(uid).victims_for(self._needs, self._may_stop) or []
            for victim in victims:
                review.preempt(victim, self._queue)
            self._add(uid, 1)
            self._must_wait.add(uid)
            if any(victim.spec.gang for victim in victims):
                self._take_free_room()  # its other members leave room on other executors
            offer(uid)

    def _take_later(self) -> None:
        """Take the room that is expected to be free first. One task per executor is enough unless it is a gang,
        because the reservation is renewed when that task has started."""
        review, gang = self._review, self._shape.gang
        heap: list[tuple[tuple[bool, Millis, int], str]] = []

        def offer(uid: str) -> None:
            if self._allowed(uid) <= 0 or not (gang or self._is_crowded(uid)):
                return
            wait = review.outlook(uid).wait_for(self._needs, self._may_stop)
            if wait is None:
                return
            taken = self.shares[uid].tasks if uid in self.shares else 0
            is_kept, expected_ms = taken < self._before.get(uid, 0), wait.expected_ms
            if is_kept:
                expected_ms //= MOVE_FACTOR
            heappush(heap, ((not (is_kept and self._stays), expected_ms, len(wait.leavers)), uid))

        if self._binds_equals and not gang:
            self._left = min(self._left, max(1, len(self._executors) // EXECUTORS_PER_RESERVED))
        uids = iter(self._executors)
        while self._left:
            while len(heap) < EXECUTORS_MAX + len(self._before) and (uid := next(uids, "")):
                offer(uid)
            if not heap or (not gang and len(self.shares) >= EXECUTORS_MAX):
                return
            _, uid = heappop(heap)
            self._wait_on(uid)
            if gang:
                offer(uid)

    def _is_crowded(self, uid: str) -> bool:
        """Whether the end of the smaller tasks would make room. Otherwise a task of at least the same size must end,
        which makes room by itself, and a reservation would only waste the room that is left over until then."""
        outlook = self._review.outlook(uid)
        if not (outlook.has_smaller(self._shape.needs) or uid in self._review.census.gangs_on):
            return False
        return outlook.fitting(self._needs, self._is_smaller) > 0

    def _is_smaller(self, occupant: Occupant) -> bool:
        if occupant.is_permanent:
            return False
        if occupant.spec.gang:  # the next gang would reserve its room
            return True
        return any(occupant.spec.resources.get(resource, 0) < need for resource, need in self._shape.needs)

    def _wait_on(self, uid: str) -> None:
        review = self._review
        wait = review.outlook(uid).wait_for(self._needs, self._may_stop)
        assert wait is not None, "it was offered"
        self._add(uid, 1).start_ms = min(UNLIMITED, review.now_ms + wait.longest_ms)
        self._must_wait.add(uid)
        for occupant in wait.leavers:
            if occupant.placement.worker and occupant.priority < self._shape.priority + self._binds_equals:
                review.closed_workers.add(occupant.placement.worker)

    def _reservation(self, *, is_gang_waiting: bool) -> Iterator[Reservation]:
        shares, now_ms = self.shares, self._review.now_ms
        if is_gang_waiting:  # each member waits for the last one
            start_ms = max(share.start_ms for share in shares.values()) or UNLIMITED
            shares = {uid: Share(share.tasks, start_ms) for uid, share in shares.items()}
        elif not (self._binds_equals and (self._previous or self._shape.gang)):
            # the next plan gives the free room to these tasks, unless it is the turn of others with the same priority
            needed = shares if self._shape.gang and self._must_wait else self._must_wait
            shares = {uid: share for uid, share in shares.items() if uid in needed}
        if not shares:
            return
        stays_until_ms = now_ms + max(STAY_MS, now_ms - self._queue.since_ms)
        if self._stays and self._previous:
            stays_until_ms = self._previous.stays_until_ms
        yield Reservation(self._shape, self._queue.groups, shares, self._binds_equals, stays_until_ms)


def _ends(occupant: Occupant) -> bool:
    return not occupant.is_permanent


def _harm(outlook: Outlook, victims: list[Occupant]) -> tuple[int, int, int]:
    """Return the number of stopped tasks, their highest priority, and the work that they lose."""
    priority = max((one.priority for one in victims), default=0)
    return sum(one.cost for one in victims), priority, sum(outlook.age_ms(one) * one.cost for one in victims)
