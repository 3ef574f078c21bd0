"""Keeps the ends of the logs of failed attempts with their job, because executors may disappear at any time.

The ends only help to explain failures, so they never crowd out work: an end that exceeds a bound is dropped.
"""

from operator import attrgetter

from tiflow.sched.actions.lookup import options_of
from tiflow.sched.actions.quotas import has_room_for_log
from tiflow.sched.state.calls import Call, Kind
from tiflow.sched.state.parts import KeptLog
from tiflow.sched.state.state import State
from tiflow.spec.data.logs import LogEnd
from tiflow.spec.model import UNLIMITED_RETRIES

TASK_LOGS_MAX = 10
JOB_LOGS_MAX = 100


def keep_end(state: State, job: Call, call: Call, end: LogEnd, *, is_final: bool) -> None:
    """Keep the end of a log of the running attempt of `call`. `is_final` says that the failure is not retried."""
    project, retries = job.request.project, options_of(state, call).retries
    is_last = is_final or (retries != UNLIMITED_RETRIES and call.failures >= retries)
    if not has_room_for_log(state, project, is_last_attempt=is_last):
        return
    new = KeptLog(job.uid, end.task, call.attempt, end.streams, state.clock.wall_ms, is_last, project)
    if (new.uid, new.task, new.attempt) in state.logs or _make_room(state, job, new):
        state.logs.put(new)


def _make_room(state: State, job: Call, new: KeptLog) -> bool:
    """Delete a less useful log if the task or the job has too many. Return whether there is room now.

    A map keeps its first failures, so that the failures of a million items do not all pass through the Raft log. A
    workflow keeps its newest failures, because it has survived the earlier ones.
    """
    kept = [state.logs[key] for _, _, key in state.index.parts.with_prefix((job.uid, "logs"))]
    replaceable = [one for one in kept if one.task == new.task]
    if len(replaceable) < TASK_LOGS_MAX and len(kept) < JOB_LOGS_MAX:
        return True
    if not replaceable and job.kind is Kind.WORKFLOW:
        replaceable = kept
    elif not replaceable and new.is_last:
        replaceable = [one for one in kept if not one.is_last]
    if not replaceable:
        return False
    oldest = min(replaceable, key=attrgetter("at_ms"))
    state.logs.delete((oldest.uid, oldest.task, oldest.attempt))
    return True
