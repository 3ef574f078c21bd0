"""The times at which calls with the option `expires` must have got a slot.

The leader sends the time that is left, and the agent counts it on its own monotonic clock. The wall clocks of the
machines therefore do not matter, and a call also expires while no leader can be reached. The agent only gives such a
call back, and the leader then ends the job.
"""

import math

#: A worker begins followers without the agent, but only during the first `BATCH_S` of their batch. A call that
#: expires within this time does not become a follower.
FOLLOWER_MARGIN_S = 1.0


class Expiries:
    def __init__(self) -> None:
        self.times: dict[int, float] = {}  #: by placement; the agent removes the placements that have ended
        self.next_at = math.inf  #: not later than any of `times`

    def add(self, placement_id: int, at: float) -> None:
        self.times[placement_id] = at
        self.next_at = min(self.next_at, at)

    def is_near(self, placement_id: int, now: float) -> bool:
        return self.times.get(placement_id, now) < now + FOLLOWER_MARGIN_S

    def take_due(self, now: float) -> list[int]:
        """Remove and return the placements whose time has passed."""
        due = [placement_id for placement_id, at in self.times.items() if at <= now]
        for placement_id in due:
            del self.times[placement_id]
        self.next_at = min(self.times.values(), default=math.inf)
        return due
