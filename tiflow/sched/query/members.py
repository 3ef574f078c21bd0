"""Read-only views of the members of a framework job, for its job master and for users."""

from collections.abc import Iterator

from msgspec import Struct

from tiflow.sched.state.bitsets import runs
from tiflow.sched.state.model import CHUNK_TASKS, Ended, Group, Job, Placement, ResultRow, TaskState
from tiflow.sched.state.tables import Tables
from tiflow.spec.model import Framework, decode_results


class WorkerTask(Struct, frozen=True):
    """The status of a member: a worker or the job master."""

    group: str
    index: int
    count: int  #: number of tasks in the group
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
    running: dict[str, list[Placement]] = {}
    for placement in state.placements_of(job.uid):
        running.setdefault(placement.group, []).append(placement)
    for group in state.groups_of(job):
        yield from _of_group(state, group, running.get(group.name, ()))


def _of_group(state: Tables, group: Group, running: "list[Placement] | tuple[()]") -> Iterator[WorkerTask]:
    work = state.spec_of(group).work
    kind = work.kind if isinstance(work, Framework) else ""

    stopped = group.revoked or any(placement.revoked for placement in running)
    digest = work.config if isinstance(work, Framework) and kind and not stopped else b""

    def task(index: int, status: TaskState, attempt: int = 0, **more: object) -> WorkerTask:
        return WorkerTask(group.name, index, group.count, kind, status, attempt, digest=digest, **more)  # type: ignore[arg-type]

    found: dict[int, WorkerTask] = {}
    for placement in running:
        for bits, status in (
            (placement.left & placement.started, TaskState.RUNNING),
            (placement.left & ~placement.started, TaskState.PLACED),
        ):
            for index in _indexes(bits, placement.start):
                found[index] = task(
                    index,
                    status,
                    placement.attempt,
                    failures=placement.failures,
                    losses=len(placement.lost_on),
                    executor=placement.executor,
                )
    for retry in state.retries.get((group.uid, group.name), {}).values():
        for index in range(retry.index, retry.stop):
            found[index] = task(
                index, TaskState.WAITING, retry.attempt, failures=retry.failures, losses=len(retry.lost_on)
            )
    rows = _rows(state, group)
    for chunk in range((group.count - 1) // CHUNK_TASKS + 1):
        ended = state.ended.get((group.uid, group.name, chunk), Ended())
        for bits, status in (
            (ended.succeeded, TaskState.SUCCEEDED),
            (ended.failed, TaskState.FAILED),
            (ended.revoked, TaskState.CANCELED),
        ):
            for index in _indexes(bits, chunk * CHUNK_TASKS):
                row = rows.get(index)
                result = _inline_result(row, index) if row is not None and status is TaskState.SUCCEEDED else b""
                error = row.error if row is not None and status is TaskState.FAILED else ""
                found[index] = task(index, status, error=error, result=result)
    rest = TaskState.CANCELED if group.closed else TaskState.WAITING
    for index in range(group.count):
        yield found.get(index) or task(index, rest, 0 if group.closed else 1)


def _indexes(bits: int, start: int) -> Iterator[int]:
    for first, stop in runs(bits, start):
        yield from range(first, stop)


def _rows(state: Tables, group: Group) -> dict[int, ResultRow]:
    """Return the newest result row of each task."""
    found: dict[int, ResultRow] = {}
    for _, row in state.results.of_group(group.uid, group.name):
        found |= dict.fromkeys(range(row.start, row.stop), row)
    return found


def _inline_result(row: ResultRow, index: int) -> bytes:
    """Return the result of a task if it is stored in the row itself; otherwise empty."""
    try:
        result = decode_results(row.results)[index - row.start] if row.results else b""
    except (ValueError, IndexError):  # an older release may have accepted results that this one rejects
        return b""
    return result if isinstance(result, bytes) else b""
