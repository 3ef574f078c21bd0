"""A task that waits for other jobs is *blocked*, and lets one more batch run.

For example, four tasks on four slots each call `job.result()`. If they kept their slots, those jobs could never run
here. The tasks behind a blocked task in its batch move to another slot. When a blocked task continues, no batch is
stopped, but no new batch starts until a slot is free.

A blocked task is *stalled* if it waits for storage space for its values instead. This wait does not count toward its
time limits. The waiting tasks of the same project are released, because they would soon occupy all slots.
"""

import math
from collections.abc import Container, Sequence

from tiflow.exec.agent.actions import Action
from tiflow.exec.agent.batches import SlotBatch
from tiflow.exec.agent.decisions.backlog import Backlog
from tiflow.exec.agent.decisions.prefetch import Prefetch
from tiflow.exec.agent.leases import Leases
from tiflow.exec.agent.slots import Slots
from tiflow.spec.causes import Cause


class Blocking:
    def __init__(self, leases: Leases, slots: Slots, prefetch: Prefetch, backlog: Backlog) -> None:
        self._leases = leases
        self._slots = slots
        self._prefetch = prefetch
        self._backlog = backlog

    def update(self, tasks: Sequence[tuple[int, int]], stalled: Container[int], now: float) -> list[Action]:
        slots = sorted(self._slots.set_blocked(tasks))
        batches = [batch for slot in slots if slot >= 0 and (batch := self._slots.batches[slot]) is not None]
        actions = self._end_blocked_batches(batches, now)
        self._pause_batches(batches, stalled, now)
        self._pause_shared_calls(slots, tasks, stalled, now)
        for batch in batches:
            self._backlog.release_stuck(batch.lease.assignment.allocation, now)
        self._release_stalled_projects(batches)
        return actions

    def _end_blocked_batches(self, batches: list[SlotBatch], now: float) -> list[Action]:
        actions: list[Action] = []
        for batch in batches:
            if not self._slots.is_blocked(batch):
                continue
            if batch.next + 1 < batch.stop:
                actions += batch.truncate(now)
            else:
                self._prefetch.settle(batch)
        return actions

    def _pause_batches(self, batches: list[SlotBatch], stalled: Container[int], now: float) -> None:
        for batch in batches:
            if batch.lease.fence in stalled and self._slots.is_blocked(batch):
                batch.resumed_at = math.inf
            else:
                batch.resumed_at = min(batch.resumed_at, now)

    def _pause_shared_calls(
        self, slots: list[int], tasks: Sequence[tuple[int, int]], stalled: Container[int], now: float
    ) -> None:
        stalled_tasks = {(fence, index) for fence, index in tasks if fence in stalled}
        for process in filter(None, map(self._slots.shared.get, slots)):
            process.pause_time_limits(stalled_tasks, now)

    def _release_stalled_projects(self, batches: list[SlotBatch]) -> None:
        projects = {batch.lease.assignment.project for batch in batches if batch.is_stalled}
        if not projects:
            return
        for lease in list(self._leases.by_fence.values()):
            if lease.assignment.project in projects:
                self._leases.end_waiting(lease, Cause.RELEASED)
