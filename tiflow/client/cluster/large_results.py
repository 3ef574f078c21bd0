"""Fetches large results, which are kept on the executors or in a shared store, and not in the log.

The results of a started map also have a copy on another machine. If a result of a running job is lost, its task runs
again. Reading never changes an ended job: the reader gets an error instead, unless it has asked for a new run.
"""

from __future__ import annotations

import hashlib
import logging
import math
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple, TypeAlias

from tiflow.base import shared_store
from tiflow.base.startup import Deferred
from tiflow.base.threads import WAIT_S_MAX
from tiflow.errors import (
    MASK,
    FailedPrecondition,
    InvalidArgument,
    NotFound,
    Rejected,
    TiflowError,
    Unavailable,
    escape,
)
from tiflow.rpc.api.blobs import ReadResult
from tiflow.rpc.api.cluster import GetResultStore
from tiflow.rpc.api.executors import ListExecutors
from tiflow.rpc.api.jobs import RerunLost
from tiflow.rpc.executor_calls import store_readers
from tiflow.rpc.request_timeouts import UNLIMITED, Wait
from tiflow.rpc.to_executors import DamagedResult, ExecutorChannels
from tiflow.rpc.to_masters import MasterChannel
from tiflow.spec.failures import COPIES_ARE_AWAY, executor_is_away, lost_for_good, with_rerun_remedy
from tiflow.spec.model import KeptResult, decode_results
from tiflow.views.records import EndedTasks, ExecutorInfo

if TYPE_CHECKING:
    from tiflow.rpc import tiflow_pb2 as pb
else:  # most commands do not need it
    pb = Deferred("tiflow.rpc.tiflow_pb2")

log = logging.getLogger(__name__)

FETCH_S_MAX = 60.0  #: time limit for a result whose executor is alive but does not return it
COPIES_S_MAX = 10.0  #: how long to wait for restarting machines that hold the copies of a durable result
COPY_READERS, COPIES_AHEAD_MAX = 8, 10_000
DAMAGED_MAX = 3  #: after this many damaged transfers, the executor's copy counts as damaged, and the result as lost


class StoredResult(NamedTuple):
    """A large result, which is on an executor or in a shared store."""

    row: EndedTasks
    task: int  #: index of the task
    file: KeptResult  #: its URL was chosen by the task, so it is only compared and never opened


Fetched: TypeAlias = bytes | str | None  #: the value; str: why it is lost; None: lost, but the task runs again


class _Missing(Exception):
    """The executor or the store does not have a result that it should have."""


class Fetcher:
    """Fetches results of a job.

    Args:
        is_retry: Whether tasks whose results are lost run again even if the job has ended.
        rerun: For submitted calls, runs the task of a lost result again, in place of a `RerunLost` request.
    """

    def __init__(
        self,
        masters: MasterChannel,
        executors: ExecutorChannels,
        job_id: str,
        uid: int,
        *,
        is_retry: bool = False,
        rerun: Callable[[StoredResult], bool] | None = None,
        wait: Wait = UNLIMITED,
    ) -> None:
        self._wait = wait
        self._run_again = rerun
        self._masters = masters
        self._executors = executors
        self._job_id = job_id
        self._uid = uid
        self._is_retry = is_retry
        self.job_has_ended = False  #: as far as the caller knows; then the masters need not be told of a loss
        self._warned: set[str] = set()  #: executors whose lost results were logged
        self._failed: set[str] = set()  #: executors whose results had to be read from their copies
        #: by row and task, the results that have arrived together with an earlier one of their row
        self._copies: dict[tuple[int, int], bytes] = {}
        self._copies_by_s = math.inf  #: until when to wait for holders; once, and not for each result
        self._copy_locks = [threading.Lock() for _ in range(COPY_READERS)]
        self._gone: set[str] = set()  #: executors that were gone when the masters were last asked
        #: the executor that read the store when this process could not
        self._store_reader: ExecutorInfo | None = None
        self._store: str | None = None  #: URL of the shared store according to the masters; None: not yet known

    def __call__(
        self, kept: StoredResult, stop: threading.Event, others_from: Callable[[StoredResult], int] | None = None
    ) -> Fetched:
        """Fetch a result, with retries while the executor or the store does not answer.

        Args:
            kept: The location of the result.
            stop: Set to give up.
            others_from: Returns the first row from which other results of a lost executor are needed, too.

        Raises:
            Unavailable: The result was not returned in time.
        """
        if kept.file.url and kept.file.url != self._url(kept):
            return (
                f"the result was not read: its URL {kept.file.url!r} does not match results.store = "
                f"{self._store!r} of the masters; if the executors use a shared store, set the same "
                "results.store on the masters"
            )
        if kept.file.is_blob and not kept.file.url:
            return self._fetch_durable(kept, stop)
        pause_s, give_up_s = 0.1, time.monotonic() + FETCH_S_MAX
        attempt: Callable[[StoredResult, str], bytes | str] = (
            self._from_store if kept.file.url else self._from_executor
        )
        address, damaged = kept.row.address, 0
        if kept.row.executor in self._failed and (copy := self._from_copy(kept)):
            return copy
        if kept.row.executor in self._gone:  # trying all routes takes seconds, and many results may be lost
            address = ""
        while not stop.is_set():
            is_last = time.monotonic() >= give_up_s  # another attempt follows a long wait for the masters
            try:
                found = attempt(kept, address)
            except _Missing:
                return self._lost(kept)
            except DamagedResult as error:
                found, damaged = str(error), damaged + 1
                if damaged == DAMAGED_MAX:
                    return self._lost(kept)
            if isinstance(found, bytes):
                return found
            if not kept.file.url:
                if copy := self._from_copy(kept):
                    return copy
                executor = self._executor(kept.row.executor)
                if executor is None or executor.state == "gone":
                    problem = executor_is_away(executor.name if executor else kept.row.executor)
                    first_row = others_from(kept) if others_from else None
                    fetched = self._rerun(kept, problem, missing=False, others_from=first_row)
                    if fetched is None:
                        return None
                    executor = self._executor(kept.row.executor)  # it may have just come back
                    if executor is None or executor.state == "gone":
                        return fetched
                address = executor.address
                if not executor.connected and not self.job_has_ended:  # it is gone only when its leases have ended
                    is_last, give_up_s = False, time.monotonic() + FETCH_S_MAX
            if is_last:
                raise Unavailable(
                    f"the result of task {kept.task} of job {self._job_id} cannot be fetched from "
                    f"{kept.file.url or f'executor {address}'}: {found}"
                )
            stop.wait(pause_s)
            pause_s = min(2.0, pause_s * 2)
        return None

    def keep_ticket(self, executor: str, ticket: bytes) -> None:
        self._executors.keep_ticket(executor, self._uid, ticket)

    def _fetch_durable(self, kept: StoredResult, stop: threading.Event) -> Fetched:
        """Ask the executor that ran the task first, because reading a copy goes through the leader."""
        with suppress(_Missing, DamagedResult):
            found = self._from_executor(kept, kept.row.address)
            if isinstance(found, bytes):
                return found
        data, give_up_s = bytearray(), math.inf
        while len(data) < kept.file.size_bytes:
            part = self._masters.call(ReadResult(self._job_id, self._uid, kept.row.row, len(data)), wait=self._wait)
            data += part
            give_up_s = min(give_up_s, time.monotonic() + COPIES_S_MAX)  # counted from the first answer
            if not part and time.monotonic() > give_up_s:
                if self._is_retry:
                    return self._rerun(kept, COPIES_ARE_AWAY, missing=True)
                return COPIES_ARE_AWAY
            if stop.wait(0 if part else WAIT_S_MAX):
                return None
        if hashlib.sha256(data).hexdigest() != kept.file.sha256:
            raise Unavailable(f"the result of job {self._job_id} has arrived damaged; read it again")
        return bytes(data)

    def _from_copy(self, kept: StoredResult) -> bytes:
        """Return a result of a map from its copy on another machine, or b"" if there is none."""
        row, size_bytes = kept.row, kept.file.size_bytes
        if kept.file.url or row.error or self._run_again:
            return b""
        with self._copy_locks[row.row % COPY_READERS]:  # one request brings the results of a whole row
            data = self._copies.pop((row.row, kept.task), b"") or self._read_copy(kept)
        if hashlib.sha256(data[:size_bytes]).hexdigest() != kept.file.sha256:
            return b""
        self._failed.add(row.executor)
        return data[:size_bytes]

    def _read_copy(self, kept: StoredResult) -> bytes:
        row, data = kept.row, bytearray()
        with suppress(InvalidArgument):  # from masters that make no copies
            while len(data) < kept.file.size_bytes:
                request = ReadResult(self._job_id, self._uid, row.row, len(data), kept.task)
                if part := self._masters.call(request, wait=self._wait):
                    data += part
                    self._copies_by_s = math.inf
                    continue
                self._copies_by_s = min(self._copies_by_s, time.monotonic() + COPIES_S_MAX)
                if not row.has_copy or time.monotonic() > self._copies_by_s:
                    return b""
                time.sleep(WAIT_S_MAX)
        start = 0
        for task, result in enumerate(decode_results(row.results)[kept.task - row.start :], kept.task):
            if isinstance(result, KeptResult) and not result.url:
                stop = start + result.size_bytes
                if start and stop <= len(data) and len(self._copies) < COPIES_AHEAD_MAX:
                    self._copies[row.row, task] = bytes(data[start:stop])
                start = stop
        return bytes(data)

    def _from_executor(self, kept: StoredResult, address: str) -> bytes | str:
        """Return the value, or why this attempt failed."""
        if not address:
            return "its executor is gone"
        request = self._request(kept)
        if kept.row.error:
            request.exception = kept.file.sha256
        try:
            return self._executors.fetch(address, kept.row.executor, request, kept.file.size_bytes, kept.file.sha256)
        except DamagedResult:
            raise
        except NotFound as error:
            executor = self._executor(kept.row.executor)
            if executor is not None and executor.address == address:  # otherwise another executor has this address
                raise _Missing from error
            return str(error)
        except TiflowError as error:
            return str(error)

    def _request(self, kept: StoredResult) -> pb.FetchRequest:
        return pb.FetchRequest(job_uid=self._uid, index=kept.task, attempt=kept.row.attempt)

    def _url(self, kept: StoredResult) -> str:
        """Return the URL that a result must have in the shared store, or "" if there is no shared store."""
        if self._store is None:
            self._store = self._masters.call(GetResultStore(), wait=self._wait)
        task = self._uid, kept.task, kept.row.attempt
        directory = shared_store.directory_of(self._store, kept.file.url)
        return self._store and shared_store.result_url(self._store, directory, *task)

    def _from_store(self, kept: StoredResult, _address: str) -> bytes | str:
        """Read the store, or let an executor read it: a directory that is not mounted here looks empty."""
        request = pb.StoredRequest(
            task=self._request(kept), url=kept.file.url, size_bytes=kept.file.size_bytes, sha256=kept.file.sha256
        )

        def through(executor: ExecutorInfo) -> bytes:
            data = self._executors.fetch(
                executor.address, executor.uid, request, kept.file.size_bytes, kept.file.sha256
            )
            self._store_reader = executor
            return data

        with suppress(_Missing, TiflowError):
            reader = self._store_reader
            found = through(reader) if reader else self._read_store(kept)
            if isinstance(found, bytes):
                return found
        self._store_reader = None
        executors = self._masters.call(ListExecutors(), wait=self._wait)
        readers = store_readers(executors, kept.row.executor)
        reason = "" if readers else "it cannot be read from here, and no executor is alive"
        for executor in readers:
            try:
                return through(executor)
            except NotFound as error:
                raise _Missing from error
            except FailedPrecondition:
                continue  # the executor has another store
            except TiflowError as error:
                reason = str(error)
        return reason or self._read_store(kept)

    def _read_store(self, kept: StoredResult) -> bytes | str:
        if MASK in kept.file.url:
            return "only executors have the credentials for the store"
        try:
            data = shared_store.get(self._url(kept), kept.file.size_bytes)
        except FileNotFoundError as error:
            raise _Missing from error
        except OSError as error:
            return str(error)
        if len(data) != kept.file.size_bytes or hashlib.sha256(data).hexdigest() != kept.file.sha256:
            raise _Missing
        return data

    def _executor(self, uid: str) -> ExecutorInfo | None:
        executors = self._masters.call(ListExecutors(), wait=self._wait)
        found = next((executor for executor in executors if executor.uid == uid), None)
        if found is None or found.state == "gone":
            self._gone.add(uid)
        else:
            self._gone.discard(uid)
        return found

    def _lost(self, kept: StoredResult) -> Fetched:
        if copy := self._from_copy(kept):
            return copy
        place = "the shared store" if kept.file.url else "its executor"
        return self._rerun(kept, lost_for_good(place), missing=True)

    def _rerun(
        self, kept: StoredResult, problem: str, *, missing: bool, others_from: int | None = None
    ) -> str | None:
        """Ask the masters to run the task again. Return None if it will, and otherwise the error for the reader."""
        if kept.row.error:
            return problem
        if self.job_has_ended and not self._is_retry:
            return with_rerun_remedy(problem, self._job_id)
        request = RerunLost(self._job_id, self._uid, kept.row.row, kept.task, missing, others_from, self._is_retry)
        try:
            runs_again = self._run_again(kept) if self._run_again else self._masters.call(request, wait=self._wait)
        except Rejected as error:
            return f"{problem}; the task cannot run again: {error}"
        if not runs_again:
            return with_rerun_remedy(problem, self._job_id)
        if kept.row.executor not in self._warned:
            self._warned.add(kept.row.executor)
            log.warning(
                "results of job %s were lost with executor %s; waiting for the cluster to recover them",
                self._job_id,
                escape(kept.row.address or kept.row.executor),
            )
        return None
