"""The leases that this executor holds, and their tasks that are still waiting for a slot."""

from collections import deque
from collections.abc import Iterable

from msgspec import Struct

from tiflow.exec.agent.actions import Assignment
from tiflow.exec.agent.expiries import Expiries
from tiflow.exec.agent.lanes import LaneKey, Lanes
from tiflow.exec.agent.report_queue import ReportQueue
from tiflow.exec.ends import TaskEnd
from tiflow.spec.causes import Cause

#: A task that fails to load once more, although this many trials of its version have succeeded, is at fault itself.
TRIALS_MAX = 2


class Lease(Struct):
    """A range of tasks of one job, such as items 0 to 499 of a map.

    Each task that is not reported yet is in exactly one of `waiting`, `batches`, `calls` and `replicating`.
    """

    fence: int
    assignment: Assignment
    assigned_at: float
    rank: int  #: leases get slots in the order of their ranks
    lane: LaneKey
    #: The ranges of tasks that are in no slot, ascending. Only `Leases` changes them, because it keeps indexes.
    waiting: deque[tuple[int, int]]
    batches: dict[int, int] = {}  #: the slot of each of its batches, by the number of the batch
    calls: int = 0  #: number of its tasks that run in shared processes
    replicating: TaskEnd | None = None  #: the task whose result or exception is being copied to other machines
    ending: str = ""  #: canceled, released or forgotten: no further task starts; "": active
    stop_reason: str = ""  #: the reason for `ending` that its tasks are told; see `Terminate`
    revoked: frozenset[int] = frozenset()  #: individually canceled tasks; the others continue
    is_outdated: bool = False  #: whether it was recalled or has expired, so that only its running tasks stay here
    awaits_trial: bool = False  #: whether its waiting tasks get no slot until `Leases.end_trial`
    trials: int = 0
    has_hung: bool = False  #: whether its newest trial follows a task that has exceeded the time limit for loading
    #: for a function with `batch_size`, by index: the smaller size for each call whose batch has crashed its process
    batch_sizes: dict[int, int] = {}

    @property
    def waiting_indexes(self) -> list[int]:
        return [index for start, stop in self.waiting for index in range(start, stop)]

    def mark_ending(self, ending: str, why: str) -> None:
        """Record why the tasks must stop, unless an earlier reason exists."""
        self.ending = self.ending or ending
        self.stop_reason = self.stop_reason or why


class Leases:
    def __init__(self, queue: ReportQueue) -> None:
        self._queue = queue
        #: The leases with unreported tasks. Code that reports a task must call `drop_if_done`. A forgotten lease
        #: leaves at once, although its batches stay until they are killed.
        self.by_fence: dict[int, Lease] = {}
        self.ended: list[int] = []  #: the fences that have left `by_fence`; see `Agent.take_ended`
        self.untried: list[Assignment] = []  #: see `Agent.take_untried`
        self.tentative: dict[int, Lease] = {}  #: those of `by_fence` that the leader has sent ahead
        self.waiting_tasks = 0
        self.lanes = Lanes[Lease]()  #: the leases that wait for a slot, and not for their preparation
        self.in_lanes: dict[int, Lease] = {}  #: the same leases by fence, the longest waiting first
        #: The leases for the spare process. Only the first one runs; the leader sends the next one when it has
        #: suspended a workflow, whose process may still be leaving.
        self.spares: deque[Lease] = deque()
        self.expiries = Expiries()
        self._deaths: dict[int, int] = {}  #: by fence, the worker processes that died in a row while no task ran
        self._last_rank = 0

    def add(self, assignment: Assignment, now: float) -> Lease | None:
        """Return the new lease, or None if the lease is already known or has no tasks left."""
        fence = assignment.fence
        if fence in self.by_fence:
            return None
        waiting = _unended_ranges(assignment)
        if not waiting:
            return None
        self._last_rank += 1
        lane = assignment.worker or assignment.allocation
        if assignment.spec.gang:
            lane = 0
        lease = self.by_fence[fence] = Lease(fence, assignment, now, self._last_rank, lane, deque())
        self._set_waiting(lease, waiting)
        if assignment.tentative:
            self.tentative[fence] = lease
        if assignment.expires_in_s and (assignment.is_ready or assignment.tentative):
            self.expiries.set(fence, now + assignment.expires_in_s)
        if assignment.is_spare:
            self.spares.append(lease)
        return lease

    def prepared(self, assignment: Assignment, now: float) -> None:
        lease = self.by_fence.get(assignment.fence)
        if lease is None:
            return
        lease.assignment, lease.assigned_at = assignment, now
        self._update_lane(lease)
        if assignment.expires_in_s and not assignment.tentative:  # it has had its slot during the preparation
            self.expiries.set(lease.fence, now + assignment.expires_in_s)

    def not_prepared(self, fence: int, error: str, *, final: bool) -> None:
        lease = self.by_fence.get(fence)
        if lease is None or (error and self.await_trial(lease)):
            return
        cause = Cause.NOT_STARTED if error else Cause.RELEASED
        for start, stop in lease.waiting:
            self._queue.ended(fence, start, stop, TaskEnd(cause, error=error, final=final))
        self._remove(lease)

    def await_trial(self, lease: Lease, *, has_hung: bool = False) -> bool:
        """Hold the waiting tasks of a lease until a trial shows whether this machine can load their version.

        Return False instead if the code is not deployed, or the lease is ending or has used up its trials."""
        if lease.awaits_trial:
            return True
        if lease.assignment.deployed_code is None or lease.trials >= TRIALS_MAX or lease.ending:
            return False
        lease.awaits_trial, lease.has_hung = True, has_hung
        lease.trials += 1
        self._update_lane(lease)
        self.untried.append(lease.assignment)
        return True

    def end_trial(self, fence: int, *, has_loaded: bool) -> None:
        """Let the waiting tasks start again if the trial has loaded their version, and otherwise release them."""
        lease = self.by_fence.get(fence)
        if lease is None:
            return
        lease.awaits_trial = False
        if has_loaded:
            self._update_lane(lease)
        else:
            lease.is_outdated = True
            self.end_waiting(lease, Cause.NOT_LOADED)

    def move_to_end(self, lease: Lease) -> None:
        if self.in_lanes.pop(lease.fence, None) is not None:
            self.lanes.remove(lease.lane, lease.rank)
        self._last_rank += 1
        lease.rank = self._last_rank
        self._update_lane(lease)

    def next_spare(self) -> Lease | None:
        """Return the lease that may start in the spare process now, and remove the finished leases before it."""
        while self.spares and not self.spares[0].batches:
            lease = self.spares[0]
            if lease.waiting and lease.fence in self.by_fence:
                return lease if lease.assignment.is_ready and not lease.awaits_trial else None
            self.spares.popleft()
        return None

    def count_death(self, fence: int) -> int:
        """Note that a worker process has died between two tasks. Return how often that has happened in a row."""
        self._deaths[fence] = self._deaths.get(fence, 0) + 1
        return self._deaths[fence]

    def reset_deaths(self, fence: int) -> None:
        self._deaths.pop(fence, None)

    # ---- waiting tasks

    def take_waiting(self, lease: Lease, most: int) -> tuple[int, int]:
        """Remove and return the next range of at most `most` waiting tasks."""
        start, end = lease.waiting.popleft()
        stop = min(end, start + most)
        self.waiting_tasks -= stop - start
        if stop < end:
            lease.waiting.appendleft((stop, end))
        if not lease.waiting:
            self._update_lane(lease)
        return start, stop

    def wait_again(self, lease: Lease, start: int, stop: int) -> None:
        lease.waiting.appendleft((start, stop))
        self.waiting_tasks += stop - start
        self._update_lane(lease)

    def _set_waiting(self, lease: Lease, waiting: deque[tuple[int, int]]) -> None:
        for start, stop in lease.waiting:
            self.waiting_tasks -= stop - start
        for start, stop in waiting:
            self.waiting_tasks += stop - start
        lease.waiting = waiting
        self._update_lane(lease)

    def _update_lane(self, lease: Lease) -> None:
        """Add a lease to the queue for slots if it has tasks that need a slot now, and otherwise remove it.

        A gang queues even before it is prepared, because its preparation waits for the slots."""
        assignment = lease.assignment
        needs_slot = lease.waiting and not assignment.is_spare and (assignment.is_ready or assignment.spec.gang)
        if lease.awaits_trial:
            needs_slot = False
        if needs_slot and lease.fence not in self.in_lanes:
            self.in_lanes[lease.fence] = lease
            self.lanes.add(lease.lane, lease.rank, lease)
        elif not needs_slot and lease.fence in self.in_lanes:
            del self.in_lanes[lease.fence]
            self.lanes.remove(lease.lane, lease.rank)

    # ---- ending

    def end_waiting(self, lease: Lease, cause: Cause) -> None:
        """Report all waiting tasks of a lease as canceled or released."""
        for start, stop in lease.waiting:
            self._queue.ended(lease.fence, start, stop, TaskEnd(cause))
        self._set_waiting(lease, deque())
        self.drop_if_done(lease.fence)

    def cancel_revoked(self, lease: Lease) -> None:
        """Report the waiting tasks that were revoked as canceled."""
        indexes = lease.waiting_indexes
        if lease.revoked.isdisjoint(indexes):
            return
        for index in indexes:
            if index in lease.revoked:
                self._queue.ended(lease.fence, index, index + 1, TaskEnd(Cause.CANCELED))
        self._set_waiting(lease, _ranges(index for index in indexes if index not in lease.revoked))
        self.drop_if_done(lease.fence)

    def drop_if_done(self, fence: int) -> None:
        lease = self.by_fence.get(fence)
        if lease is None or lease.waiting or lease.replicating or lease.calls or lease.batches:
            return
        self._remove(lease)

    def _remove(self, lease: Lease) -> None:
        if lease.waiting:
            self._set_waiting(lease, deque())
        del self.by_fence[lease.fence]
        self.ended.append(lease.fence)
        self.tentative.pop(lease.fence, None)
        self.expiries.times.pop(lease.fence, None)
        self._deaths.pop(lease.fence, None)

    def forget(self, fence: int) -> Lease | None:
        """Remove and return a lease without reporting its tasks."""
        lease = self.by_fence.get(fence)
        if lease is not None:
            lease.ending = "forgotten"
            self._remove(lease)
        return lease

    def clear(self) -> None:
        for lease in list(self.by_fence.values()):
            self._remove(lease)
        self.spares.clear()
        self._deaths.clear()

    # ---- queries

    def has(self, fence: int) -> bool:
        """Whether a lease has unfinished tasks."""
        return fence in self.by_fence

    def held(self) -> list[int]:
        """Return the fences of the leases that have unfinished tasks, or reports that are not committed yet."""
        return list(dict.fromkeys([*self.by_fence, *self._queue.fences()]))

    def assignments(self) -> list[Assignment]:
        """Return the assignments that have unfinished tasks."""
        return [lease.assignment for lease in self.by_fence.values()]

    def unrepeatable(self) -> list[Assignment]:
        """Return the unfinished assignments that would fail if they were stopped, unless they are being stopped."""
        active = (lease.assignment for lease in self.by_fence.values() if not lease.ending)
        return [assignment for assignment in active if assignment.spec.at_most_once]

    def has_origin_of(self, assignment: Assignment) -> bool:
        """Whether one of the `unrepeatable` tasks has started this work, and so may need it in order to end."""
        return any(fence in self.by_fence and not self.by_fence[fence].ending for fence in assignment.origins)


def _unended_ranges(assignment: Assignment) -> deque[tuple[int, int]]:
    start, stop = assignment.start, assignment.stop
    if not assignment.left:
        return deque([(start, stop)])
    mask = int.from_bytes(assignment.left, "little")
    return _ranges(start + offset for offset in range(stop - start) if mask >> offset & 1)


def _ranges(indexes: Iterable[int]) -> deque[tuple[int, int]]:
    """Merge consecutive indexes into ranges."""
    ranges: deque[tuple[int, int]] = deque()
    for index in indexes:
        if ranges and ranges[-1][1] == index:
            ranges[-1] = (ranges[-1][0], index + 1)
        else:
            ranges.append((index, index + 1))
    return ranges
