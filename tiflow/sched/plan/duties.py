"""The commands that the leader must propose now, apart from placements, and when it must check again."""

from collections.abc import Iterable, Sequence
from heapq import nsmallest
from itertools import islice
from operator import add

from msgspec.structs import astuple

from tiflow.sched.apply.limits import idle_buckets, unused_limits
from tiflow.sched.state.commands import (
    AnyCommand,
    CancelJob,
    CloseGroups,
    EndTimers,
    ExpireExecutor,
    ExpireJob,
    SweepLimits,
    WakeJobs,
)
from tiflow.sched.state.commit import State
from tiflow.sched.state.model import Job
from tiflow.sched.state.quota import Level, shortage
from tiflow.spec.model import MASTER_GROUP, Millis
from tiflow.spec.steps import Need

EXPIRED_AT_ONCE = 40
ORPHANS_AT_ONCE = 100
TIMERS_AT_ONCE = 200
NEEDS_AT_ONCE = 100  #: per project
IDLE_MS_MAX = 10_000  #: longest time without a log entry while the state holds recent starts for a rate


def due(state: State, lost: Iterable[tuple[str, int]], now_ms: Millis, gone: Iterable[int] = ()) -> list[AnyCommand]:
    """Return the commands that are due.

    Args:
        state: Read-only.
        lost: (uid, incarnation) of each executor whose lease has expired. Incarnations that have already ended in the
            state are ignored.
        now_ms: Log time at which the commands will be applied, or earlier.
        gone: Uids of jobs whose client has sent nothing for its TTL.
    """
    reached = islice(state.deadlines.between((), (now_ms + 1,)), EXPIRED_AT_ONCE)
    commands: list[AnyCommand] = [ExpireJob(uid) for uid in sorted({uid for _, uid in reached})]
    for uid in sorted(gone):
        job = state.job_of(uid)
        if job is not None and needs_client(job):
            commands.append(CloseGroups(uid, f"its client is gone: no request for {job.spec.client_ttl_ms} ms"))
    for uid in nsmallest(ORPHANS_AT_ONCE, state.orphans):
        orphan = state.jobs[state.job_ids[uid]]
        commands.append(CancelJob(orphan.id, orphan.uid, reason="its parent has ended", if_orphan=True))
    for executor_uid, incarnation in sorted(lost):
        executor = state.executors.get(executor_uid)
        if executor is not None and executor.alive and executor.incarnation == incarnation:
            commands.append(ExpireExecutor(executor_uid, incarnation, "its lease expired"))
    return commands


def due_timers(state: State, wall_ms: Millis) -> EndTimers | None:
    """Return the command for the steps of workflows whose time is over; None: there are none."""
    steps = tuple((uid, number) for at_ms, uid, number in state.steps.timers[:TIMERS_AT_ONCE] if at_ms <= wall_ms)
    return EndTimers(steps) if steps else None


def due_wakes(state: State) -> WakeJobs | None:
    """Return the command for the workflows that wait for room, as many as fit together; None: none fits."""
    woken = []
    for project, uids in state.in_need.items():
        taken = Need()
        for uid in islice(uids, NEEDS_AT_ONCE):
            need = state.groups[uid, MASTER_GROUP].need or Need()
            both = Need(*map(add, astuple(taken), astuple(need)))
            if not shortage(state, project, both, Level.ADDED):
                taken = both
                woken.append(uid)
    return WakeJobs(tuple(woken)) if woken else None


def due_sweep(state: State, now_ms: Millis) -> SweepLimits | None:
    """Return the command that deletes idle keys and unused limits, or None if it is not due.

    The command is also due in an idle cluster with recent starts, just to advance log time. When a new leader checks
    a rate, it counts only the time that the log has recorded.
    """
    is_idle = bool(state.starts) and now_ms - state.now_ms >= IDLE_MS_MAX
    if is_idle or any(idle_buckets(state, now_ms)) or any(unused_limits(state, now_ms)):
        return SweepLimits()
    return None


def recalled(state: State, now_ms: Millis) -> dict[str, tuple[int, ...]]:
    """Return the placements that must move because their executor is drained.

    The result maps each executor uid to a non-empty, ascending tuple of placement ids. Placements are included after
    the deadline of the drain. O(drains + placements on these executors).
    """
    found: dict[str, tuple[int, ...]] = {}
    for name, drain in state.drains.items():
        uid = state.names.get(name, "")
        if state.running(uid) and 0 < drain.deadline_at_ms <= now_ms:
            found[uid] = tuple(row.id for row in state.placements_on(uid))
    return found


def needs_client(job: Job) -> bool:
    """Whether the job fails if its client is gone."""
    return bool(job.spec.client_ttl_ms) and not job.closed and not job.ended_at_ms


def next_due_ms(state: State, now_ms: Millis) -> Millis | None:
    """Return the first log time after `now_ms` at which a retry is due, or a job or a drain reaches its deadline.
    Return None if there is no such time. Retry times are rounded up to ALARM_STEP_MS.

    Tasks that are already due are not included: they wait for a free slot, and the leader plans whenever one becomes
    free. O(times that have passed since the state was last written).
    """
    alarms = _first_from(state.alarms, now_ms + 1)
    deadlines = state.deadlines.first(now_ms + 1) or ()
    drains = (drain.deadline_at_ms for drain in state.drains.values() if drain.deadline_at_ms > now_ms)
    return min([*alarms, *deadlines[:1], *drains], default=None)


def _first_from(heap: Sequence[Millis], limit: Millis) -> list[Millis]:
    """Return some heap entries that are at least `limit`, always including the smallest such entry."""
    beyond = []
    ahead = [0] if heap else []
    while ahead:
        i = ahead.pop()
        if heap[i] < limit:
            ahead += [child for child in (2 * i + 1, 2 * i + 2) if child < len(heap)]
        else:
            beyond.append(heap[i])
    return beyond
