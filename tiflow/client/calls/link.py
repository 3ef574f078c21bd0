"""The threads that connect the jobs of a queue to the cluster. Their number does not depend on the number of jobs.

A few sender threads make the jobs' requests, at most one at a time per job. One reader thread follows the rows of all
jobs in a single stream, and resolves the futures. Additional threads fetch large results as needed.
"""

import itertools
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, TypeVar

from tiflow.base.threads import OwnThread
from tiflow.client.calls.output import ShownOutput
from tiflow.client.connection import Connection
from tiflow.client.outcomes import FETCH_THREADS
from tiflow.client.threads import Threads
from tiflow.errors import CallCanceled, OutcomeUnknown, Unavailable
from tiflow.rpc import api
from tiflow.rpc.own_task import own_task
from tiflow.rpc.to_masters import Stop

T = TypeVar("T")

SENDERS_MAX = 4
FETCH_BYTES_MAX = 4 << 20  #: size of results that are fetched at the same time; a larger one is fetched alone
RETRY_S = 0.1
KEEPALIVE_S = 5.0  #: the leader sends something at least this often


class Link:
    """Serves the jobs of a queue until that queue is closed and has no calls or jobs left, or until `stop`.

    `queue` is the `Queue`, and the jobs are `CallsJob` objects. `ttl_s` is the duration of their leases.
    """

    def __init__(self, client: Connection, queue: Any, lock: Any, ttl_s: float) -> None:
        self.client, self.queue, self.lock = client, queue, lock
        self.ttl_s, self.renew_s = ttl_s, ttl_s / 4
        self.jobs: dict[Any, None] = {}  #: the jobs that have not ended, oldest first
        self.group_numbers = itertools.count(1)  #: the names of groups are unique across jobs, for their output
        self.output = ShownOutput(client._executors)
        self.fetchers = Threads("tiflow-fetch", FETCH_THREADS)
        self.stopped = threading.Event()  #: set once the link stops accepting jobs and making requests
        self.ended = threading.Event()  #: set once the remaining output has been printed as well
        self._due = threading.Condition(lock)  #: notified when a job has something to send
        self._changed = threading.Condition(lock)  #: notified when the reader or a fetch may continue
        self._unserved: dict[Any, None] = {}  #: the jobs that wait for their first step, oldest first
        self._served: dict[Any, None] = {}  #: the other jobs
        self._busy: set[Any] = set()  #: the jobs that senders are serving
        self._senders = self._fetching_bytes = 0
        self._answered_s = time.monotonic()
        self._watch = Stop()  #: ends the current stream
        self._is_following = False  #: whether that stream has delivered the outcomes that existed at its start
        self._is_outdated = False  #: whether the jobs have changed since it was opened
        self.receivers = {_start(self._read)}  #: the threads that must keep running for more results to arrive

    # ---- the caller must hold the lock for these methods, and for the constructor

    def add(self, job: Any) -> None:
        if not self.jobs:
            self._answered_s = time.monotonic()
        self.jobs[job] = self._unserved[job] = None
        if self._senders < min(len(self.jobs), SENDERS_MAX):
            self._senders += 1
            _start(self._send)

    def wake(self) -> None:
        """Let a sender look for a job that has something to send."""
        self._due.notify()

    def wake_all(self) -> None:
        """Let all threads look at the jobs and at the queue again."""
        if self.queue.is_drained() and not self.jobs:
            self.stopped.set()
        self._due.notify_all()
        self._changed.notify_all()

    # ---- for any thread

    def is_silent(self) -> bool:
        return bool(self.jobs) and time.monotonic() - self._answered_s > self.renew_s + KEEPALIVE_S

    def live_jobs(self) -> list[Any]:
        """Return the jobs that exist in the cluster and have not ended there, oldest first."""
        return [job for job in list(self._served) if job.uid and job.last_error is None]

    def call(self, request: api.Request[T]) -> T:
        reply = self.client._masters.call(request, stop=self.stopped)
        self._answered_s = time.monotonic()
        return reply

    def end(self, job: Any, error: BaseException) -> None:
        """Stop serving a job. Its calls that are not done end with `error`."""
        self.queue.fail(job, error)
        job.created.set()
        if job.uid:
            job.reader.stop.set()
        with self.lock:
            for jobs in (self.jobs, self._unserved, self._served):
                jobs.pop(job, None)
            self.wake_all()
        if job.last_error is None or len(self._served) >= api.WATCHED_JOBS_MAX:  # the stream has the wrong jobs
            self.watch_again()

    def end_idle_jobs(self) -> None:
        """Let the jobs without calls end, because they count toward the quota of their project."""
        with self.lock:
            for job in self._served:
                if not job.has_calls():
                    job.accepts_calls = False
            self.wake_all()

    def stop(self) -> None:
        """End all threads. A job that the masters still have fails when its lease expires."""
        with self.lock:
            self.stopped.set()
            self.wake_all()
        self._watch.set()
        self.output.stop(read_rest=False)
        self._end_all(CallCanceled("the calls were canceled"))

    def _end_all(self, error: BaseException, is_affected: Callable[[Any], object] = bool) -> None:
        with self.lock:
            jobs = list(filter(is_affected, self.jobs))
        for job in jobs:
            self.end(job, error)

    def _wait_for_masters(self, error: Exception) -> None:
        """Wait before a retry. All jobs fail if the masters were silent for too long."""
        if time.monotonic() - self._answered_s > self.ttl_s + self.client._masters.timeout_s:
            self._end_all(error, lambda job: job.uid)
        self.stopped.wait(RETRY_S)

    @contextmanager
    def room_for(self, size_bytes: int) -> Iterator[None]:
        """Limit the memory that the current fetches need."""
        with self.lock:
            while self._fetching_bytes and self._fetching_bytes + size_bytes > FETCH_BYTES_MAX:
                self._changed.wait()
            self._fetching_bytes += size_bytes
            self.receivers.add(threading.current_thread())
        try:
            yield
        finally:
            with self.lock:
                self._fetching_bytes -= size_bytes
                self.receivers.remove(threading.current_thread())
                self._changed.notify_all()

    # ---- the senders

    def _send(self) -> None:
        while (job := self._next_job()) is not None:
            try:
                job.step()
            except (Unavailable, OutcomeUnknown) as error:
                if job.uid:
                    self._wait_for_masters(error)
                else:  # the other new jobs would fail in the same way, one after another
                    self.end(job, error)
                    self._end_all(error, lambda other: not other.uid and other not in self._busy)
            except Exception as error:  # noqa: BLE001  the futures raise it
                self.end(job, error)
            with self.lock:
                self._busy.remove(job)

    def _next_job(self) -> Any:
        """Wait for the job whose step is due first. Return None when the link has stopped."""
        with self.lock:
            while not self.stopped.is_set():
                now_s = time.monotonic()
                jobs = [*self._served, *itertools.islice(self._unserved, 1)]
                times = {job: job.due_s(now_s) for job in jobs if job not in self._busy}
                job = min(times, key=times.__getitem__, default=None)
                wait_s = times.get(job, now_s + self.renew_s) - now_s
                if wait_s <= 0:
                    self._unserved.pop(job, None)
                    self._served[job] = None
                    self._busy.add(job)
                    return job
                self._due.wait(min(wait_s, self.renew_s))
        return None

    # ---- the reader

    def watch_again(self) -> None:
        """Open a stream for the current jobs. Each stream catches up first, so new jobs do not starve older jobs."""
        with self.lock:
            self._is_outdated = True
            self._changed.notify_all()
            if self._is_following:
                self._watch.set()

    def _read(self) -> None:
        while jobs := self._next_watched():
            try:
                self._follow(jobs)
            except (Unavailable, OutcomeUnknown) as error:
                self._wait_for_masters(error)
            except Exception as error:  # noqa: BLE001  the futures raise it
                self._end_all(error, lambda job: job.uid in jobs)
        self.output.stop(read_rest=True)
        self.ended.set()

    def _next_watched(self) -> dict[int, Any]:
        """Wait for jobs whose rows must be read, and return them by uid. The dict is empty once the link stops."""
        with self.lock:
            while not self.stopped.is_set():
                jobs = self.live_jobs()
                if jobs:
                    self._watch, self._is_following, self._is_outdated = Stop(), False, False
                    return {job.uid: job for job in jobs[: api.WATCHED_JOBS_MAX]}
                self._changed.wait()
        return {}

    def _follow(self, jobs: dict[int, Any]) -> None:
        def request() -> api.WatchCalls:
            rows = tuple((uid, job.reader.next_row) for uid, job in jobs.items() if job.last_error is None)
            return api.WatchCalls(rows, own_task())

        for update in self.client._masters.stream(request, moves=True, stop=self._watch):
            self._answered_s = time.monotonic()
            if update.job.uid:
                jobs[update.job.uid].take(update)
                continue
            with self.lock:
                self._is_following = True
                if self._is_outdated:
                    return


def _start(work: Callable[[], None]) -> threading.Thread:
    thread = OwnThread(target=work, name="tiflow-calls", daemon=True)
    thread.start()
    return thread
