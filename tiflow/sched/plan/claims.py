"""Holds back places in limits for a call whose limits and room are each free at times, but never all at once.

Calls that need only one of these things would otherwise always take it first. A claim keeps other calls waiting, so
it takes effect only after each need of its call has been free, and lasts only as long as the call has already waited.
A call thus holds nothing back while one of its needs stays taken, for example by a workflow whose steps need the
other.
"""

from msgspec import Struct

from tiflow.sched.plan.reservations import PATIENCE_MS
from tiflow.sched.state.index import Bucket
from tiflow.sched.state.queues import SchedulingClass
from tiflow.spec.model import Millis


class Claim(Struct):
    """The limits that the head of a blocked queue needs."""

    sched_class: SchedulingClass
    keys: tuple[str, ...]
    buckets: tuple[Bucket, ...]
    since_ms: Millis  #: log time at which the call was first blocked
    #: Allocations from this id on were opened while the claim watched. Their room has thus been free, although the
    #: call may have been set aside at that moment.
    first_new_allocation: int = 0
    until_ms: Millis = 0  #: log time until which a place in each bucket is held back


class Claims:
    """All claims. They exist only in the memory of the leader.

    Attributes:
        by_class: A scheduling class has at most one claim, which is for the queue that was blocked first.
    """

    def __init__(self) -> None:
        self.by_class: dict[SchedulingClass, Claim] = {}
        self._holders: dict[Bucket, Claim] = {}  #: the claim that has last held back a place in each bucket
        #: The scheduling classes that have not seen each bucket free; no set is empty.
        self._unseen: dict[Bucket, set[SchedulingClass]] = {}

    def clear(self) -> None:
        self.by_class.clear()
        self._holders.clear()
        self._unseen.clear()

    def holder_of(self, bucket: Bucket, now_ms: Millis) -> Claim | None:
        """Return the claim that holds back a place in a bucket now; None if there is none."""
        claim = self._holders.get(bucket)
        if claim is None or claim.until_ms <= now_ms:
            return None
        return claim

    def add(self, claim: Claim, next_allocation: int) -> None:
        """Store a claim, and begin to watch its needs."""
        self.by_class[claim.sched_class] = claim
        claim.first_new_allocation = next_allocation
        for bucket in claim.buckets:
            self._unseen.setdefault(bucket, set()).add(claim.sched_class)

    def note_free(self, bucket: Bucket) -> None:
        self._unseen.pop(bucket, None)

    def is_due(self, claim: Claim, now_ms: Millis) -> bool:
        """Whether a claim has waited long enough, each of its buckets has been free, and no claim holds one."""
        if now_ms - claim.since_ms < PATIENCE_MS:
            return False
        for bucket in claim.buckets:
            if claim.sched_class in self._unseen.get(bucket, ()) or self.holder_of(bucket, now_ms) is not None:
                return False
        return True

    def hold(self, claim: Claim, now_ms: Millis, next_allocation: int) -> None:
        """Hold back the places of a claim for as long as its call has waited."""
        waited_ms = now_ms - claim.since_ms
        claim.until_ms = now_ms + waited_ms
        self._holders.update(dict.fromkeys(claim.buckets, claim))
        self.add(claim, next_allocation)  # before it holds them again, each need must be free again

    def remove(self, claim: Claim) -> None:
        del self.by_class[claim.sched_class]
        for bucket in claim.buckets:
            if self._holders.get(bucket) is claim:
                del self._holders[bucket]
            classes = self._unseen.get(bucket, set())
            classes.discard(claim.sched_class)
            if not classes:
                self._unseen.pop(bucket, None)
