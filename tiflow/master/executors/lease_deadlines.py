"""The leases of executors. The leader tracks them in memory, in monotonic time, and never writes them to the log.

The leader's lease lasts longer than the executor's: the executor counts its TTL from sending a heartbeat that was
acknowledged, the leader counts the TTL plus a margin from receiving it. So when the leader expires a lease, the
executor has already stopped its tasks. The exceptions are the attempts with long leases, whose durations are in the
replicated state (`sched.actions.recovery.long_leases`). While such attempts remain, the executor's end is
*postponed*.

In a large cluster, a *stretch* is added to the heartbeat interval, so that the total heartbeat rate stays constant.
A multiple of the stretch is added to the TTL. The stretch is computed from the replicated state, so a new leader
knows the longest lease that an earlier leader can have granted. To keep this true, a release may raise the stretch
only together with a new log format.

Source: Gray & Cheriton, "Leases: an efficient fault-tolerant mechanism for distributed file cache consistency", 1989.
"""

from bisect import bisect_right
from math import inf

from msgspec import Struct

from tiflow.config.settings import TTL_PER_STRETCH
from tiflow.sched.state.state import State

SMALL_CLUSTER = 100  #: number of executors up to which nothing is stretched
STRETCH_MS = 6  #: the stretch for each executor beyond SMALL_CLUSTER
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
    renewed_s: float
    inherited_until_s: float = -inf  #: latest end of a stretched lease from an earlier leader
    postponed_until_s: float = -inf
    expiring: bool = False

    @property
    def end_s(self) -> float:
        return max(self.until_s, self.inherited_until_s, self.postponed_until_s)


class Leases:
    def __init__(self, ttl_s: float, stretch_s_max: float = 0.0) -> None:
        self._ttl_s = ttl_s
        self._stretch_ms_max = round(stretch_s_max * 1_000)
        self.duration_s_max = self._duration_s(self._stretch_ms_max)
        self._leases: dict[str, _Lease] = {}
        self.postponed: set[str] = set()  #: the uids of the silent executors whose attempts may still be running
        self._held_until_s = -inf
        self._next_s = inf  #: no lease ends earlier, so they need not be checked before

    def stretch_ms(self, state: State, dead: int = 0) -> int:
        """Return the extra time that leases get in a large cluster, counting live executors and `dead` more."""
        return min(max(0, len(state.index.executors) + dead - SMALL_CLUSTER) * STRETCH_MS, self._stretch_ms_max)

    def _duration_s(self, stretch_ms: int) -> float:
        ttl_s = self._ttl_s + TTL_PER_STRETCH * stretch_ms / 1_000
        return ttl_s + margin_s(ttl_s)

    def begin_term(self, state: State, now_s: float) -> None:
        """Set a new leader's deadlines, assuming that its predecessor has just renewed each executor's lease.

        Leases are longer in a larger cluster. To find the longest possible lease, this also counts the executors that
        have ended since the lease's holder registered. The state remembers enough dead executors for that."""
        ends = sorted(executor.ended_before for executor in state.executors.values() if not executor.is_alive)
        for uid in state.index.executors.values():
            incarnation = state.executors[uid].incarnation
            self.grant(uid, incarnation, now_s)
            stretch_ms = self.stretch_ms(state, dead=len(ends) - bisect_right(ends, incarnation))
            self._leases[uid].inherited_until_s = now_s + self._duration_s(stretch_ms)

    def confirm(self, uid: str, left_s: float, now_s: float) -> None:
        """Shorten a lease from an earlier term to the time that is left according to a heartbeat. An executor that
        has a session in this term accepts no grants of earlier terms."""
        lease = self._leases[uid]
        lease.inherited_until_s = min(lease.inherited_until_s, now_s + left_s + margin_s(left_s))
        self._next_s = min(self._next_s, lease.end_s)

    def hold(self, until_s: float) -> None:
        """Let no lease expire before `until_s`, except for those that are already being expired."""
        self._held_until_s = max(self._held_until_s, until_s)
        for lease in self._leases.values():
            if not lease.expiring:
                lease.until_s = max(lease.until_s, until_s)
        self._find_next()

    def _find_next(self) -> None:
        self._next_s = min((lease.end_s for lease in self._leases.values()), default=inf)

    def grant(self, uid: str, incarnation: int, now_s: float, stretch_ms: int = 0) -> bool:
        """Grant or renew a lease. Return False if the lease is being expired or the incarnation is outdated."""
        lease, until_s = self._leases.get(uid), now_s + self._duration_s(stretch_ms)
        if lease is None or lease.incarnation < incarnation:
            self._leases[uid] = _Lease(incarnation, max(until_s, self._held_until_s), now_s)
            self._next_s = min(self._next_s, self._leases[uid].end_s)
            self.postponed.discard(uid)
            return True
        if lease.expiring or lease.incarnation != incarnation:
            return False
        lease.until_s, lease.renewed_s = max(lease.until_s, until_s), now_s
        if uid in self.postponed:
            self.postponed.remove(uid)
            lease.postponed_until_s = -inf
            self._next_s = min(self._next_s, lease.end_s)
        return True

    def silent_ms(self, uid: str, now_s: float) -> int:
        """Return the time since an executor's lease was renewed, minus a safety margin. Its attempts whose leases are
        no longer than this have certainly stopped."""
        return int(ttl_within_s(now_s - self._leases[uid].renewed_s) * 1_000)

    def end_s(self, uid: str, ttl_ms: int) -> float:
        """Return when a silent executor will certainly have stopped an attempt that may run for `ttl_ms` without
        contact."""
        ttl_s = (ttl_ms + 1) / 1_000  # `silent_ms` rounds down
        return max(self._leases[uid].renewed_s + ttl_s + margin_s(ttl_s), self._held_until_s)

    def postpone(self, uid: str, incarnation: int, ttl_ms: int) -> None:
        """Postpone the end of a silent executor until `ttl_ms` after its last renewal, plus a margin, because some of
        its attempts may run that long. Until then, it may reconnect and renew its lease."""
        lease = self._leases.get(uid)
        if lease is not None and lease.incarnation == incarnation:
            lease.expiring, lease.postponed_until_s = False, self.end_s(uid, ttl_ms)
            lease.until_s = max(lease.until_s, self._held_until_s)
            self.postponed.add(uid)
            self._next_s = min(self._next_s, lease.end_s)

    def age_s(self, now_s: float) -> float:
        """Return the longest time since a lease was renewed; 0 if there is none."""
        return now_s - min([lease.renewed_s for lease in self._leases.values()], default=now_s)

    def ages_ms(self, now_s: float) -> dict[str, int]:
        """Return the time since each lease was renewed, by the uid of its executor."""
        return {uid: round((now_s - lease.renewed_s) * 1_000) for uid, lease in self._leases.items()}

    def expired(self, now_s: float) -> list[tuple[str, int]]:
        """Return (uid, incarnation) of the leases that have expired. Only `postpone` allows their renewal."""
        if now_s < self._next_s:
            return []
        self._find_next()
        lost = [(uid, lease) for uid, lease in self._leases.items() if now_s >= lease.end_s]
        for _, lease in lost:
            lease.expiring = True
        return [(uid, lease.incarnation) for uid, lease in lost]

    def forget(self, uid: str, incarnation: int) -> None:
        lease = self._leases.get(uid)
        if lease is not None and lease.incarnation == incarnation:
            del self._leases[uid]
            self.postponed.discard(uid)

    def next_s(self) -> float | None:
        """Return when to call `expired` again; None if there are no leases."""
        return self._next_s if self._leases else None
