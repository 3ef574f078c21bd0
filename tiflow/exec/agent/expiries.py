"""The times at which calls with the option `expires` must have got a slot.

The leader sends the time that is left, and the agent counts it on its own monotonic clock. The wall clocks of the
machines therefore do not matter, and a call also expires while no leader can be reached. The agent only gives such a
call back, and the leader then ends the job.
"""

from tiflow.exec.agent.deadlines import Deadlines

#: A worker begins prefetched calls without the agent, but only during the first `BATCH_S` of their batch. A call that
#: expires within this time is not prefetched.
PREFETCH_MARGIN_S = 1.0


class Expiries(Deadlines):
    """The times at which waiting calls expire, by fence. The agent removes the leases that have ended."""

    def is_near(self, fence: int, now: float) -> bool:
        return self.times.get(fence, now) < now + PREFETCH_MARGIN_S
