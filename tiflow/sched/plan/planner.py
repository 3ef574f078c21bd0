"""The planner, which decides on which executor each task runs.

The plan is policy and is not in the log: only its result, `PlaceTasks`, is replicated, and `apply` checks each part
of it again. So the policy can change with a release, or differ between masters.

The plan first fills all slots, then the backlogs, in the same order: jobs with higher priority first. At the same
priority, projects get slots according to their weights, including the slots that they already use; the jobs of a
project share evenly, so that a job with a million tasks does not delay a job with one. Within a job, the groups are
placed in order, and retries before new tasks. Each range of tasks is distributed evenly over the suitable executors,
starting with the one with the most free slots; tasks with large data prefer its holders, see `locality`.

A task that may run long (it is slow, or was never measured) is not placed in a backlog, so it needs a free slot. But
each plan refills the backlogs of short tasks, so a slot might never become free. To prevent this, while a job with
long tasks has less than its share of slots, the planner picks enough executors to cover the missing slots, and stops
refilling their backlogs with jobs of the same or a lower priority. Their slots become free after about 100 ms. No
backlog is placed behind a long task, either. Short tasks are protected in the same way from jobs of a lower priority,
whose backlogs may be too deep for them.

Tasks with limits are not in the job queues; see `limited_tasks`. When their limits allow them to start, they share
the slots of their priority and project evenly with all other tasks.

Before all of this, async calls join the shared processes that have room, which needs no slot; see `shared_workers`.

Small tasks would take all room as it becomes free, so large tasks and gangs get `reservations`. Before each priority
is planned, the room that it must leave free is deducted. `backfill` lends out reserved room that stays unused.
"""

from bisect import bisect_right
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from functools import cache, cached_property, partial
from itertools import accumulate, chain, islice
from math import ceil
from typing import TypeAlias

from msgspec import Struct
from msgspec.structs import replace

from tiflow.sched.plan.budget import EVALUATIONS_MAX, PARKED_PER_EVALUATION, STEPS_MAX, Scan, ScanBudget
from tiflow.sched.plan.candidates import (
    Candidates,
    Constraint,
    Demand,
    Depth,
    allowed_depth,
    hold_slots,
    rooms,
)
from tiflow.sched.plan.limited_tasks import Avoided, LimitedTasks, is_held_up
from tiflow.sched.plan.locality import Holders, Preference, Share, allocate_near, no_holders, preferences
from tiflow.sched.plan.lost_tasks import LostTasks
from tiflow.sched.plan.parking import PlanParking, rotated
from tiflow.sched.plan.reservations import NO_RESERVATIONS, Reservation, Reservations
from tiflow.sched.plan.runs import PLACES_MAX, Run, Runs, gang_runs, merged, places_of, waiting_runs
from tiflow.sched.plan.shared_workers import PlannedWorkers, SlotRequest, WorkerShare
from tiflow.sched.plan.shares import fair_shares
from tiflow.sched.state.commands import Place
from tiflow.sched.state.commit import State
from tiflow.sched.state.model import Executor, Group, Job, group_spec
from tiflow.sched.state.quota import free_slots
from tiflow.sched.state.room import UNLIMITED, Room
from tiflow.sched.state.shared_workers import sharing_key
from tiflow.sched.state.tables import GroupKey, QueueKey
from tiflow.spec.model import GroupSpec, Millis

SOME_JOBS = 100  #: jobs per project without running tasks that a plan considers for backlogs
SOME_JOBS_IN_ALL = 500  #: the same for all projects together
DISTINCT_SCAN_MAX = 2_000  #: jobs per queue that a plan scans to find the jobs that shared processes keep waiting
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
    reservations: Reservations = NO_RESERVATIONS,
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
            must be 0 for groups of slow tasks, or of tasks that were never measured.
        scans: Limits the cost of jobs for which nothing can be placed, so that the plan need not check all jobs. Pass
            the same object to each plan, and plan again while `scans.cut` is set. None: unlimited.
        ending: By executor uid: how many of its tasks will have ended when the plan is applied.
        keys: See `missing_secret`.
        holders: Where the data of tasks is.
        avoided: By group or by project: uids of executors that get none of its tasks.
        with_limits: False leaves out the tasks with limits, which are expensive to order without `scans`.
        reservations: The room that is kept free for large tasks and gangs.
    """
    depth = cache(allowed_depth(state, depth))
    planner = _Planner(state, now_ms, targets, budget, depth, scans, ending, keys, holders, avoided or {})
    planner.respect(reservations)
    if with_limits:
        planner.add_limited_tasks()
    planner.fill_workers()
    planner.fill_slots()
    planner.fill_backlogs()
    planner.end()
    return planner.places()


def backfill(
    state: State,
    now_ms: Millis,
    targets: Mapping[str, int],
    reservations: Reservations,
    keys: Container[str] | None = None,
    avoided: Avoided | None = None,
) -> list[Place]:
    """Return places in reserved room for tasks that do not delay its owners. Call this only if `plan` has placed
    nothing, so that the owners come first. See `plan` for the arguments."""
    deadlines = reservations.lendable()
    targets = {uid: target for uid, target in targets.items() if uid in deadlines}
    fillers = [key for key in reservations.fillers if key[1] in state.waiting.get(key[0], ())]
    if not (targets and fillers):
        return []
    avoided = dict(avoided or {})
    for key in fillers:
        spec = state.spec_of(state.groups[key])
        if not spec.preemptible:
            end_ms = now_ms + spec.timeout_ms + spec.grace_ms
            too_late = tuple(uid for uid in targets if not end_ms <= deadlines[uid] < UNLIMITED)
            avoided[key] = avoided.get(key, ()) + too_late
    planner = _Planner(
        state, now_ms, targets, PLACES_MAX, lambda uid, group: 0, None, NOTHING_ENDS, keys, no_holders, avoided
    )
    for reservation in reservations.held:
        planner.hold_quota(reservation)
    for key in fillers:
        planner.place_group(key, PLACES_MAX)
    return planner.places()


def first_places(
    state: State,
    job: Job,
    groups: Iterable[Group],
    targets: Mapping[str, int],
    holders: Holders = no_holders,
    depth: Depth = lambda uid, group: 0,
    own_depth: int = 0,
) -> tuple[Place, ...]:
    """Return places for the first tasks of new groups, so that one log entry can both add and place them. The result
    is empty if other tasks are waiting, because a full plan must then decide.

    Args:
        state: The state before the groups are added.
        job: The job of the groups, which may be new, too.
        targets: See `plan`, also for `holders` and `depth`.
        own_depth: Maximum backlog per slot for the new groups. With 0, their tasks only get free slots.
    """
    if state.waiting:
        return ()
    places: list[Place] = []
    free = rooms(state, targets, NOTHING_ENDS)
    if own_depth:
        hold_slots(state, free, allowed_depth(state, depth))
    candidates = Candidates(free, STEPS_MAX)
    for group in groups:
        demand = Demand(state, job, group, own_depth, long_running=not own_depth)
        if not group.count or group_spec(job, group).limits or not candidates.fits(demand):
            continue
        if group_spec(job, group).calls_per_worker > 1:
            continue  # a plan chooses their processes
        if group_spec(job, group).gang:
            continue
        runs = Runs(iter([(group.cursor, group.count, 1)]))
        count, found = runs.available(group.count), list[Preference]()
        if attachments := group_spec(job, group).attachments:
            starting = min(count, sum(room.slots for room in free))  # tasks that must wait get no preference
            found = preferences(
                holders, job.spec.project, attachments, [range(group.cursor, group.cursor + starting)]
            )
        if found or demand.policy.spread_over:  # these rules would prefer a backlog to a free slot elsewhere
            demand.constraint = replace(demand.constraint, depth=0)
        shares = allocate_near(candidates, demand, count, found) if found else candidates.allocate(demand, count)
        for executor, share in shares:
            places += places_of(state, group, executor, runs, share)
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
        self._workers = PlannedWorkers(state, self._rooms, now_ms)
        self._limited = LimitedTasks(
            self._scans.limits, state, now_ms, self._candidates, self._lost, keys, holders, avoided, self._workers
        )
        self._any_failed_evaluation = False  #: whether an evaluation has led to no placement
        self._left = budget
        self._slots = sum(state.executors[uid].slots for uid in targets if uid in state.executors)
        self._size = _Size()
        self._by_job: dict[int, _JobTasks] = {}  #: by job uid
        self._taken: dict[str, int] = {}  #: by project: number of tasks in this plan
        self._reserved: list[Reservation] = []  #: the reservations that were not deducted yet, the most urgent last

    def respect(self, reservations: Reservations) -> None:
        self._reserved = list(reversed(reservations.held))
        if reservations.closed_workers:
            self._workers.close(reservations.closed_workers)

    def _deduct_reservations(self, priority: int) -> None:
        """Deduct the reserved room that jobs of this priority must leave free. The owners of that room are placed
        first if possible."""
        while self._reserved and self._reserved[-1].binds(priority):
            reservation = self._reserved.pop()
            if reservation.shape.priority == priority:
                self._serve(reservation)
            self.hold_quota(reservation)
            for uid, share in reservation.shares.items():
                if room := self._room_of.get(uid):
                    room.reserve(share.tasks, reservation.shape.needs)

    def _serve(self, reservation: Reservation) -> None:
        shape = reservation.shape
        left = shape.gang or sum(share.tasks for share in reservation.shares.values())
        for key in reservation.groups:
            if left > 0:
                left -= self.place_group(key, left)
        if (shape.priority, shape.project) in self._scans.limits.open:
            quota = min(left, self._quota(shape.project))
            placed = self._limited.place_only((shape.priority, shape.project), reservation.groups, quota, PLACES_MAX)
            self._count(shape.project, placed)

    def hold_quota(self, reservation: Reservation) -> None:
        """Keep the slots that a gang needs free in the quota of its project, too."""
        shape = reservation.shape
        if shape.gang:
            self._taken[shape.project] = self._taken.get(shape.project, 0) + shape.gang

    def place_group(self, key: GroupKey, most: int) -> int:
        """Place up to `most` tasks of a group in free slots, ahead of its turn. Return the number of these slots."""
        uid, name = key
        if name not in self._state.waiting.get(uid, ()) or self._size.full:
            return 0
        job_tasks = self._tasks_of(uid)
        project = job_tasks.job.spec.project
        quota = min(most, self._left, self._quota(project))
        placed = job_tasks.place(self._candidates, quota, backlog=False, only=name)
        self._count(project, placed)
        return placed

    def _count(self, project: str, placed: int) -> None:
        self._taken[project] = self._taken.get(project, 0) + placed
        self._left -= placed

    @cached_property
    def _room_of(self) -> dict[str, Room]:
        return {room.executor.uid: room for room in self._rooms}

    def places(self) -> list[Place]:
        others = [place for job_tasks in self._by_job.values() for place in job_tasks.places()]
        return self._limited.places + others

    def add_limited_tasks(self) -> None:
        self._scans.limits.update(self._state, self._now_ms)

    def fill_workers(self) -> None:
        """Let waiting calls join the shared processes that run already."""
        joiners = self._state.joiners
        if not self._state.workers:
            return
        limited = sorted(self._scans.limits.open, reverse=True)
        if not (limited or any(self._workers.slots(key) for _, key in joiners)):
            return
        self._workers.end_turns(self._slot_requests(limited))
        for queue in limited:
            self._limited.join(queue, PLACES_MAX)
        for priority, key in sorted(joiners, reverse=True):
            if self._workers.slots(key):
                self._join(key, joiners[priority, key])

    def _join(self, key: str, groups: dict[GroupKey, None]) -> None:
        """Give even shares of the room in the processes to the oldest groups. The newest groups also get a turn,
        because the oldest ones may all wait for something else."""
        size = self._state.spec_of(self._state.groups[next(iter(groups))]).calls_per_worker
        uids = list(dict.fromkeys(uid for uid, _ in islice(groups, SOME_JOBS)))
        if len(groups) <= SOME_JOBS:
            first = _varying_number(self._state, len(uids))
            uids = uids[first:] + uids[:first]
        else:
            uids += [uid for uid, _ in islice(reversed(groups), SOME_JOBS)]
        for share in (max(1, self._workers.room(key, size) // len(uids)), UNLIMITED):
            for uid in uids:
                if self._size.full or not self._workers.room(key, size):
                    return
                self._tasks_of(uid).join(key, share)

    def _slot_requests(self, limited: list[QueueKey]) -> Iterator[SlotRequest]:
        """Yield a sample of the work that could start now, the highest priority first."""
        queues = [(priority, project) for priority, projects in self._state.queues.items() for project in projects]
        for priority, project in sorted({*queues, *limited}, reverse=True):
            for key, size, demand in self._ready_groups(priority, project):
                has_free_slot = self._quota(project) and self._candidates.free_for(demand, 1)
                suitable = frozenset[str]()
                if not (has_free_slot or self._workers.room(key, size)):
                    suitable = self._candidates.suitable(demand.constraint.selectors, demand.constraint.needs)
                yield SlotRequest(priority, key, suitable)

    def _ready_groups(self, priority: int, project: str) -> Iterator[tuple[str, int, Demand]]:
        """Yield the sharing key, the calls per process and the demand of some groups whose tasks are ready."""
        queue = self._state.queues.get(priority, {}).get(project, [])
        for uid in self._distinct_jobs(queue)[:SOME_JOBS]:
            for tasks in self._tasks_of(uid).ready_groups():
                yield tasks.key, tasks.spec.calls_per_worker, tasks.demand
        for job, group, demand, _ in self._limited.first_tasks((priority, project)):
            spec, key = group_spec(job, group), ""
            if spec.calls_per_worker > 1 and not demand.is_alone:
                key = sharing_key(job, spec)
            yield key, spec.calls_per_worker, demand

    def _distinct_jobs(self, queue: list[int]) -> list[int]:
        """Return the first jobs of a queue. Of the jobs whose calls share processes, only the oldest is included."""
        uids = []
        seen: set[str] = set()
        for uid in islice(queue, DISTINCT_SCAN_MAX):
            keys = self._sharing_keys(uid)
            if "" in keys or not keys <= seen:
                uids.append(uid)
                seen |= keys
        return uids

    def _sharing_keys(self, uid: int) -> set[str]:
        """Return the sharing keys of the waiting tasks of a job. "" stands for tasks that need their own slots."""
        state, keys = self._state, set()
        for name in state.waiting[uid]:
            if (uid, name) in state.joiner_keys and (uid, name) not in state.lost:
                keys.add(state.joiner_keys[uid, name][1])
            else:
                keys.add("")
        return keys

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
            if self._reserved:
                self._deduct_reservations(priority)
                slots = sum(room.slots for room in self._rooms)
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
        """Fill the backlogs for jobs with running tasks, and for a sample of the other jobs, most of which have no
        measured tasks yet."""
        if all(room.free <= room.slots for room in self._rooms):
            return  # there is no room beyond free slots
        queues: dict[int, dict[str, list[int]]] = {}
        levels = self._state.queues.values()
        others = [uid for projects in levels for queue in projects.values() for uid in self._sample(queue)]
        waiting = self._state.waiting
        for uid in sorted({*(self._state.of_job.keys() & waiting.keys()), *self._by_job, *others}):
            if any(self._depth(uid, name) for name in waiting.get(uid, ())):
                spec = self._state.jobs[self._state.job_ids[uid]].spec
                queues.setdefault(spec.priority, {}).setdefault(spec.project, []).append(uid)
        if queues:
            hold_slots(self._state, self._rooms, self._depth)
        for priority in sorted(queues, reverse=True):
            self._deduct_reservations(priority)
            self._stop_backlogs(priority)
            room = sum(room.free for room in self._rooms)
            by_project: dict[str, _Source] = {
                name: _ProjectJobs(self._tasks_of, filter(self._has_backlog_room, queue), len(queue))
                for name, queue in queues[priority].items()
            }
            self._distribute(by_project, {}, room, backlog=True)

    def _has_backlog_room(self, uid: int) -> bool:
        """Whether any executor may have room for a job. This is much cheaper than listing the tasks of the job."""
        depth = max(self._depth(uid, name) for name in self._state.waiting[uid])
        return self._candidates.has_room(depth)

    def _begin_scan(self, key: QueueKey, queue: list[int], slots: int, cost_max: int) -> tuple[Scan, int]:
        """Return the scan of a queue, and the number of jobs that share the slots."""
        lists = self._parking.open_lists(key, queue)
        count = sum(map(len, lists.values()))
        # if parked jobs took turns too, the job behind a long run of them would come first in nearly every plan
        sharing = list(lists.values()) if len(queue) - count > EVALUATIONS_MAX else [queue]
        first = self._scans.position(key)
        if first is None:
            first = _first_job(self._state, sharing, slots)
            if first and "" not in self._sharing_keys(first):
                # a thousand calls that would share one process must not have a thousand chances to get its slot
                distinct = self._distinct_jobs(queue)
                first = distinct[_varying_number(self._state, len(distinct))]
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
        while by_project:
            left = min(self._left, count - placed)
            if left <= 0 or self._size.full:
                break
            names = self._rotate_projects(sorted(by_project)) if len(by_project) > 1 else list(by_project)
            weights = [self._state.project(name).weight for name in names]
            shares = fair_shares([used.get(name, 0) for name in names], weights, left)
            for name, share in zip(names, shares, strict=True):
                quota = min(share, self._quota(name))
                got = by_project[name].place(self._candidates, quota, self._size, backlog=backlog) if quota else 0
                self._count(name, got)
                used[name] = used.get(name, 0) + got
                placed += got
                if got < share:
                    del by_project[name]
        return placed

    def _rotate_projects(self, names: list[str]) -> list[str]:
        """Rotate the names so that each project is first as often as its weight requires. This matters if there are
        fewer slots than projects. See `_first_job` for the choice."""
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
                self._workers,
                self._quota,
            )
        return job_tasks

    def _used(self) -> dict[str, float]:
        """Return the approximate number of used slots by project. Tasks of a group with a backlog share slots."""
        state = self._state
        used: dict[str, float] = {name: usage.slots for name, usage in state.usage.items()}
        # with many jobs, ignore the backlogs of jobs that have no waiting tasks, because they end within moments
        uids: Iterable[int] = state.of_job
        if len(state.of_job) > SOME_JOBS_IN_ALL:
            uids = sorted(state.of_job.keys() & state.waiting.keys())
        for uid in uids:
            job = state.jobs[state.job_ids[uid]]
            for group in state.groups_of(job):
                if active := group.running - group.blocked:
                    used[job.spec.project] -= active - active / (1 + self._depth(uid, group.name))
        return used

    def _stop_backlogs(self, priority: int) -> None:
        """Stop refilling the backlogs of some executors, to free slots for jobs of at least this priority that have
        too few."""
        demands: dict[Constraint, tuple[Demand, int]] = {}
        levels = [projects for at, projects in self._state.queues.items() if at >= priority]
        queues = [queue for projects in levels for name, queue in projects.items() if self._quota(name) > 0]
        jobs = sum(len(queue) for queue in queues)
        for queue in queues:
            for uid in self._sample(queue):
                is_higher = self._state.jobs[self._state.job_ids[uid]].spec.priority > priority
                if not is_higher and all(self._depth(uid, name) for name in self._state.waiting[uid]):
                    continue
                job_tasks = self._tasks_of(uid)
                lacks = max(1, self._slots // jobs) - job_tasks.running
                if lacks <= 0:
                    continue
                for demand, waiting in job_tasks.slot_demands(with_short=is_higher):
                    known = demands.get(demand.constraint, (demand, 0))[1]
                    demands[demand.constraint] = (demand, known + min(lacks, waiting))
        warm: set[str] = set()
        for at, name in list(self._scans.limits.open):
            if at >= priority and self._quota(name) > 0:
                warm.update(self._limited.warm_executors((at, name)))
                for demand, count in self._limited.slot_demands((at, name), max(1, self._slots // 2)):
                    known = demands.get(demand.constraint, (demand, 0))[1]
                    demands[demand.constraint] = (demand, known + count)
        for demand, count in demands.values():
            self._candidates.stop_backlogs(demand, count, warm)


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
        runs: Iterator[Run],
        depth: int,
        size: _Size,
        preferences_of: Callable[[Iterable[range]], list[Preference]] | None,
    ) -> None:
        self._preferences_of = preferences_of  #: None: the tasks have no data
        #: the shares of the first tasks, in task order; `shares` holds the remaining tasks
        self.near: tuple[Share, ...] = ()
        self.group = group
        self.spec = spec
        self._size = size
        self.depth = depth
        self.runs = Runs(runs)
        self.shares: dict[str, tuple[Executor, int]] = {}  #: by executor uid: number of tasks
        self.allocated = 0
        self.demand = demand
        self.key = ""  #: the sharing key, if the tasks are `_SharedCalls`

    def placeable(self, most: int) -> int:
        """Return how many more tasks could be placed if the executors had room, at most `most`."""
        if most <= 0:
            return 0
        return self.runs.available(self.allocated + most) - self.allocated

    def places(self, state: State) -> Iterator[Place]:
        for executor, share in (*self.near, *self.shares.values()):
            yield from places_of(state, self.group, executor, self.runs, share)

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
        if available > 0:
            for executor, share in candidates.allocate(self.demand, available):
                _, known = self.shares.get(executor.uid, (executor, 0))
                self.shares[executor.uid] = (executor, known + share)
                self.allocated += share
        self._size.pieces += len(self.shares) + self.runs.read - pieces
        return self.allocated - before


class _SharedCalls(_GroupTasks):
    """The waiting tasks of a group with `calls_per_worker`. Their quotas count slots, not calls."""

    def __init__(
        self,
        spec: GroupSpec,
        group: Group,
        demand: Demand,
        runs: Iterator[Run],
        size: _Size,
        workers: PlannedWorkers,
        key: str,
    ) -> None:
        super().__init__(spec, group, demand, runs, 0, size, None)
        self.key = key
        self._workers = workers
        self._joined: list[WorkerShare] = []

    def join(self, most: int) -> int:
        """Add up to `most` calls to existing processes. Return their number."""
        size = self.spec.calls_per_worker
        calls = self.placeable(min(most, self._workers.room(self.key, size)))
        before = self.allocated
        for share in self._workers.join(self.key, size, self.demand, calls):
            self._add(share)
        return self.allocated - before

    def place(self, candidates: Candidates, quota: int, *, backlog: bool) -> int:
        """Open up to `quota` processes for the calls that cannot join one. Return the number of these processes."""
        if backlog:
            return 0
        self.join(UNLIMITED)
        size = self.spec.calls_per_worker
        calls = self.placeable(quota * size)
        if not calls or not candidates.fits(self.demand):
            return 0
        opened = 0
        for executor, slots in candidates.allocate(self.demand, ceil(calls / size)):
            for _ in range(slots):
                self._add(self._workers.open(self.key, executor, min(size, calls - opened * size)))
                opened += 1
        return opened

    def _add(self, share: WorkerShare) -> None:
        self._joined.append(share)
        self.allocated += share.calls
        self._size.pieces += 1

    def places(self, state: State) -> Iterator[Place]:
        for executor, calls, worker in self._joined:
            for place in places_of(state, self.group, executor, self.runs, calls):
                yield replace(place, worker=worker)


class _Gang(_GroupTasks):
    """The tasks of a gang, which get free slots all at once or not at all. They may therefore exceed the share of
    their job, but not the quota of their project."""

    def __init__(
        self,
        spec: GroupSpec,
        group: Group,
        demand: Demand,
        runs: Iterator[Run],
        size: _Size,
        free_slots: Callable[[], int],
    ) -> None:
        super().__init__(spec, group, demand, runs, 0, size, None)
        self._free_slots = free_slots

    def place(self, candidates: Candidates, quota: int, *, backlog: bool) -> int:
        count = self.group.count
        if backlog or self.placeable(count) < count or self._free_slots() < count:
            return 0
        if candidates.free_for(self.demand, count) < count:
            return 0
        return super().place(candidates, count, backlog=False)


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
        shared_workers: PlannedWorkers,
        quota_of: Callable[[str], int],
    ) -> None:
        self.job = job
        self._state = state
        self._groups: list[_GroupTasks] = []
        for group in sorted((state.groups[job.uid, name] for name in state.waiting[job.uid]), key=_position):
            if is_held_up(state, job, group, keys):
                continue
            spec, group_depth = group_spec(job, group), depth(group.uid, group.name)
            demand = Demand(state, job, group, 0, long_running=not group_depth)
            if avoided:
                uids = avoided.get((job.uid, group.name), ()) + avoided.get(job.spec.project, ())
                if uids:
                    demand.tracks_tasks, demand.avoided = True, uids
            if spec.gang:
                members = iter(gang_runs(state, group, now_ms))
                self._groups.append(_Gang(spec, group, demand, members, size, partial(quota_of, job.spec.project)))
                continue
            near = partial(preferences, holders, job.spec.project, spec.attachments) if spec.attachments else None
            parts = [(own, merged(retries)) for own, retries in lost.of(group, demand)]
            parts.append((demand, waiting_runs(state, group, now_ms)))
            for own, runs in parts:
                if spec.calls_per_worker > 1 and not own.is_alone:
                    _, key = state.joiner_keys[job.uid, group.name]
                    self._groups.append(_SharedCalls(spec, group, own, runs, size, shared_workers, key))
                else:
                    self._groups.append(_GroupTasks(spec, group, own, runs, group_depth, size, near))
        self._running = sum(_slots_of(job, group) for group in state.groups_of(job) if group.running)
        self.depth = max((tasks.depth for tasks in self._groups), default=0)

    @property
    def running(self) -> int:
        return self._running + self.allocated

    @property
    def allocated(self) -> int:
        return sum(tasks.allocated for tasks in self._groups)

    def place(self, candidates: Candidates, quota: int, *, backlog: bool, only: str = "") -> int:
        """Allocate room for up to `quota` tasks, or for a whole gang, and return the number of tasks. A number below
        `quota` means that no more can be placed. If `only` is set, place only the group with that name."""
        placed = 0
        for tasks in self._groups:
            if placed >= quota:
                break
            if only and tasks.group.name != only:
                continue
            placed += tasks.place(candidates, quota - placed, backlog=backlog)
        return placed

    def ready_groups(self) -> Iterator[_GroupTasks]:
        """Yield the groups that have a task which could start now."""
        return (tasks for tasks in self._groups if tasks.placeable(1))

    def join(self, key: str, most: int) -> None:
        """Add up to `most` calls to the existing processes with a sharing key."""
        for tasks in self._groups:
            if isinstance(tasks, _SharedCalls) and tasks.key == key:
                most -= tasks.join(most)

    def slot_demands(self, *, with_short: bool) -> Iterator[tuple[Demand, int]]:
        """Yield the demand of each group, and how many of its tasks wait for a slot. Groups that can use a backlog
        are included only if `with_short` is set."""
        for tasks in self._groups:
            if tasks.depth and not with_short:
                continue
            if left := tasks.runs.available(tasks.allocated + 1) - tasks.allocated:
                yield tasks.demand, max(left, tasks.group.fresh - tasks.allocated)

    def places(self) -> Iterator[Place]:
        for tasks in self._groups:
            yield from tasks.places(self._state)


def _slots_of(job: Job, group: Group) -> int:
    """Return about how many slots the running tasks of a group take."""
    return ceil((group.running - group.blocked) / group_spec(job, group).calls_per_worker)


def _position(group: Group) -> int:
    return group.position


# ---- shares


def _first_job(state: State, lists: list[list[int]], budget: int) -> int:
    """Return the uid at which the plan starts serving the jobs in these lists, in order of submission.

    The result is 0 unless there are too many jobs for one plan. In that case each plan starts at a different job,
    because the first jobs would otherwise take every slot that becomes free. The start is derived from multiples of
    the golden ratio, which are distributed evenly however far apart the numbers of two plans are.

    If tasks need resources, fewer of them may fit than there are free slots. So jobs also take turns once one of them
    has been served before.
    """
    ends = list(accumulate(map(len, lists)))
    if ends[-1] <= min(budget, PLACES_MAX) and not _any_in_progress(state, lists):
        return 0
    position = _varying_number(state, ends[-1])
    at = bisect_right(ends, position)
    return lists[at][position - ends[at]]


def _any_in_progress(state: State, lists: list[list[int]]) -> bool:
    """Whether any of these jobs has started, and has waiting tasks that need more than a slot."""
    if not state.constrained:
        return False
    for uid in chain.from_iterable(lists):
        is_constrained = any((uid, name) in state.constrained for name in state.waiting[uid])
        if is_constrained and state.jobs[state.job_ids[uid]].started_at_ms:
            return True
    return False


def _varying_number(state: State, count: int) -> int:
    """Return a number below `count` that changes with each plan."""
    return (state.next_placement * 2_654_435_761 % 2**32) * count >> 32


class _ProjectJobs:
    """The jobs of a project, which get equal shares."""

    def __init__(self, tasks_of: "Callable[[int], _JobTasks]", uids: Iterable[int], count: int) -> None:
        """`count` is the maximum number of jobs."""
        self._tasks_of = tasks_of
        self._count = count
        self._fresh = iter(uids)  #: jobs that had no turn yet
        self._active: list[_JobTasks] = []  #: jobs that may have more tasks

    def place(self, candidates: Candidates, quota: int, size: _Size, *, backlog: bool) -> int:
        """Allocate room for up to `quota` tasks, and return the number of tasks. A number below `quota` means that no
        more can be placed, or that the plan is full."""
        left = quota
        share = max(1, left // self._count)
        while left > 0 and not size.full:
            uid = next(self._fresh, None)
            if uid is None:
                break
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
        if placed >= quota:
            active.append(job_tasks)
        return placed


class _WithLimited:
    """Shares the slots of one priority and project between the tasks with limits and the other jobs. Each side gets
    half of the slots, plus any that the other side leaves unused. `turn` is 1 if the tasks with limits get the odd
    slot, and otherwise 0."""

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
        return placed + self._place_limited(max(0, quota - placed), size)

    def _place_limited(self, quota: int, size: _Size) -> int:
        before = len(self._limited.places)
        placed = self._limited.place(self._queue, quota, PLACES_MAX - size.pieces)
        size.pieces += len(self._limited.places) - before
        return placed


_Source: TypeAlias = _ProjectJobs | _WithLimited
