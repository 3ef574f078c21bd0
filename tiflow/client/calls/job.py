"""An open job. Calls are added to it in groups, and their outcomes are read from its rows.

A job has no thread. The threads of its link call `step` when `due_s` says so, and `take` for each update.
"""

import math
import re
import time
from collections import deque
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from heapq import nsmallest
from threading import Event
from typing import Any

from msgspec.structs import replace

from tiflow.client import starting
from tiflow.client.calls.future import CallFuture
from tiflow.client.calls.inputs import Call
from tiflow.client.calls.link import Link
from tiflow.client.calls.templates import Template
from tiflow.client.fetch import Fetcher, Kept
from tiflow.client.outcomes import Outcome, OutcomeReader
from tiflow.client.shipping.refs import Attachments, Ref, of_outcome
from tiflow.client.submission import usable_slots
from tiflow.errors import CallCanceled, FailedPrecondition, Rejected, ResourceExhausted, TiflowError, Unavailable
from tiflow.python.encoding import call_item
from tiflow.python.pickling import pickler
from tiflow.rpc import api
from tiflow.rpc.own_task import own_task
from tiflow.spec.data.blobs import ResultFile
from tiflow.spec.data.items import items_encode
from tiflow.spec.limit_option import with_keys
from tiflow.spec.model import (
    APPENDED_BYTES_MAX,
    APPENDED_CALLS_MAX,
    POOL_BYTES_MAX,
    POOL_GROUPS_MAX,
    SPEC_BYTES_MAX,
    GroupSpec,
    JobSpec,
)
from tiflow.views.records import JobUpdate, PoolInfo

COLLECT_S = 0.005  #: maximum time for collecting calls into a request
BUSY_COLLECT_S, BUSY_CALLS = 0.05, 32  #: a longer time, used while the cluster has this many calls to work on
COLLECT_STEP_S = 0.0005  #: time without a new call after which the request is sent early
REQUEST_BYTES = 2 << 20  #: size at which a request is sent
REQUEST_CALLS_MAX = 100_000
GROUP_BLOBS = 256  #: number of blobs at which a request is sent
CALL_BYTES_MAX = SPEC_BYTES_MAX - (256 << 10)  #: maximum size of a function and its arguments
#: a job is full once it keeps this many groups for their errors or logs
KEPT_GROUPS_MAX, KEPT_BYTES_MAX = 200, 16 << 20
GROUPS_MAX = POOL_GROUPS_MAX - 2 * api.ADDED_GROUPS_MAX  #: groups of the job, with a reserve
GROUPS_BYTES_MAX = POOL_BYTES_MAX - 2 * SPEC_BYTES_MAX  #: size of these groups, with a reserve
LEFT_BYTES_MIN = 1 << 20  #: a larger result that is passed to other calls is only fetched if the program reads it
RENEWED_ALONE_MAX = (
    20  #: with more jobs, one request renews all leases, and the jobs take turns to show why calls wait
)
QUOTA_RETRY_S = 0.1
REASON_S_MAX = 1.0  #: time limit for asking why calls wait
CANCEL_S_MAX = 10.0  #: time that `Future.cancel` waits for the leader
NAME_CHARS_MAX = 40


@dataclass(eq=False)
class Lane:
    """The calls of a queue that have the same job options. They go to one job at a time."""

    spec: JobSpec
    name: str  #: name of the first function, used as the prefix of generated job ids
    job: "CallsJob | None" = None  #: the newest one
    is_retired: bool = False  #: whether its job ends when it has no calls, to make room for other lanes
    in_order: int = 0  #: number of calls in `Inputs` that later calls must stay behind


class SentGroup:
    """Calls with the same template that were sent together, or appended later. Their futures keep it alive."""

    def __init__(self, template: Template, name: str) -> None:
        self.name = name
        self.futures: dict[int, CallFuture] = {}  #: the futures that are not done, by index
        self.size_bytes = self.items_bytes = 0
        self.started = 0  #: index up to which all calls were placed
        self.is_kept = not template.shows_output  #: whether it stays in the job, for its errors or its logs
        #: whether calls may be appended. Appending delays dropping the group, so the group must not hold large data
        self.can_grow = not template.group.limits


@dataclass
class _Draft:
    """The calls of a group that the masters do not have yet."""

    template: Template
    group: SentGroup
    main: bytes = field(default_factory=pickler.dump_main)
    functions: dict[bytes, int] = field(default_factory=dict)  #: the position of each pickled function
    start: int = 0  #: index of the first call; if it is not 0, the masters have the group
    calls: list[Call] = field(default_factory=list)  #: they keep their blobs in the cluster
    attachments: Attachments = field(default_factory=Attachments)
    added: Event = field(default_factory=Event)  #: see `CallFuture`

    def add(self, call: Call) -> None:
        future, group = call.future, self.group
        future.added, future.index, future.group = self.added, self.start + len(self.calls), group
        group.futures[future.index] = future
        group.items_bytes += _item_bytes(call)
        if call.blobs:
            self.attachments.add(call.blobs, future.index)
            group.can_grow = False
        self.functions.setdefault(call.function, len(self.functions))
        self.calls.append(call)

    def continuation(self) -> "_Draft":
        """Return an empty draft for further calls of the same group."""
        return _Draft(self.template, self.group, self.main, self.functions, self.start + len(self.calls))

    def can_append(self, calls: deque[Call]) -> bool:
        """Whether these calls are few and small, and need no code or options that the group lacks."""
        if self.group.is_kept or not self.group.can_grow or self.start + len(calls) > APPENDED_CALLS_MAX:
            return False
        for call in calls:
            if call.blobs or call.template is not self.template or call.function not in self.functions:
                return False
        items_bytes = self.group.items_bytes + sum(map(_item_bytes, calls))
        return items_bytes <= APPENDED_BYTES_MAX and self.main == pickler.dump_main()

    def items(self) -> tuple[bytes, ...]:
        items = [call_item(self.functions[call.function], call.arguments, [("", call.text)]) for call in self.calls]
        return items_encode(items)

    def spec(self, reader: str) -> GroupSpec:
        base = with_keys(self.template.group, [call.keys for call in self.calls])
        work = replace(base.work, functions=tuple(self.functions), main=self.main)
        if self.template.shows_output:
            work = replace(work, reader=reader)
        return replace(
            base,
            name=self.group.name,
            work=work,
            count=len(self.calls),
            items=self.items(),
            attachments=base.attachments + self.attachments.result(),
        )


class CallsJob:
    """An open job of a lane. Some methods expect the caller to hold the connection's lock, and say so."""

    reader: OutcomeReader  #: exists once the job has a uid

    def __init__(self, link: Link, lane: Lane, id: str) -> None:
        self.id, self.uid = id, 0
        self.created = Event()  #: set when the job has its id and its uid, or has ended without them
        self.accepts_calls = True
        self.is_aborted = False
        self.pending: deque[Call] = deque()
        #: the error that the remaining calls fail with, once all rows have been read
        self.last_error: Exception | None = None
        self._link, self.lane, self._queue, self._lock = link, lane, link.queue, link.lock
        self._client, self._masters = link.client, link.client._masters
        self._renew_s = link.renew_s
        self._renewed_s = self._ready_s = time.monotonic()  #: `_ready_s` is the earliest time of the next request
        self._refused_s = math.inf  #: when a quota first rejected the next request
        self._groups: dict[str, SentGroup] = {}  #: groups with calls that are not done
        self._unsent: deque[list[_Draft]] = deque()  #: queued requests; the first may already have taken effect
        self._continuation: _Draft | None = None  #: continues only the newest group, so that calls keep their order
        self._droppable: set[str] = set()
        self._kept_groups = self._kept_bytes = 0
        self._to_cancel: set[tuple[str, int]] = set()
        self._added = 0  #: number of the last addition that the masters have
        self._call_count = 0  #: numbers the calls in printed output
        self._shown_reasons: set[str] = set()
        self._explained_s = -math.inf  #: when the masters were last asked why its calls wait
        self._has_outcome = False  #: whether a call has succeeded or failed
        self._is_sealed = False  #: whether the masters know that no more groups follow
        self._fetches = 0

    # ---- for the queue, which holds the lock

    def add(self, call: Call) -> None:
        call.future.job = self
        self.pending.append(call)
        if len(self.pending) == 1:
            self._link.wake()

    def has_calls(self) -> bool:
        return bool(self.pending or self._groups)

    def futures(self) -> list[CallFuture]:
        sent = [future for group in self._groups.values() for future in group.futures.values()]
        return sent + [call.future for call in self.pending]

    def forget(self, future: CallFuture) -> None:
        """Clean up after a future is done. If it was canceled, its call is stopped."""
        group = future.group
        if group is None:
            return
        del group.futures[future.index]
        if future.cancelled():
            group.can_grow = False  # the call may still leave a large result
            self._to_cancel.add((group.name, future.index))
            self._link.wake()
        if group.futures:
            return
        del self._groups[group.name]
        if group.is_kept:
            self._kept_groups += 1
            self._kept_bytes += group.size_bytes
        else:
            self._droppable.add(group.name)
        is_full = self._kept_groups >= KEPT_GROUPS_MAX or self._kept_bytes >= KEPT_BYTES_MAX
        if is_full and self.accepts_calls:
            self.accepts_calls = False
            while self.pending:
                self._queue.advance(self.pending.popleft())
        if self._has_work():
            self._link.wake()

    # ---- for the user's threads

    def cancel_waiting(self, futures: Sequence[CallFuture]) -> None:
        """Ask the leader to cancel the sent calls that have not started."""
        sent = {(future.group.name, future.index): future for future in futures}
        by_request: dict[Event, list[tuple[str, int]]] = {}
        for key, future in sent.items():
            by_request.setdefault(future.added, []).append(key)
        try:
            # start with calls that the masters already have, because the others may be waiting for their quota
            for added in sorted(by_request, key=Event.is_set, reverse=True):
                if not added.wait(CANCEL_S_MAX):
                    raise Unavailable("the masters do not answer")
                for name, start, stop in _ranges(by_request[added]):
                    request = api.CancelTasks(self.uid, name, start, stop)
                    for first, end in self._masters.call(request, timeout_s=CANCEL_S_MAX):
                        for index in range(first, end):
                            self._queue.finish(sent[name, index], None)
        except TiflowError as error:  # if the leader did cancel these calls, no outcome would ever arrive
            for future in futures:
                self._queue.finish(future, CallCanceled(f"the call is stopped, but may have started: {error}"))
            with self._lock:
                self._to_cancel.update(sent)
                self._link.wake()

    # ---- sending

    def due_s(self, now_s: float) -> float:
        """Return when `step` is due. The earliest job is served first. The caller holds the lock."""
        if self.last_error is not None:
            return math.inf
        renew_s = self._renewed_s + self._renew_s
        if self.uid and now_s >= renew_s:
            return 0.0  # a lease must not expire because other jobs have much to send
        if not self._has_work():
            return renew_s
        if self.uid and self._must_seal() and self._refused_s == math.inf:
            return 0.0  # before new jobs are created, because each open job adds to the work of the link
        return self._ready_s

    def _has_work(self) -> bool:
        if self.is_aborted or self._to_cancel or self._unsent or not self.uid:
            return True
        if self.pending:
            return self._has_room()
        return self._must_seal()

    def _must_seal(self) -> bool:
        """The job only ends after all results have arrived, because an ended job cannot recompute lost results."""
        if self._is_sealed or self.has_calls():
            return False
        return not self.accepts_calls or self.lane.is_retired or self._queue.is_drained()

    def _has_room(self) -> bool:
        size_bytes = self._kept_bytes + sum(group.size_bytes for group in self._groups.values())
        return self._kept_groups + len(self._groups) < GROUPS_MAX and size_bytes < GROUPS_BYTES_MAX

    def step(self) -> None:
        """Send the next request. Raises TiflowError. If the masters do not answer, the step can be repeated."""
        may_get_room = self.uid or any(job.uid for job in list(self._link.jobs))
        try:
            self._send_next()
        except ResourceExhausted:
            if not (may_get_room and self._waits_for_quota()):
                raise
            if not self.uid:
                self._link.end_idle_jobs()

    def _waits_for_quota(self) -> bool:
        """Return whether to retry a rejected request. The client waits up to one lease duration for quota."""
        now_s = time.monotonic()
        self._refused_s = min(self._refused_s, now_s)
        self._ready_s = now_s + QUOTA_RETRY_S
        return now_s < self._refused_s + self._link.ttl_s

    def _send_next(self) -> None:
        if self.is_aborted:
            if self.uid:
                self._link.call(api.CancelJob(id=self.id, uid=self.uid))
            self._link.end(self, CallCanceled(f"job {self.id} was canceled"))
            return
        if not self.uid:
            self._create()
        if time.monotonic() >= self._renewed_s + self._renew_s:
            self._renew()
            return
        self._ready_s = time.monotonic()
        unsent = {draft.group.name: draft.start for drafts in self._unsent for draft in drafts}
        with self._lock:
            to_cancel = {(name, index) for name, index in self._to_cancel if index < unsent.get(name, math.inf)}
            sends, seals = self.pending and self._has_room(), self._must_seal()
            if seals:
                self.accepts_calls = False
        if to_cancel:  # first, because this may make room in a quota
            for name, start, stop in _ranges(to_cancel):
                self._link.call(api.CancelTasks(self.uid, name, start, stop, force=True))
            with self._lock:
                self._to_cancel -= to_cancel
        elif self._unsent:
            self._add_groups()
        elif sends:
            self._send_pending()
        elif seals:
            if self._has_outcome:
                self._call(api.CloseGroups(self.uid, tuple(self._droppable)))
            else:  # all calls were canceled
                self._link.call(api.CancelJob(id=self.id, uid=self.uid))
            self._is_sealed = True

    def _create(self) -> None:
        with self._lock:
            selectors = self.pending[0].template.group.selectors if self.pending else ()
        usable_slots(self._masters, selectors, self._link.stopped)  # refuses other versions of Python

        def request(id: str, token: str, at_ms: int) -> api.SubmitJob:
            return api.SubmitJob(replace(self.lane.spec, id=id), token, at_ms, own_task())

        job = starting.submit(self._client, self.id, request, _identifier(self.lane.name), self._link.stopped)
        self.reader = OutcomeReader(Fetcher(self._masters, self._client._executors, job.id, job.uid))
        self.id, self.uid, self._renewed_s = job.id, job.uid, time.monotonic()
        self._refused_s = math.inf
        self.created.set()
        self._link.watch_again()

    def _call(self, request: api.Request[PoolInfo]) -> PoolInfo:
        """Send a request that renews the lease."""
        reply = self._link.call(request)
        self._renewed_s = time.monotonic()
        self._link.output.show_preparations(reply.preparing, self._shown_reasons)
        return reply

    def _renew(self) -> None:
        """Renew the lease. Many jobs share a request, because their own requests would leave no time for calls."""
        jobs, others = self._link.live_jobs(), []
        if len(jobs) > RENEWED_ALONE_MAX:
            others = nsmallest(api.RENEWED_JOBS_MAX, jobs, key=lambda job: job._renewed_s)
        self._call(api.RenewClient(self.uid, tuple(job.uid for job in others)))
        for job in others:
            job._renewed_s = self._renewed_s
        with self._lock:
            waiting = [job for job in others or [self] if job._has_only_waiting_calls()]
        if waiting:
            min(waiting, key=lambda job: job._explained_s)._show_why_calls_wait()

    def _has_only_waiting_calls(self) -> bool:
        return bool(self._groups) and not any(future.is_started for future in self.futures())

    def _show_why_calls_wait(self) -> None:
        """Called when nothing has been sent for a while. If no call has started either, the user may wait forever."""
        self._explained_s = time.monotonic()
        if self._link.output.is_shown:
            with suppress(TiflowError):
                reasons = self._masters.call(api.GetJob(id=self.id), timeout_s=REASON_S_MAX).waiting
                self._link.output.show_preparations(
                    [f"calls wait: {one}" for one in reasons[:1]], self._shown_reasons
                )

    def _send_pending(self) -> None:
        """Wait while more calls are submitted, because each request costs as much as hundreds of short calls."""
        with self._lock:
            unfinished = sum(len(group.futures) for group in self._groups.values())
        until_s, step_s = time.monotonic() + COLLECT_S, COLLECT_STEP_S
        if unfinished >= BUSY_CALLS:
            until_s, step_s = time.monotonic() + BUSY_COLLECT_S, COLLECT_S
        seen = 0 if unfinished else 1  # the only call of a job does not wait
        while seen < len(self.pending) and time.monotonic() < until_s:
            seen = len(self.pending)
            time.sleep(step_s)
        with self._lock:
            drafts = self._take_pending()
        for draft in drafts:
            if draft.template.shows_output:
                self._link.output.add_group(draft.group.name, draft.template.name, self._call_count - draft.start)
                self._call_count += len(draft.calls)
            if draft.template.group.packages is not None:  # the replies report environment builds
                self._renew_s = min(self._renew_s, 2.0)
        if drafts:
            self._unsent.append(drafts)
            self._add_groups()

    def _take_pending(self) -> list[_Draft]:
        """Distribute pending calls over groups, one for each template, until they fill a request."""
        drafts: dict[Template, _Draft] = {}
        count = size_bytes = 0
        if self._continuation is not None and self._continuation.can_append(self.pending):
            drafts[self._continuation.template] = self._continuation
        while self.pending and count < REQUEST_CALLS_MAX and size_bytes < REQUEST_BYTES:
            call = self.pending[0]
            future, draft = call.future, drafts.get(call.template)
            if future.is_claimed:
                self.pending.popleft()
                continue
            more = _item_bytes(call) + 100 * len(call.blobs)
            for key in call.keys:
                more += 4 * len(key) + 3  # in UTF-8
            if draft is None:
                more += len(call.function) + 200 * len(call.template.group.attachments)
                more += len(call.template.group.work.initializer) + 5_000  # type: ignore[union-attr]
                is_full = len(drafts) == api.ADDED_GROUPS_MAX
            else:
                if call.function not in draft.functions:
                    more += len(call.function)
                is_full = bool(call.blobs) and len(draft.attachments) + len(call.blobs) > GROUP_BLOBS
            if count and (is_full or size_bytes + more > CALL_BYTES_MAX):
                break
            if draft is None:
                group = SentGroup(
                    call.template, f"{_identifier(call.template.name)}-{next(self._link.group_numbers)}"
                )
                draft = drafts[call.template] = _Draft(call.template, group)
            count += 1
            size_bytes += more
            draft.group.size_bytes += more
            draft.add(self.pending.popleft())
        taken = [draft for draft in drafts.values() if draft.calls]
        for draft in taken:
            self._groups[draft.group.name] = draft.group
            self._droppable.discard(draft.group.name)
            self._continuation = draft.continuation()
        return taken

    def _request(self, drafts: list[_Draft], drop: tuple[str, ...]) -> api.Request[PoolInfo]:
        first, number = drafts[0], self._added + 1
        if first.start:
            return api.AppendCalls(self.uid, number, first.group.name, first.items()[0], drop, own_task())
        specs = tuple(draft.spec(self._link.output.reader) for draft in drafts)
        return api.AddGroups(self.uid, number, specs, drop, own_task())

    def _add_groups(self) -> None:
        """Send the first of the unsent requests."""
        drafts, refused = self._unsent[0], []
        with self._lock:  # a group whose calls were all canceled in flight is dropped by a later request
            drop = tuple(self._droppable - {draft.group.name for draft in drafts})
        try:
            kept = self._call(self._request(drafts, drop)).kept
            self._added += len(drafts)
        except Rejected as error:
            is_wanted = any(not call.future.is_claimed for draft in drafts for call in draft.calls)
            if is_wanted and isinstance(error, ResourceExhausted) and self._waits_for_quota():
                return
            self._continuation = None
            kept, refused = drop, self._take_refusal(drafts, error)
        else:
            self._refused_s = math.inf
        self._unsent.popleft()
        self._unsent.extend([draft] for draft in refused)
        for draft in drafts[: len(drafts) - len(refused)]:
            draft.added.set()
        with self._lock:
            self._droppable -= set(drop).difference(kept)
            if not self._has_room():  # groups can be dropped after their results were read
                for future in self.futures():
                    if future.group is not None:
                        self._queue.prefetch(future)

    def _take_refusal(self, drafts: list[_Draft], error: Rejected) -> list[_Draft]:
        """Return the groups to send again one by one, so that a refused group fails only its own calls."""
        info = self._call(api.RenewClient(uid=self.uid))
        if info.state not in ("waiting", "running", "pausing", "paused"):
            raise self._error_of_end(info.state, info.error)
        # after a lost reply, the first groups may have been added by an earlier attempt of the request
        refused, self._added = drafts[info.added - self._added :], info.added
        if len(drafts) > 1:
            return refused
        self._queue.finish_all([call.future for draft in refused for call in draft.calls], error)
        return []

    # ---- reading

    def take(self, update: JobUpdate) -> None:
        """End the futures whose outcomes have arrived."""
        for placed in update.placed:
            self._mark_placed(placed.group, placed.cursor)
        self._link.output.read_from((*update.executors, *(row.address for row in update.rows)), self.uid)
        for outcome in self.reader.read(update):
            group = self._groups.get(outcome.group)
            if group is None:
                continue
            self._has_outcome = True
            if outcome.error:
                group.is_kept = True
            future = group.futures.get(outcome.index)
            if future is None:  # the call was canceled, or it has run twice
                continue
            if isinstance(outcome.data, Kept):
                group.can_grow = False
                with self._lock:
                    self._queue.release(future)
                    self.fetch(outcome, future)
            else:
                self._queue.finish(future, outcome)
        if update.job.state:
            self.last_error = self._error_of_end(update.job.state, update.job.error)
            self._end_if_read()

    def _end_if_read(self) -> None:
        if self.last_error is not None and not self._fetches:
            self._link.end(self, self.last_error)

    def _error_of_end(self, state: str, reason: str) -> Exception:
        if reason:
            return FailedPrecondition(f"job {self.id} has failed: {reason}")
        return CallCanceled(f"job {self.id} is {state}")

    def _mark_placed(self, name: str, cursor: int) -> None:
        with self._lock:
            group = self._groups.get(name)
            if group is None:
                return
            for index in range(group.started, cursor):
                if index in group.futures:
                    group.futures[index].is_started = True
            group.started = max(group.started, cursor)

    def fetch(self, outcome: Outcome, future: CallFuture) -> None:
        """Fetch a large result, or note where it is until it is wanted. The caller holds the lock."""
        future.is_started = True
        if not (future.is_wanted or self._queue.is_closed) and self._has_room():
            future.kept = outcome
            return
        self._fetches += 1
        self._link.fetchers.run(partial(self._fetch, outcome, future))

    def _fetch(self, outcome: Outcome, future: CallFuture) -> None:
        kept = outcome.data
        assert isinstance(kept, Kept)
        with self._link.room_for(kept.file.size_bytes):
            try:
                fetched: Any = self._leave(kept, future) or self.reader.fetch(outcome)
            except Exception as error:  # noqa: BLE001  the future raises it
                fetched = error
            if fetched is not None:  # otherwise the call runs again
                self._queue.finish(future, fetched)
        with self._lock:
            self._fetches -= 1
        self._end_if_read()

    def _leave(self, kept: Kept, future: CallFuture) -> Ref[Any] | None:
        """Turn a result that other calls wait for into a blob, so that it goes from executor to executor."""
        row, index, file = kept
        if not future.is_input or row.error or file.url or file.size_bytes <= LEFT_BYTES_MIN:
            return None
        upload = self._client._new_upload(self.lane.spec.project)
        result = ResultFile(row.executor, self.uid, row.group, index, row.attempt)
        lease = upload.blobs.adopt(upload.project, file.blob, result)
        if lease is None:
            return None
        upload.leases.append(lease)
        with self._lock:
            self._queue.left.add(future)
        return of_outcome(file.blob, upload)


def _item_bytes(call: Call) -> int:
    return len(call.arguments) + len(call.text.encode()) + 24  # with a reserve for its encoding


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
