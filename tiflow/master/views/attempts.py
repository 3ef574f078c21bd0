"""Merges the attempts that the masters know (`history.attempt_log`) with those that executors have measured.

The masters decide how an attempt ended, because an executor may finish an attempt that already counts as lost.
"""

from bisect import bisect_left
from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from tiflow.views.attempts import Attempt
from tiflow.views.records import ENDED, TaskInfo


class _Index:
    """Matches two records of the same attempt, such as the masters' and an executor's, by attempt number and task."""

    def __init__(self, attempts: Iterable[Attempt]) -> None:
        self._attempts = {(one.attempt, one.index): one for one in attempts}
        self._keys = sorted(self._attempts)

    def find(self, one: Attempt) -> Attempt | None:
        at = bisect_left(self._keys, (one.attempt, one.index + one.tasks)) - 1
        if at < 0 or self._keys[at][0] != one.attempt:
            return None
        found = self._attempts[self._keys[at]]
        return found if found.index + found.tasks > one.index else None


def of_task(known: Sequence[Attempt], measured: Sequence[Attempt]) -> list[Attempt]:
    found = {one.attempt: one for one in measured}
    for one in known:
        own = found.get(one.attempt, one) if one.ended_at_ms else one
        found[one.attempt] = replace(own, outcome=one.outcome, reason=max(one.reason, own.reason, key=len))
    return [found[number] for number in sorted(found)]


def with_measurements(
    page: Sequence[TaskInfo], measured: Sequence[Attempt], missing: dict[str, str], *, are_submitted: bool = False
) -> list[TaskInfo]:
    """Add what executors have measured to ended tasks. The masters forget submitted calls that have not failed, so
    for such a call the executor also knows better whether it has succeeded or was canceled."""
    tasks = {task.index: task for task in page}
    for one in sorted(measured, key=lambda one: -one.attempt):
        silent = set(one.silent_tasks)
        for index in range(one.index, one.index + one.tasks):
            task = tasks.get(index)
            if task is None:
                continue
            is_guess = are_submitted and not task.attempt and {task.state, one.outcome} == {"succeeded", "canceled"}
            if (is_guess or task.state == one.outcome) and task.attempt in (0, one.attempt):
                tasks[index] = replace(
                    task,
                    state=one.outcome,
                    attempt=one.attempt,
                    executor=one.executor,
                    reason=max(task.reason, one.reason, key=len),
                    cpu_s=one.cpu_s or task.cpu_s,
                    memory_bytes=one.memory_bytes or task.memory_bytes,
                    duration_ms=one.duration_ms,
                    exit_code=one.exit_code,
                    is_silent=index in silent,
                )
    completed = []
    for task in tasks.values():
        if task.duration_ms is None and has_run(task):
            reason = missing.get(task.executor, "no executor that answered has a record of it")
            completed.append(replace(task, missing=reason))
        else:
            completed.append(task)
    return completed


def has_run(task: TaskInfo) -> bool:
    return task.state in ENDED and (task.state != "canceled" or bool(task.executor))


def begin_ms(one: Attempt) -> int:
    return one.started_at_ms or one.ended_at_ms or one.placed_at_ms or 0


def bars(known: Sequence[Attempt], measured: Sequence[Attempt], limit: int) -> list[Attempt]:
    """Return at most `limit` bars for a timeline, merging attempts with the same executor and outcome as needed."""
    index, dense = _Index(measured), {one.executor for one in measured if not one.attempt}
    others = [one for one in known if one.outcome not in ENDED or not (one.executor in dense or index.find(one))]
    found, width_ms = sorted([*measured, *others], key=begin_ms), 1
    fewest = len({(one.executor, one.outcome) for one in found})
    while len(found) > max(limit, fewest):
        cells: dict[tuple[str, str, int], list[Attempt]] = {}
        for one in found:
            cells.setdefault((one.executor, one.outcome, begin_ms(one) // width_ms), []).append(one)
        found = [_merged(cell) if len(cell) > 1 else cell[0] for cell in cells.values()]
        width_ms *= 2
    return found


def _merged(cell: list[Attempt]) -> Attempt:
    first, tasks = cell[0], sum(one.tasks for one in cell)
    started_at_ms = None if first.outcome == "placed" else begin_ms(first)
    ended_at_ms = max(one.ended_at_ms or 0 for one in cell) or None
    return Attempt(first.executor, 0, tasks, 0, first.outcome, first.placed_at_ms, started_at_ms, ended_at_ms)
