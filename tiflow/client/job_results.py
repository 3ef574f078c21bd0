"""Reads the results of one job for `Job.result` and `Job.results`."""

import threading
import weakref
from collections.abc import Callable, Generator, Iterator
from contextlib import closing
from itertools import islice
from typing import TYPE_CHECKING, Any, Generic, Self, TypeVar

from tiflow.base.startup import Deferred
from tiflow.client.connection import Connection
from tiflow.client.fetch import Fetcher
from tiflow.client.job_list import LIST_MAX
from tiflow.client.job_waiter import resolve
from tiflow.client.results import Collector, Result
from tiflow.errors import Canceled, NotFound, TaskFailed
from tiflow.python.encoding import decode_plain
from tiflow.python.future import Future
from tiflow.rpc import api
from tiflow.rpc.own_task import own_task
from tiflow.views.records import JobInfo, JobUpdate

if TYPE_CHECKING:
    import asyncio

    from tiflow.python import calls
else:  # most commands do not need them
    asyncio = Deferred("asyncio")
    calls = Deferred("tiflow.python.calls")

T = TypeVar("T")


class JobReader:
    """One pass over the results of a job. `pickles` and `rerun_lost` are as in `Job.results`."""

    def __init__(self, client: Connection, id: str, uid: int, *, pickles: bool = True, rerun_lost: bool = False):
        self._client, self._id, self._uid = client, id, uid
        self._fetch = Fetcher(client._masters, client._executors, id, uid, is_retry=rerun_lost)
        self._pickles = pickles
        self._job = JobInfo()  #: as of the latest update
        self.is_abandoned = False  #: set by another thread to end the reading at the next update

    def records(self, *, ordered: bool) -> Generator[Result, None, None]:
        """Yield the outcome of each task as soon as it is available."""
        decode = calls.decode if self._pickles else decode_plain
        with closing(Collector(self._watch, self._fetch, self._states, decode)) as collector:
            yield from collector.ordered() if ordered else collector.arrivals()

    def values(self, *, ordered: bool, return_exceptions: bool) -> Generator[Any, None, None]:
        """Yield the value of each task, and raise or yield the exception of a task without a value."""
        with closing(self.records(ordered=ordered)) as records:
            for record in records:
                if record.ok:
                    yield record.value
                elif return_exceptions:
                    yield self._exception(record)
                else:
                    raise self._exception(record)
                del record  # free its memory while waiting for the next one

    def result(self) -> Any:
        """Wait for the end of the job, and return its value or the list of its values."""
        records = list(self.records(ordered=True))
        missing = [record for record in records if not record.ok]
        failed = [record for record in missing if record.state == "failed"]  # the cause of other missing results
        if missing:
            raise self._exception((failed or missing)[0])
        if self._job.is_map:
            return [record.value for record in records]
        return records[0].value

    def _exception(self, record: Result) -> BaseException:
        job = self._job
        if record.exception is not None:
            return record.exception
        if record.state == "canceled" and job.state != "failed":
            return Canceled(f"job {self._id} was canceled")
        reason = record.error
        if record.state == "canceled" or job.durable:
            reason = job.error or reason
        return TaskFailed(reason, self._id, record.group, record.index)

    def _watch(self, from_row: Callable[[], int]) -> Iterator[JobUpdate]:
        updates = self._client._masters.stream(
            lambda: api.WatchJob(self._id, self._uid, from_row(), waiter=own_task())
        )
        with closing(updates):
            for update in updates:
                if self.is_abandoned:
                    raise Canceled(f"the results of job {self._id} are no longer read")
                self._job = update.job
                self._fetch.job_has_ended = update.job.ended
                yield update

    def _states(self, group: str, start: int) -> dict[int, str]:
        try:
            tasks = self._client._masters.call(api.ListTasks(self._id, group, start, LIST_MAX, uid=self._uid))
        except NotFound:
            return {}  # the group was dropped
        return {task.index: task.state for task in tasks}


class Results(Generic[T]):
    """The results of a job, as `Job.results` returns them. Read them with `for` or `async for`."""

    def __init__(self, reader: JobReader, items: Generator[T, None, None]) -> None:
        self._items = items
        self._pending: Future[list[T]] | None = None  #: the next item, if a wait for it was canceled
        self._abandon = weakref.finalize(self, setattr, reader, "is_abandoned", True)
        self._abandon.atexit = False

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> T:
        pending, self._pending = self._pending, None
        if pending is not None:
            return next(iter(pending.result()))
        return next(self._items)

    def close(self) -> None:
        """Stop reading. The job keeps running."""
        self._abandon()
        if self._pending is None:  # otherwise a thread is reading
            self._items.close()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> T:
        future, self._pending = self._pending, None
        if future is None:
            future, first = Future(), islice(self._items, 1)
            # not the loop's executor: its few threads are for short calls, and the loop cannot close while one waits
            arguments = [future], lambda: list(first)
            threading.Thread(target=resolve, args=arguments, name="tiflow-results", daemon=True).start()
        try:
            found = await future
        except asyncio.CancelledError:
            self._pending = future
            raise
        if not found:
            raise StopAsyncIteration
        return found[0]
