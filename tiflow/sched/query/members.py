"""Read-only views of the members of a framework job, for its job master and for users."""

from collections.abc import Iterator
from functools import partial

from msgspec import Struct

from tiflow.sched.state.model import Group, Job, Placement, ResultRow, TaskState
from tiflow.sched.state.tables import Tables
from tiflow.spec.model import Framework, decode_results


class WorkerTask(Struct, frozen=True):
    """The status of a member: a worker or the job master. Each member is a group with a single task."""

    group: str
    kind: str  #: kind of the worker; "": the job master
    state: TaskState
    attempt: int  #: number of the current or next attempt; 0: has ended
    failures: int = 0
    losses: int = 0
    executor: str = ""  #: uid of its executor; "": none
    error: str = ""  #: error of the last attempt of a failed member
    result: bytes = b""  #: its return value in msgpack, if it is small enough for the log
    digest: bytes = b""  #: see `Framework.config`; empty: the job master has stopped the worker


def members(state: Tables, job: Job) -> Iterator[WorkerTask]:
    """Yield all members of a framework job, the job master first. O(members)."""
    running = {placement.group: placement for placement in state.placements_of(job.uid)}
    for group in state.groups_of(job):
        yield _member(state, group, running.get(group.name))


def _member(state: Tables, group: Group, placement: Placement | None) -> WorkerTask:
    work = state.spec_of(group).work
    assert isinstance(work, Framework)
    is_stopped = group.revoked or (placement is not None and placement.revoked)
    digest = work.config if work.kind and not is_stopped else b""
    member = partial(WorkerTask, group.name, work.kind, digest=digest)
    if placement is not None:
        status = TaskState.RUNNING if placement.started else TaskState.PLACED
        return member(status, placement.attempt, placement.failures, len(placement.lost_on), placement.executor)
    retry = state.retries.get((group.uid, group.name), {}).get(0)
    if retry is not None:
        return member(TaskState.WAITING, retry.attempt, retry.failures, len(retry.lost_on))
    rows = [row for _, row in state.results.of_group(group.uid, group.name)]
    if group.succeeded:
        return member(TaskState.SUCCEEDED, 0, result=_inline_result(rows[-1]) if rows else b"")
    if group.failed:
        return member(TaskState.FAILED, 0, error=rows[-1].error if rows else "")
    if group.canceled:
        return member(TaskState.CANCELED, 0)
    return member(TaskState.WAITING, 1)


def _inline_result(row: ResultRow) -> bytes:
    """Return the result of a member if it is stored in the row itself; otherwise empty."""
    try:
        result = decode_results(row.results)[0]
    # there is no result, or an older release accepted a result that this release rejects
    except (ValueError, IndexError):
        return b""
    return result if isinstance(result, bytes) else b""
