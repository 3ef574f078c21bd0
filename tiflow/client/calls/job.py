"""An open job, to which calls are added in groups, and whose rows are their outcomes.

The sender thread creates the job, combines the calls of a few milliseconds into groups, and renews the lease.
The reader thread follows the job's rows and ends the futures. More threads fetch large results.
"""

import random
import re
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Protocol, TypeVar
from weakref import WeakSet

from msgspec.structs import replace

from tiflow.base.clock import SystemClock
from tiflow.base.ids import new_id, submission_token
from tiflow.client.calls.future import CallFuture, Unread
from tiflow.client.calls.inputs import Call
from tiflow.client.calls.output import ShownOutput
from tiflow.client.calls.templates import Template
from tiflow.client.fetch import WAIT_S_MAX, Fetcher, Kept
from tiflow.client.shipping.blobs import Blobs
from tiflow.client.shipping.refs import Attachments, Ref, of_outcome
from tiflow.client.shipping.uploads import Upload
from tiflow.client.submission import usable_slots
from tiflow.errors import (
    Canceled,
    FailedPrecondition,
    NotFound,
    OutcomeUnknown,
    Rejected,
    RemoteError,
    ResourceExhausted,
    TaskFailed,
    TiflowError,
    Unavailable,
)
from tiflow.python.encoding import call_item
from tiflow.rpc import api
from tiflow.rpc.own_task import own_task
from tiflow.rpc.to_executors import ExecutorChannels
from tiflow.rpc.to_masters import MasterChannel
from tiflow.spec.blobs import ResultFile
from tiflow.spec.items import items_encode
from tiflow.spec.model import (
    POOL_BYTES_MAX,
    POOL_GROUPS_MAX,
    SPEC_BYTES_MAX,
    Blob,
    GroupSpec,
    JobSpec,
    decode_exception,
    decode_results,
)
from tiflow.views.records import Ended, JobInfo, PoolInfo

T = TypeVar("T")

COLLECT_S = 0.005  #: maximum time for collecting calls into a request
COLLECT_STEP_S = 0.0005  #: time without a new call after which the request is sent early
REQUEST_BYTES = 2 << 20  #: size at which a request is sent
REQUEST_CALLS_MAX = 100_000
GROUP_BLOBS = 256  #: number of blobs at which a request is sent
CALL_BYTES_MAX = SPEC_BYTES_MAX - (256 << 10)  #: size of a function and its arguments
KEPT_GROUPS_MAX, KEPT_BYTES_MAX = 200, 16 << 20  #: groups that stay for their errors or logs, until the job is full
GROUPS_MAX = POOL_GROUPS_MAX - 2 * api.ADDED_GROUPS_MAX  #: groups of the job, with a reserve
GROUPS_BYTES_MAX = POOL_BYTES_MAX - 2 * SPEC_BYTES_MAX  #: size of these groups, with a reserve
FETCH_THREADS = 8
FETCH_BYTES_MAX = 4 << 20  #: size of results that are fetched at the same time; a larger one is fetched alone
LEFT_BYTES_MIN = 1 << 20  #: a larger result that is an argument of other calls is only fetched if it is read
RETRY_S = 0.1
ABORT_S_MAX = 1.0  #: time limit for canceling the job, and for the end of its threads
CANCEL_S_MAX = 10.0  #: time that `Future.cancel` waits for the leader
NAME_CHARS_MAX = 40


@dataclass
class Context:
    """What all queues and jobs of a connection share."""

    masters: MasterChannel
    executors: ExecutorChannels
    blobs: Blobs
    lock: Any = field(default_factory=threading.RLock)  #: reentrant, because the garbage collector closes executors
    unread: Unread = field(default_factory=Unread)
    left: WeakSet[CallFuture] = field(default_factory=WeakSet)  #: futures whose results were left in the cluster


class Source(Protocol):
    """What a job needs from its queue."""

    name: str
    main: bytes
    is_closed: bool
    open: dict[CallFuture, None]

    def advance(self, call: Call) -> None: ...
    def release(self, future: CallFuture) -> None: ...
    def prefetch(self, future: CallFuture) -> None: ...
    def finish(self, future: CallFuture, outcome: Any) -> None: ...
    def fail(self, job: Any, error: BaseException) -> None: ...


class SentGroup:
    """Calls with the same template that were sent together."""

    def __init__(self, template: Template, name: str) -> None:
        self.name = name
        self.futures: dict[int, CallFuture] = {}  #: by index, those that are not done
        self.size_bytes = 0
        self.added = threading.Event()  #: set when the masters have answered the request with the group
        self.started = 0  #: index up to which all calls were placed
        self.is_kept = not template.shows_output  #: whether it stays in the job, for its errors or its logs


class _Draft:
    """The content of a group that is being built."""

    def __init__(self, group: SentGroup) -> None:
        self.group = group
        self.functions: dict[bytes, int] = {}
        self.items: list[object] = []
        self.attachments = Attachments()


class CallsJob:
    """Methods that say so expect the caller to hold the lock of the connection."""

    def __init__(self, context: Context, queue: Source, spec: JobSpec) -> None:
        self.id, self.uid = spec.id, 0  #: known when `created` is set
        self.created = threading.Event()
        self.accepts_calls = True
        self.pending: deque[Call] = deque()
        self._context, self._masters, self._queue, self._spec = context, context.masters, queue, spec
        self._renew_s = spec.client_ttl_ms / 4_000
        self._silence_s_max = spec.client_ttl_ms / 1_000 + self._masters.timeout_s
        self._last_answer_s = self._renewed_s = time.monotonic()
        self._lock = context.lock
        self._changed = threading.Condition(self._lock)  #: notified when there is work for the sender
        self._groups: dict[str, SentGroup] = {}  #: groups with calls that are not done
        self._droppable: list[str] = []
        self._kept_groups = self._kept_bytes = 0
        self._to_cancel: list[tuple[str, int]] = []
        self._added = self._named = 0  #: numbers of groups that the masters have, and that have a name
        self._has_outcome = False  #: whether a call has succeeded or failed
        self._is_sealed = False  #: whether the masters know that no more groups follow
        self._ended = threading.Event()
        self._output = ShownOutput(context.executors)
        self._row = 0
        self._to_fetch: deque[tuple[Kept, CallFuture]] = deque()
        self._fetchers = self._fetching_bytes = 0
        self._fetched = threading.Condition(self._lock)
        self._start(self._send)

    def _start(self, work: Callable[[], None]) -> threading.Thread:
        def run() -> None:
            try:
                work()
            except Exception as error:  # noqa: BLE001  the futures raise it
                self._end(error)

        thread = threading.Thread(target=run, name=f"tiflow-calls-{self._queue.name}", daemon=True)
        thread.start()
        return thread

    # ---- for the queue, which holds the lock

    def add(self, call: Call) -> None:
        call.future.job = self
        self.pending.append(call)
        if len(self.pending) == 1:
            self._changed.notify()

    def wake(self) -> None:
        self._changed.notify()

    def has_calls(self) -> bool:
        return bool(self.pending or self._groups)

    def is_active(self) -> bool:
        return not self._ended.is_set()

    def is_silent(self) -> bool:
        return self.is_active() and time.monotonic() - self._last_answer_s > self._renew_s + 5

    def forget(self, future: CallFuture) -> None:
        """Clean up after a future is done. If it was canceled, its call is stopped."""
        group = future.group
        if group is None:
            return
        del group.futures[future.index]
        if future.cancelled():
            self._to_cancel.append((group.name, future.index))
            self._changed.notify()
        if group.futures:
            return
        del self._groups[group.name]
        if group.is_kept:
            self._kept_groups += 1
            self._kept_bytes += group.size_bytes
        else:
            self._droppable.append(group.name)
        is_full = self._kept_groups >= KEPT_GROUPS_MAX or self._kept_bytes >= KEPT_BYTES_MAX
        if is_full and self.accepts_calls:
            self.accepts_calls = False
            while self.pending:
                self._queue.advance(self.pending.popleft())
        if self.pending or not self.accepts_calls:
            self._changed.notify()

    # ---- for the user's threads

    def cancel_waiting(self, futures: Sequence[CallFuture]) -> None:
        """Ask the leader to cancel those of the sent calls that have not started."""
        sent = {(future.group.name, future.index): future for future in futures}
        try:
            for name, start, stop in _ranges(sent):
                if not sent[name, start].group.added.wait(CANCEL_S_MAX):
                    raise Unavailable("the masters do not answer")
                request = api.CancelTasks(self.uid, name, start, stop)
                for first, end in self._masters.call(request, timeout_s=CANCEL_S_MAX):
                    for index in range(first, end):
                        self._queue.finish(sent[name, index], None)
        except TiflowError as error:  # no outcome would follow if the leader has canceled them
            for future in futures:
                self._queue.finish(future, Canceled(f"the call is stopped, but may have started: {error}"))
            with self._lock:
                self._to_cancel += sent
                self._changed.notify()

    def abort(self) -> None:
        """Cancel the job, without waiting for the end of its calls."""
        was_active = self.is_active()
        self._end(Canceled(f"job {self.id} was canceled"))
        if was_active and self.created.wait(ABORT_S_MAX) and self.uid:
            with suppress(TiflowError):  # then the job fails when its lease expires
                self._masters.call(api.CancelJob(id=self.id, uid=self.uid), timeout_s=ABORT_S_MAX)

    def join(self, timeout_s: float | None = None) -> None:
        while not self._ended.wait(timeout_s or WAIT_S_MAX) and timeout_s is None:
            pass

    # ---- the sender

    def _send(self) -> None:
        try:
            self._create()
        finally:
            self.created.set()
        self._start(self._read)
        while self.is_active():
            self._send_next()

    def _create(self) -> None:
        with self._lock:
            selectors = self.pending[0].template.group.selectors if self.pending else ()
        usable_slots(self._masters, selectors)  # refuses a cluster that runs another version of Python
        now_ms = SystemClock().now_ms()
        generated = _identifier(self._queue.name) + new_id(random.SystemRandom(), now_ms).removeprefix("j")
        spec = replace(self._spec, id=self._spec.id or generated)
        with submission_token() as token:
            job = self._masters.call(api.SubmitJob(spec, token, now_ms, own_task()))
        self.id, self.uid = job.id, job.uid
        self._output.job_uid = job.uid
        self._fetcher = Fetcher(self._masters, self._context.executors, job.id, job.uid)
        self._last_answer_s = self._renewed_s = time.monotonic()

    def _send_next(self) -> None:
        with self._changed:
            renew_in_s = self._renewed_s + self._renew_s - time.monotonic()
            self._changed.wait_for(self._has_work, max(0.0, renew_in_s))
            to_cancel, self._to_cancel = self._to_cancel, []
            sends, seals = bool(self.pending) and self._has_room(), self._must_seal()
        if not self.is_active():
            return
        if to_cancel:
            for name, start, stop in _ranges(to_cancel):
                self._call(api.CancelTasks(self.uid, name, start, stop, force=True))
        elif sends:
            self._collect()
            self._send_groups()
        elif seals:
            self._is_sealed = True
            if self._has_outcome:
                self._call(api.CloseGroups(self.uid, tuple(self._droppable)))
            else:  # all calls were canceled
                self._call(api.CancelJob(id=self.id, uid=self.uid))
        elif time.monotonic() >= self._renewed_s + self._renew_s:
            self._call(api.RenewClient(uid=self.uid))
            self._show_why_calls_wait()

    def _has_work(self) -> bool:
        if self._to_cancel or not self.is_active():
            return True
        if self.pending:
            return self._has_room()
        return self._must_seal()

    def _must_seal(self) -> bool:
        """The job ends only after all results have arrived here, because an ended job computes no lost result."""
        if self._is_sealed or self.has_calls():
            return False
        return not self.accepts_calls or (self._queue.is_closed and not self._queue.open)

    def _has_room(self) -> bool:
        size_bytes = self._kept_bytes + sum(group.size_bytes for group in self._groups.values())
        return self._kept_groups + len(self._groups) < GROUPS_MAX and size_bytes < GROUPS_BYTES_MAX

    def _show_why_calls_wait(self) -> None:
        """Nothing was sent for a while. If no call has started either, the user may wait forever."""
        with self._lock:
            waits = self._groups and not any(group.started for group in self._groups.values())
        if waits and self._output.is_shown:
            with suppress(TiflowError):
                reasons = self._masters.call(api.GetJob(id=self.id), timeout_s=ABORT_S_MAX).waiting
                self._output.show_preparations(f"calls wait: {reason}" for reason in reasons[:1])

    def _collect(self) -> None:
        """Wait while more calls are submitted, for up to COLLECT_S. The only call of a job does not wait."""
        if len(self.pending) == 1 and not self._groups:
            return
        until_s = time.monotonic() + COLLECT_S
        seen = 0
        while seen < len(self.pending) and time.monotonic() < until_s:
            seen = len(self.pending)
            time.sleep(COLLECT_STEP_S)

    def _send_groups(self) -> None:
        calls: list[Call] = []  # their blobs must last until the masters have the groups
        with self._lock:
            drafts = self._take_pending(calls)
            if not drafts:
                return
            drop, self._droppable = tuple(self._droppable), []
        built = [(self._spec_of(template, draft), draft.group) for template, draft in drafts.items()]
        self._add_groups(built, drop)
        with self._lock:
            if not self._has_room():  # groups can be dropped after their results were read
                for future in [future for group in self._groups.values() for future in group.futures.values()]:
                    self._queue.prefetch(future)

    def _take_pending(self, taken: list[Call]) -> dict[Template, _Draft]:
        """Distribute pending calls over groups, one for each template, until they fill a request."""
        drafts: dict[Template, _Draft] = {}
        size_bytes = 0
        while self.pending and len(taken) < REQUEST_CALLS_MAX and size_bytes < REQUEST_BYTES:
            call = self.pending[0]
            future, draft = call.future, drafts.get(call.template)
            if future.is_claimed:
                self.pending.popleft()
                continue
            more = len(call.arguments) + 16 + 100 * len(call.blobs)
            if draft is None:
                more += len(self._queue.main) + len(call.function) + 200 * len(call.template.group.attachments)
                more += len(call.template.group.work.initializer) + 2_000  # type: ignore[union-attr]
                is_full = len(drafts) == api.ADDED_GROUPS_MAX
            else:
                if call.function not in draft.functions:
                    more += len(call.function)
                is_full = bool(call.blobs) and len(draft.attachments) + len(call.blobs) > GROUP_BLOBS
            if taken and (is_full or size_bytes + more > CALL_BYTES_MAX):
                break
            if draft is None:
                self._named += 1
                group = SentGroup(call.template, f"{_identifier(call.template.name)}-{self._named}")
                self._groups[group.name] = group
                draft = drafts[call.template] = _Draft(group)
            taken.append(self.pending.popleft())
            size_bytes += more
            draft.group.size_bytes += more
            future.group, future.index = draft.group, len(draft.items)
            draft.group.futures[future.index] = future
            if call.blobs:
                draft.attachments.add(call.blobs, future.index)
            position = draft.functions.setdefault(call.function, len(draft.functions))
            draft.items.append(call_item(position, call.arguments))
        return drafts

    def _spec_of(self, template: Template, draft: _Draft) -> GroupSpec:
        base = template.group
        if template.shows_output:
            self._output.add_group(draft.group.name, template.name, len(draft.items))
        if base.packages is not None:  # the replies tell of builds
            self._renew_s = min(self._renew_s, 2.0)
        return replace(
            base,
            name=draft.group.name,
            work=replace(base.work, functions=tuple(draft.functions), main=self._queue.main),
            count=len(draft.items),
            items=items_encode(draft.items),
            attachments=base.attachments + draft.attachments.result(),
        )

    def _add_groups(self, built: Sequence[tuple[GroupSpec, SentGroup]], drop: tuple[str, ...]) -> None:
        """Add groups to the job. A group that the leader refuses fails only its own calls."""
        specs = tuple(spec for spec, _ in built)
        try:
            remaining = self._call(api.AddGroups(self.uid, self._added + 1, specs, drop, own_task())).kept
            self._added += len(built)
        except Rejected as error:
            info = self._call(api.RenewClient(uid=self.uid))
            if info.state not in ("waiting", "running", "pausing", "paused"):
                self._end(self._error_of_end(info.state, info.error))
                return
            # after a lost reply, the first groups may have been added by an earlier attempt of the request
            remaining, refused, self._added = drop, built[info.added - self._added :], info.added
            for spec, group in refused:
                if len(built) > 1:
                    self._add_groups([(spec, group)], ())
                    continue
                for future in list(group.futures.values()):
                    self._queue.finish(future, error)
        finally:
            for _, group in built:
                group.added.set()
        with self._lock:
            self._droppable += remaining

    def _call(self, request: api.Request[T]) -> T:
        """Repeat a request until a master answers. Raises Rejected, and the errors of `_wait_for_masters`."""
        while True:
            try:
                reply = self._masters.call(request)
            except (ResourceExhausted, Unavailable, OutcomeUnknown) as error:
                self._wait_for_masters(error)
                continue
            self._last_answer_s = self._renewed_s = time.monotonic()
            if isinstance(reply, PoolInfo) and self._output.is_shown:
                self._output.show_preparations(reply.preparing)
            return reply

    def _wait_for_masters(self, error: TiflowError) -> None:
        """Wait before a retry. Raises `error` if the job has ended, or if the masters were silent for too long."""
        if not self.is_active() or time.monotonic() - self._last_answer_s > self._silence_s_max:
            raise error
        time.sleep(RETRY_S)

    # ---- the reader

    def _read(self) -> None:
        while self.is_active():
            try:
                self._follow_rows()
            except (Unavailable, OutcomeUnknown) as error:
                self._wait_for_masters(error)
            except NotFound:
                self._end(Canceled(f"job {self.id} was deleted"))

    def _follow_rows(self) -> None:
        def request() -> api.WatchJob:
            return api.WatchJob(id=self.id, uid=self.uid, from_row=self._row, rows_only=True, waiter=own_task())

        job = JobInfo()
        for update in self._masters.stream(request, moves=True):
            self._last_answer_s = time.monotonic()
            job = update.job
            for placed in update.placed:
                self._mark_placed(placed.group, placed.cursor)
            self._output.read_from((*update.executors, *(row.address for row in update.rows)))
            for row in update.rows:
                if row.row >= self._row:
                    self._add_row(row)
                    self._row = row.row + 1
            if not self.is_active():
                return
        with self._lock:
            self._fetched.wait_for(lambda: not self._fetchers or not self.is_active())
        self._output.finish()
        self._end(self._error_of_end(job.state, job.error))

    def _error_of_end(self, state: str, reason: str) -> Exception:
        if reason:
            return FailedPrecondition(f"job {self.id} has failed: {reason}")
        return Canceled(f"job {self.id} is {state}")

    def _mark_placed(self, name: str, cursor: int) -> None:
        with self._lock:
            group = self._groups.get(name)
            if group is None:
                return
            for index in range(group.started, cursor):
                if index in group.futures:
                    group.futures[index].is_started = True
            group.started = max(group.started, cursor)

    def _add_row(self, row: Ended) -> None:
        group = self._groups.get(row.group)
        if group is None:
            return
        self._has_outcome = True
        group.is_kept |= row.outcome != "succeeded"
        values = decode_results(row.results) if row.results else [b""] * (row.stop - row.start)
        if row.exception:
            values = [decode_exception(row.exception)] * (row.stop - row.start)
        for index, value in enumerate(values, start=row.start):
            future = group.futures.get(index)
            if future is None:  # the call was canceled, or the row was received twice
                continue
            if row.outcome != "succeeded" and not row.exception:
                error = row.error or row.outcome
                self._queue.finish(future, TaskFailed(error, self.id, row.group, index))
            elif isinstance(value, bytes):
                self._queue.finish(future, value)
            else:
                with self._lock:
                    self._queue.release(future)
                    self.fetch(Kept.of(row, index, value), future)

    # ---- large results

    def fetch(self, kept: Kept, future: CallFuture) -> None:
        """Fetch a large result, or note where it is until it is wanted. The caller holds the lock."""
        future.is_started = True
        if not (future.is_wanted or self._queue.is_closed) and self._has_room():
            future.kept = kept
            return
        self._to_fetch.append((kept, future))
        if self._fetchers < FETCH_THREADS:
            self._fetchers += 1
            self._start(self._fetch_all)

    def _fetch_all(self) -> None:
        while self._fetch_next():  # a separate method, so that no variable keeps a result alive
            pass

    def _fetch_next(self) -> bool:
        with self._fetched:
            if not self._to_fetch:
                self._fetchers -= 1
                self._fetched.notify_all()
                return False
            kept, future = self._to_fetch.popleft()
            self._fetched.wait_for(
                lambda: not self._fetching_bytes or self._fetching_bytes + kept.size_bytes <= FETCH_BYTES_MAX
            )
            self._fetching_bytes += kept.size_bytes
        try:
            outcome: Any = self._leave(kept, future) or self._fetcher(kept, self._ended)
        except Exception as error:  # noqa: BLE001  the future raises it
            outcome = error
        if isinstance(outcome, str):
            outcome = TaskFailed(outcome, self.id, kept.group, kept.index)
            if kept.error:  # the exception of the call is lost, and only its description is left
                outcome = RemoteError(kept.error)
        if outcome is not None:  # otherwise the call runs again
            self._queue.finish(future, outcome)
        with self._fetched:
            self._fetching_bytes -= kept.size_bytes
            self._fetched.notify_all()
        return True

    def _leave(self, kept: Kept, future: CallFuture) -> Ref[Any] | None:
        """Turn a result that other calls wait for into a blob, so that it goes from executor to executor."""
        if not future.is_input or kept.error or kept.url or kept.size_bytes <= LEFT_BYTES_MIN:
            return None
        upload, blob = Upload(self._context.blobs, self._spec.project), Blob(kept.sha256, kept.size_bytes)
        result = ResultFile(kept.executor, self.uid, kept.group, kept.index, kept.attempt)
        lease = upload.blobs.adopt(upload.project, blob, result)
        if lease is None:
            return None
        upload.leases.append(lease)
        with self._lock:
            self._context.left.add(future)
        return of_outcome(blob, upload)

    def _end(self, error: BaseException) -> None:
        """Stop all threads. The calls that are not done end with `error`."""
        with self._lock:
            has_failed = self.is_active() and not self._is_sealed
        if has_failed:
            self._queue.fail(self, error)
        self._output.close()
        with self._lock:
            self._ended.set()
            self.pending.clear()
            self._changed.notify_all()
            self._fetched.notify_all()


def _identifier(name: str) -> str:
    """Return the name of a function as the beginning of a job id or a group name."""
    return re.sub(r"[^A-Za-z0-9_]", "", name).lstrip("_")[:NAME_CHARS_MAX] or "call"


def _ranges(indexes: Iterable[tuple[str, int]]) -> list[tuple[str, int, int]]:
    """Combine pairs (group, index) into ranges (group, start, stop)."""
    ranges: list[tuple[str, int, int]] = []
    for name, index in sorted(indexes):
        if ranges and ranges[-1][0] == name and ranges[-1][2] >= index:
            ranges[-1] = (name, ranges[-1][1], index + 1)
        else:
            ranges.append((name, index, index + 1))
    return ranges
