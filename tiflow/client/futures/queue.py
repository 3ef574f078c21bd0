"""The calls of one source, from their submission until their futures are done."""

import logging
import threading
from collections import Counter, OrderedDict, deque
from collections.abc import Sequence
from concurrent.futures import Future
from contextlib import suppress
from typing import Any
from weakref import WeakSet

from msgspec.structs import replace

from tiflow.base.threads import WAIT_S_MAX
from tiflow.client.cluster.services import AnyClient
from tiflow.client.display.tally import Tally
from tiflow.client.futures.future import CallFuture, Unread
from tiflow.client.futures.inputs import PendingCall
from tiflow.client.futures.job import Arrival, CallGroup, CallsJob
from tiflow.client.futures.link import Link
from tiflow.client.futures.templates import Templates
from tiflow.spec.job_file import job_spec
from tiflow.spec.model import NO_TASK
from tiflow.spec.validate import check_job

CLIENT_TTL_S = 30.0
GROUPS_MAX = 100  #: maximum number of call groups whose jobs stay open while they have no calls
LABEL_CHARS_MAX = 60
ABORT_S_MAX = 2.0  #: canceling gives up if no job ends for this long


class SubmitQueue:
    """The calls of `submit` and `map` through a connection, or the calls of an executor. Thread-safe.

    The queue passes each call to the job of its call group, and starts a new job when that job has ended.
    """

    def __init__(self, client: AnyClient, lock: Any, unread: Unread, client_ttl_s: float = CLIENT_TTL_S) -> None:
        self.templates = Templates(client.services.blobs)
        self.unread, self.pickles = unread, client.services.pickles
        self.is_of_executor = False  #: whether the futures must behave like the standard library's futures
        self.max_workers: int | None = None  #: for an executor: calls beyond this number are held back, in order
        self.refusal: Exception | None = None  #: the error that new calls raise
        self.tally = Tally()  #: empty outside of notebooks, because counting takes time
        self.is_closed = False  #: whether the jobs end when the calls have ended
        self.open: dict[CallFuture, None] = {}  #: a future is removed after its callbacks have run
        self.left: WeakSet[CallFuture] = WeakSet()  #: futures whose results were left in the cluster
        self.newest: CallsJob | None = None  #: the job of the latest call
        self.link: Link | None = None
        self._client, self._lock, self._ttl_s = client, lock, client_ttl_s
        self._emptied = threading.Condition(lock)
        self._groups: OrderedDict[str, CallGroup] = OrderedDict()  #: by job options; least recently used first
        self._id_counts: Counter[str] = Counter()  #: number of jobs for each id that the user has chosen
        self._running: set[CallFuture] = set()  #: the calls that count toward `max_workers`
        self._held: deque[PendingCall] = deque()  #: the calls that wait for a running call to end

    def group_for(self, name: str, options: dict[str, Any]) -> CallGroup:
        """Return the call group for job options. Raises InvalidArgument."""
        key = repr(sorted(options.items()))
        with self._lock:
            group = self._groups.get(key)
            if group is not None:
                return group
            labels = {"function": name[:LABEL_CHARS_MAX], **options.get("labels", {})}
            spec = job_spec(NO_TASK, options | {"labels": labels}, open=True)
            check_job(replace(spec, id=spec.id or "generated"))
            group = self._groups[key] = CallGroup(spec, name, key=key)
            if len(self._groups) > GROUPS_MAX:
                self._groups.popitem(last=False)[1].is_retired = True
                self._wake()
            return group

    def add(self, group: CallGroup, calls: Sequence[PendingCall]) -> list[PendingCall]:
        """Take over calls, and return those that must pass through `Inputs`. The caller holds the lock."""
        if not group.is_retired:
            self._groups.move_to_end(group.key)
        staged = []
        for call in calls:
            self.open[call.future] = None
            upload = call.template.upload
            if call.packed or group.in_order or (upload is not None and not upload.is_flushed):
                call.is_in_order = not call.waits_for()
                group.in_order += call.is_in_order
                staged.append(call)
            else:
                self._advance(call)
        self._send_soon()
        return staged

    def take_prepared(self, call: PendingCall) -> None:
        with self._lock:
            call.future.group.in_order -= call.is_in_order
            self._advance(call)
            self._send_soon()

    def _send_soon(self) -> None:
        if self.link is not None and self.link.conversation.unanswered is None:
            self.link.wake()

    def _advance(self, call: PendingCall) -> None:
        """Pass a call to its job, unless `max_workers` holds it back. The caller holds the lock."""
        if call.future.is_claimed:
            return
        if self.max_workers is not None and call.future not in self._running:
            if len(self._running) >= self.max_workers:
                self._held.append(call)
                return
            self._running.add(call.future)
        group = call.future.group
        if group.job is None or not group.job.accepts_calls:
            group.job = self._new_job(group, call)
        group.job.add(call)
        self.newest = group.job

    def _new_job(self, group: CallGroup, first_call: PendingCall) -> CallsJob:
        id = group.spec.id
        self._id_counts[id] += 1
        if id and self._id_counts[id] > 1:
            id = f"{id}-{self._id_counts[id]}"
        if self.link is None or self.link.stopped.is_set():
            self.link = Link(self._client, self, self._lock, self._ttl_s)
        job = CallsJob(self.link.conversation, group, id, first_call)
        self.link.add(job)
        return job

    def release(self, future: CallFuture) -> None:
        """Start held calls in place of a call that has ended. The caller holds the lock."""
        if self.max_workers is None:
            return
        self._running.discard(future)
        while self._held and len(self._running) < self.max_workers:
            self._advance(self._held.popleft())
            self._send_soon()

    def finish(self, future: CallFuture, outcome: Any) -> None:
        """End a future, unless another thread is already ending it. For `outcome`, see `CallFuture.resolve`."""
        with self._lock:
            was_claimed, future.is_claimed = future.is_claimed, True
        if not was_claimed:
            self._resolve(future, outcome)

    def finish_plain(self, arrivals: Sequence[Arrival]) -> list[Arrival]:
        """End the futures for which no code of the user runs, neither a pickle nor a callback. Return the others."""
        others: list[Arrival] = []
        for future, outcome in arrivals:
            if outcome is None or outcome.error or type(outcome.data) is not bytes:
                others.append((future, outcome))
                continue
            with self._lock:
                if future.is_claimed:
                    continue
                future.is_claimed = True
            if future.resolve_if_plain(outcome.data):
                self._forget(future)
            else:
                future.is_claimed = False
                others.append((future, outcome))
        return others

    def finish_all(self, futures: Sequence[CallFuture], error: BaseException) -> None:
        """End futures together, so that one future's callback does not block while canceling the others."""
        for future in self._claim(futures):
            self._resolve(future, error)

    def fail(self, job: CallsJob, error: BaseException) -> None:
        """End the calls of a job that cannot continue. Calls that have yet to join that job end, too."""
        with self._lock:
            claimed = []
            if job.accepts_calls:
                held = [future for future in self.open if future.job is None and future.group is job.group]
                claimed = self._claim(held)
            claimed += self._claim(job.futures())
            job.accepts_calls = False
            job.pending.clear()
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
            self._forget(future)

    def _forget(self, future: CallFuture) -> None:
        with self._lock:
            if self._running:
                self.release(future)
            if future.job is not None:
                future.job.forget(future)
            self.open.pop(future, None)
            if self.is_closed and not self.open:
                self._emptied.notify_all()
                self._wake()

    def cancel(self, futures: Sequence[CallFuture], *, force: bool = False) -> None:
        """Cancel the calls that have not started, or with `force` all of them."""
        with self._lock:
            claimed = self._claim([future for future in futures if force or future.part is None])
            sent = [future for future in futures if not future.is_claimed]
            link = self.link
        for future in claimed:
            self._resolve(future, None)
        if sent and link is not None:
            link.cancel_waiting(sent)

    def prefetch(self, future: CallFuture) -> None:
        """Fetch a large result, because it will be read soon."""
        with self._lock:
            future.is_wanted = True
            kept, future.kept = future.kept, None
            if kept is not None and self.link is not None:
                self.link.large_results.fetch(kept, future)

    def open_futures(self) -> list[CallFuture]:
        with self._lock:
            return list(self.open)

    def check_may_wait(self) -> None:
        """Raise RuntimeError if this thread would wait for itself."""
        if self.link is not None and threading.get_ident() in self.link.receivers:
            raise RuntimeError(
                "the callback of a future cannot wait for another call, because its thread receives all results; "
                "use add_done_callback for that call, too"
            )

    def is_silent(self) -> bool:
        return self.link is not None and self.link.is_silent()

    def is_drained(self) -> bool:
        return self.is_closed and not self.open

    def has_ended(self) -> bool:
        return self.is_drained() and (self.link is None or self.link.ended.is_set())

    def _wake(self) -> None:
        if self.link is not None:
            self.link.wake_all()

    def close(self, refusal: Exception | None = None) -> None:
        """End the jobs once all calls have ended. New calls raise the first `refusal`, if there is one."""
        with self._lock:
            self.refusal = self.refusal or refusal
            self.is_closed = True
            self._wake()
            for future in self.open_futures():
                self.prefetch(future)

    def abort(self) -> None:
        """Cancel all calls, including running ones, without waiting for their end."""
        with self._lock:
            claimed, link = self._claim(list(self.open)), self.link
            jobs = list(link.jobs) if link else []
            for job in jobs:  # an idle job ends as usual, as succeeded or failed
                job.is_aborted |= job.has_calls()
                job.accepts_calls = False
            self.close()
        for future in claimed:
            self._resolve(future, None)
        if link is not None:
            count = len(jobs)
            while not link.ended.wait(ABORT_S_MAX) and len(link.jobs) < count:
                count = len(link.jobs)
            link.stop()

    def join(self) -> None:
        """Wait until the calls and the jobs of a closed queue have ended. Ctrl-C cancels them."""
        try:
            with self._lock:
                while self.open:
                    self._emptied.wait(WAIT_S_MAX)
            while self.link is not None and not self.link.ended.wait(WAIT_S_MAX):
                pass
        except KeyboardInterrupt:
            self.abort()
            raise

    def fetch_left(self) -> None:
        """Fetch the results that were left in the cluster and still have a future."""
        with self._lock:
            left = list(self.left)
        for future in left:
            with suppress(Exception):  # `result` tries again, and raises the error
                future.fetch_deferred()

    def detach(self, error: BaseException) -> None:
        """Disable the queue in a forked child, which does not inherit its threads. The parent continues the calls."""
        self._lock = threading.RLock()  # another thread may have held it during the fork
        self._emptied = threading.Condition(self._lock)
        futures, self.open, self.link, self.is_closed = self.open, {}, None, True
        for future in futures:
            if not future.done():
                Future.__init__(future)  # drops the callbacks of the parent, and a lock that may be held
                future.is_claimed = True
                future.set_exception(error)
