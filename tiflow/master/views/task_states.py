"""Finds the state and the attempts of each task of a job.

The state has no row for a task. An item of a map is a part of a call's range until it ends, and then a bit in a chunk
and a part of a result. So the functions here work on one chunk of tasks at a time. Task 0 of a workflow is its
function, and each step that runs in another process is the task with the step's number.
"""

from bisect import bisect_left
from collections.abc import Collection, Iterator, Sequence
from enum import IntEnum

from msgspec import Struct
from msgspec.structs import replace

from tiflow.base import bitsets
from tiflow.errors import Unavailable
from tiflow.master.translation.outcomes import TASK_FAILURES
from tiflow.master.views.results import items_in_chunk, unqueued_items
from tiflow.sched.actions.data import results
from tiflow.sched.actions.lookup import newest_step, rows_of_items
from tiflow.sched.state.calls import Call, Code, Kind, Outcome, PastAttempt, Phase
from tiflow.sched.state.parts import CHUNK_ITEMS, Page, ResultRange, Step
from tiflow.sched.state.state import State

#: No chunk lists the results of canceled items. They usually come last, so this many of the last pages are searched.
CANCELED_PAGES_MAX = 200
_ROWS_PER_READ = 64


class Cell(IntEnum):
    """The state of a task. The grid of the dashboard has these numbers."""

    WAITING = 0
    PLACED = 1
    RUNNING = 2
    SUCCEEDED = 3
    FAILED = 4
    CANCELED = 5
    SKIPPED = 6
    RETRY = 7  #: waits for another attempt


STATE_NAMES = ("waiting", "placed", "running", "succeeded", "failed", "canceled", "skipped", "waiting")  #: by `Cell`


class KnownTask(Struct, frozen=True):
    """What the state knows about one task."""

    index: int
    cell: Cell
    call: Call | None = None  #: its row, if it has not ended
    result: ResultRange | None = None  #: how it has ended; None if it has not, or if that is no longer known
    attempts: tuple[
        PastAttempt, ...
    ] = ()  #: the newest attempts that have ended, also from before a retry of the job


def chunk_count(state: State, job: Call) -> int:
    """Return how many chunks of CHUNK_ITEMS task indexes must be read to see all tasks of a job."""
    if job.kind is Kind.WORKFLOW:
        newest = newest_step(state, job.uid)
        return 1 if newest is None else newest.number // CHUNK_ITEMS + 1
    return -(-task_count(state, job) // CHUNK_ITEMS)


def task_count(state: State, job: Call) -> int:
    """Return the number of tasks of a job, without the steps of a workflow."""
    progress = state.maps.get(job.uid)
    return 1 if progress is None else progress.count


def present_job(state: State, job: Call) -> Call:
    """Return the newest row of a job that is read in slices. Raises Unavailable if it has left the state."""
    if job.uid not in state.calls:
        raise Unavailable(f"job {job.request.id} was archived or deleted while it was being read; try again")
    return state.calls[job.uid]


# ---- states


def cells_of_chunk(state: State, job: Call, first: int) -> dict[Cell, int]:
    """Return the tasks in each state, as bit sets in which bit 0 is the task `first`. That task begins a chunk."""
    cells = dict.fromkeys(Cell, 0)
    if job.uid not in state.maps:
        cells[_cell_of_call(job)] = items_in_chunk(0, 1, first)
        for step in _steps_of_chunk(state, job, first):
            cells[_task_of_step(state, step).cell] |= 1 << step.number - first
        return cells

    everything = items_in_chunk(0, state.maps[job.uid].count, first)
    if job.kind is Kind.MAP:
        _add_items(state, job, first, 0, cells)
    else:
        _add_submissions(state, job, first, everything, cells)

    unassigned = everything
    for cell in (Cell.SUCCEEDED, Cell.FAILED, Cell.RUNNING, Cell.PLACED, Cell.RETRY, Cell.WAITING):
        cells[cell] &= unassigned
        unassigned &= ~cells[cell]
    cells[Cell.CANCELED] = unassigned
    return cells


def _add_items(state: State, owner: Call, first: int, offset: int, cells: dict[Cell, int]) -> None:
    """Add the states of a map's items to `cells`, which has a bit set of tasks for each state. Bit 0 is the job's
    task `first`, and the map's first item is the job's task `offset`."""
    start, stop = max(0, first - offset), min(owner.count, first + CHUNK_ITEMS - offset)
    if start >= stop:
        return
    for marks in results.marks(state, owner.uid, start, stop):
        unqueued = unqueued_items(state, owner.uid, marks.first) & marks.items
        distance = offset + marks.first - first
        cells[Cell.SUCCEEDED] |= _shifted(marks.succeeded, distance)
        cells[Cell.FAILED] |= _shifted(marks.failed & ~unqueued, distance)
        cells[Cell.RETRY] |= _shifted(unqueued, distance)
    for row in rows_between(state, owner.uid, start, stop):
        _add_row(row, first, offset, cells)


def _add_submissions(state: State, job: Call, first: int, everything: int, cells: dict[Cell, int]) -> None:
    """Add the states of a chunk of submitted calls to `cells`. A call that its client has read leaves no trace unless
    it has failed, so it is shown as succeeded, unless the counts suggest that it was canceled."""
    gone = everything
    for row in rows_between(state, job.uid, first, first + CHUNK_ITEMS):
        gone &= ~items_in_chunk(row.position, row.position + row.count, first)
        if row.kind is Kind.MAP:
            _add_items(state, row, first, row.position, cells)
        else:
            _add_row(row, first, 0, cells)
    for page in last_pages(state, job.uid, 1 << 62):
        if page.start < first + CHUNK_ITEMS and first < page.stop:
            for result in map(results.decode_result, page.results):
                cells[Cell.FAILED] |= items_in_chunk(result.position, result.position + result.count, first)

    progress = state.maps[job.uid]
    if progress.canceled:
        gone &= items_in_chunk(0, progress.attempted if progress.succeeded else 0, first)
    cells[Cell.SUCCEEDED] |= gone & ~cells[Cell.FAILED]


def _add_row(row: Call, first: int, offset: int, cells: dict[Cell, int]) -> None:
    start, lease = offset + row.position, row.lease
    if lease is None:
        cells[_cell_of_call(row)] |= items_in_chunk(start, start + row.count, first)
        return
    cells[Cell.RUNNING] |= _shifted(lease.begun, start - first)
    cells[Cell.PLACED] |= _shifted(lease.left & ~lease.prefetched, start - first)
    cells[_cell_of_prefetched(row)] |= _shifted(lease.prefetched, start - first)


def _shifted(items: int, distance: int) -> int:
    return items << distance if distance >= 0 else items >> -distance


def _cell_of_prefetched(call: Call) -> Cell:
    return Cell.RETRY if call.attempt > 1 else Cell.WAITING


def _cell_of_call(call: Call) -> Cell:
    if call.is_prefetched:
        return _cell_of_prefetched(call)
    if call.lease is not None:
        return Cell.RUNNING if call.lease.begun else Cell.PLACED
    outcome = call.stop if call.phase is Phase.CLOSING else call.outcome
    if outcome is not None:
        return _cell_of_outcome(outcome)
    if call.phase is Phase.AWAITING_PEERS:  # the outcome of this member is not decided yet
        return Cell.RUNNING
    return Cell.RETRY if call.attempt else Cell.WAITING


def _cell_of_outcome(outcome: Outcome) -> Cell:
    if outcome.code is Code.SUCCEEDED:
        return Cell.SUCCEEDED
    return Cell.FAILED if outcome.code in TASK_FAILURES else Cell.CANCELED


def rows_between(state: State, uid: int, start: int, stop: int) -> Iterator[Call]:
    """Yield the calls of a map or of submissions whose ranges overlap [start, stop), ordered by their positions."""
    yield from rows_of_items(state, uid, start, stop, 0)
    cursor: tuple[int, ...] = (start + 1,)
    while keys := state.index.owned.with_prefix((uid,), _ROWS_PER_READ, cursor):
        for _, position, row_uid in keys:
            if position >= stop:
                return
            yield state.calls[row_uid]
        cursor = (position, row_uid + 1)


def packed_cells(cells: dict[Cell, int], count: int) -> bytes:
    """Return the states of `count` tasks in 4 bits each. The lower half of a byte comes first."""
    digits = 0
    for cell, tasks in cells.items():
        if cell and tasks:
            digits |= cell * int(
                f"{tasks & bitsets.full(count):b}", 16
            )  # each binary digit becomes a hexadecimal one
    return digits.to_bytes((count + 1) // 2, "little")


# ---- single tasks


def tasks_of_chunk(state: State, job: Call, start: int, most: int, states: Collection[str] = ()) -> list[KnownTask]:
    """Return up to `most` tasks, from `start` to the end of its chunk. With `states`, return only such tasks."""
    first = start - start % CHUNK_ITEMS
    cells_by_index = {}
    for cell, tasks in cells_of_chunk(state, job, first).items():
        if not states or STATE_NAMES[cell] in states:
            for run_start, run_stop in bitsets.runs(tasks >> start - first, start):
                cells_by_index.update(dict.fromkeys(range(run_start, run_stop), cell))
    indexes = sorted(cells_by_index)[:most]
    if not indexes:
        return []

    if job.uid not in state.maps:
        steps = [_task_of_step(state, state.steps[job.uid, number]) for number in indexes if number]
        if indexes[0]:
            return steps
        return [_task_of_call(0, cells_by_index[0], job), *steps]
    tasks_by_index = {index: KnownTask(index, cells_by_index[index]) for index in indexes}
    _add_details(state, job, indexes, 0, tasks_by_index)
    return list(tasks_by_index.values())


def task_at(state: State, job: Call, index: int) -> KnownTask | None:
    """Return a task; None for a step that has not run in a process of its own."""
    for task in tasks_of_chunk(state, job, index, 1):
        if task.index == index:
            return task
    return None


def _task_of_call(index: int, cell: Cell, call: Call) -> KnownTask:
    outcome = call.stop if call.phase is Phase.CLOSING else call.outcome
    if outcome is None:
        return KnownTask(index, cell, call, None, call.attempts)
    return KnownTask(index, cell, None, ResultRange(index, 1, outcome, call.attempts), call.attempts)


def _add_details(state: State, owner: Call, indexes: Sequence[int], offset: int, tasks: dict[int, KnownTask]) -> None:
    """Fill in the result, the attempts and the unfinished call of each task in `indexes`. `owner` is their map or
    their job of submitted calls, and its first item is the task `offset`."""
    start, stop = indexes[0] - offset, indexes[-1] + 1 - offset
    for page in _pages_with(state, owner, start, stop):
        if not _within(indexes, offset + page.start, offset + page.stop):
            continue
        for result in map(results.decode_result, page.results):
            result = replace(result, position=offset + result.position)
            for index in _within(indexes, result.position, result.position + result.count):
                task = tasks[index]
                is_present = task.cell is _cell_of_outcome(result.outcome)
                tasks[index] = _with_attempts(task, None, result if is_present else None, result.attempts)

    for row in rows_between(state, owner.uid, start, stop):
        inside = _within(indexes, offset + row.position, offset + row.position + row.count)
        if inside and row.kind is Kind.MAP:
            _add_details(state, row, inside, row.position, tasks)
            continue
        for index in inside:
            if row.lease is not None and not bitsets.has_bit(row.lease.left, index - offset - row.position):
                continue
            if row.outcome is None:
                tasks[index] = _with_attempts(tasks[index], row, None, row.attempts)
            else:
                result = ResultRange(offset + row.position, row.count, row.outcome, row.attempts)
                tasks[index] = _with_attempts(tasks[index], None, result, row.attempts)


def _with_attempts(
    task: KnownTask, call: Call | None, result: ResultRange | None, attempts: tuple[PastAttempt, ...]
) -> KnownTask:
    new = tuple(attempt for attempt in attempts if attempt not in task.attempts)
    return KnownTask(task.index, task.cell, call, result, task.attempts + new)


def _within(indexes: Sequence[int], start: int, stop: int) -> Sequence[int]:
    return indexes[bisect_left(indexes, start) : bisect_left(indexes, stop)]


def _pages_with(state: State, owner: Call, start: int, stop: int) -> list[Page]:
    """Return the pages of stored results that may cover the items [start, stop), oldest first."""
    if owner.kind is Kind.SUBMISSIONS:
        return last_pages(state, owner.uid, 1 << 62)
    numbers: set[int] = set()
    for chunk in range(start // CHUNK_ITEMS, (stop - 1) // CHUNK_ITEMS + 1):
        if (owner.uid, chunk) in state.chunks:
            numbers.update(state.chunks[owner.uid, chunk].pages)
    if state.maps[owner.uid].canceled:
        numbers.update(page.number for page in last_pages(state, owner.uid, CANCELED_PAGES_MAX))
    return [state.pages[owner.uid, number] for number in sorted(numbers) if (owner.uid, number) in state.pages]


def last_pages(state: State, uid: int, most: int) -> list[Page]:
    """Return the `most` newest pages of stored results of a map or of submitted calls, oldest first."""
    first = max(0, state.maps[uid].pages - most)
    return [state.pages[key] for _, _, key in state.index.parts.with_prefix((uid, "pages"), most, ((uid, first),))]


# ---- steps


def is_task(step: Step) -> bool:
    """Whether a step is a call that runs in another process than its workflow. A child workflow is a job instead."""
    return bool(step.call) and not step.job_id


def _steps_of_chunk(state: State, job: Call, first: int) -> Iterator[Step]:
    for key in state.index.steps.with_prefix((job.uid,), CHUNK_ITEMS, (first,)):
        step = state.steps[key]
        if step.number < first + CHUNK_ITEMS and is_task(step):
            yield step


def _task_of_step(state: State, step: Step) -> KnownTask:
    if step.outcome is None:
        call = state.calls.get(step.call)
        if call is None:  # it was stopped with its workflow
            return KnownTask(step.number, Cell.CANCELED)
        return _task_of_call(step.number, _cell_of_call(call), call)
    cell = Cell.SKIPPED if step.outcome.code is Code.INPUT_FAILED else _cell_of_outcome(step.outcome)
    result = ResultRange(step.number, 1, step.outcome, step.attempts)
    return KnownTask(step.number, cell, None, result, step.attempts)
