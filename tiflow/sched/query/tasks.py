"""Read-only views of jobs for the API and the command line."""

from collections.abc import Iterator, Mapping
from functools import partial
from itertools import chain, islice

from msgspec import Struct

from tiflow.base import bitsets
from tiflow.base.bitsets import runs
from tiflow.sched.apply.tasks import fresh_runs
from tiflow.sched.state import model
from tiflow.sched.state.model import CHUNK_TASKS, Ended, Group, Job, JobState, ResultRow, Retry, TaskState
from tiflow.sched.state.tables import Tables
from tiflow.spec.model import NOTIFICATION, Command, JobSpec, Millis, Python

ROWS_SEARCHED_MAX = 10_000  #: result rows that `newest_rows` reads, which takes some milliseconds


class Tasks(Struct, frozen=True):
    """Tasks [start, stop) of a group that have the same state."""

    group: str
    start: int
    stop: int
    state: TaskState
    attempt: int = 0  #: number of the current or next attempt; 0: not stored, because the tasks have ended
    executor: str | None = None  #: uid of the executor on which they are placed
    due_at_ms: Millis = 0  #: log time of the next retry


def job_state(state: Tables, job: Job) -> JobState:
    """Return the state of a job."""
    return model.job_state(job, state.groups_of(job))


def job_type(job: Job) -> str:
    """Return "workflow", "calls", "notification", "command" or "python"."""
    work = job.spec.groups[0].work if job.spec.groups else None
    if job.spec.open:
        return "workflow" if job.spec.durable else "calls"
    if job.spec.is_notification:
        return NOTIFICATION
    return "command" if isinstance(work, Command) else "python"


def job_function(spec: JobSpec) -> str:
    """Return `JobInfo.function`."""
    if spec.is_pool:
        return spec.labels.get("function", "")
    if not spec.groups:
        return ""
    work = spec.groups[0].work
    if not isinstance(work, Python):
        return ""
    return work.deployed or work.function


def task_state(state: Tables, job: Job, group: str, index: int) -> tuple[TaskState, int, str | None]:
    """Return (state, attempt, uid of the executor) of a task, see `Tasks`. O(placements and retries of the job).

    Raises:
        KeyError: The job has no such group.
        IndexError: The group has no such task.
    """
    row = state.groups[job.uid, group]
    if not 0 <= index < row.count:
        raise IndexError(
            f"task {index} of group {group} of job {job.id} not found; the group has {row.count} tasks, "
            "numbered from 0"
        )
    (found,) = task_states(state, row, index, index + 1)
    return found.state, found.attempt, found.executor


def task_states(state: Tables, group: Group, start: int, stop: int) -> Iterator[Tasks]:
    """Yield the state of each task in [start, stop) of a group. O(stop - start + placements and retries of the
    job)."""
    active = {
        index: tasks
        for tasks in chain(_running(state, group), _retries(state, group))
        for index in range(max(start, tasks.start), min(stop, tasks.stop))
    }
    rest = TaskState.CANCELED if group.closed else TaskState.WAITING
    for index in range(start, stop):
        task = partial(Tasks, group.name, index, index + 1)
        ended = state.ended.get((group.uid, group.name, index // CHUNK_TASKS), Ended())
        bit = 1 << (index % CHUNK_TASKS)
        if ended.succeeded & bit:
            yield task(TaskState.SUCCEEDED)
        elif ended.failed & bit:
            yield task(TaskState.FAILED)
        elif ended.skipped & bit:
            yield task(TaskState.SKIPPED)
        elif ended.revoked & bit:
            yield task(TaskState.CANCELED)
        elif (tasks := active.get(index)) is not None:
            yield task(tasks.state, tasks.attempt, tasks.executor)
        else:
            yield task(rest, int(rest is TaskState.WAITING))


def tasks(state: Tables, job: Job, limit: int) -> list[Tasks]:
    """Return the tasks of a job as at most `limit` ranges, group by group: running tasks, tasks that wait for a
    retry, failed, succeeded, canceled and skipped tasks, and tasks that were never placed."""
    return list(islice((row for group in state.groups_of(job) for row in _rows(state, group)), limit))


def results(state: Tables, uid: int, from_row: int, limit: int) -> list[tuple[int, ResultRow]]:
    """Return at most `limit` result rows of a job, starting with number `from_row`, each with its number. Empty if
    the job is unknown."""
    job = state.job_of(uid)
    if job is None:
        return []
    return list(islice(state.results.between(uid, max(0, from_row), job.result_rows), limit))


def newest_rows(state: Tables, job: Job, wanted: Mapping[tuple[str, int], None]) -> dict[tuple[str, int], ResultRow]:
    """Return the newest result row of each of these tasks (group, index), searching only the last ROWS_SEARCHED_MAX
    rows of the job. Successful commands have no row."""
    found: dict[tuple[str, int], ResultRow] = {}
    spans: dict[str, tuple[int, int]] = {}
    for group, index in wanted:
        low, high = spans.get(group, (index, index))
        spans[group] = (min(low, index), max(high, index))
    for number in range(job.result_rows - 1, max(-1, job.result_rows - 1 - ROWS_SEARCHED_MAX), -1):
        if len(found) == len(wanted):
            break
        row = state.results.get((job.uid, number))
        if row is None or row.group not in spans:
            continue
        low, high = spans[row.group]
        for index in range(max(low, row.start), min(high + 1, row.stop)):
            key = (row.group, index)
            if key in wanted and key not in found:
                found[key] = row
    return found


def _rows(state: Tables, group: Group) -> Iterator[Tasks]:
    yield from _running(state, group)
    yield from _retries(state, group)
    yield from _ended(state, group, TaskState.FAILED)
    yield from _ended(state, group, TaskState.SUCCEEDED)
    yield from _ended(state, group, TaskState.SKIPPED)
    if group.closed:
        yield from _canceled(state, group)
        return
    yield from _ended(state, group, TaskState.CANCELED)
    if group.fresh:
        for start, stop in fresh_runs(state, group):
            yield Tasks(group.name, start, stop, TaskState.WAITING, 1)


def _running(state: Tables, group: Group) -> Iterator[Tasks]:
    for placement in state.placements_of(group.uid):
        if placement.group != group.name:
            continue
        waits = placement.left & ~placement.started
        for bits, status in ((placement.started, TaskState.RUNNING), (waits, TaskState.PLACED)):
            for start, stop in runs(bits, placement.start):
                yield Tasks(group.name, start, stop, status, placement.attempt, placement.executor)
    if round := state.rounds.get((group.uid, group.name)):  # the outcome of these members is not decided yet
        for end in round.ends:
            yield Tasks(group.name, end.event.start, end.event.stop, TaskState.RUNNING, round.attempt, end.executor)


def _retries(state: Tables, group: Group) -> Iterator[Tasks]:
    rows: dict[int, Retry] = state.retries.get((group.uid, group.name), {})
    for row in rows.values():
        yield Tasks(group.name, row.index, row.stop, TaskState.WAITING, row.attempt, None, row.due_at_ms)


def _ended(state: Tables, group: Group, status: TaskState) -> Iterator[Tasks]:
    for chunk, ended in _chunks(state, group):
        bits = {
            TaskState.SUCCEEDED: ended.succeeded,
            TaskState.FAILED: ended.failed,
            TaskState.CANCELED: ended.revoked & ~ended.skipped,
            TaskState.SKIPPED: ended.skipped,
        }[status]
        for start, stop in runs(bits, chunk * CHUNK_TASKS):
            yield Tasks(group.name, start, stop, status)


def _canceled(state: Tables, group: Group) -> Iterator[Tasks]:
    """Yield the canceled tasks of a closed group: every task that is not running, succeeded, failed or skipped."""
    running: dict[int, int] = {}
    for tasks in _running(state, group):
        for index in range(tasks.start, tasks.stop):
            running[index // CHUNK_TASKS] = running.get(index // CHUNK_TASKS, 0) | 1 << (index % CHUNK_TASKS)
    for chunk, ended in _chunks(state, group):
        size = min(CHUNK_TASKS, group.count - chunk * CHUNK_TASKS)
        bits = bitsets.full(size) & ~(ended.succeeded | ended.failed | ended.skipped | running.get(chunk, 0))
        for start, stop in runs(bits, chunk * CHUNK_TASKS):
            yield Tasks(group.name, start, stop, TaskState.CANCELED)


def _chunks(state: Tables, group: Group) -> Iterator[tuple[int, Ended]]:
    for chunk in range((group.count - 1) // CHUNK_TASKS + 1):
        yield chunk, state.ended.get((group.uid, group.name, chunk), Ended())
