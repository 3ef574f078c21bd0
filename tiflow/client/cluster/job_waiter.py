"""Waits for any number of jobs with one thread and one request at a time."""

import threading
import time
from collections.abc import Callable, Sequence
from functools import partial
from itertools import islice
from typing import Any, NamedTuple, TypeAlias

from tiflow.base.threads import OnDemandThreads, OwnThread, fail, resolve
from tiflow.python import running
from tiflow.python.future import JobFuture
from tiflow.rpc.api.jobs import ENDED_JOBS_MAX, WAITED_JOBS_MAX, GetResults, WaitJobs
from tiflow.rpc.api.request import CallingTask
from tiflow.rpc.own_task import own_task
from tiflow.rpc.request_timeouts import Wait
from tiflow.rpc.to_masters import MasterChannel
from tiflow.views.records import JobInfo

READ_THREADS = 4
#: A request does not cover jobs that are added while it is open. So its duration is the time since a job was last
#: added, within these limits.
WAIT_S_MIN, WAIT_S_MAX = 0.02, 0.25
#: Each of the calls that share a process (`calls_per_worker`) has its own waiter, so these waiters ask less often.
SHARED_WAIT_S = 0.9
#: A request costs in proportion to its jobs, so a pause for each pending job lets more of them end before the next.
PAUSE_S, PAUSE_S_MAX = 0.000_1, 0.05

#: returns the value of an ended job, given its encoded result if known, and `pickles` as in `Job.result`
Read: TypeAlias = Callable[[bytes | None, bool | None], Any]


class _Wait(NamedTuple):
    read: Read
    pickles: bool | None
    task: CallingTask | None  #: the waiting task, which frees its slot during the wait


class JobWaiter:
    """Turns jobs into futures. Its threads exist only while a future is pending. Thread-safe."""

    def __init__(self, masters: MasterChannel) -> None:
        self._masters = masters
        self._lock = threading.Lock()
        self._waits: dict[int, dict[JobFuture, _Wait]] = {}  #: by uid; the jobs to ask about next come first
        self._readers = OnDemandThreads("tiflow-jobs", READ_THREADS)
        self._added_s = 0.0
        self._thread: threading.Thread | None = None

    def add(self, uid: int, read: Read, pickles: bool | None = None) -> JobFuture:
        """Return a future that gets the outcome of `read` when the job has ended. Canceling it ends the wait."""
        future = JobFuture(lambda: self._masters.outage is not None)
        with self._lock:
            self._waits.setdefault(uid, {})[future] = _Wait(read, pickles, own_task())
            self._added_s = time.monotonic()
            if self._thread is None:
                self._thread = OwnThread(target=self._run, name="tiflow-jobs", daemon=True)
                self._thread.start()
        return future

    def _run(self) -> None:
        while request := self._next_request():
            with self._lock:
                asked = [future for uid in request.uids for future in self._waits[uid]]
            try:
                ended = self._masters.call(request, wait=Wait(is_wanted=self._is_awaited))
                results = self._results_of(ended)
                for job in ended:
                    waits = self._take(job.uid)
                    futures = [future for future in waits if future.set_running_or_notify_cancel()]
                    for pickles, read in {wait.pickles: wait.read for wait in waits.values()}.items():
                        alike = [
                            future for future in futures if waits[future].pickles is pickles
                        ]  # these share a read
                        self._readers.run(partial(resolve, alike, partial(read, results.get(job.uid), pickles)))
                    asked += futures  # some may have been added during the request
                is_full = len(ended) >= ENDED_JOBS_MAX  # more jobs may have ended
                for future in asked:
                    if not future.asked.is_set() and (future.running() or future.done() or not is_full):
                        future.asked.set()
                if ended and not is_full and len(self._waits) > READ_THREADS:
                    time.sleep(min(PAUSE_S * len(self._waits), PAUSE_S_MAX))
            except Exception as error:  # noqa: BLE001  otherwise the futures would never end
                fail([future for future in asked if not future.running()], error)

    def _is_awaited(self) -> bool:
        with self._lock:
            return any(not future.done() for waits in self._waits.values() for future in waits)

    def _results_of(self, ended: Sequence[JobInfo]) -> dict[int, bytes]:
        """Read small results in one request, unless the threads can read all of the jobs at once."""
        uids = tuple(job.uid for job in ended if job.state == "succeeded")
        if len(uids) <= READ_THREADS:
            return {}
        return self._masters.call(GetResults(uids), wait=Wait(is_wanted=self._is_awaited))

    def _next_request(self) -> WaitJobs | None:
        """Drop the canceled futures, and return the request for the rest, or None if the thread can exit."""
        task, waiter = own_task(), None
        with self._lock:
            uids = []
            for uid in list(islice(self._waits, WAITED_JOBS_MAX)):
                waits = {future: wait for future, wait in self._waits.pop(uid).items() if not future.done()}
                if waits:
                    self._waits[uid] = waits
                    uids.append(uid)
                if any(wait.task == task for wait in waits.values()):  # not a later task of this worker process
                    waiter = task
            if not self._waits:
                self._thread = None
                return None
            wait_s = min(max(time.monotonic() - self._added_s, WAIT_S_MIN), WAIT_S_MAX)
        if running.is_shared:
            wait_s = SHARED_WAIT_S
        return WaitJobs(tuple(uids), round(wait_s * 1_000), waiter)

    def _take(self, uid: int) -> dict[JobFuture, _Wait]:
        with self._lock:
            return self._waits.pop(uid, {})
