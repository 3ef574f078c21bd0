"""Explains why listed jobs are waiting. An explanation examines every executor, so it is cached for a few seconds."""

from collections.abc import Iterator, Sequence
from time import monotonic, thread_time

from msgspec import Struct
from msgspec.structs import replace

from tiflow.daemon.pacing import next_slice
from tiflow.master.leader.leader import Leader
from tiflow.master.views.why_waiting import explain_job, explain_no_room
from tiflow.sched.state.calls import Call
from tiflow.sched.state.state import Clock
from tiflow.views.records import Explanation, JobInfo

FRESH_S, KEPT_S = 2.0, 60.0
LIST_S_MAX = 0.005  #: CPU time per list; the next list continues with the jobs that are left


def explanations(leader: Leader, job: Call) -> list[Explanation]:
    """Return why the tasks of a job wait; nothing if the job has ended."""
    return list(_explanations(leader, job.uid))


def _explanations(leader: Leader, uid: int) -> Iterator[Explanation]:
    state, proposer = leader.term.state, leader.term.proposer
    job = state.calls.get(uid)
    if job is None:
        return
    reason = leader.waits.stall_reason(uid)
    if reason:
        yield explain_no_room(job, reason)
    yield from explain_job(state, leader.conditions, job, Clock(proposer.now_ms(), proposer.wall_ms()))


class WaitReason(Struct, frozen=True):
    explanation: Explanation | None = None  #: None: the job does not wait, or has not been explained yet
    is_urgent: bool = False  #: whether the job would also wait in an idle cluster
    revision: int = 0
    at_s: float = float("-inf")

    @property
    def text(self) -> str:
        """The first line of the summary."""
        return self.explanation.summary.partition("\n")[0] if self.explanation else ""

    def added_to(self, job: JobInfo) -> JobInfo:
        if self.explanation is None:
            return job
        return replace(job, waiting=(self.text,), explanations=(self.explanation,))


class WaitReasons:
    def __init__(self) -> None:
        self._known: dict[int, WaitReason] = {}  #: by job uid, the oldest first

    async def of(self, leader: Leader, jobs: Sequence[JobInfo]) -> dict[int, WaitReason]:
        """Return reasons by uid, for jobs without running tasks, and for jobs whose tasks wait for room."""
        stalled = leader.waits.stalled_jobs()
        active = (job for job in jobs if job.state in ("waiting", "running", "retrying"))
        waiting = [job for job in active if not job.running or job.uid in stalled]
        while self._known:
            oldest = next(iter(self._known))
            if monotonic() - self._known[oldest].at_s <= KEPT_S:
                break
            del self._known[oldest]
        used_s = 0.0
        for job in sorted(waiting, key=lambda job: self._get(job).at_s):
            if used_s < LIST_S_MAX and monotonic() - self._get(job).at_s > FRESH_S:
                await next_slice()
                began_s = thread_time()
                self._known.pop(job.uid, None)
                self._known[job.uid] = _reason(job, next(_explanations(leader, job.uid), None))
                used_s += thread_time() - began_s
        reasons = {job.uid: self._get(job) for job in waiting}
        return {uid: reason for uid, reason in reasons.items() if reason.text}

    def _get(self, job: JobInfo) -> WaitReason:
        known = self._known.get(job.uid)
        if known is not None and known.revision == job.revision:
            return known
        return WaitReason()


_LASTING = ("disk", "drain", "version", "selector", "capacity", "project", "dedicated", "sandbox-user", "credentials")


def _reason(job: JobInfo, first: Explanation | None) -> WaitReason:
    if first is None:
        return WaitReason(None, False, job.revision, monotonic())
    has_none = any(one.name in _LASTING and not one.leaves for one in first.filters)
    is_urgent = has_none or first.cause == "room"
    return WaitReason(first, is_urgent, job.revision, monotonic())
