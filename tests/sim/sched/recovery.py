"""Checks how soon the attempts of a failed executor are free to restart. `liveness` checks that they then do.

The bounds are in "When something fails" and "Leases" of docs/concepts/guarantees.md, with shorter leases.
"""

from tests.sim.sched.leases import KILL_S, LEASE_MS
from tests.sim.sched.oracle import require

RETURN_MS = 1_000  #: "Its tasks restart on other executors, usually within a second."
COMMITS_MS = 300  #: an expiry may need several entries, and each takes up to 50 ms


class Recovery:
    def __init__(self, world, masters, executors):
        self.world, self.masters, self.executors = world, masters, executors
        self._periods = {}  #: by uid, the circumstances of each executor, and since when they have lasted
        #: The longest lease of each seat during a silence. One entry may end that call, the next its neighbor.
        self._longest_ms = {}

    def step(self):
        masters, now_ms = self.masters, self.world.now_ms
        for executor in self.executors:
            is_reachable = executor.session is not None or now_ms >= executor.unreachable_until_ms
            # a new leader begins each wait again, and so does an executor that loses its connection again
            circumstances = (masters.leader, is_reachable and executor.outages)
            if executor.uid not in self._periods or self._periods[executor.uid][0] != circumstances:
                self._periods[executor.uid] = (circumstances, now_ms)
            if masters.leader is not None:
                check = self._check_return if is_reachable else self._check_silence
                check(executor, self._periods[executor.uid][1])

    def _leases(self, executor):
        state = self.masters.state
        leases = [state.calls[uid].lease for uid in state.index.leased_on(executor.uid)]
        if leases and self.world.weather.has_tiny_entries:
            # the chore that frees the calls of an ended incarnation then gets a single row in some of the entries
            row = state.executors[executor.uid]
            return [lease for lease in leases if row.is_alive and lease.seat.incarnation == row.incarnation]
        return leases

    def _check_return(self, executor, since_ms):
        """An executor that can reach the leader has a session, and the attempts of its earlier process have ended."""
        waited_ms = self.world.now_ms - max(since_ms, self.masters.backlog_until_ms)
        if waited_ms > RETURN_MS:
            require(executor.session is not None, executor.uid, f"has no session after {waited_ms} ms")
            incarnation = self.masters.state.executors[executor.uid].incarnation
            old = [lease.fence for lease in self._leases(executor) if lease.seat.incarnation != incarnation]
            require(not old, executor.uid, f"still has the fences {old}, {waited_ms} ms after its restart")

    def _check_silence(self, executor, since_ms):
        """The leader waits for the lease plus 10% and the time to kill, and no longer."""
        waited_ms = self.world.now_ms - max(since_ms, self.masters.backlog_until_ms)
        leases = self._leases(executor)
        for lease in leases:
            key = (lease.seat.id, since_ms)
            self._longest_ms[key] = max(self._longest_ms.get(key, LEASE_MS), lease.ttl_ms)
        for lease in leases:
            ttl_ms = self._longest_ms[lease.seat.id, since_ms]
            is_in_time = waited_ms <= 1.1 * ttl_ms + 1_000 * KILL_S + COMMITS_MS
            require(is_in_time, executor.uid, f"still has the fence {lease.fence} after {waited_ms} ms of silence")
