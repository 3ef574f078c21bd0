"""Tasks begin in order of arrival, except that an urgent task passes the tasks that were only sent ahead.

For example, 50 short calls with priority 0 wait here for a busy slot (they are `tentative`). A call with priority 10
that arrives now begins before them.
"""

import math
from operator import attrgetter

from tiflow.exec.agent.actions import Action, Assignment, Skip
from tiflow.exec.agent.decisions.prefetch import Prefetch
from tiflow.exec.agent.leases import Leases
from tiflow.exec.agent.slots import Slots


class Priorities:
    def __init__(self, leases: Leases, slots: Slots, prefetch: Prefetch) -> None:
        self._leases = leases
        self._slots = slots
        self._prefetch = prefetch
        self._lowest = math.inf  #: no tentative lease has a lower priority, so most arrivals need no sorting

    def admit(self, arrivals: list[Assignment]) -> list[Action]:
        """Let newly assigned tasks start before prefetched tasks of lower priority, even those in a worker."""
        urgent = []
        for assignment in arrivals:
            if assignment.is_spare:
                continue
            if assignment.priority > self._lowest:
                urgent.append(assignment.priority)
            elif assignment.tentative:
                self._lowest = assignment.priority
        if not urgent:
            return []
        self._move_back_below(max(urgent))
        if self._slots.free() >= len(urgent):
            return []
        return self._end_batches_below(max(urgent))

    def _move_back_below(self, priority: int) -> None:
        prefetched = sorted(self._leases.tentative.values(), key=attrgetter("rank"))
        self._lowest = math.inf
        for lease in sorted(prefetched, key=attrgetter("assignment.priority"), reverse=True):
            self._lowest = lease.assignment.priority
            if lease.assignment.priority < priority:
                self._leases.move_to_end(lease)

    def _end_batches_below(self, priority: int) -> list[Action]:
        actions: list[Action] = []
        for batch in filter(None, self._slots.batches):
            if batch.lease.assignment.priority < priority:
                self._prefetch.settle(batch)
                if batch.next + 1 < batch.stop:
                    actions.append(Skip(batch.slot, batch.number))
        return actions
