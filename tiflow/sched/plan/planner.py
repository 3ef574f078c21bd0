"""The planner, which decides on which executor each task runs.

The plan is policy and is not in the log: only its result, `PlaceTasks`, is replicated, and `apply` checks each part
of it again. So the policy can change with a release, or differ between masters.

The plan first fills all slots, then the backlogs, in the same order: jobs with higher priority first. At the same
priority, projects get slots according to their weights, including the slots that they already use; the jobs of a
project share evenly, so that a job with a million tasks does not delay a job with one. Within a job, the groups are
placed in order, and retries before new tasks. Each range of tasks is distributed evenly over the suitable executors,
starting with the one with the most free slots; tasks with large data prefer its holders, see `locality`.

A task that may run long (it is slow, or was never measured) is not placed in a backlog: it needs a free slot. But the
backlogs of short tasks are refilled by each plan, so there might never be one. So while a job with such tasks has
less than its share of slots, executors with the missing number of slots get no backlog from jobs of the same or a
lower priority; their slots become free after about 100 ms. No backlog is placed behind a long task, either.

Tasks with limits are not in the queues of jobs; see `limited_tasks`. Those that their limits allow to start share the
slots of their priority and project evenly with all other tasks.
"""

from bisect import bisect_right
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from functools import partial
from heapq import heappop, heappush
from itertools import accumulate, islice
from typing import TypeAlias

from msgspec import Struct
from msgspec.structs import replace

from tiflow.sched.apply.access import missing_secret
from tiflow.sched.apply.dependencies import recomputed_input
from tiflow.sched.apply.tasks import fresh_runs
from tiflow.sched.plan.budget import EVALUATIONS_MAX, PARKED_PER_EVALUATION, STEPS_MAX, Scan, ScanBudget
from tiflow.sched.plan.candidates import (
    Candidates,
    Constraint,
    Demand,
    Depth,
    allowed_depth,
    hold_slots,
    rooms,
    workers_by_kind,
)
from tiflow.sched.plan.limited_tasks import Avoided, LimitedTasks
from tiflow.sched.plan.locality import Holders, Preference, Share, allocate_near, no_holders, preferences
from tiflow.sched.plan.lost_tasks import LostTasks
from tiflow.sched.plan.parking import PlanParking, rotated
from tiflow.sched.plan.shares import fair_shares
from tiflow.sched.state.commands import Place
from tiflow.sched.state.commit import State
from tiflow.sched.state.model import Executor, Group, Job, Retry, group_spec
from tiflow.sched.state.quota import free_slots, why_held_back
from tiflow.sched.state.room import UNLIMITED
from tiflow.sched.state.tables import GroupKey, QueueKey
from tiflow.spec.model import GroupSpec, Millis

PLACES_MAX = 100  #: approximate number of places per plan; planning and applying them takes up to 4 ms each
SOME_JOBS = 100  #: jobs per project without running tasks that a plan considers for backlogs
SOME_JOBS_IN_ALL = 500  #: the same for all projects together
NOTHING_ENDS: Mapping[str, int] = {}


def plan(
    state: State,
    now_ms: Millis,
    targets: Mapping[str, int],
    budget: int = 10_000,
    depth: Depth = lambda uid, group: UNLIMITED,
    scans: ScanBudget | None = None,
    ending: Mapping[str, int] = NOTHING_ENDS,
    keys: Container[str] | None = None,
    holders: Holders = no_holders,
    avoided: Avoided | None = None,
    *,
    with_limits: bool = True,
) -> list[Place]:
    """Return the places of all tasks that can be placed now.

    The plan depends only on the arguments, including the content of `scans`. It costs O(executors + jobs with waiting
    or running tasks that are not parked + places), and stops at PLACES_MAX places. So apply the plan and plan again,
    until a plan is empty.

    Args:
        state: Read-only.
        now_ms: Log time at which the plan will be applied, or earlier; retries that are due later are ignored.
        targets: By executor uid: how many tasks should be placed on it in total, including the backlog. Other
            executors get no tasks.
        budget: Maximum number of tasks, which limits the size of the log entry.
        depth: (job uid, group name) → maximum backlog per slot on an executor that gets a task of this group. It
            must be 0 for groups of slow tasks, or of tasks that were never measured. It is always 0 for members of
            framework jobs.
        scans: Limits the cost of jobs for which nothing can be placed, so that the plan need not check all jobs. Pass
            the same object to each plan, and plan again while `scans.cut` is set. None: unlimited.
        ending: By executor uid: how many of its tasks will have ended when the plan is applied.
        keys: See `missing_secret`.
        holders: Where the data of tasks is.
        avoided: By group or by project: uids of executors that get none of its tasks.
        with_limits: False leaves out the tasks with limits, which are expensive to order without `scans`.
    """
    depth = allowed_depth(state, depth)
    planner = _Planner(state, now_ms, targets, budget, depth, scans, ending, keys, holders, avoided or {})
    if with_limits:
        planner.add_limited_tasks()
    planner.fill_slots()
    planner.fill_backlogs()
    planner.end()
    return planner.places()


def first_places(
    state: State, job: Job, groups: Iterable[Group], targets: Mapping[str, int], holders: Holders = no_holders
) -> tuple[Place, ...]:
    """Return places in free slots for the first tasks of new groups, so that one log entry can add and place them.
    Empty if other tasks wait, because a plan must decide then.

    Args:
        state: The state before the groups are added.
        job: The job of the groups, which may be new, too.
        targets: See `plan`, also for `holders`.
    """
    if state.waiting:
        return ()
    places: list[Place] = []
    free = rooms(state, targets, NOTHING_ENDS)
    candidates = Candidates(free, STEPS_MAX)
    for group in groups:
        demand = Demand(state, job, group, 0, {}, long_running=True)
        if group.held or not group.count or group_spec(job, group).limits or not candidates.fits(demand):
            continue
        runs = _Runs(iter([(0, group.count, 1)]))
        count, found = runs.available(group.count), list[Preference]()
        if attachments := group_spec(job, group).attachments:
            count = min(count, sum(room.slots for room in free))  # tasks that must wait get no preference
            found = preferences(holders, job.spec.project, attachments, [range(count)])
        shares = allocate_near(candidates, demand, count, found) if found else candidates.allocate(demand, count)
        for executor, share in shares:
            places += _places(state, group, executor, runs, share)
    return tuple(places)


class _Planner:
    """Builds one plan."""

    def __init__(
        self,
        state: State,
        now_ms: Millis,
        targets: Mapping[str, int],
        budget: int,
        depth: Callable[[int, str], int],
        scans: ScanBudget | None,
        ending: Mapping[str, int],
        keys: Container[str] | None,
        holders: Holders,
        avoided: Avoided,
    ) -> None:
        self._keys, self._holders, self._avoided = keys, holders, avoided
        self._state = state
        self._now_ms = now_ms
        self._depth = depth
        self._rooms = rooms(state, targets, ending)
        self._scans = scans or ScanBudget(UNLIMITED, UNLIMITED)
        steps = UNLIMITED if scans is None else STEPS_MAX
        self._candidates = Candidates(self._rooms, steps)
        self._parking = PlanParking(self._scans.parking, state, now_ms, keys, self._rooms, steps)
        self._lost = LostTasks(state, now_ms, self._candidates.has_another)
        self._limited = LimitedTasks(
            self._scans.limits, state, now_ms, self._candidates, self._lost, keys, holders, avoided
        )
        self._any_failed_evaluation = False  #: whether an evaluation has led to no placement
        self._left = budget
        self._slots = sum(state.executors[uid].slots for uid in targets if uid in state.executors)
        self._size = _Size()
        self._by_job: dict[int, _JobTasks] = {}  #: by job uid
        self._taken: dict[str, int] = {}  #: by project: number of tasks in this plan

    def places(self) -> list[Place]:
        others = [place for job_tasks in self._by_job.values() for place in job_tasks.places()]
        return self._limited.places + others

    def add_limited_tasks(self) -> None:
        self._scans.limits.update(self._state, self._now_ms)

    def fill_slots(self) -> None:
        slots = sum(room.slots for room in self._rooms)
        queues = self._state.queues
        limited: dict[int, list[str]] = {}  #: names of projects by priority
        for priority, name in self._scans.limits.open:
            limited.setdefault(priority, []).append(name)
        priorities = sorted({*queues, *limited}, reverse=True)
        is_shared = any(len({*queues.get(at, ()), *limited.get(at, ())}) > 1 for at in priorities)
        used = self._used() if is_shared else {}
        cost_max = self._scans.begin(self._state, self._now_ms, self._keys)
        scans = []
        for priority in priorities:
            if slots <= 0:
                break
            by_project: dict[str, _Source] = {}
            for name, queue in queues.get(priority, {}).items():
                scan, count = self._begin_scan((priority, name), queue, slots, cost_max)
                scans.append(scan)
                by_project[name] = _ProjectJobs(self._tasks_of, self._jobs_in(scan), count)
            for name in limited.get(priority, ()):
                turn = _varying_number(self._state, 2)
                by_project[name] = _WithLimited(self._limited, (priority, name), by_project.get(name), turn)
            slots -= self._distribute(by_project, used, slots, backlog=False)
        for scan in scans:
            self._scans.end(scan)

    def end(self) -> None:
        self._parking.end()
        self._scans.end_plan(finished=self._candidates.finished)

    def fill_backlogs(self) -> None:
        """Place backlogs of jobs with running tasks, and of a sample of the others, which mostly have no measured
        tasks yet."""
        if all(room.free <= room.slots for room in self._rooms):
            return  # there is no room beyond free slots
        queues: dict[int, dict[str, list[int]]] = {}
        levels = self._state.queues.values()
        others = [uid for projects in levels for queue in projects.values() for uid in self._sample(queue)]
        waiting = self._state.waiting
        for uid in sorted({*(self._state.of_job.keys() & waiting.keys()), *self._by_job, *others}):
            if any(self._depth(uid, name) for name in waiting.get(uid, ())):
                spec = self._tasks_of(uid).job.spec
                queues.setdefault(spec.priority, {}).setdefault(spec.project, []).append(uid)
        if queues:
            hold_slots(self._state, self._rooms, self._depth)
        for priority in sorted(queues, reverse=True):
            self._reserve(priority)
            room = sum(room.free for room in self._rooms)
            by_project: dict[str, _Source] = {
                name: _ProjectJobs(self._tasks_of, queue, len(queue)) for name, queue in queues[priority].items()
            }
            self._distribute(by_project, {}, room, backlog=True)

    def _begin_scan(self, key: QueueKey, queue: list[int], slots: int, cost_max: int) -> tuple[Scan, int]:
        """Return the scan of a queue, and the number of jobs that share the slots."""
        lists = self._parking.open_lists(key, queue)
        count = sum(map(len, lists.values()))
        # if many parked jobs had turns, the job behind them would be the first in nearly each plan
        sharing = list(lists.values()) if len(queue) - count > EVALUATIONS_MAX else [queue]
        first = self._scans.position(key)
        if first is None:
            first = _first_job(self._state, sharing, slots)
        return Scan(key, self._parking.in_order(lists, first), count, cost_max), max(1, sum(map(len, sharing)))

    def _jobs_in(self, scan: Scan) -> Iterator[int]:
        """Yield the jobs of a queue that may get a slot, until the limit of the scan is reached."""
        while not scan.exhausted and (uid := next(scan.uids, None)) is not None:
            scan.seen += 1
            tested = self._candidates.tested + self._parking.tested
            cost, is_parked = 1, self._any_failed_evaluation and self._parking.park(scan.key, uid)
            if not is_parked:
                yield uid
                if self._tasks_of(uid).allocated:
                    continue
                cost, is_parked = (
                    PARKED_PER_EVALUATION,
                    not self._any_failed_evaluation and self._parking.park(scan.key, uid),
                )
                self._any_failed_evaluation = True
            scan.parked += is_parked
            scan.add_cost(cost, self._candidates.tested + self._parking.tested - tested)

    def _distribute(
        self, by_project: "dict[str, _Source]", used: dict[str, float], count: int, *, backlog: bool
    ) -> int:
        """Distribute `count` tasks over projects, and return the number of placed tasks. If a project cannot use its
        share, the others get the rest."""
        placed = 0
        while by_project and (left := min(self._left, count - placed)) > 0 and not self._size.full:
            names = self._rotate_projects(sorted(by_project)) if len(by_project) > 1 else list(by_project)
            weights = [self._state.project(name).weight for name in names]
            shares = fair_shares([used.get(name, 0) for name in names], weights, left)
            for name, share in zip(names, shares, strict=True):
                quota = min(share, self._quota(name))
                got = by_project[name].place(self._candidates, quota, self._size, backlog=backlog) if quota else 0
                self._taken[name] = self._taken.get(name, 0) + got
                used[name] = used.get(name, 0) + got
                self._left -= got
                placed += got
                if got < share:
                    del by_project[name]
        return placed

    def _rotate_projects(self, names: list[str]) -> list[str]:
        """Rotate the names so that each project is first as often as its weight requires. This matters if there are
        fewer slots than projects. See `_job_order` for the choice."""
        weights = list(accumulate(self._state.project(name).weight for name in names))
        first = bisect_right(weights, _varying_number(self._state, weights[-1]))
        return names[first:] + names[:first]

    def _quota(self, project: str) -> int:
        return max(0, free_slots(self._state, project) - self._taken.get(project, 0))

    def _sample(self, queue: list[int]) -> Sequence[int]:
        queues = sum(map(len, self._state.queues.values()))
        count = max(1, min(SOME_JOBS, SOME_JOBS_IN_ALL // queues))
        if len(queue) <= count:
            return queue
        uids = islice(rotated(queue, _first_job(self._state, [queue], count)), count)
        return [uid for uid in uids if not self._scans.parking.fits_nowhere(uid)]

    def _tasks_of(self, uid: int) -> "_JobTasks":
        job_tasks = self._by_job.get(uid)
        if job_tasks is None:
            job = self._state.job_of(uid)
            assert job is not None, f"job {uid} is queued"
            job_tasks = self._by_job[uid] = _JobTasks(
                self._state,
                job,
                self._now_ms,
                self._depth,
                self._lost,
                self._size,
                self._keys,
                self._holders,
                self._avoided,
            )
        return job_tasks

    def _used(self) -> dict[str, float]:
        """Return the approximate number of used slots by project. Tasks of a group with a backlog share slots."""
        state = self._state
        used: dict[str, float] = {name: usage.running for name, usage in state.usage.items()}
        # among many jobs, the backlogs of those without further tasks do not matter: they end within moments
        many = len(state.of_job) > SOME_JOBS_IN_ALL
        for uid in sorted(state.of_job.keys() & state.waiting.keys()) if many else state.of_job:
            job = state.jobs[state.job_ids[uid]]
            for group in state.groups_of(job):
                if active := group.running - group.blocked:
                    used[job.spec.project] -= active - active / (1 + self._depth(uid, group.name))
        return used

    def _reserve(self, priority: int) -> None:
        """Exclude executors from the backlog, for jobs of at least this priority that have too few slots."""
        demands: dict[Constraint, tuple[Demand, int]] = {}
        levels = [projects for at, projects in self._state.queues.items() if at >= priority]
        queues = [queue for projects in levels for name, queue in projects.items() if self._quota(name) > 0]
        jobs = sum(len(queue) for queue in queues)
        for queue in queues:
            for uid in self._sample(queue):
                job_tasks = self._tasks_of(uid)
                lacks = max(1, self._slots // jobs) - job_tasks.running
                for demand, waiting in job_tasks.slot_demands() if lacks > 0 else ():
                    known = demands.get(demand.constraint, (demand, 0))[1]
                    demands[demand.constraint] = (demand, known + min(lacks, waiting))
        for at, name in list(self._scans.limits.open):
            if at >= priority and self._quota(name) > 0:
                for demand, count in self._limited.slot_demands((at, name), max(1, self._slots // 2)):
                    known = demands.get(demand.constraint, (demand, 0))[1]
                    demands[demand.constraint] = (demand, known + count)
        for demand, count in demands.values():
            self._candidates.reserve(demand, count)


# ---- waiting tasks


class _Size(Struct):
    """The size of a plan."""

    pieces: int = 0  #: approximate number of places

    @property
    def full(self) -> bool:
        return self.pieces >= PLACES_MAX


class _GroupTasks:
    """The waiting tasks of a group, and how many of them each executor gets."""

    def __init__(
        self,
        spec: GroupSpec,
        group: Group,
        demand: Demand,
        runs: "Iterator[_Run]",
        depth: int,
        size: _Size,
        preferences_of: Callable[[Iterable[range]], list[Preference]] | None,
    ) -> None:
        self._preferences_of = preferences_of  #: None: the tasks have no data
        self.near: tuple[Share, ...] = ()  #: the shares of the first tasks, in their order; `shares` has the others
        self.group = group
        self.spec = spec
        self._size = size
        self.depth = depth
        self.runs = _Runs(runs)
        self.shares: dict[str, tuple[Executor, int]] = {}  #: by executor uid: number of tasks
        self.allocated = 0
        self.demand = demand

    def place(self, candidates: Candidates, quota: int, *, backlog: bool) -> int:
        """Allocate room for up to `quota` more tasks. Return their number."""
        if quota <= 0 or (backlog and not self.depth):
            return 0
        if backlog and self.demand.constraint.depth != self.depth:
            self.demand.constraint = replace(self.demand.constraint, depth=self.depth)
        if not candidates.fits(self.demand):
            return 0
        before, pieces = self.allocated, len(self.shares) + self.runs.read
        available = self.runs.available(before + quota) - before
        if (
            self._preferences_of
            and not backlog
            and not self.shares
            and available > 0
            and (found := self._preferences_of(self.runs.peek(before, available)))
        ):
            near = allocate_near(candidates, self.demand, available, found)
            self.near += tuple(near)
            self.allocated += sum(share for _, share in near)
            self._size.pieces += len(near)
            available = 0
        for executor, share in candidates.allocate(self.demand, available) if available > 0 else ():
            _, known = self.shares.get(executor.uid, (executor, 0))
            self.shares[executor.uid] = (executor, known + share)
            self.allocated += share
        self._size.pieces += len(self.shares) + self.runs.read - pieces
        return self.allocated - before


class _JobTasks:
    """The waiting tasks of a job, in the order in which they are placed."""

    def __init__(
        self,
        state: State,
        job: Job,
        now_ms: Millis,
        depth: Callable[[int, str], int],
        lost: LostTasks,
        size: _Size,
        keys: Container[str] | None,
        holders: Holders,
        avoided: Avoided,
    ) -> None:
        self.job = job
        self._state = state
        self._groups: list[_GroupTasks] = []
        workers = workers_by_kind(state, job)
        for group in sorted((state.groups[job.uid, name] for name in state.waiting[job.uid]), key=_position):
            if missing_secret(state, job, group, keys) or why_held_back(state, job):
                continue
            spec, group_depth = group_spec(job, group), depth(group.uid, group.name)
            if spec.files is not None and recomputed_input(job, group, state.groups):
                continue
            demand = Demand(state, job, group, 0, workers, long_running=not group_depth)
            if avoided and (uids := avoided.get((job.uid, group.name), ()) + avoided.get(job.spec.project, ())):
                demand.tracks_tasks, demand.avoided = True, uids
            near = partial(preferences, holders, job.spec.project, spec.attachments) if spec.attachments else None
            for lost_demand, retries in lost.of(group, demand) if (job.uid, group.name) in state.lost else ():
                self._groups.append(_GroupTasks(spec, group, lost_demand, _merged(retries), group_depth, size, near))
            self._groups.append(
                _GroupTasks(spec, group, demand, _waiting_runs(state, group, now_ms), group_depth, size, near)
            )
        self._running = sum(group.running - group.blocked for group in state.groups_of(job))
        self.depth = max((tasks.depth for tasks in self._groups), default=0)

    @property
    def running(self) -> int:
        return self._running + self.allocated

    @property
    def allocated(self) -> int:
        return sum(tasks.allocated for tasks in self._groups)

    def place(self, candidates: Candidates, quota: int, *, backlog: bool) -> int:
        """Allocate room for up to `quota` tasks. Return their number; if it is lower, no more can be placed."""
        placed = 0
        for tasks in self._groups:
            if placed == quota:
                break
            placed += tasks.place(candidates, quota - placed, backlog=backlog)
        return placed

    def slot_demands(self) -> Iterator[tuple[Demand, int]]:
        """Yield the demands of groups that cannot use a backlog, and how many of their tasks wait for a slot."""
        for tasks in self._groups:
            if not tasks.depth and (left := tasks.runs.available(tasks.allocated + 1) - tasks.allocated):
                yield tasks.demand, max(left, tasks.group.fresh - tasks.allocated)

    def places(self) -> Iterator[Place]:
        for tasks in self._groups:
            for executor, share in (*tasks.near, *tasks.shares.values()):
                yield from _places(self._state, tasks.group, executor, tasks.runs, share)


def _places(state: State, group: Group, executor: Executor, runs: "_Runs", count: int) -> Iterator[Place]:
    while count:
        start, stop, attempt = runs.take(min(count, state.bounds.placement_tasks_max))
        yield Place(group.uid, group.name, start, stop, attempt, executor.uid, executor.incarnation)
        count -= stop - start


class _Runs:
    """Ranges of waiting tasks, which are read when they are needed."""

    def __init__(self, source: "Iterator[_Run]") -> None:
        self._source = source
        self._read: list[_Run] = []  #: in reverse order
        self._count = 0
        self.read = 0  #: number of ranges that were read

    def available(self, wanted: int) -> int:
        """Return the number of available tasks, at most `wanted`. Reads at most PLACES_MAX more ranges."""
        if self._count < wanted:
            more = []
            for run in islice(self._source, PLACES_MAX):
                more.append(run)
                self._count += run[1] - run[0]
                if self._count >= wanted:
                    break
            self._read = more[::-1] + self._read
            self.read += len(more)
        return min(self._count, wanted)

    def peek(self, skip: int, count: int) -> Iterator[range]:
        """Yield the ranges of `count` available tasks after the first `skip`."""
        for start, stop, _ in reversed(self._read):
            tasks = range(start, stop)[skip : skip + count]
            skip, count = max(0, skip - (stop - start)), count - len(tasks)
            yield tasks

    def take(self, count: int) -> "_Run":
        """Remove and return the next range, or its first `count` tasks."""
        start, stop, attempt = self._read.pop()
        if stop - start > count:
            self._read.append((start + count, stop, attempt))
            stop = start + count
        self._count -= stop - start
        return start, stop, attempt


_Run: TypeAlias = tuple[int, int, int]  #: start, stop, attempt


def _waiting_runs(state: State, group: Group, now_ms: Millis) -> Iterator[_Run]:
    """Yield the due retries, except those in `LostTasks`, and then the tasks that were never placed."""
    yield from _merged(retry for retry in _due(state, (group.uid, group.name), now_ms) if not retry.apart(now_ms))
    if group.fresh:
        for start, stop in fresh_runs(state, group):
            yield start, stop, 1


def _merged(retries: Iterable[Retry]) -> Iterator[_Run]:
    """Yield the ranges of retries, and merge adjacent ones with the same history."""
    pending: Retry | None = None
    stop = 0
    for retry in retries:
        if pending is not None:
            if stop == retry.index and _same_history(pending, retry):
                stop = retry.stop
                continue
            yield pending.index, stop, pending.attempt
        pending, stop = retry, retry.stop
    if pending is not None:
        yield pending.index, stop, pending.attempt


def _due(state: State, key: GroupKey, now_ms: Millis) -> Iterator[Retry]:
    """Yield the due retries of a group in order of their time, without changing its heap."""
    heap, rows = state.due.get(key), state.retries.get(key)
    if not heap or not rows:
        return
    frontier = [(heap[0], 0)]
    seen: set[int] = set()  # never iterated
    while frontier:
        (due_at_ms, index), i = heappop(frontier)
        if due_at_ms > now_ms:
            return
        for child in (2 * i + 1, 2 * i + 2):
            if child < len(heap):
                heappush(frontier, (heap[child], child))
        row = rows.get(index)
        if row is not None and row.due_at_ms == due_at_ms and index not in seen:
            seen.add(index)
            yield row


def _same_history(one: Retry, other: Retry) -> bool:
    return (one.attempt, one.failures, one.lost_on) == (other.attempt, other.failures, other.lost_on)


def _position(group: Group) -> int:
    return group.position


# ---- shares


def _first_job(state: State, lists: list[list[int]], budget: int) -> int:
    """Return the uid from which on the jobs of these lists are served, in the order of submission.

    It is 0, unless there are too many jobs for this plan. Then each plan starts at another job, because otherwise the
    first jobs would take every slot that becomes free. Multiples of the golden ratio are distributed evenly, whatever
    the difference between the numbers of two plans.
    """
    ends = list(accumulate(map(len, lists)))
    if ends[-1] <= min(budget, PLACES_MAX):
        return 0
    position = _varying_number(state, ends[-1])
    at = bisect_right(ends, position)
    return lists[at][position - ends[at]]


def _varying_number(state: State, count: int) -> int:
    """Return a number below `count` that changes with each plan."""
    return (state.next_placement * 2_654_435_761 % 2**32) * count >> 32


class _ProjectJobs:
    """The jobs of a project, which get equal shares."""

    def __init__(self, tasks_of: "Callable[[int], _JobTasks]", uids: Iterable[int], count: int) -> None:
        """`count`: maximum number of jobs."""
        self._tasks_of = tasks_of
        self._count = count
        self._fresh = iter(uids)  #: jobs that had no turn yet
        self._active: list[_JobTasks] = []  #: jobs that may have more tasks

    def place(self, candidates: Candidates, quota: int, size: _Size, *, backlog: bool) -> int:
        """Allocate room for up to `quota` tasks. Return their number; if it is lower, no more can be placed, or the
        plan is full."""
        left = quota
        share = max(1, left // self._count)
        while left > 0 and not size.full and (uid := next(self._fresh, None)) is not None:
            left -= self._take(self._tasks_of(uid), candidates, min(share, left), self._active, backlog=backlog)
        while self._active and left > 0 and not size.full:
            share = max(1, left // len(self._active))
            active, self._active = self._active, []
            for at, job_tasks in enumerate(active):
                if left <= 0 or size.full:
                    self._active += active[at:]
                    break
                left -= self._take(job_tasks, candidates, min(share, left), self._active, backlog=backlog)
        return quota - left

    @staticmethod
    def _take(
        job_tasks: "_JobTasks", candidates: Candidates, quota: int, active: "list[_JobTasks]", *, backlog: bool
    ) -> int:
        placed = job_tasks.place(candidates, quota, backlog=backlog)
        if placed == quota:
            active.append(job_tasks)
        return placed


class _WithLimited:
    """The tasks with limits of a priority and a project, and its other jobs. Each of the two gets half of the slots,
    and what the other one leaves. `turn` is 1 if the tasks with limits get an odd slot, and otherwise 0."""

    def __init__(self, limited: LimitedTasks, queue: QueueKey, others: "_Source | None", turn: int) -> None:
        self._limited = limited
        self._queue = queue
        self._others = others
        self._turn = turn

    def place(self, candidates: Candidates, quota: int, size: _Size, *, backlog: bool) -> int:
        """See `_ProjectJobs.place`."""
        placed = 0
        if self._others is not None:
            placed += self._place_limited((quota + self._turn) // 2, size)
            placed += self._others.place(candidates, quota - placed, size, backlog=backlog)
        return placed + self._place_limited(quota - placed, size)

    def _place_limited(self, quota: int, size: _Size) -> int:
        before = len(self._limited.places)
        placed = self._limited.place(self._queue, quota, PLACES_MAX - size.pieces)
        size.pieces += len(self._limited.places) - before
        return placed


_Source: TypeAlias = _ProjectJobs | _WithLimited
