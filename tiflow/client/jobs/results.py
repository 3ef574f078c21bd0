"""The results of a job, as `Job.result` and `Job.results` return them: one for each task, read on demand."""

import logging
import pickle
import time
from collections import OrderedDict
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import wait
from contextlib import closing, suppress
from dataclasses import dataclass, field
from functools import lru_cache, partial
from itertools import islice
from typing import TYPE_CHECKING, Any, Generic, Self, TypeVar

from tiflow.base.startup import Deferred
from tiflow.base.threads import WAIT_S_MAX, OnDemandThreads, resolve
from tiflow.client.cluster.large_results import StoredResult
from tiflow.client.cluster.services import AnyClient
from tiflow.client.jobs import trust
from tiflow.client.jobs.job_list import LIST_MAX
from tiflow.client.jobs.outcomes import FETCH_THREADS, OutcomeReader, TaskOutcome
from tiflow.errors import CallCanceled, FailedPrecondition, NotFound, TaskFailed, Unavailable
from tiflow.python.encoding import NoJson, decode_plain
from tiflow.python.future import Future
from tiflow.rpc.api.attempts import ITEMS_MAX, ListItems, ListTasks
from tiflow.rpc.api.jobs import WatchJob
from tiflow.rpc.own_task import own_task
from tiflow.rpc.pending import (
    Done,
    Items,
    Pause,
    Pending,
    SharedThreads,
    Waiting,
    blocking,
    check_may_wait,
    finish,
    is_in_loop,
    take,
)
from tiflow.rpc.request_timeouts import UNLIMITED, Wait
from tiflow.spec.failures import describe_with_notes
from tiflow.views.records import JobInfo, JobUpdate

if TYPE_CHECKING:
    import asyncio

    from tiflow.python import calls
else:  # most commands do not need them
    asyncio = Deferred("asyncio")
    calls = Deferred("tiflow.python.calls")

T = TypeVar("T")

FETCH_AHEAD = 32  #: maximum number of results that are fetched in advance
FETCH_AHEAD_BYTES = 16 << 20  #: maximum size of these results together
RERUN_PAUSE_S = 0.3


@lru_cache(1_024)
def _threads_of_loops(executor: str) -> SharedThreads:
    """Each executor has its own threads, so that one that does not answer delays only its own results."""
    return SharedThreads("tiflow-fetch", FETCH_THREADS // 2)


@dataclass(frozen=True, init=False)
class Result:
    """The outcome of a task."""

    __module__ = "tiflow.client.results"  # see `tiflow.compat.pickled_names`

    index: int  #: index of the task, and of its item
    value: Any  #: return value of the function, or output of a command with `result="stdout"`; None if there is none
    error: str  #: why the task did not succeed, or why its value cannot be read here; "" otherwise
    attempt: int  #: number of the last attempt; 0 if unknown, for example for canceled tasks
    state: str  #: one of "succeeded", "failed", "canceled" or "skipped"

    #: the exception that was raised, with its own type or as a RemoteError; None after a success, crash or timeout
    exception: BaseException | None = field(compare=False)
    exit_code: int = field(compare=False)  #: see `TaskFailed.exit_code`
    #: the task's item in a map, as JSON data with secrets masked. Python objects, several arguments and items above
    #: 64 KiB are described as in `TaskInfo.item`. None for viewers, with `show_values=False`, and in eager mode
    item: Any = field(default=None, compare=False)

    def __init__(
        self,
        index: int,
        value: Any,
        error: str,
        attempt: int,
        state: str,
        exception: BaseException | None = None,
        exit_code: int = 0,
    ) -> None:
        # three times as fast as the generated method of a frozen class
        self.__dict__.update(
            index=index,
            value=value,
            error=error,
            attempt=attempt,
            state=state,
            exception=exception,
            exit_code=exit_code,
        )

    @property
    def ok(self) -> bool:
        """Whether the task succeeded, and its value could be read."""
        return self.state == "succeeded" and not self.error


def read_items(
    client: AnyClient, id: str, uid: int, indexes: Sequence[int], wait: Wait = UNLIMITED
) -> Waiting[dict[int, Any]]:
    """Return the items of the first index and of some others, with one request. An unknown item is None."""
    found = {}
    with suppress(NotFound, FailedPrecondition):  # the job was deleted, or the masters are older or eager
        found = yield from client.services.masters.calling(ListItems(id, tuple(indexes), uid), wait=wait)
    return found if indexes[0] in found else dict.fromkeys(indexes)


class JobReader:
    """One pass over the results of a job. `pickles` and `rerun_lost` are as in `Job.results`.

    `last` is the only update of a job that has ended, if the caller has it already.
    """

    def __init__(
        self,
        client: AnyClient,
        id: str,
        uid: int,
        *,
        pickles: bool | None = None,
        rerun_lost: bool = False,
        wait: Wait = UNLIMITED,
        last: JobUpdate | None = None,
    ):
        self._client, self._masters, self._id, self._uid = client, client.services.masters, id, uid
        fetcher = client.services.new_fetcher(id, uid, rerun_lost=rerun_lost, wait=wait)
        self._reader = OutcomeReader(fetcher, pickles=pickles is not False)
        self._wait = wait
        self._pickles = pickles
        self._loads: Callable[..., Any] = pickle.loads
        self._job = JobInfo()  #: as of the latest update
        self._updates: Items[JobUpdate] | None = None
        if last is not None:
            self._updates = (update for update in [last])
        self._has_all_rows = False
        self._watches = 0  #: number of watches opened so far
        self._done = bytearray()  #: one byte per task: 1 if its result was yielded
        self._states: dict[int, str] = {}  #: the states of some tasks that have no row
        self._arrived: OrderedDict[int, TaskOutcome] = OrderedDict()  #: not yielded yet; oldest first
        self._threads = OnDemandThreads("tiflow-fetch", FETCH_THREADS)
        self._fetching: dict[int, tuple[StoredResult, Future[TaskOutcome | None]]] = {}
        #: results whose tasks are rerunning, each with the number of the watch during which it was lost
        self._lost: dict[int, tuple[TaskOutcome, int]] = {}

    def records(self, *, ordered: bool) -> Items[Result]:
        """Yield the result of each task as soon as it is available."""
        try:
            if not ordered:
                yield from self._arrivals()
            yield from self._remaining()
        finally:
            self._reader.stop.set()
            if self._updates is not None:
                self._updates.close()

    def records_with_items(self, *, ordered: bool) -> Items[Result]:
        """Like `records`. The items are read in blocks, and each is kept until its result is yielded."""
        items: dict[int, Any] = {}
        with closing(self.records(ordered=ordered)) as records:
            for record in records:
                if not isinstance(record, Pending) and self._job.is_map and self._job.type != "calls":
                    index, first = record.index, record.index - record.index % ITEMS_MAX
                    self._done[index] = 1  # a task without a row is not marked yet
                    if index not in items:
                        block = range(first, min(first + ITEMS_MAX, len(self._done)))
                        wanted = [index, *(one for one in block if not self._done[one] and one not in items)]
                        items |= yield from read_items(self._client, self._id, self._uid, wanted, self._wait)
                    vars(record)["item"] = items.pop(index)
                yield record
                del record  # free its memory while waiting for the next one

    def values(self, *, ordered: bool, return_exceptions: bool) -> Items[Any]:
        """Yield the value of each task, and raise or yield the exception of a task without a value."""
        with closing(self.records(ordered=ordered)) as records:
            for record in records:
                if isinstance(record, Pending):
                    yield record
                elif record.ok:
                    yield record.value
                elif return_exceptions:
                    yield self._exception(record)
                else:
                    raise self._exception(record)
                del record  # free its memory while waiting for the next one

    def result(self) -> Any:
        """Wait for the end of the job, and return its value or the list of its values."""
        return self.value_of(finish(self.all_records()))

    def all_records(self) -> Waiting[list[Result]]:
        """Return the records that `value_of` needs. A stopped map may have millions of tasks that never ran."""
        found, missing = [], set()
        try:
            with closing(self.records(ordered=True)) as records:
                for record in records:
                    if isinstance(record, Pending):
                        yield record
                        continue
                    found.append(record)
                    if not record.ok:
                        missing.add(record.state)
                    if missing and self._job.ended and self._has_cause(record.index, missing):
                        break
        except Unavailable as error:
            if time.monotonic() < self._wait.deadline_s:
                raise
            raise TimeoutError(f"the result of job {self._id} could not be read in time: {error}") from None
        return found

    def _has_cause(self, index: int, missing: set[str]) -> bool:
        """Whether the tasks up to `index` decide the error, given the states of the ones without a value."""
        if self._job.failed_input:
            return index >= self._job.failed_input_task
        return "failed" in missing or not self._job.failed

    def value_of(self, records: list[Result]) -> Any:
        """Return the job's value, or raise its error. A generator could not raise a task's StopIteration."""
        missing = [record for record in records if not record.ok]
        failed = [record for record in missing if record.state == "failed"]  # the cause of other missing results
        if self._job.failed_input:
            failed = [record for record in missing if record.index == self._job.failed_input_task]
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
            with_input = f" with its input {job.failed_input}" if job.failed_input else ""
            return CallCanceled(f"job {self._id} was canceled{with_input}")
        reason = record.error
        if record.state == "canceled" or job.is_workflow:
            reason = job.error or reason
        exit_code = record.exit_code or job.failed_input_exit_code  # an item that never ran has no row
        return TaskFailed(reason, self._id, record.index, exit_code=exit_code, failed_input=job.failed_input)

    def _arrivals(self) -> Items[Result]:
        """Yield the results of the tasks that have a row, in the order of the rows."""
        while self._arrived or (yield from self._wait_for_rows()):
            if not self._arrived:
                continue
            result = yield from self._take(next(iter(self._arrived)), self._arrived)
            if result is not None:
                yield result

    def _remaining(self) -> Items[Result]:
        """Yield the results that were not yielded yet, sorted by index."""
        start = 0
        while start < len(self._done) or (yield from self._read_update()):
            indexes = range(start, len(self._done))  # a job of submitted calls may still grow
            for index in indexes:
                if not self._done[index]:
                    yield (yield from self._wait_for(index))
            start = indexes.stop

    def _wait_for(self, index: int) -> Waiting[Result]:
        while True:
            if index in self._arrived:
                result = yield from self._take(index, None)
                if result is not None:
                    return result
            elif index in self._lost:
                yield from self._wait_for_rows()
            elif not (yield from self._read_update()):
                return (yield from self._result_without_row(index))

    def _take(self, index: int, following: Iterable[int] | None) -> Waiting[Result | None]:
        """Return the result of a task whose row has arrived; None if the task runs again, or has run again.

        `following` lists the tasks whose results are needed next. Default: the next tasks.
        """
        outcome = self._arrived[index]
        if isinstance(outcome.data, StoredResult):
            yield from self._fetch_ahead(index, following or range(index, index + FETCH_AHEAD))
            fetched = yield from self._wait_for_fetch(index, outcome)
            if fetched is None:
                return None
            result = yield from blocking(partial(self._result_of, fetched))  # a large value takes long to unpickle
        else:
            result = self._result_of(outcome)
        del self._arrived[index]
        self._done[index] = 1
        return result

    def _fetch_ahead(self, needed: int, indexes: Iterable[int]) -> Waiting[None]:
        is_awaited = yield from is_in_loop()
        for index in islice(indexes, FETCH_AHEAD):
            outcome = self._arrived.get(index)
            if outcome is None or not isinstance(outcome.data, StoredResult) or index in self._fetching:
                continue
            size_bytes = sum(kept.file.size_bytes for kept, _ in self._fetching.values())
            if index != needed and size_bytes + outcome.data.file.size_bytes > FETCH_AHEAD_BYTES:
                return
            future: Future[TaskOutcome | None] = Future()
            self._fetching[index] = outcome.data, future
            threads = _threads_of_loops(outcome.data.row.executor) if is_awaited else self._threads
            threads.run(partial(resolve, [future], partial(self._reader.fetch, outcome, self._first_row)))

    def _first_row(self, lost: StoredResult) -> int:
        """Return the first row with a result that was lost with the same executor and was not yielded yet."""
        rows = [one.data.row for one in list(dict.values(self._arrived)) if isinstance(one.data, StoredResult)]
        return min((row.row for row in rows if row.executor == lost.row.executor), default=lost.row.row)

    def _wait_for_fetch(self, index: int, outcome: TaskOutcome) -> Waiting[TaskOutcome | None]:
        _, future = self._fetching.pop(index)
        yield Done(future)
        while not future.done():
            wait([future], WAIT_S_MAX)
        fetched = future.result()
        if fetched is None:
            self._lost[index] = self._arrived.pop(index), self._watches
            self._has_all_rows = False  # the job runs again
        elif fetched.data is None:
            while self._job.ended and self._arrived[index] is outcome and (yield from self._read_update()):
                pass  # a later row has the result if another reader had the task run again
            if self._arrived[index] is not outcome:
                return None
        return fetched

    def _result_of(self, outcome: TaskOutcome) -> Result:
        index, attempt = outcome.index, outcome.attempt
        if outcome.error:
            raised = outcome.load_exception(self._loads)
            return Result(index, None, outcome.error, attempt, "failed", raised, outcome.exit_code)
        data: Any = outcome.data  # it was fetched
        try:
            value = None
            if data:
                value = decode_plain(data) if self._pickles is False else calls.decode(data, self._loads)
        except NoJson as error:
            reason = f"the task succeeded, but its result has no JSON copy: {error}; use Job.results in Python"
            return Result(index, None, reason, attempt, "succeeded")
        except Exception as error:  # noqa: BLE001  unpickling may raise anything
            reason = f"its result cannot be loaded here: {describe_with_notes(error)}"
            return Result(index, None, reason, attempt, "succeeded", error)
        return Result(index, value, "", attempt, "succeeded")

    def _result_without_row(self, index: int) -> Waiting[Result]:
        """Commands that succeeded have no row, and neither do canceled or skipped tasks."""
        have_all_run = not (self._job.canceled or self._job.skipped)
        if not have_all_run and index not in self._states:
            with suppress(NotFound):  # the job was deleted
                request = ListTasks(self._id, index, LIST_MAX, uid=self._uid)
                tasks = yield from self._masters.calling(request, wait=self._wait)
                self._states = {task.index: task.state for task in tasks}
        if have_all_run or self._states.get(index) == "succeeded":
            return Result(index, None, "", 0, "succeeded")
        state = self._states.get(index, "canceled")
        return Result(index, None, state, 0, state)

    def _wait_for_rows(self) -> Waiting[bool]:
        """Like `_read_update`. If the job ended without a new row for a lost result, fetch that result again."""
        if (yield from self._read_update()):
            return True
        if not self._lost:
            return False
        for index, (outcome, watch) in list(self._lost.items()):
            if watch < self._watches:
                # a later watch had no new row either, so the executor came back before the task was rerun
                pause = Pause(RERUN_PAUSE_S)
                yield pause
                time.sleep(pause.left_s)
                self._arrived[index] = outcome
                del self._lost[index]
        self._has_all_rows = False
        return True

    def _read_update(self) -> Waiting[bool]:
        """Read the next update. Return False if the job has ended and all rows were read."""
        if self._has_all_rows:
            return False
        if self._updates is None:
            id, uid, reader = self._id, self._uid, self._reader
            self._updates = self._masters.streaming(
                lambda: WatchJob(id, uid, reader.next_row, waiter=own_task(), only_results=True),
                wait=self._wait,
            )
            self._watches += 1
        update = yield from take(self._updates)
        if update is None:
            self._updates, self._has_all_rows = None, True
            return False
        if not update.job.ended:
            yield from check_may_wait()
        for warning in update.job.warnings:
            if warning not in self._job.warnings:
                logging.getLogger(__name__).warning("warning: job %s: %s", self._id, warning)
        self._job = update.job
        if update.has_lesser_author and not self._pickles:
            self._loads = trust.loads_listed
        self._done.extend(bytes(max(0, update.job.total - len(self._done))))
        for outcome in self._reader.read(update):
            if not self._done[outcome.index]:  # otherwise another client had the task run again
                index = outcome.index
                self._arrived[index] = outcome
                self._lost.pop(index, None)
                self._fetching.pop(index, None)  # it is about an earlier attempt
        return True


class Results(Generic[T]):
    """What `Job.results` and `Job.follow` return. Iterate over it with `for` or `async for`."""

    def __init__(self, items: Items[T]) -> None:
        self._items = items
        self._pending: Pending | None = None  #: what a coroutine waits for; it outlasts a canceled wait
        self._turn: asyncio.Lock | None = None  #: lets coroutines share the iterator
        self._before_wait: Callable[[], object] = lambda: None  #: `__next__` calls it before it may block

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> T:
        self._pending = None
        for item in self._items:
            if not isinstance(item, Pending):
                return item
            self._before_wait()
        raise StopIteration

    def close(self) -> None:
        """Stop reading. The job keeps running."""
        self._pending = None
        self._items.close()

    async def aclose(self) -> None:
        """Like `close`, for `contextlib.aclosing`."""
        self.close()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> T:
        self._turn = self._turn or asyncio.Lock()
        async with self._turn:
            while True:
                if self._pending is not None:
                    await self._pending.ready()
                    self._pending = None
                try:
                    item = next(self._items)
                except StopIteration:
                    raise StopAsyncIteration from None
                if not isinstance(item, Pending):
                    return item
                self._pending = item
