"""Releases waiting tasks that should not start here after all, so that the leader can place them again.

The leader sends more tasks than there are slots, based on an estimate of their run time. For example, it sends 50
calls of 2 ms to one slot. If the first call then takes a minute, another executor can run the other 49 sooner.
"""

from collections.abc import Iterable

from tiflow.exec.agent.batch_size import TaskSpeeds, speed_key
from tiflow.exec.agent.batches import SlotBatch
from tiflow.exec.agent.deadlines import Deadlines
from tiflow.exec.agent.decisions.prefetch import Prefetch
from tiflow.exec.agent.leases import Lease, Leases
from tiflow.exec.agent.slots import Slots
from tiflow.spec.causes import Cause

#: A backlog should last 0.1 s. After STALE_S, the backlog is released if it holds more than LARGE_BACKLOG tasks per
#: slot, or if it would take more than another STALE_S.
LARGE_BACKLOG, STALE_S = 512, 3.0
#: Once a task has run this long, even the medium tasks that wait for its allocation are released.
ALLOCATION_WAIT_S = 0.3


class Backlog:
    def __init__(self, leases: Leases, slots: Slots, prefetch: Prefetch, speeds: TaskSpeeds) -> None:
        self._leases = leases
        self._slots = slots
        self._prefetch = prefetch
        self._speeds = speeds
        self.deadlines = Deadlines()  #: by allocation, when `release_stuck` may have something to release

    def release_outdated(self, fences: Iterable[int]) -> list[SlotBatch]:
        """Return the waiting tasks of these leases to the leader, because their app has a new version.

        The same happens to tasks that lose their slot later. The result lists the batches that are still in slots."""
        in_slots = []
        for fence in fences:
            lease = self._leases.by_fence.get(fence)
            if lease is not None:
                lease.is_outdated = True
                self._leases.end_waiting(lease, Cause.RELEASED)
                in_slots += self._prefetch.isolate(lease)
        return in_slots

    def close_lane(self, allocation: int) -> None:
        """Skip the tasks that wait for a busy allocation until it is free, and schedule a check that returns them to
        the leader if they wait too long."""
        lanes = self._leases.lanes
        if allocation in lanes.by_key:
            lanes.open.discard(allocation)
            self.deadlines.set(allocation, self._slots.allocations[allocation].since + ALLOCATION_WAIT_S)

    def release_stuck(self, allocation: int, now: float) -> None:
        """Return the tasks that wait for an allocation to the leader, if its running task is slow or blocked."""
        ahead = self._slots.allocations.get(allocation)
        if ahead is None or allocation not in self._leases.lanes.by_key:
            return
        due_at = ahead.since + ALLOCATION_WAIT_S
        releases_all = now >= due_at or self._slots.is_blocked(ahead)
        if releases_all or ahead.is_slow:
            for lease in self._leases.lanes.items(allocation):
                if releases_all or not lease.assignment.is_medium:
                    self._leases.end_waiting(lease, Cause.RELEASED)
        if allocation in self._leases.lanes.by_key:
            self.deadlines.set(allocation, due_at)

    def release_excess(self, oldest: Lease, now: float) -> None:
        """Release tasks that will not get a slot soon. `oldest` is the first lease that has found no slot."""
        leases = self._leases
        if now - oldest.assigned_at > STALE_S and self._is_large(oldest):
            for lease in list(leases.by_fence.values()):
                if lease.assignment.attempt == 1 and not lease.assignment.spec.gang:  # a gang waits for its peers
                    leases.end_waiting(lease, Cause.RELEASED)
        elif not self._slots.may_free_soon():
            for lease in list(leases.lanes.in_order(set())):  # the lanes of the busy allocations are closed
                if lease.assignment.tentative:
                    leases.end_waiting(lease, Cause.RELEASED)

    def _is_large(self, oldest: Lease) -> bool:
        per_slot = self._leases.waiting_tasks / self._slots.count
        return per_slot > LARGE_BACKLOG or per_slot * self._speeds.task_s(speed_key(oldest.assignment)) > STALE_S
