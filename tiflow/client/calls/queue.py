"""The calls with the same job options, from their submission until their futures are done."""

import logging
import threading
import time
from collections import defaultdict, deque
from collections.abc import Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from typing import Any

from msgspec.structs import replace

from tiflow.client.calls.future import CallFuture
from tiflow.client.calls.inputs import Call
from tiflow.client.calls.job import ABORT_S_MAX, CallsJob, Context
from tiflow.client.fetch import WAIT_S_MAX
from tiflow.python import pickler
from tiflow.spec.model import JobSpec

MAIN_S = 0.1  #: time for which calls that are held back share the definitions of the script


@dataclass
class Gate:
    """Counts the running calls of a function or an executor, and holds back those beyond their limit, in order."""

    running: int = 0
    waiting: deque[tuple[int, Call]] = field(default_factory=deque)

    def enter(self, call: Call) -> None:
        self.running += 1
        call.future.gates += (self,)

    def leave(self) -> None:
        self.running -= 1
        while self.waiting and self.running < self.waiting[0][0]:
            _, call = self.waiting.popleft()
            if not call.future.is_claimed:
                self.enter(call)
                call.future.queue.advance(call)


class Queue:
    """Passes calls to a job, and starts the next job when that one is full or has failed. Thread-safe."""

    def __init__(self, context: Context, spec: JobSpec, name: str) -> None:
        self.unread = context.unread
        self.name = name  #: of the first function, with which generated job ids begin
        self.main = b""  #: the definitions of `__main__`
        self.is_closed = False  #: whether no more calls are added
        self.open: dict[CallFuture, None] = {}  #: a future is removed after its callbacks have run
        self.jobs: list[CallsJob] = []  #: oldest first; only the newest one accepts calls
        self._context, self._spec, self._lock = context, spec, context.lock
        self._emptied = threading.Condition(self._lock)
        self._job_count = 0
        self._in_order = 0  #: number of calls in `Inputs` that later calls must stay behind
        self._main_until_s = 0.0

    def update_main(self) -> None:
        """Pickle the definitions of the script, unless the next calls will share a group with earlier ones."""
        if not (self.jobs and self.jobs[-1].pending) and time.monotonic() >= self._main_until_s:
            self.main = pickler.dump_main()

    def add(self, calls: Sequence[Call]) -> list[Call]:
        """Take over calls, and return those that must pass through `Inputs`. The caller holds the lock."""
        staged = []
        for call in calls:
            self.open[call.future] = None
            upload = call.template.upload
            if call.packed or self._in_order or (upload is not None and not upload.is_flushed):
                call.is_in_order = not call.waits_for()
                self._in_order += call.is_in_order
                staged.append(call)
            else:
                self.advance(call)
        if calls and calls[-1].future.job is None and time.monotonic() >= self._main_until_s:
            self._main_until_s = time.monotonic() + MAIN_S
        return staged

    def take_prepared(self, call: Call) -> None:
        with self._lock:
            self._in_order -= call.is_in_order
            self.advance(call)

    def advance(self, call: Call) -> None:
        """Pass a call through its remaining gates to the job. The caller holds the lock."""
        if call.future.is_claimed:
            return
        for gate, limit in call.limits[len(call.future.gates) :]:
            if gate.waiting or gate.running >= limit:
                gate.waiting.append((limit, call))
                return
            gate.enter(call)
        if not (self.jobs and self.jobs[-1].accepts_calls):
            self._job_count += 1
            spec = self._spec
            if spec.id and self._job_count > 1:
                spec = replace(spec, id=f"{spec.id}-{self._job_count}")
            self.jobs = [job for job in self.jobs if job.is_active()]
            self.jobs.append(CallsJob(self._context, self, spec))
        self.jobs[-1].add(call)

    def release(self, future: CallFuture) -> None:
        """Let other calls run in place of one that has ended. The caller holds the lock."""
        gates, future.gates = future.gates, ()
        for gate in gates:
            gate.leave()

    def finish(self, future: CallFuture, outcome: Any) -> None:
        """End a future, unless another thread does. For `outcome`, see `CallFuture.resolve`."""
        if self._claim([future]):
            self._resolve(future, outcome)

    def fail(self, job: CallsJob, error: BaseException) -> None:
        """End the calls of a job that cannot continue. Calls that wait for their turn in that job end, too."""
        with self._lock:
            holders = (job, None) if job is self.jobs[-1] else (job,)
            claimed = self._claim([future for future in self.open if future.job in holders])
            job.accepts_calls = False
        for future in claimed:
            self._resolve(future, error)

    def _claim(self, futures: Sequence[CallFuture]) -> list[CallFuture]:
        with self._lock:
            claimed = [future for future in futures if not future.is_claimed]
            for future in claimed:
                future.is_claimed = True
        return claimed

    def _resolve(self, future: CallFuture, outcome: Any) -> None:
        try:
            future.resolve(outcome)
        except BaseException as error:  # the standard class catches only the usual exceptions of callbacks
            if isinstance(error, KeyboardInterrupt) and threading.current_thread() is threading.main_thread():
                raise
            logging.getLogger(__name__).exception("the callback of a future has raised an exception")
        finally:
            with self._lock:
                self.release(future)
                if future.job is not None:
                    future.job.forget(future)
                self.open.pop(future, None)
                if not self.open:
                    self._emptied.notify_all()
                    if self.is_closed:
                        self._wake_jobs()

    def cancel(self, futures: Sequence[CallFuture], *, force: bool = False) -> None:
        """Cancel those of the calls that have not started, or with `force` all of them."""
        sent: defaultdict[CallsJob, list[CallFuture]] = defaultdict(list)
        with self._lock:
            claimed = self._claim([future for future in futures if force or future.group is None])
            for future in futures:
                if not (future.is_claimed or future.is_started):
                    sent[future.job].append(future)
        for future in claimed:
            self._resolve(future, None)
        for job, asked in sent.items():
            job.cancel_waiting(asked)

    def prefetch(self, future: CallFuture) -> None:
        """Fetch a large result, because it will be read soon."""
        with self._lock:
            future.is_wanted = True
            kept, future.kept = future.kept, None
            if kept is not None:
                future.job.fetch(kept, future)

    def open_futures(self) -> list[CallFuture]:
        with self._lock:
            return list(self.open)

    def close(self) -> None:
        """End the jobs once all calls have ended."""
        with self._lock:
            self.is_closed = True
            self._wake_jobs()
            for future in self.open_futures():
                self.prefetch(future)

    def _wake_jobs(self) -> None:
        for job in self.jobs:
            job.wake()

    def abort(self) -> None:
        """Cancel all calls, including running ones, without waiting for their end."""
        with self._lock:
            claimed = self._claim(list(self.open))
            busy = [job for job in self.jobs if job.has_calls()]
            self.close()
        for job in busy:
            job.abort()
        for future in claimed:
            self._resolve(future, None)
        for job in self.jobs:  # an idle job ends by itself, as succeeded or failed
            job.join(ABORT_S_MAX)

    def join(self) -> None:
        """Wait until the calls and the jobs of a closed queue have ended. Ctrl-C cancels them."""
        try:
            with self._lock:
                while self.open:
                    self._emptied.wait(WAIT_S_MAX)
            for job in self.jobs:
                job.join()
        except KeyboardInterrupt:
            self.abort()
            raise

    def has_ended(self) -> bool:
        return self.is_closed and not self.open and not any(job.is_active() for job in self.jobs)

    def detach(self, error: BaseException) -> None:
        """Disable the queue in a forked child, which has none of its threads. The calls continue in the parent."""
        self._lock = threading.RLock()  # another thread may have held it during the fork
        self._emptied = threading.Condition(self._lock)
        futures, self.open, self.jobs, self.is_closed = self.open, {}, [], True
        for future in futures:
            if not future.done():
                Future.__init__(future)  # drops the callbacks of the parent, and a lock that may be held
                future.is_claimed = True
                future.set_exception(error)
