"""The leases of clients that keep a pool open. The leader tracks them in memory, in monotonic time.

Only the result is logged: if a lease expires, the pool's job fails (CloseGroups). A new leader grants each client a
full TTL.
"""

from collections.abc import Callable

from tiflow.sched.plan.duties import needs_client
from tiflow.sched.state.commit import State
from tiflow.sched.state.model import Job


class PoolLeases:
    """The leases of all clients. `clock` returns monotonic seconds."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._leases: dict[int, tuple[float, float]] = {}  #: by job uid: when the lease expires, and its TTL

    def begin_term(self, state: State) -> None:
        for uid in state.with_client:
            self.begin(state.jobs[state.job_ids[uid]])

    def begin(self, job: Job) -> None:
        """Grant a lease if the job needs a client."""
        if needs_client(job):
            ttl_s = job.spec.client_ttl_ms / 1_000
            self._leases[job.uid] = (self._clock() + ttl_s, ttl_s)

    def renew(self, uid: int) -> None:
        lease = self._leases.get(uid)
        if lease is not None:
            self._leases[uid] = (self._clock() + lease[1], lease[1])

    def expired(self, state: State) -> list[int]:
        """Return the uids of jobs whose client has not renewed its lease. Leases of jobs that no longer need a client
        are dropped."""
        now_s = self._clock()
        late = [uid for uid, (until_s, _) in self._leases.items() if now_s >= until_s]
        for uid in late:
            job = state.job_of(uid)
            if job is None or not needs_client(job):
                del self._leases[uid]
        return [uid for uid in late if uid in self._leases]

    def next_s(self) -> float | None:
        """Return when the next lease expires unless it is renewed; None if there are no leases."""
        return min((until_s for until_s, _ in self._leases.values()), default=None)
