"""Places the tasks that need limits. They only get free slots, because in a backlog they would hold their limits
without running. `limit_queues` decides which of them are next."""

from collections.abc import Container, Iterator, Mapping
from heapq import heapify, heappop, heappush
from itertools import islice
from math import ceil
from typing import TypeAlias

from tiflow.sched.apply.access import missing_secret
from tiflow.sched.plan.candidates import Candidates, Cap, Demand
from tiflow.sched.plan.limit_queues import Head, LimitQueues, Line, Waiting
from tiflow.sched.plan.locality import Holders, Preference, Share, allocate_near, preferences
from tiflow.sched.plan.lost_tasks import LostTasks
from tiflow.sched.plan.shared_workers import PlannedWorkers, WorkerShare
from tiflow.sched.state.commands import Place
from tiflow.sched.state.commit import State
from tiflow.sched.state.model import Bucket, Group, Job
from tiflow.sched.state.quota import free_slots, why_held_back
from tiflow.sched.state.shared_workers import sharing_key
from tiflow.sched.state.tables import GroupKey, QueueKey
from tiflow.spec.model import Millis, Python

LINES_MAX = 100  #: lines of one priority and project that a plan looks at; the next plan continues with others
PASSED_MAX = 32  #: ranges of tasks per line that a plan skips for a reason that does not affect the rest of the line

#: by group or by project: uids of executors that get none of its tasks
Avoided: TypeAlias = Mapping[GroupKey | str, tuple[str | Cap, ...]]


def is_held_up(state: State, job: Job, group: Group, keys: Container[str] | None) -> bool:
    """Whether the waiting tasks of a group lack a secret, or room for their values."""
    return bool(missing_secret(state, job, group, keys) or why_held_back(state, job))


class LimitedTasks:
    """The tasks with limits in one plan. See `planner.plan` for the arguments."""

    def __init__(
        self,
        queues: LimitQueues,
        state: State,
        now_ms: Millis,
        candidates: Candidates,
        lost: LostTasks,
        keys: Container[str] | None,
        holders: Holders,
        avoided: Avoided,
        workers: PlannedWorkers,
    ) -> None:
        self._workers = workers
        self.places: list[Place] = []
        self._queues = queues
        self._state = state
        self._now_ms = now_ms
        self._candidates = candidates
        self._lost = lost
        self._keys = keys
        self._holders = holders
        self._avoided = avoided
        self._demands: dict[GroupKey, Demand] = {}
        #: by priority and project: a heap of the lines, ordered by their heads. The number only breaks ties
        self._heads: dict[QueueKey, list[tuple[Waiting, int, Line]]] = {}
        self._passed: dict[Line, int] = {}
        #: Buckets of tasks that will get a free slot later in this plan. Calls that join a process are placed
        #: first, and would otherwise always take this room, even from older tasks and from higher priorities.
        self._claimed: set[Bucket] = set()

    def place(self, queue: QueueKey, quota: int, places_max: int, *, is_joining: bool = False) -> int:
        """Fill up to `quota` slots with tasks of a priority and a project, the oldest first. Return their number."""
        heads, placed = self._heads_of(queue), 0
        places_max += len(self.places)
        while heads and (placed < quota or is_joining) and len(self.places) < places_max:
            listed, number, line = heappop(heads)
            head = self._queues.head(line)
            if head is None:
                continue
            if head.tasks == listed:
                if is_joining and not self._claimed.isdisjoint(line.buckets(head.lane)):
                    continue
                count, slots = self._place(head, quota - placed)
                placed += slots
                if is_joining and not count:
                    if self._candidates.fits(self._demand_of(head)) and free_slots(self._state, queue[1]):
                        self._claimed.update(line.buckets(head.lane))
                    continue
                if not count and not self._pass_over(head):
                    continue
            heappush(heads, (head.tasks, number, line))
        return placed

    def join(self, queue: QueueKey, places_max: int) -> None:
        """Place the calls that can join a shared process, and so need no slot."""
        self.place(queue, 0, places_max, is_joining=True)
        del self._heads[queue]  # the other lines were dropped from it

    def place_only(self, queue: QueueKey, groups: Container[GroupKey], quota: int, places_max: int) -> int:
        """Like `place`, for the lines whose oldest tasks belong to these groups."""
        heads = self._heads_of(queue)
        heads[:] = sorted(head for head in heads if (head[0].uid, head[0].group) in groups)
        placed = self.place(queue, quota, places_max)
        del self._heads[queue]
        return placed

    def first_tasks(self, queue: QueueKey) -> Iterator[tuple[Job, Group, Demand, int]]:
        """Yield the groups whose tasks lack only a slot, each with about the number of these tasks."""
        for line in self._lines_of(queue):
            if head := self._queues.head(line):
                count = max(len(line.lanes), len(head.lane.tasks), head.tasks.stop - head.tasks.start)
                room = self._queues.grants.room_in_all(line.shared or line.buckets(head.lane))
                yield *self._job_and_group(head), self._demand_of(head), min(count, room)

    def slot_demands(self, queue: QueueKey, most: int) -> Iterator[tuple[Demand, int]]:
        """Yield the demands of the tasks that lack only a slot, each with about their number, at most `most`."""
        for _, _, demand, count in self.first_tasks(queue):
            yield demand, min(count, most)

    def warm_executors(self, queue: QueueKey) -> Iterator[str]:
        """Yield the uids of the executors for which calls may wait; see `_needs_warm_executor`."""
        for line in self._lines_of(queue):
            bucket = self._serial_bucket(list(line.shared))
            if bucket is not None and bucket in self._queues.warm and self._queues.head(line):
                yield self._queues.warm[bucket]

    def _lines_of(self, queue: QueueKey) -> list[Line]:
        return list(islice(self._queues.open.get(queue, ()), LINES_MAX))

    def _heads_of(self, queue: QueueKey) -> list[tuple[Waiting, int, Line]]:
        if queue not in self._heads:
            heads = self._heads[queue] = []
            for number, line in enumerate(self._lines_of(queue)):
                if head := self._queues.head(line):
                    heads.append((head.tasks, number, line))
                self._queues.move_to_end(line, LINES_MAX)
            heapify(heads)
        return self._heads[queue]

    def _place(self, head: Head, quota: int) -> tuple[int, int]:
        """Place the first tasks of a head in up to `quota` slots. Return the numbers of tasks and of slots."""
        state, grants, tasks = self._state, self._queues.grants, head.tasks
        job, group = self._job_and_group(head)
        if is_held_up(state, job, group, self._keys):
            return 0, 0
        buckets = head.line.buckets(head.lane)
        count = min(tasks.stop - tasks.start, grants.room_in_all(buckets), state.bounds.placement_tasks_max)
        attempt = head.retry.attempt if head.retry is not None else 1
        start = tasks.start
        shares, slots = self._shares(head, buckets, count, quota)
        for executor, share, worker in shares:
            place = Place(
                job.uid, group.name, start, start + share, attempt, executor.uid, executor.incarnation, worker
            )
            self.places.append(place)
            start += share
        if start > tasks.start:
            grants.take(buckets, start - tasks.start)
            self._queues.remove(head, start - tasks.start)
        return start - tasks.start, slots

    def _shares(self, head: Head, buckets: list[Bucket], count: int, quota: int) -> tuple[list[WorkerShare], int]:
        """Distribute up to `count` tasks over up to `quota` slots. Also return the number of these slots."""
        job, group = self._job_and_group(head)
        spec, demand = self._state.spec_of(group), self._demand_of(head)
        size = spec.calls_per_worker
        if size == 1 or demand.is_alone:
            own = self._allocate(head, buckets, min(count, quota))
            return [WorkerShare(executor, tasks, "") for executor, tasks in own], sum(tasks for _, tasks in own)
        key = sharing_key(job, spec)
        shares = self._workers.join(key, size, demand, count)
        left = count - sum(share.calls for share in shares)
        opened = 0
        for executor, slots in self._allocate(head, buckets, min(ceil(left / size), quota)):
            for _ in range(slots):
                shares.append(self._workers.open(key, executor, min(size, left - opened * size)))
                opened += 1
        return shares, opened

    def _allocate(self, head: Head, buckets: list[Bucket], count: int) -> list[Share]:
        """Allocate slots. Calls that run one at a time return to the executor of the previous call, whose worker
        process is warm and may have loaded a model. Other tasks prefer the executors that have their data."""
        job, group = self._job_and_group(head)
        demand, warm = self._demand_of(head), self._queues.warm
        if not count or not self._candidates.fits(demand):
            return []
        serial = self._serial_bucket(buckets)
        found: list[Preference] = []
        if serial is not None and serial in warm:
            found = [Preference(count, [[warm[serial]]])]
        elif attachments := self._state.spec_of(group).attachments:
            indexes = range(head.tasks.start, head.tasks.start + count)
            found = preferences(self._holders, job.spec.project, attachments, [indexes])
        if serial is not None and self._needs_warm_executor(serial, group, demand):
            shares = self._candidates.allocate_among([warm[serial]], demand, count)
        elif found:
            shares = allocate_near(self._candidates, demand, count, found)
        else:
            shares = self._candidates.allocate(demand, count)
        if shares and serial is not None:
            self._queues.remember_executor(serial, shares[0][0].uid)
        return shares

    def _needs_warm_executor(self, bucket: Bucket, group: Group, demand: Demand) -> bool:
        """Whether a call should wait instead of loading its model on a second executor. Calls with keys never wait,
        because their function runs in many processes anyway."""
        executor, constraint = self._queues.warm.get(bucket), demand.constraint
        if bucket[1] or executor in demand.avoided or type(self._state.spec_of(group).work) is not Python:
            return False
        if executor not in self._candidates.suitable(constraint.selectors, constraint.needs):
            return False
        return self._queues.waits_for_warm(bucket)

    def _serial_bucket(self, buckets: list[Bucket]) -> Bucket | None:
        for bucket in buckets:
            limit = self._state.limits.get(bucket[0])
            if limit is not None and limit.concurrency == 1:
                return bucket
        return None

    def _pass_over(self, head: Head) -> bool:
        """Skip tasks that could not be placed, if the tasks behind them might fit. Return whether they were
        skipped."""
        job, _ = self._job_and_group(head)
        passed = self._passed.get(head.line, 0)
        if passed >= PASSED_MAX or not (self._demand_of(head).tracks_tasks or why_held_back(self._state, job)):
            return False
        self._passed[head.line] = passed + 1
        self._queues.remove(head, head.tasks.stop - head.tasks.start)
        return True

    def _demand_of(self, head: Head) -> Demand:
        job, group = self._job_and_group(head)
        key = (job.uid, group.name)
        demand = self._demands.get(key)
        if demand is None:
            demand = self._demands[key] = Demand(self._state, job, group, 0, long_running=True)
            if uids := self._avoided.get(key, ()) + self._avoided.get(job.spec.project, ()):
                demand.tracks_tasks, demand.avoided = True, uids
        if head.retry is not None and (head.retry.is_alone or head.retry.apart(self._now_ms)):
            return self._lost.demand_of(head.retry, demand)
        return demand

    def _job_and_group(self, head: Head) -> tuple[Job, Group]:
        state, tasks = self._state, head.tasks
        return state.jobs[state.job_ids[tasks.uid]], state.groups[tasks.uid, tasks.group]
