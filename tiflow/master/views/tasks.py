"""Pages of the list of tasks of a job."""

import gzip
from itertools import islice

from msgspec.structs import replace

from tiflow.daemon.offload import offload
from tiflow.errors import InvalidArgument
from tiflow.master.views.jobs import check_task
from tiflow.master.views.values import TaskValues
from tiflow.rpc import api
from tiflow.sched.query.grid import chunks_of, grid, ranges_in
from tiflow.sched.query.tasks import ROWS_SEARCHED_MAX, Tasks, newest_rows, task_states, tasks
from tiflow.sched.state.attempt_log import last_steps
from tiflow.sched.state.commit import State
from tiflow.sched.state.model import AttemptLog, Executor, Job, TaskState
from tiflow.views.records import TaskInfo

LIST_MAX = 1_000  #: entries of one page of a list
TASK_ENDED = (TaskState.SUCCEEDED, TaskState.FAILED, TaskState.CANCELED)


async def list_tasks(
    state: State, job: Job, request: api.ListTasks, executors: dict[str, Executor]
) -> list[TaskInfo]:
    """Return a page. A thread computes it from a copy of the job. Raises InvalidArgument, NotFound."""
    copy = state.copy_of(job, from_row=max(0, job.result_rows - ROWS_SEARCHED_MAX))
    copy.executors = executors.copy()  # the state of an archived job contains no executors
    return await offload(lambda: _page(copy, job, request))


def _page(state: State, job: Job, request: api.ListTasks) -> list[TaskInfo]:
    groups = state.groups_of(job)
    reasons = {row.name: "suspended until a step ends" for row in groups[:1] if row.awaits and row.waiting}
    group = request.group or (groups[0].name if len(groups) == 1 else "")
    if unknown := set(request.states) - set(TaskState):
        raise InvalidArgument(f"state = {min(unknown)[:40]!r}: must be one of {', '.join(TaskState)}")
    if (request.start or request.states) and not group:
        names = ", ".join(one.name for one in groups[:20])
        given = f"start = {request.start}" if request.start else f"state = {request.states[0]}"
        raise InvalidArgument(f"{given}: requires a group; job {job.id} has {names}")
    if group and (job.uid, group) not in state.groups and _ran_steps(state, job, group):
        return []  # a long workflow forgets the tasks of early steps, but executors keep their logs
    limit = min(request.limit or 100, LIST_MAX)
    if request.states:
        check_task(state, job, group, request.start)
        whole = state.groups[job.uid, group]
        matching = ranges_in(state, whole, request.states, request.start)
        found = list(islice((task for run in matching for task in task_states(state, whole, *run)), limit))
    else:
        found = task_ranges(state, job, group, request.start, limit)
    values = {row.name: TaskValues(state, job, row) for row in groups}
    ended = {(r.group, i): None for r in found if r.state in TASK_ENDED for i in range(r.start, r.stop)}
    rows = newest_rows(state, job, ended)
    steps = last_steps(state.attempt_logs.get(job.uid) or AttemptLog(job.uid), ended)
    page = []
    for ranges in found:
        items = values[ranges.group].items(ranges.start, ranges.stop)
        executor = state.executors.get(ranges.executor or "")
        for index in range(ranges.start, ranges.stop):
            key = (ranges.group, index)
            step, row = steps.get(key), rows.get(key)
            attempt, name, error = ranges.attempt, executor.name if executor else "", ""
            if step is not None:
                attempt, name, error = step.attempt, step.executor, step.reason
            elif row is not None and row.outcome == ranges.state:
                ran_on = state.executors.get(row.executor)
                attempt, name, error = row.attempt, ran_on.name if ran_on else "", row.error
            result = values[ranges.group].result(index, row) if ranges.state == TaskState.SUCCEEDED else ""
            if row is not None and not (row.cpu_us or row.memory_bytes):
                row = None  # there are no measurements
            reason = reasons.get(ranges.group, "")
            if ranges.state == TaskState.SKIPPED and not reason:
                reason = "a step that it depends on has failed"
            cpu_s = memory_bytes = None
            if row is not None:
                cpu_s = row.cpu_us / (row.stop - row.start) / 1e6
                memory_bytes = row.memory_bytes or None
            page.append(
                TaskInfo(
                    group=ranges.group,
                    index=index,
                    state=ranges.state,
                    attempt=attempt,
                    executor=name,
                    address=executor.address if executor else "",
                    reason=reason or error,
                    cpu_s=cpu_s,
                    memory_bytes=memory_bytes,
                    item=items[index - ranges.start],
                    result=result,
                )
            )
    return page


def _ran_steps(state: State, job: Job, group: str) -> bool:
    return any(step.group == group for step in state.steps.of(job.uid).steps.values())


async def get_grid(state: State, job: Job, name: str) -> tuple[int, bytes]:
    """See `api.GetGrid`. Raises InvalidArgument, NotFound."""
    names = list(state.group_names.get(job.uid, ()))
    if not name and len(names) != 1:
        raise InvalidArgument(f"group: is required; job {job.id} has {', '.join(names[:20]) or 'none'}")
    check_task(state, job, name := name or names[0], -1)
    copy, group = state.copy_of(job, from_row=job.result_rows), state.groups[job.uid, name]
    chunks = grid(copy, group, chunks_of(0, group.count))
    return group.count, await offload(lambda: gzip.compress(b"".join(chunks), 6, mtime=0))


def task_ranges(state: State, job: Job, group: str, start: int, limit: int) -> list[Tasks]:
    """Return tasks of one group from `start` on, in order. Without a group, return running tasks of the whole job and
    tasks that wait for a retry first, group by group."""
    if not group:
        found: list[Tasks] = []
        for item in tasks(state, job, limit):
            stop = min(item.stop, item.start + limit)
            found.append(replace(item, stop=stop))
            limit -= stop - item.start
            if limit <= 0:
                break
        return found
    check_task(state, job, group, start)
    count = state.groups[job.uid, group].count
    return list(task_states(state, state.groups[job.uid, group], start, min(count, start + limit)))
