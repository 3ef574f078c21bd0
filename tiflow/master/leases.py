"""The leases of executors, as the leader tracks them: in memory, in monotonic time, and never in the log.

The leader's lease lasts longer than the executor's: the executor counts its TTL from sending a heartbeat that was
acknowledged, the leader counts the TTL plus a margin from receiving it. So when the leader expires a lease, the
executor has already stopped its tasks.

Source: Gray & Cheriton, "Leases: an efficient fault-tolerant mechanism for distributed file cache consistency", 1989.
"""

from msgspec import Struct

DRIFT, KILL_S = 0.1, 0.5  #: see `margin_s`


def margin_s(ttl_s: float) -> float:
    """Return how much longer than the TTL the leader waits, in seconds. The margin is 10 % for clocks that run at
    different speeds, plus 500 ms for killing the tasks."""
    return ttl_s * DRIFT + KILL_S


def ttl_within_s(time_s: float) -> float:
    """Return the longest TTL that, with its margin, is over within `time_s`."""
    return max(0.0, (time_s - KILL_S) / (1 + DRIFT))


class _Lease(Struct):
    incarnation: int
    until_s: float
    expiring: bool = False


class Leases:
    def __init__(self, ttl_s: float) -> None:
        self.duration_s = ttl_s + margin_s(ttl_s)
        self._leases: dict[str, _Lease] = {}
        self._held_until_s = float("-inf")

    def hold(self, until_s: float) -> None:
        """Let no lease expire before `until_s`, except for those that are already being expired."""
        self._held_until_s = max(self._held_until_s, until_s)
        for lease in self._leases.values():
            if not lease.expiring:
                lease.until_s = max(lease.until_s, until_s)

    def grant(self, uid: str, incarnation: int, now_s: float) -> bool:
        """Grant or renew a lease. Return False if the lease is being expired, which cannot be undone, or if the
        incarnation is outdated."""
        lease = self._leases.get(uid)
        if lease is None or lease.incarnation < incarnation:
            self._leases[uid] = _Lease(incarnation, max(now_s + self.duration_s, self._held_until_s))
            return True
        if lease.expiring or lease.incarnation != incarnation:
            return False
        lease.until_s = max(lease.until_s, now_s + self.duration_s)
        return True

    def expired(self, now_s: float) -> list[tuple[str, int]]:
        """Return (uid, incarnation) of the leases that have expired. They can no longer be renewed."""
        lost = [(uid, lease) for uid, lease in self._leases.items() if now_s >= lease.until_s]
        for _, lease in lost:
            lease.expiring = True
        return [(uid, lease.incarnation) for uid, lease in lost]

    def forget(self, uid: str, incarnation: int) -> None:
        lease = self._leases.get(uid)
        if lease is not None and lease.incarnation == incarnation:
            del self._leases[uid]

    def next_s(self) -> float | None:
        """Return when the next lease expires unless it is renewed; None if there are no leases."""
        return min((lease.until_s for lease in self._leases.values()), default=None)
