"""Measures in true time how long each canceled workflow was able to clean up, and compares that with its `grace`."""

from msgspec import Struct

from tests.sim.sched import catalog
from tests.sim.sched.oracle import require
from tiflow.sched.state.calls import Code, Phase

_WAITING = {Phase.QUEUED, Phase.AWAITING_TURN, Phase.AWAITING_EARLIER}


class Cleanup(Struct):
    left_ms: int
    can_work: bool = False
    error_ms: int = 1  #: grows because the leader rounds its clock


class Cleanups:
    def __init__(self, world):
        self.world = world
        self._cleanups = {}  #: by uid and `cleanup_from`
        self._counted_until_ms = 0

    def begin_term(self):
        self._counted_until_ms = self.world.now_ms

    def observe(self, state, entry_at_ms):
        for (uid, cleanup_from), cleanup in list(self._cleanups.items()):
            if cleanup.can_work:
                cleanup.left_ms -= entry_at_ms - self._counted_until_ms
                cleanup.error_ms += 1
            job = state.calls.get(uid)
            if job is None or job.cleanup_from != cleanup_from:
                del self._cleanups[uid, cleanup_from]
            elif job.stop or job.outcome:
                self._check_end(job, self._cleanups.pop((uid, cleanup_from)))
        self._counted_until_ms = entry_at_ms
        for job in state.calls.values():
            if job.cleanup_from and not (job.stop or job.outcome):
                self._check_timer(state, job)

    def _check_end(self, job, cleanup):
        outcome = job.stop or job.outcome
        if Code.DEADLINE_PASSED in (outcome.code, outcome.caused_by):
            self.world.note("ended by grace", job.request.id)
            require(cleanup.left_ms <= cleanup.error_ms, job.request.id, f"loses {cleanup.left_ms} ms of its grace")

    def _check_timer(self, state, job):
        cleanup = self._cleanups.setdefault((job.uid, job.cleanup_from), Cleanup(catalog.GRACE_MS))
        phases = set(_phases_of_family(state, job))
        cleanup.can_work = Phase.RUNNING in phases or phases.isdisjoint(_WAITING)
        if not cleanup.can_work:
            self.world.counts["paused graces"] += 1
            return
        latest_ms = state.clock.now_ms + max(0, cleanup.left_ms) + cleanup.error_ms
        require(0 < job.deadline_at_ms <= latest_ms, job.request.id, "may clean up for longer than its grace")


def _phases_of_family(state, owner):
    yield Phase.QUEUED if owner.is_prefetched else owner.phase
    for call in state.calls.values():
        if call.owner == owner.uid and call.outcome is None:
            yield from _phases_of_family(state, call)
