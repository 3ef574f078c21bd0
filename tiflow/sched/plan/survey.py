"""The executors as one review sees them, and the preemptions that it has decided so far."""

from collections import Counter
from collections.abc import Container, Mapping
from functools import cached_property
from typing import NamedTuple, Self

from tiflow.base.bitsets import runs
from tiflow.sched.plan.budget import STEPS_MAX
from tiflow.sched.plan.candidates import Candidates
from tiflow.sched.plan.limited_tasks import Avoided
from tiflow.sched.plan.outlook import Cache, Occupant, Outlook, stays
from tiflow.sched.plan.reservations import Shape, shape_of
from tiflow.sched.state.commands import Place, Preemption, PreemptTasks
from tiflow.sched.state.commit import State
from tiflow.sched.state.model import Placement
from tiflow.sched.state.quota import free_slots
from tiflow.sched.state.room import UNLIMITED, Needs, Room
from tiflow.sched.state.tables import GroupKey
from tiflow.spec.model import Millis, Selector

REVIEW_STEPS_MAX = 20_000  #: a review considers no more shapes after this many steps


class Borrower(NamedTuple):
    """Identifies a placement that `backfill` has made, before it has an id."""

    uid: int
    group: str
    start: int
    attempt: int

    @classmethod
    def of(cls, row: Place | Placement) -> Self:
        return cls(row.uid, row.group, row.start, row.attempt)


class Queue(NamedTuple):
    """The groups of a shape whose tasks wait only for room."""

    shape: Shape
    since_ms: Millis  #: since when the first group has not been served
    groups: tuple[GroupKey, ...]
    tasks: int  #: slots that they could use now


class Census:
    """A summary of all placements."""

    def __init__(self) -> None:
        self.running = Counter[Shape]()  #: tasks by shape
        self.staying = Counter[str]()  #: by project: tasks that may never end (see `outlook.stays`)
        self.stopping_on: set[str] = set()  #: uids of the executors with tasks that were told to stop
        self.gangs_on: set[str] = set()  #: uids of the executors with members of gangs
        self.preemptible_on: set[str] = set()  #: uids of the executors with preemptible tasks
        self.lowest_preemptible = UNLIMITED  #: the lowest priority of these tasks


class SurveyCache:
    """Results that stay valid between reviews, as long as the executors do not change."""

    def __init__(self) -> None:
        self.executors: set[tuple[str, int]] = set()  #: their uids and revisions
        self.suitable: dict[tuple[tuple[Selector, ...], Needs], list[str]] = {}  #: sorted uids of executors
        self.occupants: Cache = {}


class Survey:
    """The executors during one review. See `plan` for `targets` and `avoided`.

    Attributes:
        claimed: By project: the slots of its quota that are set aside for the tasks that have found room so far.
        closed_workers: See `Reservations`.
        is_complete: False if the review has left something out to save time.
        own_steps: The part of `steps` that was spent outside of outlooks.
    """

    def __init__(
        self,
        state: State,
        now_ms: Millis,
        targets: Mapping[str, int],
        avoided: Avoided,
        borrowers: Container[Borrower],
        cache: SurveyCache,
    ) -> None:
        self.state = state
        self.now_ms = now_ms
        self.avoided = avoided
        self.borrowers = borrowers
        self.cache = cache
        self.claimed = Counter[str]()
        self.closed_workers: set[str] = set()
        self.is_complete = True
        self.own_steps = len(targets) // 2
        self._outlooks: dict[str, Outlook] = {}
        self._victims: dict[int, int] = {}  #: bit sets by placement id
        self._reasons: dict[int, str] = {}  #: by placement id
        known = [state.executors[uid] for uid in sorted(targets) if uid in state.executors]
        self._executors = [one for one in known if one.alive and one.name not in state.drains]
        revisions = {(one.uid, one.mod_revision) for one in self._executors}
        if revisions != cache.executors:
            cache.executors, cache.suitable, cache.occupants = revisions, {}, {}

    @property
    def steps(self) -> int:
        """A measure of the time that the review has taken: a step takes a few microseconds."""
        return self.own_steps + sum(outlook.steps for outlook in self._outlooks.values())

    def free_slots(self, project: str) -> int:
        """Return how many more tasks of a project are worth finding room for."""
        return max(0, free_slots(self.state, project) - self.claimed[project])

    def shape_of(self, key: GroupKey) -> Shape:
        state = self.state
        return shape_of(state.jobs[state.job_ids[key[0]]], state.spec_of(state.groups[key]))

    # ---- the executors

    @cached_property
    def rooms(self) -> list[Room]:
        return [Room.of(self.state, executor, executor.slots) for executor in self._executors]

    @cached_property
    def _candidates(self) -> Candidates:
        return Candidates(self.rooms, STEPS_MAX)

    def suitable(self, shape: Shape) -> list[str]:
        """Return the uids of the executors on which a task would fit if they were idle."""
        key = (shape.selectors, shape.needs)
        if key not in self.cache.suitable:
            uids = sorted(self._candidates.suitable(*key))
            self.own_steps += len(self.rooms)
            if not self._candidates.finished:
                self.is_complete = False
                return []
            self.cache.suitable[key] = uids
        return self.cache.suitable[key]

    def outlook(self, uid: str) -> Outlook:
        if uid not in self._outlooks:
            wall_ms = self.state.wall_ms + self.now_ms - self.state.now_ms
            self._outlooks[uid] = Outlook(
                self.state, self.state.executors[uid], wall_ms, self._victims, self.cache.occupants
            )
        return self._outlooks[uid]

    @cached_property
    def census(self) -> Census:
        state, census = self.state, Census()
        for uid in state.of_job:
            groups = [group for group in state.groups_of(state.jobs[state.job_ids[uid]]) if group.running]
            self.own_steps += len(groups) + len(state.group_names[uid]) // 10
            is_special = uid in state.closing
            for group in groups:
                shape, spec = self.shape_of((uid, group.name)), state.spec_of(group)
                census.running[shape] += group.running - group.blocked
                if stays(state, group):
                    census.staying[shape.project] += group.running - group.blocked
                is_special |= spec.gang or spec.preemptible
                if spec.preemptible:
                    census.lowest_preemptible = min(census.lowest_preemptible, shape.priority)
            if is_special:
                self._count_placements(census, uid)
        return census

    def _count_placements(self, census: Census, uid: int) -> None:
        state = self.state
        self.own_steps += len(state.of_job[uid]) // 4
        for placement in state.placements_of(uid):
            spec = state.placed_spec(placement)
            if placement.preempted or uid in state.closing:
                census.stopping_on.add(placement.executor)
            if placement.preempted and placement.worker:
                self.closed_workers.add(placement.worker)
            if spec.gang:
                census.gangs_on.add(placement.executor)
            if spec.preemptible:
                census.preemptible_on.add(placement.executor)

    # ---- preemption

    def preempt(self, victim: Occupant, queue: Queue) -> None:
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
            owner = "a job of another project"  # users of the victim's project are not allowed to see that job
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
