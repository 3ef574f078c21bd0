"""Pages of the list of tasks of a job, and the grid of the dashboard."""

import gzip
from collections.abc import Collection, Iterator

from msgspec.structs import replace

from tiflow.daemon.offload import offload
from tiflow.daemon.pacing import in_slices
from tiflow.errors import InvalidArgument
from tiflow.master.views import task_states
from tiflow.master.views.jobs import check_task
from tiflow.master.views.results import task_error
from tiflow.master.views.task_states import STATE_NAMES, Cell, KnownTask
from tiflow.master.views.values import TaskValues
from tiflow.sched.state.calls import Call, Kind, Phase
from tiflow.sched.state.parts import CHUNK_ITEMS
from tiflow.sched.state.state import State
from tiflow.views.records import TaskInfo

LIST_MAX = 1_000  #: entries of one page of a list


def task_infos(
    state: State, job: Call, start: int = 0, limit: int = 0, states: Collection[str] = ()
) -> Iterator[TaskInfo | None]:
    """Yield a page of tasks; see `ListTasks`. The state may change between two values. None is yielded after each
    chunk, so that the caller can also pause during a long search.

    Raises:
        InvalidArgument, NotFound: A state or the first task does not exist.
        Unavailable: The job has left the state in the meantime.
    """
    unknown = set(states) - set(STATE_NAMES)
    if unknown:
        names = ", ".join(dict.fromkeys(STATE_NAMES))
        raise InvalidArgument(f"state = {min(unknown)[:40]!r}: must be one of {names}")
    job = task_states.present_job(state, job)
    if start and job.kind is not Kind.WORKFLOW:  # in a workflow, not every number is a task
        check_task(state, job, start)

    values, left = TaskValues(state, job), min(limit or 100, LIST_MAX)
    for chunk in range(start // CHUNK_ITEMS, task_states.chunk_count(state, job)):
        job = task_states.present_job(state, job)
        for task in task_states.tasks_of_chunk(state, job, max(start, chunk * CHUNK_ITEMS), left, states):
            left -= 1
            yield task_info(state, job, task, values)
        if not left:
            return
        yield None


async def list_tasks(
    state: State, job: Call, start: int = 0, limit: int = 0, states: Collection[str] = ()
) -> list[TaskInfo]:
    """Return a page of the tasks of a job; see `task_infos`."""
    return [info async for info in in_slices(task_infos(state, job, start, limit, states)) if info is not None]


def task_info(state: State, job: Call, task: KnownTask, values: TaskValues) -> TaskInfo:
    info = TaskInfo(task.index, STATE_NAMES[task.cell], item=values.item(task.index))
    if task.call is not None:
        return _with_call(state, info, task.call)
    if task.result is None:
        return info

    result = task.result
    reason = ""
    if task.cell is Cell.FAILED:
        reason = task_error(state, job, result, task.index)
    elif task.cell is Cell.SKIPPED:
        reason = "a step that it depends on has failed"
    info = replace(info, reason=reason, result=values.result(task.index, result))
    if not result.attempts:
        return info

    attempt = result.attempts[-1]
    info = replace(info, attempt=attempt.number, executor=executor_name(state, attempt.executor))
    if attempt.cpu_us or attempt.memory_bytes:
        info = replace(info, cpu_s=attempt.cpu_us / result.count / 1e6, memory_bytes=attempt.memory_bytes or None)
    return info


def _with_call(state: State, info: TaskInfo, call: Call) -> TaskInfo:
    if call.phase is Phase.AWAITING_PEERS and call.attempts:
        uid = call.attempts[-1].executor
    elif call.is_prefetched and info.state == STATE_NAMES[Cell.WAITING]:
        return replace(info, attempt=call.attempt)
    elif call.lease is not None:
        uid = call.lease.seat.executor
    elif call.phase is Phase.SUSPENDED:
        return replace(info, attempt=call.attempt + 1, reason="suspended until a step ends")
    else:
        return replace(info, attempt=call.attempt + 1)
    executor = state.executors.get(uid)
    address = "" if executor is None else executor.address
    return replace(info, attempt=call.attempt, executor=executor_name(state, uid), address=address)


def executor_name(state: State, uid: str) -> str:
    """Return the name of an executor, or its uid if the state has forgotten it."""
    executor = state.executors.get(uid)
    return uid if executor is None else executor.name


async def get_grid(state: State, job: Call) -> tuple[int, bytes]:
    """Return the number of a job's tasks, and their packed, gzipped states for the grid. Raises Unavailable."""
    count, chunks = task_states.task_count(state, job), []
    async for first in in_slices(range(0, count, CHUNK_ITEMS)):
        cells = task_states.cells_of_chunk(state, task_states.present_job(state, job), first)
        size = min(CHUNK_ITEMS, count - first)
        chunks.append(task_states.packed_cells(cells, size))
    return count, await offload(lambda: gzip.compress(b"".join(chunks), 6, mtime=0))
