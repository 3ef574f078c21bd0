"""Holds back places in limits for a call whose needs are each free at times, but never all at once.

For example, a call needs the limits "db" and "api". Whenever one of them has a free place, the other is full, and a
call that needs only one limit takes the place. The same can happen with a limit and a slot.

A reservation keeps other calls waiting, so it takes effect only after each need has been free at least once, and
lasts only as long as the call has already waited. Otherwise, the call could hold back "db" while a workflow holds
"api", and waits for a step that needs "db".
"""

from msgspec import Struct

from tiflow.sched.plan.reservations import PATIENCE_MS
from tiflow.sched.state.index import Bucket
from tiflow.sched.state.queues import SchedulingClass
from tiflow.spec.model import Millis


class LimitReservation(Struct):
    """The limits that the head of a blocked queue needs."""

    sched_class: SchedulingClass
    keys: tuple[str, ...]
    buckets: tuple[Bucket, ...]
    since_ms: Millis  #: log time at which the call was first blocked
    #: Allocations from this id on were opened while the reservation watched. Their room has thus been free, although
    #: the call may have been set aside at that moment.
    first_new_allocation: int = 0
    until_ms: Millis = 0  #: log time until which a place in each bucket is held back


class LimitReservations:
    """The places in limits that are held back for blocked queues. They exist only in the leader's memory.

    Attributes:
        by_class: A scheduling class has at most one reservation, which is for the queue that was blocked first.
    """

    def __init__(self) -> None:
        self.by_class: dict[SchedulingClass, LimitReservation] = {}
        #: The reservation that has last held back a place in each bucket.
        self._holders: dict[Bucket, LimitReservation] = {}
        #: The scheduling classes that have not seen each bucket free; no set is empty.
        self._unseen: dict[Bucket, set[SchedulingClass]] = {}

    def clear(self) -> None:
        self.by_class.clear()
        self._holders.clear()
        self._unseen.clear()

    def holder_of(self, bucket: Bucket, now_ms: Millis) -> LimitReservation | None:
        """Return the reservation that holds back a place in a bucket now; None if there is none."""
        reservation = self._holders.get(bucket)
        if reservation is None or reservation.until_ms <= now_ms:
            return None
        return reservation

    def add(self, reservation: LimitReservation, next_allocation: int) -> None:
        """Store a limit reservation, and begin to watch for a free place in each of its buckets."""
        self.by_class[reservation.sched_class] = reservation
        reservation.first_new_allocation = next_allocation
        for bucket in reservation.buckets:
            self._unseen.setdefault(bucket, set()).add(reservation.sched_class)

    def note_free(self, bucket: Bucket) -> None:
        self._unseen.pop(bucket, None)

    def is_due(self, reservation: LimitReservation, now_ms: Millis) -> bool:
        """Whether a limit reservation may begin to hold back places for its call.

        The call must have waited for PATIENCE_MS. Each of its buckets must have had a free place at some time, and no
        reservation may be holding back a place there now.
        """
        if now_ms - reservation.since_ms < PATIENCE_MS:
            return False
        for bucket in reservation.buckets:
            if reservation.sched_class in self._unseen.get(bucket, ()) or self.holder_of(bucket, now_ms) is not None:
                return False
        return True

    def hold(self, reservation: LimitReservation, now_ms: Millis, next_allocation: int) -> None:
        """Hold back the places of a reservation for as long as its call has waited."""
        waited_ms = now_ms - reservation.since_ms
        reservation.until_ms = now_ms + waited_ms
        self._holders.update(dict.fromkeys(reservation.buckets, reservation))
        self.add(reservation, next_allocation)  # before it holds them again, each need must be free again

    def remove(self, reservation: LimitReservation) -> None:
        del self.by_class[reservation.sched_class]
        for bucket in reservation.buckets:
            if self._holders.get(bucket) is reservation:
                del self._holders[bucket]
            classes = self._unseen.get(bucket, set())
            classes.discard(reservation.sched_class)
            if not classes:
                self._unseen.pop(bucket, None)
