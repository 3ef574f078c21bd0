"""Decides whether the cost of a call fits the rates of its limits, and keeps cheap calls from starving costly ones.

For example, a limit allows 1,000 tokens per minute, and a report needs 900. If calls of 10 tokens could take each
token that becomes free, 900 would never be free at once. So a queue that a rate refuses **claims** the cost of its
first call, and other queues may use only what is free beyond that claim.

A bucket has at most one claim. It belongs to the highest priority, and then to the queue that has been refused for
the longest time. A queue that is served loses its age, so costly calls cannot starve cheap ones either. A claim ends
by itself if its call stops asking, for example because it now waits for a GPU.
"""

from itertools import count
from typing import TypeAlias

from msgspec import Struct

from tiflow.sched.actions.limits import limit_of
from tiflow.sched.plan.obstacles import Obstacle, Reason
from tiflow.sched.plan.reservations import PATIENCE_MS
from tiflow.sched.state.index import Bucket
from tiflow.sched.state.queues import SchedulingClass
from tiflow.sched.state.state import State
from tiflow.spec.limits import Rate
from tiflow.spec.model import Millis

QueueId: TypeAlias = tuple[SchedulingClass, tuple[str, ...]]


class _Refused(Struct):
    """A queue whose first call has not fit the rate of a limit since the queue was last served."""

    ticket: int  #: is lower for a queue that was refused earlier
    needs: set[Bucket] = set()  #: the buckets of all its limits, including those before a deploy
    head: int = 0  #: the uid of the call that was refused last
    refused_by: list[Bucket] = []


class _Claim(Struct, frozen=True):
    queue: QueueId
    cost: int
    until_ms: Millis  #: log time


class CostClaims:
    """The parts of rates that are held back so that costly calls do not starve. Only the planner keeps them."""

    def __init__(self) -> None:
        self.refused: dict[QueueId, _Refused] = {}
        self._claims: dict[Bucket, _Claim] = {}
        self._by_need: dict[Bucket, dict[QueueId, None]] = {}
        self._tickets = count()

    def clear(self) -> None:
        self.refused.clear()
        self._claims.clear()
        self._by_need.clear()

    def obstacle(self, state: State, queue: QueueId, costs: dict[Bucket, int]) -> Obstacle | None:
        """Return the bucket whose rate has no room for the first call of a queue, which has these costs."""
        # Keys come first, so that a customer who is out of tokens claims none of the tokens that all customers share.
        for bucket in sorted(costs, key=lambda bucket: not bucket[1]):
            rate = limit_of(state, bucket).rate
            if rate is None:
                continue
            claim = self._stronger_claim(state, queue, bucket)
            if claim is None:
                until_ms = _free_at_ms(state, bucket, rate, costs[bucket])
                if until_ms:
                    return Obstacle(Reason.COST, bucket, until_ms)
            else:
                until_ms = _free_at_ms(state, bucket, rate, costs[bucket] + claim.cost)
                if until_ms:
                    return Obstacle(Reason.RATE, bucket, min(until_ms, claim.until_ms))
        return None

    def note_refusal(
        self, state: State, queue: QueueId, needs: tuple[Bucket, ...], obstacle: Obstacle, cost: int
    ) -> None:
        """Record that a rate has refused a queue, and hold back `cost` for it unless a stronger claim exists."""
        refused = self.refused.setdefault(queue, _Refused(next(self._tickets)))
        refused.needs.update(needs)
        for need in needs:
            self._by_need.setdefault(need, {})[queue] = None
        sched_class, keys = queue
        refused.head = state.index.sched_classes[sched_class][keys].head
        bucket = obstacle.subject
        if bucket not in refused.refused_by:
            refused.refused_by.append(bucket)
        rate = limit_of(state, bucket).rate
        if obstacle.reason is not Reason.COST or rate is None:
            return
        # Once the cost is free, the call may still have to wait for a slot, or for the cost of a second limit.
        self._claims[bucket] = _Claim(queue, cost, obstacle.until_ms + max(rate.window_ms, PATIENCE_MS))

    def release(self, queue: QueueId) -> list[Bucket]:
        """End a queue's claims on rates, after its first call has left. Return the buckets that had refused it."""
        refused = self.refused.pop(queue)
        for need in refused.needs:
            del self._by_need[need][queue]
            if not self._by_need[need]:
                del self._by_need[need]
        self._end_claims(queue, refused.refused_by)
        return refused.refused_by

    def step_aside(self, key: Bucket) -> list[Bucket]:
        """Stop holding back other buckets' rates for the queues of a paused limit key. Return those buckets.

        The queues keep their waiting time, and what is held back for them in the paused bucket. Otherwise, frequent
        snoozes would starve a costly call.
        """
        freed = []
        for queue in self._by_need.get(key, ()):
            others = [bucket for bucket in self.refused[queue].refused_by if bucket != key]
            self._end_claims(queue, others)
            freed += others
        return freed

    def _end_claims(self, queue: QueueId, buckets: list[Bucket]) -> None:
        for bucket in buckets:
            if bucket in self._claims and self._claims[bucket].queue == queue:
                del self._claims[bucket]

    def _stronger_claim(self, state: State, queue: QueueId, bucket: Bucket) -> _Claim | None:
        claim = self._claims.get(bucket)
        if claim is None or claim.until_ms <= state.clock.now_ms or self._rank(queue) <= self._rank(claim.queue):
            return None
        return claim

    def _rank(self, queue: QueueId) -> tuple[int, float]:
        sched_class, _ = queue
        if queue not in self.refused:
            return -sched_class.priority, float("inf")
        return -sched_class.priority, self.refused[queue].ticket


def _free_at_ms(state: State, bucket: Bucket, rate: Rate, cost: int) -> Millis:
    """Return the log time before which a rate has no room for a cost; 0 if it has room now."""
    index, clock = state.index, state.clock
    excess = index.started_cost[bucket] + index.unbegun_cost[bucket] + cost - rate.count
    if excess <= 0:
        return 0
    for at_ms, started in index.costs.get(bucket, ()):
        excess -= started
        if excess <= 0:
            left_ms = at_ms + rate.window_ms + 1 - clock.measured_ms
            return clock.now_ms + left_ms if left_ms > 0 else 0
    return clock.now_ms + rate.window_ms  # the window of an attempt begins only when its start is reported
