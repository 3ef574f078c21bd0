"""The waiting tasks of a group as ranges, in the order in which they are placed."""

from collections.abc import Iterable, Iterator
from heapq import heappop, heappush
from itertools import islice
from typing import TypeAlias

from tiflow.sched.apply.tasks import fresh_runs, has_same_history
from tiflow.sched.state.commands import Place
from tiflow.sched.state.commit import State
from tiflow.sched.state.model import Executor, Group, Retry
from tiflow.sched.state.tables import GroupKey
from tiflow.spec.model import Millis

PLACES_MAX = 100  #: approximate number of places per plan; planning and applying them takes up to 4 ms each

Run: TypeAlias = tuple[int, int, int]  #: start, stop, attempt


def places_of(state: State, group: Group, executor: Executor, runs: "Runs", count: int) -> Iterator[Place]:
    """Take `count` tasks from `runs`, and yield their places on an executor."""
    while count:
        start, stop, attempt = runs.take(min(count, state.bounds.placement_tasks_max))
        yield Place(group.uid, group.name, start, stop, attempt, executor.uid, executor.incarnation)
        count -= stop - start


class Runs:
    """Ranges of waiting tasks, which are read when they are needed."""

    def __init__(self, source: Iterator[Run]) -> None:
        self._source = source
        self._read: list[Run] = []  #: in reverse order
        self._count = 0
        self.read = 0  #: number of ranges that were read

    def available(self, wanted: int) -> int:
        """Return the number of available tasks, at most `wanted`. Reads at most PLACES_MAX more ranges."""
        if self._count < wanted:
            more = []
            for run in islice(self._source, PLACES_MAX):
                more.append(run)
                self._count += run[1] - run[0]
                if self._count >= wanted:
                    break
            self._read = more[::-1] + self._read
            self.read += len(more)
        return min(self._count, wanted)

    def peek(self, skip: int, count: int) -> Iterator[range]:
        """Yield the ranges of `count` available tasks after the first `skip`."""
        for start, stop, _ in reversed(self._read):
            tasks = range(start, stop)[skip : skip + count]
            skip, count = max(0, skip - (stop - start)), count - len(tasks)
            yield tasks

    def take(self, count: int) -> Run:
        """Remove and return the next range, or its first `count` tasks."""
        start, stop, attempt = self._read.pop()
        if stop - start > count:
            self._read.append((start + count, stop, attempt))
            stop = start + count
        self._count -= stop - start
        return start, stop, attempt


def waiting_runs(state: State, group: Group, now_ms: Millis) -> Iterator[Run]:
    """Yield the due retries, except those in `LostTasks`, and then the tasks that were never placed."""
    due = due_retries(state, (group.uid, group.name), now_ms)
    yield from merged(retry for retry in due if not (retry.is_alone or retry.apart(now_ms)))
    if group.fresh:
        for start, stop in fresh_runs(state, group):
            yield start, stop, 1


def merged(retries: Iterable[Retry]) -> Iterator[Run]:
    """Yield the ranges of retries, and merge adjacent ones with the same history."""
    pending: Retry | None = None
    stop = 0
    for retry in retries:
        if pending is not None:
            if stop == retry.index and has_same_history(pending, retry):
                stop = retry.stop
                continue
            yield pending.index, stop, pending.attempt
        pending, stop = retry, retry.stop
    if pending is not None:
        yield pending.index, stop, pending.attempt


def due_retries(state: State, key: GroupKey, now_ms: Millis) -> Iterator[Retry]:
    """Yield the due retries of a group in order of their time, without changing its heap."""
    heap, rows = state.due.get(key), state.retries.get(key)
    if not heap or not rows:
        return
    frontier = [(heap[0], 0)]
    seen: set[int] = set()  # never iterated
    while frontier:
        (due_at_ms, index), i = heappop(frontier)
        if due_at_ms > now_ms:
            return
        for child in (2 * i + 1, 2 * i + 2):
            if child < len(heap):
                heappush(frontier, (heap[child], child))
        row = rows.get(index)
        if row is not None and row.due_at_ms == due_at_ms and index not in seen:
            seen.add(index)
            yield row


def ready_tasks(state: State, group: Group, now_ms: Millis) -> int:
    """Return how many tasks of a group wait only for an executor. Retries beyond PLACES_MAX ranges are left
    out, and so are lost tasks while they avoid some executors."""
    due = islice(due_retries(state, (group.uid, group.name), now_ms), PLACES_MAX)
    return min(group.waiting, group.fresh + sum(retry.stop - retry.index for retry in due if not retry.apart(now_ms)))


def gang_runs(state: State, group: Group, now_ms: Millis) -> list[Run]:
    """Return all tasks of a gang, or an empty list if they cannot all start now."""
    if group.running:
        return []
    runs = list(merged(due_retries(state, (group.uid, group.name), now_ms)))
    if group.fresh:
        runs += [(start, stop, 1) for start, stop in fresh_runs(state, group)]
    if sum(stop - start for start, stop, _ in runs) < group.count:
        return []
    return runs
