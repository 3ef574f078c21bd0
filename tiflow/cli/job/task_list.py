"""`tiflow job tasks`, and paging through the tasks of a job."""

import time
from bisect import bisect_left
from collections.abc import Collection, Iterator, Sequence
from itertools import islice
from typing import Any

import click
from msgspec.structs import asdict, replace

from tiflow.base.terminal import cores, size
from tiflow.cli.common.command import command
from tiflow.cli.common.connection import connect
from tiflow.cli.common.names import EXECUTOR, JOB
from tiflow.cli.common.options import given, limit_option, list_limit
from tiflow.cli.common.output import echo, is_wide, note, print_data, print_table, shows_live_values, span, when
from tiflow.cli.job.text import cell_text, item_cell, long_cell
from tiflow.client.jobs.job import Job, placed_count
from tiflow.client.jobs.results import read_items
from tiflow.errors import InvalidArgument
from tiflow.rpc.pending import finish
from tiflow.views.attempts import Attempt
from tiflow.views.records import JobInfo, TaskInfo

PAGE = 1_000
STEPS_STOP = 1 << 32  #: above the number of any step
STATES = ("waiting", "placed", "running", "succeeded", "failed", "canceled", "skipped")
MEASURED = ("TOOK", "CPU", "MEMORY", "EXIT", "REASON")


@command(reads=True, stale=True)
@click.argument("job_id", metavar="ID", type=JOB)
@click.option("--state", multiple=True, metavar="STATE,...", help=f"Only tasks in these states: {', '.join(STATES)}.")
@click.option(
    "--executor", default="", type=EXECUTOR, metavar="NAME", help="Only tasks that last ran on this executor."
)
@click.option("--start", default=0, type=click.IntRange(0), metavar="INDEX", help="First task to show. Default: 0.")
@limit_option
def tasks(job_id: str, state: tuple[str, ...], executor: str, start: int, limit: int | None) -> None:
    """List the tasks of a job.

    Task 0 of a workflow is its function. A step that runs in a process of its own is the task with its number.

    In JSON, `item` is a short text, and `whole_item` is the item as in `tiflow job results`.

    Short Python tasks are measured in batches, and each shows an equal share of its batch. An EXIT of -N means that
    the task was killed by signal N.

    For a task that has ended, CPU and MEMORY are its CPU time and peak memory. For a running task, they show the
    current usage and the requested amount, as in "1.5 of 2 cores".

    \b
    Examples:
      tiflow job tasks nightly --state failed,canceled --executor e7
      tiflow job tasks nightly --state failed -o jsonl | jq -r .whole_item
      tiflow job tasks nightly --start 500 --limit 20
    """
    words = [one.strip() for text in state for one in text.split(",")]
    states = {word.lower() for word in words}
    unknown = [word for word in words if word.lower() not in STATES]
    if unknown:
        raise InvalidArgument(f"--state = {unknown[0]!r}: must be one of {', '.join(STATES)}")
    job, limit = connect().job(job_id), list_limit(limit)
    job.tasks(start=start, limit=1)  # this only validates the options
    info = job.info()
    if executor:
        found = each_placed_task(job, info, states, start)
        rows = tuple(islice((one for one in found if one.executor == executor), limit))
        if not rows:  # a task may have run on an executor that is no longer listed
            from tiflow.views.executors import by_name, find

            find(by_name(connect().admin.executors()), executor)
    else:
        rows = tuple(islice(each_task(job, info, states, start, min(limit, PAGE)), limit))
    items = items_of(job, info, [one.index for one in rows])
    if print_data([asdict(one) | {"whole_item": items.get(one.index)} for one in rows], (one.index for one in rows)):
        return
    placed, started, ended = _times(job, [one for one in rows if is_wide() or one.state == "running"])
    unused = () if any(one.result for one in rows) else ("RESULT",)
    print_table(
        ("TASK", "ITEM", "STATE", "ATTEMPT", "EXECUTOR", "PLACED", "STARTED", "ENDED", *MEASURED, "RESULT"),
        [
            (
                one.index,
                item_cell(item) if isinstance(item := items.get(one.index), dict | str) else long_cell(one.item),
                f"{one.state} {cell_text(str(one.progress))}" if one.progress else one.state,
                one.attempt or "-",
                one.executor or "-",
                *(when(times.get(one)) for times in (placed, started, ended)),
                *measured(_so_far(one, started.get(one))),
                long_cell(one.result),
            )
            for one in rows
        ],
        wide=("PLACED", "STARTED", "ENDED", *unused),
    )
    if not rows and (states or executor):
        note("no task matches")
    for reason in sorted({one.missing for one in rows} - {""}):
        echo(f"some measurements are unknown: {reason}", err=True)
    if len(rows) < limit:
        return
    last = rows[-1]
    if info.is_workflow or (limit < info.total and last.index + 1 < info.total):
        note(f"for more tasks: --start {last.index + 1}")


def items_of(job: Job[Any], info: JobInfo, indexes: Sequence[int]) -> dict[int, Any]:
    """Return the whole items of these tasks, except for unknown ones."""
    items: dict[int, Any] = {}
    for at, index in enumerate(indexes if info.is_map else ()):
        if index not in items:
            items |= finish(read_items(connect(), job.id, job.uid, indexes[at : at + PAGE]))
    return {index: item for index, item in items.items() if item is not None}


def each_task(
    job: Job[Any], info: JobInfo, states: Collection[str], start: int = 0, page: int = PAGE
) -> Iterator[TaskInfo]:
    """Yield the tasks in these states. Without `states`, yield all tasks."""
    stop = STEPS_STOP if info.is_workflow else info.total
    return _pages(job, info, states, range(start, stop), page)


def each_placed_task(job: Job[Any], info: JobInfo, states: Collection[str], start: int = 0) -> Iterator[TaskInfo]:
    """Like `each_task`, but skip the tasks that were never placed, of which there may be millions."""
    stop = STEPS_STOP if info.is_workflow else placed_count(job)
    return _pages(job, info, states, range(start, stop), PAGE)


def _pages(job: Job[Any], info: JobInfo, states: Collection[str], indexes: range, page: int) -> Iterator[TaskInfo]:
    counts = [getattr(info.tasks, "running" if state == "placed" else state) for state in states]
    if states and not any(counts) and not info.is_workflow:  # the steps of a workflow are not counted
        return
    index = indexes.start
    while index < indexes.stop:
        limit = min(page, indexes.stop - index)
        found = job.tasks(state=states, start=index, limit=limit)
        yield from (task for task in found if task.index in indexes)
        if len(found) != limit:
            return
        index = found[-1].index + 1


def _times(job: Job[Any], rows: list[TaskInfo]) -> tuple[dict[TaskInfo, int], ...]:
    """Return when the attempts of tasks were placed, started and ended, as far as the job's history records it."""
    times: dict[str, dict[TaskInfo, int]] = {"placed": {}, "started": {}, "ended": {}}
    rows = sorted(rows, key=lambda one: one.index)
    keys = [one.index for one in rows]
    steps = job.history().tasks if rows else ()
    for step in steps:
        kind = "ended" if step.kind in ("succeeded", "failed", "lost", "canceled") else step.kind
        for one in rows[bisect_left(keys, step.start) : bisect_left(keys, step.stop)]:
            if kind in times and one.attempt == step.attempt:
                times[kind][one] = step.at_ms
    return tuple(times.values())


def _so_far(task: TaskInfo, started_at_ms: int | None) -> TaskInfo:
    """Fill in how long a running task has run so far, unless that would make --watch reprint its output."""
    if task.state != "running" or not started_at_ms or given().is_stale or not shows_live_values():
        return task
    return replace(task, duration_ms=time.time() * 1_000 - started_at_ms)


def _cpu_and_memory(one: TaskInfo | Attempt) -> tuple[str, str]:
    if isinstance(one, Attempt) or one.usage is None or not shows_live_values():
        cpu = "-" if one.cpu_s is None else span(one.cpu_s)
        return cpu, "-" if one.memory_bytes is None else size(one.memory_bytes)
    usage = one.usage
    cpu, memory = cores(usage.cpu_cores), size(usage.memory_bytes)
    if usage.requested_cpu_cores:
        cpu += f" of {cores(usage.requested_cpu_cores)}"
    if usage.requested_memory_bytes:
        memory += f" of {size(usage.requested_memory_bytes)}"
    return f"{cpu} cores", memory


def measured(one: TaskInfo | Attempt) -> tuple[object, ...]:
    return (
        "-" if one.duration_ms is None else span(one.duration_ms / 1_000),
        *_cpu_and_memory(one),
        "-" if one.exit_code is None else one.exit_code,
        long_cell(one.reason),
    )
