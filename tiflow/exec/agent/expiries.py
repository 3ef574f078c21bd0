"""The times at which calls with the option `expires` must have got a slot.

The leader sends the time that is left, and the agent counts it on its own monotonic clock. The wall clocks of the
machines therefore do not matter, and a call also expires while no leader can be reached. The agent only gives such a
call back, and the leader then ends the job.
"""

import math

#: A worker begins prefetched calls without the agent, but only during the first `BATCH_S` of their batch. A call that
#: expires within this time is not prefetched.
PREFETCH_MARGIN_S = 1.0


class Expiries:
    def __init__(self) -> None:
        self.times: dict[int, float] = {}  #: by fence; the agent removes the leases that have ended
        self.next_at = math.inf  #: not later than any of `times`

    def add(self, fence: int, at: float) -> None:
        self.times[fence] = at
        self.next_at = min(self.next_at, at)

    def is_near(self, fence: int, now: float) -> bool:
        return self.times.get(fence, now) < now + PREFETCH_MARGIN_S

    def take_due(self, now: float) -> list[int]:
        """Remove and return the leases whose time has passed."""
        due = [fence for fence, at in self.times.items() if at <= now]
        for fence in due:
            del self.times[fence]
        self.next_at = min(self.times.values(), default=math.inf)
        return due
