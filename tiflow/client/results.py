"""Collects the results of a job.

The end of each task is a row in the log. It contains a small result, or the location of a large one, which is kept by
the executor that ran the task. If that executor is gone, the task runs again, and its new row is awaited.
"""

import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, TypeAlias

from tiflow.client.fetch import WAIT_S_MAX, Fetched, Kept
from tiflow.errors import RemoteError
from tiflow.python.encoding import NoJson, decode_plain
from tiflow.spec.failures import describe_with_notes
from tiflow.spec.model import MASTER_GROUP, decode_exception, decode_results
from tiflow.views.records import Ended, JobUpdate

FETCH_THREADS = 8
FETCH_AHEAD = 32  #: maximum number of results that are fetched in advance
FETCH_AHEAD_BYTES = 16 << 20  #: maximum size of these results together
RERUN_PAUSE_S = 0.3


@dataclass(frozen=True, init=False)
class Result:
    """The outcome of a task."""

    group: str  #: name of the task's group
    index: int  #: index of the task, which is also that of its item
    value: Any  #: return value of the function, or output of a command with `result="stdout"`; None if there is none
    error: str  #: why the task did not succeed; "" if it did
    attempt: int  #: number of the last attempt; 0 if unknown, for example for canceled tasks
    state: str  #: succeeded, failed, canceled or skipped

    #: what the function has raised, with its own type or as a RemoteError; None after a success, crash or timeout
    exception: BaseException | None = field(compare=False)

    def __init__(
        self,
        group: str,
        index: int,
        value: Any,
        error: str,
        attempt: int,
        state: str,
        exception: BaseException | None = None,
    ) -> None:
        # three times as fast as the generated method of a frozen class
        self.__dict__.update(
            group=group, index=index, value=value, error=error, attempt=attempt, state=state, exception=exception
        )

    @property
    def ok(self) -> bool:
        """Whether the task succeeded."""
        return self.state == "succeeded"


Key: TypeAlias = tuple[str, int]  #: (group, index)
Encoded: TypeAlias = tuple[bytes, int, str]  #: (encoded outcome, attempt, the error if it is an exception)


class Collector:
    """Yields the result of each task of a job.

    Args:
        watch: Called with a function that returns the next row. Yields updates from that row on, until the job ends.
        fetch: Fetches a large result. It is called in threads.
        states: Called with (group, start). Returns the states of some tasks from `start` on. This is needed for tasks
            without a row: commands that succeeded, and canceled or skipped tasks.
        decode: Decodes a value just before its result is yielded.
    """

    def __init__(
        self,
        watch: Callable[[Callable[[], int]], Iterator[JobUpdate]],
        fetch: Callable[[Kept, threading.Event, Callable[[Kept], int]], Fetched],
        states: Callable[[str, int], dict[int, str]],
        decode: Callable[[bytes], Any],
    ) -> None:
        self._watch = watch
        self._fetch = fetch
        self._states = states
        self._decode = decode
        self._page: tuple[str, dict[int, str]] = ("", {})
        self._not_run: dict[str, int] = {}  #: group → number of canceled or skipped tasks
        #: groups that have no results and no failures: workers that were stopped or removed, and groups with
        #: `on = "failure"` in a job that has finished
        self._stopped: set[str] = set()
        self._threads: tuple[ThreadPoolExecutor, threading.Event] | None = None  #: for fetches, and their stop
        self._updates: Iterator[JobUpdate] | None = None
        self._ended = False
        self._job_ended = False  #: according to the latest update; rows may be left to read
        self._next_row = 0
        self._done: dict[str, bytearray] = {}  #: group → one byte per task: 1 if its result was yielded
        self._results: dict[Key, Result | Encoded | Kept] = {}  #: results that were not yielded yet, oldest first
        self._fetching: dict[Key, tuple[Kept, Future[Fetched]]] = {}
        self._watches = 0  #: number of watches opened so far
        self._lost: dict[Key, tuple[Kept, int]] = {}  #: results whose tasks run again, and the watch at the loss

    def close(self) -> None:
        if self._threads is not None:
            pool, stop = self._threads
            stop.set()
            pool.shutdown(wait=False, cancel_futures=True)
        self._updates = None

    def ordered(self) -> Iterator[Result]:
        """Yield the results sorted by group and index."""
        yielded = 0
        while yielded < len(self._done) or self._read_update():
            for group in list(self._done)[yielded:]:  # an open job may get more groups
                yielded += 1
                for index in range(len(self._done[group])):
                    result = self._wait_for((group, index))
                    if group not in self._stopped:
                        yield result

    def arrivals(self) -> Iterator[Result]:
        """Yield the results in the order of their arrival."""
        while True:
            for key, entry in list(self._results.items()):
                if not isinstance(entry, Kept):
                    yield self._finish(key, entry)
                    continue
                while not self._has_room(entry):
                    yield from self._fetched(WAIT_S_MAX)
                if self._results.get(key) is entry and key not in self._fetching:
                    self._start(key, entry)
            yield from self._fetched(0)
            if self._read_update():
                continue
            if self._fetching:
                yield from self._fetched(WAIT_S_MAX)
            elif self._lost:
                self._retry_lost()
            elif not self._results:
                break
        for group, done in self._done.items():
            for index in range(len(done)):
                if not done[index] and group not in self._stopped:
                    yield self._finish((group, index), self._result_without_row((group, index)))

    def _wait_for(self, key: Key) -> Result:
        while True:
            entry = self._results.get(key)
            if type(entry) is tuple:
                return self._finish(key, entry)
            if isinstance(entry, Kept):
                self._fetch_ahead(key)
                if (result := self._finish_fetch(key)) is not None:
                    return result
            elif entry is not None:
                return self._finish(key, entry)
            elif not self._read_update():
                if key not in self._lost:
                    return self._finish(key, self._result_without_row(key))
                self._retry_lost()

    def _fetch_ahead(self, key: Key) -> None:
        group, first = key
        for index in range(first, first + FETCH_AHEAD):
            entry = self._results.get((group, index))
            if isinstance(entry, Kept) and (group, index) not in self._fetching:
                if index > first and not self._has_room(entry):
                    return
                self._start((group, index), entry)

    def _has_room(self, kept: Kept) -> bool:
        """Whether one more result may be fetched in advance."""
        sizes = [other.size_bytes for other, _ in self._fetching.values()]
        return not sizes or (len(sizes) < FETCH_AHEAD and sum(sizes) + kept.size_bytes <= FETCH_AHEAD_BYTES)

    def _start(self, key: Key, kept: Kept) -> None:
        if self._threads is None:
            self._threads = ThreadPoolExecutor(FETCH_THREADS, thread_name_prefix="tiflow-fetch"), threading.Event()
        pool, stop = self._threads
        self._fetching[key] = (kept, pool.submit(self._fetch, kept, stop, self._first_needed_row))

    def _first_needed_row(self, lost: Kept) -> int:
        """Return the first row with a result that was lost with the same executor and was not yielded yet."""
        kept = [entry for entry in list(self._results.values()) if isinstance(entry, Kept)]
        return min((entry.row for entry in kept if entry.executor == lost.executor), default=lost.row)

    def _fetched(self, timeout_s: float) -> Iterator[Result]:
        """Yield the results that were fetched. Waits for up to `timeout_s` if there are none."""
        wait([future for _, future in self._fetching.values()], timeout_s, return_when=FIRST_COMPLETED)
        for key in [key for key, (_, future) in self._fetching.items() if future.done()]:
            if (result := self._finish_fetch(key)) is not None:
                yield result

    def _finish_fetch(self, key: Key) -> Result | None:
        """Wait for a fetch and return its result; None if the task runs again, or has already run again."""
        kept, future = self._fetching.pop(key)
        while not future.done():
            wait([future], WAIT_S_MAX)
        fetched = future.result()
        if self._done[key[0]][key[1]]:
            return None
        if isinstance(fetched, bytes):
            return self._finish(key, (fetched, kept.attempt, kept.error))
        if isinstance(fetched, str) and kept.error:  # only the description of the exception is left
            return self._finish(key, (b"", kept.attempt, kept.error))
        if isinstance(fetched, str):
            while self._job_ended and self._results.get(key) is kept and self._read_update():
                pass  # a later row has the result if another reader had the task run again
            if self._results.get(key, kept) is not kept:
                return None
            return self._finish(key, Result(*key, None, fetched, kept.attempt, "failed"))
        if self._results.get(key) is kept:
            del self._results[key]
            self._lost[key] = (kept, self._watches)
        self._ended = False  # the job runs again
        return None

    def _retry_lost(self) -> None:
        """Fetch lost results again if the job has ended without a new row for them."""
        for key, (kept, watch) in list(self._lost.items()):
            if watch < self._watches:
                # there was none in a later watch either, so the executor came back before the task was run again
                time.sleep(RERUN_PAUSE_S)
                self._results[key] = kept
                del self._lost[key]
        self._ended = False

    def _result_without_row(self, key: Key) -> Result:
        """Return the result of a task that has no row although the job has ended."""
        group, index = key
        state = "succeeded"
        if self._not_run[group]:
            if self._page[0] != group or index not in self._page[1]:
                self._page = (group, self._states(group, index))
            state = self._page[1].get(index, "canceled")
        return Result(group, index, None, "" if state == "succeeded" else state, 0, state)

    def _finish(self, key: Key, result: Result | Encoded) -> Result:
        self._results.pop(key, None)
        self._done[key[0]][key[1]] = 1
        if isinstance(result, Result):
            return result
        data, attempt, raised = result
        if raised:
            return Result(*key, None, raised, attempt, "failed", _load_exception(data, raised))
        try:
            return Result(*key, self._decode(data) if data else None, "", attempt, "succeeded")
        except NoJson as error:
            reason = f"the task succeeded, but its result has no JSON copy: {error}; use Job.results in Python"
            return Result(*key, None, reason, attempt, "failed")
        except Exception as error:  # noqa: BLE001  unpickling may raise anything
            reason = describe_with_notes(error)
            return Result(*key, None, f"its result cannot be loaded here: {reason}", attempt, "failed", error)

    def _read_update(self) -> bool:
        """Read the next update. Return False if the job has ended and all rows were read."""
        if self._ended:
            return False
        if self._updates is None:
            self._updates = self._watch(lambda: self._next_row)
            self._watches += 1
        update = next(self._updates, None)
        if update is None:
            self._updates, self._ended = None, True
            return False
        self._job_ended = update.job.ended
        is_durable = update.job.durable  # its result is that of its function
        for group in update.job.groups[:1] if is_durable else update.job.groups:
            done = self._done.setdefault(group.name, bytearray())
            done.extend(bytes(max(0, group.total - len(done))))  # a larger group may have reused the name
            self._not_run[group.name] = group.canceled + group.skipped
        if update.job.long_running:
            current = {group.name for group in update.job.groups if not group.canceled}
            self._stopped = self._done.keys() - current - {MASTER_GROUP}
        elif update.job.state == "succeeded":
            self._stopped = {group.name for group in update.job.groups if group.skipped}
        for row in update.rows:
            if row.row >= self._next_row:
                if not is_durable or row.group == MASTER_GROUP:
                    self._add_row(row)
                self._next_row = row.row + 1
        return True

    def _add_row(self, row: Ended) -> None:
        values = decode_results(row.results) if row.results else [b""] * (row.stop - row.start)
        if row.exception and self._decode is not decode_plain:  # an exception is a pickle
            values = [decode_exception(row.exception)] * len(values)
        for index, value in enumerate(values, start=row.start):
            key = (row.group, index)
            if self._done[row.group][index]:
                continue  # another client had the task run again
            self._lost.pop(key, None)
            if row.outcome != "succeeded" and not row.exception:
                self._results[key] = Result(*key, None, row.error or row.outcome, row.attempt, "failed")
            elif isinstance(value, bytes):
                self._results[key] = (value, row.attempt, row.error)
            else:
                self._results[key] = Kept.of(row, index, value)


def _load_exception(data: bytes, description: str) -> BaseException:
    """Return the encoded exception of a task. Without valid data, only its description is known."""
    if data:
        from tiflow.python.raised import Raised  # readers of JSON never need it

        with suppress(ValueError):
            return Raised.decode(data).load()
    return RemoteError(description)
