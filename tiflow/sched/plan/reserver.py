"""Decides which waiting tasks get a reservation, on which executors, and which running tasks are preempted.

A *review* goes through the shapes of the waiting tasks, ordered by priority and then by how long they have gone
unserved. Each shape claims room from what the earlier shapes have left: first room that is free or is being freed,
then room that preemption can free, and finally room that becomes free when tasks end. The last kind is a reservation
as in backfill scheduling (Lifka, 1995): a task may borrow the room only if that cannot delay the owner.

All waiting tasks claim room from lower priorities immediately. They claim room from their own priority only after
PATIENCE_MS, only while they have less than their share of the cluster, and only on some of the executors. The reason
is that reserved room sits idle, and most tasks find room without a reservation.

A reservation stays on its executors, where no new task can get in its way. This bounds how long its owner waits. It
may move to a much better executor, but the interval between moves doubles, so it eventually stays long enough for any
task to end.
"""

from collections import Counter
from collections.abc import Container, Iterable, Iterator, Mapping
from functools import cached_property
from itertools import groupby, islice
from math import ceil

from tiflow.sched.plan.claims import Claim
from tiflow.sched.plan.explain import obstacle_of
from tiflow.sched.plan.limit_queues import Head, LimitQueues
from tiflow.sched.plan.limited_tasks import LINES_MAX, Avoided, is_held_up
from tiflow.sched.plan.reservations import NO_RESERVATIONS, Reservation, Reservations, Shape
from tiflow.sched.plan.runs import gang_runs, ready_tasks
from tiflow.sched.plan.shapes import WaitingShapes
from tiflow.sched.plan.shared_workers import PlannedWorkers
from tiflow.sched.plan.survey import REVIEW_STEPS_MAX, Borrower, Queue, Survey, SurveyCache
from tiflow.sched.state.commands import Place, PreemptTasks
from tiflow.sched.state.commit import State
from tiflow.sched.state.grants import Grants
from tiflow.sched.state.model import Group
from tiflow.sched.state.room import UNLIMITED, room_when_idle
from tiflow.sched.state.shared_workers import sharing_key
from tiflow.sched.state.tables import GroupKey
from tiflow.spec.model import Millis

PATIENCE_MS = 2_000  #: how long tasks wait before they reserve room against their own priority
REVIEW_EVERY_MS = 100  #: shortest interval between two reviews
STEPS_PER_MS = 20  #: the interval is longer after many steps, which limits reviews to about 5 % of the leader's time
GROUPS_MAX = 100  #: groups of a shape that a review looks at
SHAPES_MAX = 32  #: shapes of one priority that get room in a review
FILLERS_MAX = 20


class Reserver:
    """Runs reviews, and keeps what must be remembered between them. The leader uses one `Reserver` for its whole
    term.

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
        #: each borrower with the uid of its executor, while that executor is reserved
        self._borrowers: dict[Borrower, str] = {}
        self._cache = SurveyCache()
        self._earliest_ms: Millis = 0  #: earliest time of the next review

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
        self.shapes.update(state, now_ms)
        if len(self._cache.suitable) > 2 * len(self.shapes.groups) + LINES_MAX:
            self._cache = SurveyCache()
        survey = Survey(state, now_ms, targets, avoided or {}, self._borrowers, self._cache)
        review = _Review(self, survey, keys)
        self.reservations = review.run(limits)
        reserved = {uid for reservation in self.reservations.held for uid in reservation.shares}
        self._borrowers = {key: uid for key, uid in self._borrowers.items() if uid in reserved}
        self._earliest_ms = now_ms + max(REVIEW_EVERY_MS, survey.steps // STEPS_PER_MS)
        self.next_ms = None
        if not survey.is_complete:
            self.next_ms = self._earliest_ms
        elif review.next_ms < UNLIMITED:
            self.next_ms = max(self._earliest_ms, review.next_ms)
        return survey.preemptions()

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
        self._borrowers.update((Borrower.of(place), place.executor) for place in places)


def _has_owner(state: State, reservation: Reservation) -> bool:
    limited = state.limit_index.queued
    return any(name in state.waiting.get(uid, ()) or (uid, name) in limited for uid, name in reservation.groups)


class _Review:
    """One review. See `Reserver.review` for the arguments."""

    def __init__(self, memory: Reserver, survey: Survey, keys: Container[str] | None) -> None:
        self.next_ms: Millis = UNLIMITED  #: see `Reserver`
        self._memory = memory
        self._survey = survey
        self._state = survey.state
        self._now_ms = survey.now_ms
        self._keys = keys
        #: the groups with limits, each with its `since_ms` and its number of tasks
        self._limited: dict[Shape, dict[GroupKey, tuple[Millis, int]]] = {}
        self._previous = {(one.shape, one.binds_equals): one for one in memory.reservations.held}

    def run(self, limits: LimitQueues) -> Reservations:
        self._add_limited(limits)
        shapes = list(dict.fromkeys([*self._memory.shapes.groups, *self._limited]))
        shapes.sort(key=lambda shape: (-shape.priority, self._since_ms(shape)))
        before = self._memory.waiting_since_ms
        self._memory.waiting_since_ms = {shape: before.get(shape, self._now_ms) for shape in shapes}
        held: list[Reservation] = []
        for _, level in groupby(shapes, key=lambda shape: shape.priority):
            held += self._reserve_level(list(level))
        self._survey.own_steps += len(shapes)
        if not held:
            return Reservations(closed_workers=frozenset(self._survey.closed_workers))
        fillers = (key for shape in shapes if shape.can_backfill for key in self._fillers(shape, held))
        return Reservations(tuple(held), tuple(islice(fillers, FILLERS_MAX)), frozenset(self._survey.closed_workers))

    def _reserve_level(self, shapes: list[Shape]) -> Iterator[Reservation]:
        """Yield the reservations of the shapes of one priority."""
        left: list[tuple[Queue, int]] = []  #: each with the number of its tasks that have no room yet
        for shape in shapes:
            steps_max = REVIEW_STEPS_MAX // 2 if left else REVIEW_STEPS_MAX
            if len(left) == SHAPES_MAX or self._is_exhausted(steps_max):
                break
            if self._survey.cache.suitable.get((shape.selectors, shape.needs)) == [] or not self._may_gain(shape):
                continue
            queue = self._queue_of(shape)
            if not (queue.tasks and self._survey.suitable(shape)):
                continue
            previous = self._previous.get((shape, True)) or self._previous.get((shape, False))
            claim = Claim(self._survey, queue, previous, binds_equals=True)
            if shape.is_large and self._is_overdue(queue):
                yield from claim.take(min(queue.tasks, self._lacking(shape, shapes)))
            left.append((queue, queue.tasks - claim.tasks))
        for queue, wanted in left:
            if queue is left[0][0] or not self._is_exhausted(REVIEW_STEPS_MAX):
                claim = Claim(self._survey, queue, self._previous.get((queue.shape, False)), binds_equals=False)
                yield from claim.take(wanted)

    def _may_gain(self, shape: Shape) -> bool:
        """Whether the tasks of a shape may start earlier with a reservation or a preemption."""
        if shape.gang or shape.priority > self._survey.census.lowest_preemptible:
            return True
        if (shape, True) in self._previous:  # its room may be free now
            return True
        running = self._survey.census.running
        self._survey.own_steps += len(running) // 4
        return shape.is_large and any(other.gang or shape.exceeds(dict(other.needs)) for other in running)

    def _is_exhausted(self, steps_max: int) -> bool:
        if self._survey.steps < steps_max:
            return False
        self._survey.is_complete = False
        return True

    def _is_overdue(self, queue: Queue) -> bool:
        due_ms = self._memory.waiting_since_ms[queue.shape] + PATIENCE_MS
        if due_ms <= self._now_ms:
            return True
        self.next_ms = min(self.next_ms, due_ms)
        return False

    def _lacking(self, shape: Shape, level: list[Shape]) -> int:
        """Return how many more tasks of a shape should run, if projects share the executors by weight, and the
        waiting groups of a project share them evenly."""
        state = self._state
        groups = Counter[str]()
        for other in level:
            groups[other.project] += self._group_count(other)
        self._survey.own_steps += len(level) + len(self._survey.suitable(shape))
        share = state.project(shape.project).weight / sum(state.project(name).weight for name in groups)
        share *= self._group_count(shape) / groups[shape.project]
        fitting = sum(room_when_idle(state.executors[uid], shape.needs) for uid in self._survey.suitable(shape))
        lacking = ceil(share * fitting) - self._survey.census.running[shape]
        if lacking > 0 and shape.gang:
            return shape.gang
        return lacking

    def _group_count(self, shape: Shape) -> int:
        return len(self._memory.shapes.groups.get(shape, ())) + len(self._limited.get(shape, ()))

    # ---- the waiting tasks

    def _add_limited(self, limits: LimitQueues) -> None:
        """Add the tasks that their limits allow to start next. Tasks behind them in a line could not use the room."""
        before, self._memory.limited_since_ms = self._memory.limited_since_ms, {}
        lines = [line for lines in limits.open.values() for line in islice(lines, LINES_MAX)]
        heads = [head for head in map(limits.head, lines) if head is not None and self._can_start(head)]
        grants = Grants(self._state, self._now_ms)
        self._survey.own_steps += 3 * len(lines)
        for head in sorted(heads, key=lambda head: (-head.line.queue[0], head.tasks)):  # as in a plan
            tasks, buckets = head.tasks, head.line.buckets(head.lane)
            key = (tasks.uid, tasks.group)
            since_ms = self._memory.limited_since_ms[key, tasks.start] = before.get((key, tasks.start), self._now_ms)
            count = min(tasks.stop - tasks.start, grants.room_in_all(buckets))
            if not count:
                continue
            shape = self._survey.shape_of(key)
            if self._survey.suitable(shape):
                grants.take(buckets, count)
                self._limited.setdefault(shape, {})[key] = (since_ms, count)

    def _can_start(self, head: Head) -> bool:
        if head.retry is not None and head.retry.apart(self._now_ms):
            return False
        state = self._state
        job, group = state.jobs[state.job_ids[head.tasks.uid]], state.groups[head.tasks.uid, head.tasks.group]
        return not is_held_up(state, job, group, self._keys)

    def _since_ms(self, shape: Shape) -> Millis:
        times_ms = [since_ms for since_ms, _ in self._limited.get(shape, {}).values()]
        return min([*times_ms, *islice(self._memory.shapes.groups.get(shape, {}).values(), 1)])

    def _queue_of(self, shape: Shape) -> Queue:
        state, index = self._state, self._memory.shapes
        found = [(since_ms, key, count) for key, (since_ms, count) in self._limited.get(shape, {}).items()]
        for key, since_ms in list(islice(index.groups.get(shape, {}).items(), GROUPS_MAX)):
            if count := self._ready(state.groups[key], shape):
                found.append((since_ms, key, count))
            else:
                index.send_to_end(shape, key, self._now_ms)
            self._survey.own_steps += 5
            if found and shape.gang:
                break
        if not found:
            return Queue(shape, self._now_ms, (), 0)
        found.sort(key=lambda one: one[0])
        tasks = sum(self._slots_for(key, count) for _, key, count in found)
        return Queue(shape, found[0][0], tuple(key for _, key, _ in found), tasks)

    def _ready(self, group: Group, shape: Shape) -> int:
        """Return how many tasks of a group are waiting only for room."""
        state = self._state
        obstacle = obstacle_of(state, state.jobs[state.job_ids[group.uid]], group, self._now_ms, self._keys)
        if not shape.gang:
            return 0 if obstacle else ready_tasks(state, group, self._now_ms)
        if obstacle and obstacle.cause != "quota":  # other tasks would take each slot of the quota, too
            return 0
        slots_max = state.project(shape.project).slots_max
        if slots_max and slots_max - self._survey.census.staying[shape.project] < shape.gang:
            return 0
        if not gang_runs(state, group, self._now_ms):
            return 0
        return shape.gang

    def _slots_for(self, key: GroupKey, tasks: int) -> int:
        """Return how many free slots these tasks need. Async calls join the running processes if they can."""
        spec = self._state.spec_of(self._state.groups[key])
        size = spec.calls_per_worker
        if size == 1:
            return tasks
        job = self._state.jobs[self._state.job_ids[key[0]]]
        return max(0, ceil((tasks - self._workers.room(sharing_key(job, spec), size)) / size))

    @cached_property
    def _workers(self) -> PlannedWorkers:
        workers = PlannedWorkers(self._state, self._survey.rooms, self._now_ms)
        workers.close(self._memory.reservations.closed_workers)
        return workers

    def _fillers(self, shape: Shape, held: list[Reservation]) -> Iterator[GroupKey]:
        """Yield some groups of a shape, if its tasks fit into the reserved room now."""
        uids = {uid for one in held if one.shape != shape for uid in one.shares}
        rooms = (room for room in self._survey.rooms if room.slots and room.executor.uid in uids)
        self._survey.own_steps += len(uids)
        if any(room.takes(shape.needs) and room.executor.uid in self._survey.suitable(shape) for room in rooms):
            yield from islice(self._memory.shapes.groups.get(shape, ()), FILLERS_MAX // 2)
