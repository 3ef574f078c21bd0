"""Fetches the results of submitted calls that are too large for the masters, and so stay on their executors."""

import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from msgspec.structs import replace

from tiflow.base.threads import OnDemandThreads
from tiflow.client.cluster.large_results import Fetcher, StoredResult
from tiflow.client.cluster.services import AnyClient
from tiflow.client.futures.future import CallFuture
from tiflow.client.futures.job import CallsJob
from tiflow.client.jobs.outcomes import FETCH_THREADS, OutcomeReader, TaskOutcome
from tiflow.client.shipping.refs import StoredValue, of_outcome
from tiflow.rpc.request_timeouts import UNLIMITED
from tiflow.spec.data.blobs import ResultFile

FETCH_BYTES_MAX = 4 << 20  #: size of results that are fetched at the same time; a larger one is fetched alone
LEFT_BYTES_MIN = 1 << 20  #: a larger result that is passed to other calls is only fetched if the program reads it


class LargeResults:
    """The fetches of one link.

    Args:
        queue: The `SubmitQueue` of the link.
        receivers: See `Link.receivers`. A thread is listed there while it holds room that other fetches need.
        on_fetched: Receives the job after each fetch.
    """

    def __init__(
        self,
        client: AnyClient,
        queue: Any,
        lock: Any,
        receivers: set[int],
        on_fetched: Callable[[CallsJob], None],
    ) -> None:
        self._client, self._queue, self._lock = client, queue, lock
        self._receivers, self._on_fetched = receivers, on_fetched
        self._threads = OnDemandThreads("tiflow-fetch", FETCH_THREADS)
        self._readers: dict[CallsJob, OutcomeReader] = {}
        self._fetches = Counter[CallsJob]()
        self._fetching_bytes = 0
        self._freed = threading.Condition(lock)

    def fetch(self, outcome: TaskOutcome, future: CallFuture) -> None:
        """Fetch a large result, or note where it is until it is wanted. The caller holds the lock."""
        job, client = future.job, self._client
        future.is_started = True
        if future.is_claimed:
            return
        if not (future.is_wanted or self._queue.is_closed):
            future.kept = outcome
            return
        if job not in self._readers:
            rerun = partial(self._run_again, job)
            self._readers[job] = OutcomeReader(
                Fetcher(client.services.masters, client.services.executors, job.id, job.uid, rerun=rerun)
            )
        self._fetches[job] += 1
        self._threads.run(partial(self._fetch, self._readers[job], outcome, future))

    def is_fetching(self, job: CallsJob) -> bool:
        return job in self._fetches

    def end(self, job: CallsJob) -> None:
        """Give up the fetches of a job."""
        reader = self._readers.pop(job, None)
        if reader is not None:
            reader.stop.set()

    def _run_again(self, job: CallsJob, kept: StoredResult) -> bool:
        with self._lock:
            if kept.task in job.sent and job.last_error is None:
                job.run_again(job.sent[kept.task], kept.row.attempt)
        return True  # otherwise the future gets the error of its job

    def _fetch(self, reader: OutcomeReader, outcome: TaskOutcome, future: CallFuture) -> None:
        kept, job = outcome.data, future.job
        assert isinstance(kept, StoredResult)
        with self._room_for(kept.file.size_bytes):
            try:
                fetched: Any = self._of_input(outcome, job) or self._leave(kept, future) or reader.fetch(outcome)
            except Exception as error:  # noqa: BLE001  the future raises it
                fetched = error
            if fetched is not None:  # otherwise the call runs again
                self._queue.finish(future, fetched)
        with self._lock:
            self._fetches[job] -= 1
            if not self._fetches[job]:
                del self._fetches[job]
        self._on_fetched(job)

    @contextmanager
    def _room_for(self, size_bytes: int) -> Iterator[None]:
        """Limit the memory that the current fetches need."""
        with self._lock:
            while self._fetching_bytes and self._fetching_bytes + size_bytes > FETCH_BYTES_MAX:
                self._freed.wait()
            self._fetching_bytes += size_bytes
            self._receivers.add(threading.get_ident())
        try:
            yield
        finally:
            with self._lock:
                self._fetching_bytes -= size_bytes
                self._receivers.remove(threading.get_ident())
                self._freed.notify_all()

    def _of_input(self, outcome: TaskOutcome, job: CallsJob) -> TaskOutcome | None:
        """Fetch the large exception of a job among the arguments. Unlike a call's own outcome, it is a blob."""
        kept = outcome.data
        if not (isinstance(kept, StoredResult) and kept.file.is_blob):
            return None
        data = self._client.services.blobs.read(job.group.spec.project, kept.file.blob, UNLIMITED)
        return replace(outcome, data=bytes(data))

    def _leave(self, kept: StoredResult, future: CallFuture) -> StoredValue | None:
        """Turn a result that other calls wait for into a blob, so that it goes from executor to executor."""
        row, index, file = kept
        if not future.is_input or row.error or file.url or file.size_bytes <= LEFT_BYTES_MIN:
            return None
        upload = self._client.services.new_upload(future.job.group.spec.project)
        result = ResultFile(row.executor, future.job.uid, index, row.attempt)
        pin = upload.blobs.adopt(upload.project, file.blob, result)
        if pin is None:
            return None
        upload.pins.append(pin)
        with self._lock:
            self._queue.left.add(future)
        return of_outcome(file.blob, upload)
