"""The job of a pool: calls are sent in groups, and their outcomes are received as rows.

The sender thread combines the calls of a few milliseconds into a group, adds it to the job, and renews the client's
lease. The reader thread follows the job's rows and resolves the futures. Only this thread, or a thread that cancels a
future, moves it out of the state `pending`. More threads fetch large results.
"""

import queue
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable
from concurrent.futures import BrokenExecutor, CancelledError, InvalidStateError
from contextlib import suppress
from typing import Any, TypeVar
from weakref import WeakSet

from msgspec.structs import replace

from tiflow.base.clock import SystemClock
from tiflow.base.ids import submission_token
from tiflow.client.calls.pool_future import PoolFuture, SentGroup, set_outcome
from tiflow.client.calls.pool_inputs import Inputs, PendingCall
from tiflow.client.calls.pool_output import ShownOutput, name_of
from tiflow.client.calls.tally import Tally
from tiflow.client.calls.unread import Unread
from tiflow.client.display import notebook
from tiflow.client.fetch import WAIT_S_MAX, Fetcher, Kept
from tiflow.client.shipping import program
from tiflow.client.shipping.refs import Attachments, Handle, Packed, Packer, of_outcome
from tiflow.client.shipping.uploads import Upload
from tiflow.errors import (
    NotFound,
    OutcomeUnknown,
    Rejected,
    RemoteError,
    ResourceExhausted,
    TaskFailed,
    TiflowError,
    Unavailable,
)
from tiflow.python import calls, hints, pickler
from tiflow.python.encoding import call_item
from tiflow.python.raised import InitializerFailed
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
    Program,
    Python,
    decode_exception,
    decode_results,
)
from tiflow.spec.validate import check_job
from tiflow.views.records import Ended, JobInfo, PoolInfo

T = TypeVar("T")

COLLECT_S = 0.005  #: maximum time for collecting calls into a group
COLLECT_STEP_S = 0.0005  #: time without a new call after which the group is sent early
GROUP_BYTES = 2 << 20  #: size at which a group is sent
GROUP_TASKS_MAX = 100_000
GROUP_BLOBS = 256  #: number of blobs at which a group is sent
CALL_BYTES_MAX = SPEC_BYTES_MAX - (256 << 10)  #: size of a function and its arguments
GROUPS_MAX = POOL_GROUPS_MAX - 20  #: groups of the job, with a reserve
GROUPS_BYTES_MAX = POOL_BYTES_MAX - 2 * SPEC_BYTES_MAX  #: size of these groups, with a reserve
FETCH_THREADS = 8
FETCH_BYTES_MAX = 4 << 20  #: size of results that are fetched at the same time; a larger one is fetched alone
LEFT_BYTES_MIN = 1 << 20  #: a larger result that is an argument of other calls is only fetched if it is read
MAIN_S = 0.1
RETRY_S = 0.1
THREAD_NAME = "tiflow-pool-"  #: prefix of the threads that call the callbacks of futures
ABORT_S_MAX = 1.0  #: time limit for canceling the job, and for the end of each thread
CANCEL_S_MAX = 10.0  #: time that `Future.cancel` waits for the leader


class BrokenPool(BrokenExecutor):
    """The job of the pool has failed, or was canceled or deleted, or no master answered for too long."""


class PoolJob:
    def __init__(
        self,
        masters: MasterChannel,
        executors: ExecutorChannels,
        spec: JobSpec,
        template: GroupSpec,
        max_workers: int,
        upload: Upload,
        *,
        show_output: bool,
    ) -> None:
        """Submit the job and start the threads.

        Args:
            masters: The channel to the masters.
            executors: The channels to the executors.
            spec: Description of the job, without groups.
            template: Fields that all groups have in common. Its work is an attached `Python`.
            max_workers: Maximum number of calls that run at the same time.
            upload: Has the blobs of `template`, and is kept until the pool ends.
            show_output: Print the output of the calls in this process.
        """
        self.unread = Unread()  #: a connection replaces it with its own before the first call
        self.tally = Tally()  #: empty outside of notebooks, because counting takes time
        self._masters = masters
        assert isinstance(template.work, Python)
        self._template, self._work = template, template.work
        self._path = program.import_path()
        check_job(spec)
        with submission_token() as token:
            job = masters.call(api.SubmitJob(spec, token, SystemClock().now_ms(), own_task()))
        self.id, self._uid = job.id, job.uid
        self._fetcher = Fetcher(masters, executors, self.id, self._uid)
        self._output = ShownOutput(executors, self._uid) if show_output else None
        self._renew_s = spec.client_ttl_ms / 4_000
        if template.packages is not None:  # the replies tell of builds
            self._renew_s = min(self._renew_s, 2.0)
        self._silence_s_max = spec.client_ttl_ms / 1_000 + masters.timeout_s
        self._last_answer_s = self._renewed_s = time.monotonic()

        self._lock = threading.Lock()
        self._changed = threading.Condition(self._lock)  #: notified when there is work for the sender
        self._pending: deque[PendingCall] = deque()
        self._upload: Upload | None = upload
        self._packer = Packer(Upload(upload.blobs, job.project or spec.project))
        self._inputs = Inputs(self._packer, self._take_ready, self._take_failed)
        #: the calls that `_inputs` has, and whether later calls must stay behind them
        self._staged: dict[PoolFuture, bool] = {}
        self._in_order = 0  #: number of those for which that is true
        self._main = b""  #: definitions of `__main__`
        self._main_s = 0.0  #: when they were pickled
        self._groups: dict[str, SentGroup] = {}  #: groups that were sent and not dropped
        self._droppable: list[str] = []  #: groups whose calls are all done
        self._to_cancel: list[tuple[str, int]] = []
        self._number = 0
        self._max_workers = max_workers
        self._free = max_workers  #: number of further calls that may be sent
        self._closing = False  #: whether no more calls are accepted
        self._sealed = False  #: whether the masters know that no more groups follow
        self._broken = ""  #: why the pool is broken; "": it is not
        self._over = False  #: whether the pool has ended
        self._delete_job = False

        self._row = 0
        self._to_fetch: queue.SimpleQueue[tuple[Kept, PoolFuture] | None] = queue.SimpleQueue()
        self._fetching = self._fetching_bytes = 0
        self._fetched = threading.Condition(self._lock)
        self._left: WeakSet[PoolFuture] = WeakSet()  #: whose results were left in the cluster
        self._stop = threading.Event()
        self._fetchers: list[threading.Thread] = []
        self._threads = [self._thread(self._send_until_over), self._thread(self._read_until_over)]

    def _thread(self, run: Callable[[], None]) -> threading.Thread:
        thread = threading.Thread(target=run, name=f"{THREAD_NAME}{self.id}", daemon=True)
        thread.start()
        return thread

    # ---- methods for the user's threads

    def submit(
        self,
        function: Callable[..., Any],
        arguments: Iterable[tuple[tuple[Any, ...], dict[str, Any]]],
        *,
        wanted: bool = True,
        may_change: bool = False,
    ) -> list[Any]:
        """Submit calls of a function, and return a future for each one.

        The function is pickled immediately, because its state may change later. With `wanted=False`, large results
        are only fetched after `PoolFuture.want`, or after `close`. `may_change`: see `PickledFunction`.
        """
        self._check_open()
        futures: list[PoolFuture] = []
        pending: list[PendingCall] = []
        pickled, name, is_plain = None, name_of(function), True
        for args, kwargs in arguments:
            future = PoolFuture(self, name)
            future.wanted = wanted
            futures.append(future)
            try:
                pickled = pickled or calls.PickledFunction(function, self._packer, may_change=may_change)
                call = PendingCall(pickled.pickled, pickled.dump_arguments(args, kwargs), future, name)
                if type(call.function) is not bytes or type(call.arguments) is not bytes:
                    is_plain = False
                    call.packed = [one for one in (call.function, call.arguments) if isinstance(one, Packed)]
            except Exception as error:  # noqa: BLE001  whatever the user's __reduce__ raises
                for note in pickler.describe_problem_globals(function):
                    error.add_note(note)
                future.claimed = True
                future.set_exception(error)
                if self._packer.upload.error is not None:
                    self._packer.upload = self._packer.upload.another()
            else:
                pending.append(call)
        if pickled is not None:
            pickled.warn_of_copies(has_initializer=bool(self._work.initializer))
        # for the first calls of a group. Calls with futures may wait for long, and make many groups
        if not self._pending and not (self._staged and time.monotonic() < self._main_s + MAIN_S):
            self._main, self._main_s = pickler.dump_main(), time.monotonic()
        with self._changed:
            self._check_open()
            if is_plain and not self._in_order:
                self._pending.extend(pending)
                pending.clear()
            else:
                pending = [call for call in pending if self._stage(call)]
            self._changed.notify()
        for call in pending:
            self._inputs.add(call)
        if notebook.is_active():
            self.tally.add(futures)
        return futures

    def _stage(self, call: PendingCall) -> bool:
        """Queue a call for the sender, or return True if it must pass through `_inputs`."""
        if not (call.packed or self._in_order):
            self._pending.append(call)
            return False
        self._staged[call.future] = in_order = not any(one.waits_for() for one in call.packed)
        self._in_order += in_order
        return True

    def _take_ready(self, ready: list[PendingCall]) -> None:
        with self._changed:
            for call in ready:
                self._in_order -= self._staged.pop(call.future, False)
                if not (self._over or call.future.done()):
                    self._pending.append(call)
            self._changed.notify()

    def _take_failed(self, call: PendingCall, error: BaseException) -> None:
        with suppress(BaseException):  # of a callback
            self._resolve(call.future, error)
        self._take_ready([call])

    def _check_open(self) -> None:
        if self._broken:
            raise BrokenPool(self._broken)
        if self._closing:
            raise RuntimeError("cannot schedule new futures after shutdown")

    def claim(self, future: PoolFuture) -> bool:
        """Take over moving a future out of `pending`. Return False if another thread has done so."""
        with self._lock:
            first, future.claimed = not future.claimed, True
        return first

    def cancel_waiting(self, futures: Iterable[PoolFuture]) -> list[PoolFuture]:
        """Cancel those of the calls that have not started, and return them."""
        canceled: list[PoolFuture] = []
        sent: dict[tuple[str, int], PoolFuture] = {}
        with self._lock:
            for future in (future for future in futures if not future.claimed and not self._over):
                if future.group is None:
                    future.withheld = True
                    canceled.append(future)
                else:
                    sent[future.group.name, future.index] = future
        try:
            for name, start, stop in _ranges(sorted(sent)):
                for first, end in self._cancel_sent(sent[name, start], stop):
                    canceled += (sent[name, index] for index in range(first, end))
        except TiflowError:  # no outcome would follow if the leader has canceled them
            for future in sent.values():
                self.stop(future)
        for future in canceled:
            future.stop()
        return canceled

    def _cancel_sent(self, first: PoolFuture, stop: int) -> tuple[tuple[int, int], ...]:
        group = first.group
        if group is None or not group.added.wait(CANCEL_S_MAX):
            raise Unavailable("the masters do not answer")
        return self._masters.call(api.CancelTasks(self._uid, group.name, first.index, stop), timeout_s=CANCEL_S_MAX)

    def cancel_call(self, future: PoolFuture) -> None:
        """Cancel the call of a canceled future. If it was placed in the meantime, it is stopped."""
        with self._changed:
            if future.group is not None and not self._over:
                self._to_cancel.append((future.group.name, future.index))
                self._changed.notify()
            elif self._staged.get(future) is False:  # the futures that it waits for may never end
                del self._staged[future]
                self._changed.notify()
        self._clean_up(future)

    def stop(self, future: PoolFuture) -> bool:
        """Stop a call that may be running. Return False if its end is already known."""
        if not self._mark_running(future):
            return False
        try:
            future.set_exception(CancelledError("the call was stopped while it ran"))
        except InvalidStateError:
            return False
        self.cancel_call(future)
        return True

    def close(self) -> None:
        """Accept no more calls."""
        with self._changed:
            self._closing = True
            self._changed.notify()
        self._want_all()

    def want(self, future: PoolFuture) -> None:
        with self._lock:
            future.wanted = True
            kept, future.kept = future.kept, None
        if kept is not None:
            self._fetch(kept, future)

    def _want_all(self) -> None:
        for future in self._open_futures():
            future.want()

    def cancel_all(self) -> None:
        """Cancel the calls that have not started."""
        self.cancel_waiting(self._open_futures())

    def detach(self) -> None:
        """Disable the pool in a forked child, which does not have its threads. It continues in the parent."""
        self._lock = threading.Lock()  # another thread may have held it during the fork
        self._changed, self._fetched = threading.Condition(self._lock), threading.Condition(self._lock)
        self._broken = "this pool belongs to the parent process; create a new one in this process"
        self._over = True

    def abort(self) -> None:
        """Cancel all calls, including running ones, without waiting for their end."""
        if self._over:
            return
        futures = self._open_futures()
        self._closing = True
        self._finish()
        for future in futures:
            future.stop()
        self._cancel_job()

    def _cancel_job(self) -> None:
        with suppress(TiflowError):  # then the job fails after `client_ttl_s`
            self._masters.call(api.CancelJob(id=self.id), timeout_s=ABORT_S_MAX)

    def join(self) -> None:
        """Wait until all calls have ended. Ctrl-C aborts them."""
        try:
            for thread in self._threads:
                if thread is threading.current_thread():  # the callback of a future may call this method
                    continue
                aborted = self._over
                thread.join(ABORT_S_MAX if aborted else WAIT_S_MAX)
                while thread.is_alive() and not aborted:
                    thread.join(WAIT_S_MAX)
        except KeyboardInterrupt:
            self.abort()
            raise

    def _open_futures(self) -> list[PoolFuture]:
        with self._lock:
            return [
                *self._staged,
                *(call.future for call in self._pending),
                *(future for group in self._groups.values() for future in group.futures.values()),
            ]

    # ---- the sender

    def _send_until_over(self) -> None:
        try:
            while not self._over:
                self._send_next()
            if self._delete_job:
                self._masters.call(api.DeleteJob(self.id, self._uid), done_if=NotFound)
        except TiflowError as error:
            self._mark_broken(str(error))
        except Exception as error:  # noqa: BLE001  otherwise the thread would end silently
            self._mark_broken(f"{type(error).__name__}: {error}")
        finally:
            self._pending.clear()

    def _send_next(self) -> None:
        with self._changed:
            renew_in_s = self._renewed_s + self._renew_s - time.monotonic()
            self._changed.wait_for(self._has_work, max(0.0, renew_in_s))
            to_cancel, self._to_cancel = self._to_cancel, []
            sends = bool(self._pending) and self._free > 0 and self._has_room()
            seals = self._must_seal()
        if self._over:
            return
        if to_cancel:
            self._send_cancels(to_cancel)
        elif sends:
            self._collect()
            self._send_group()
        elif seals:
            self._call(api.CloseGroups(uid=self._uid))
            self._sealed = True
        elif time.monotonic() >= self._renewed_s + self._renew_s:
            self._call(api.RenewClient(uid=self._uid))
            self._show_why_calls_wait()

    def _show_why_calls_wait(self) -> None:
        """Nothing was sent for a while. If no call has started either, the user may wait forever."""
        with self._lock:
            firsts = [next(iter(group.futures.values())) for group in self._groups.values() if group.futures]
        if self._output is not None and firsts and not any(future.claimed for future in firsts):
            with suppress(TiflowError):
                reasons = self._masters.call(api.GetJob(id=self.id), timeout_s=ABORT_S_MAX).waiting
                self._output.show_preparations(f"calls wait: {reason}" for reason in reasons[:1])

    def _has_work(self) -> bool:
        if self._over or self._to_cancel:
            return True
        if self._pending:
            return self._free > 0 and self._has_room()
        return self._must_seal()

    def _must_seal(self) -> bool:
        """The job ends only after all results have arrived here, because an ended job computes no lost result."""
        if not self._closing or self._sealed or self._pending or self._staged:
            return False
        return not any(group.futures for group in self._groups.values())

    def _has_room(self) -> bool:
        groups = [group for group in self._groups.values() if group.futures]  # the next group drops the others
        return len(groups) < GROUPS_MAX and sum(group.bytes for group in groups) < GROUPS_BYTES_MAX

    def _collect(self) -> None:
        """Wait while more calls are submitted, for up to COLLECT_S. The only call of a pool does not wait."""
        if len(self._pending) == 1 and self._free == self._max_workers:
            return
        until_s = time.monotonic() + COLLECT_S
        seen = 0
        while seen < len(self._pending) and time.monotonic() < until_s:
            seen = len(self._pending)
            time.sleep(COLLECT_STEP_S)

    def _send_group(self) -> None:
        packed: list[Packed] = []  # their blobs must last until the masters have the group
        with self._lock:
            spec = self._build_group(packed)
            if spec is None:
                return
            drop, self._droppable = tuple(self._droppable), []
        self._number += 1
        reply = self._call(api.AddGroup(uid=self._uid, number=self._number, group=spec, drop=drop, waiter=own_task()))
        with self._lock:
            self._groups[spec.name].added.set()
            self._droppable += reply.kept
            for name in set(drop).difference(reply.kept):
                del self._groups[name]
            has_room = self._has_room()
        if not has_room:  # groups can be dropped after their results were read
            self._want_all()

    def _build_group(self, packed: list[Packed]) -> GroupSpec | None:
        """Combine pending calls into a group. Return None if all of them were canceled."""
        functions: dict[bytes, int] = {}
        names: list[str] = []
        items: list[object] = []
        futures: list[PoolFuture] = []
        size, attachments = len(self._main), Attachments()
        while self._pending and len(items) < min(self._free, GROUP_TASKS_MAX) and size < GROUP_BYTES:
            call = self._pending[0]
            more = len(call.arguments) + 16 + (0 if call.function in functions else len(call.function))
            more += 100 * len(call.blobs)
            if items and (
                size + more > CALL_BYTES_MAX or (call.blobs and len(attachments) + len(call.blobs) > GROUP_BLOBS)
            ):
                break
            self._pending.popleft()
            if call.future.withheld or call.future.cancelled():
                continue
            size += more
            if call.packed:
                attachments.add(call.blobs, len(items))
                packed += call.packed
            items.append(call_item(functions.setdefault(call.function, len(functions)), call.arguments))
            futures.append(call.future)
            names.append(call.name)
        if not futures:
            return None
        group = SentGroup(f"g{self._number + 1}", futures, size)
        if self._output is not None:
            self._output.add_group(group.name, names)
        self._groups[group.name] = group
        for index, future in enumerate(futures):
            future.group, future.index, future.occupies_worker = group, index, True
        self._free -= len(futures)
        return replace(
            self._template,
            name=group.name,
            work=replace(self._work, functions=tuple(functions), main=self._main, program=self._program()),
            count=len(items),
            items=items_encode(items),
            attachments=self._template.attachments + attachments.result(),
        )

    def _program(self) -> Program:
        current = program.current(self._path)
        if self._work.initializer:  # as in a process pool, other calls must not see what it has done
            return replace(current, id="")
        return current

    def _send_cancels(self, to_cancel: list[tuple[str, int]]) -> None:
        for name, start, stop in _ranges(sorted(to_cancel)):
            self._call(api.CancelTasks(uid=self._uid, group=name, start=start, stop=stop, force=True))

    def _call(self, request: api.Request[T]) -> T:
        """Repeat a request until a master answers. Raises Rejected, and the errors of `_wait_for_masters`."""
        while True:
            try:
                reply = self._masters.call(request)
            except ResourceExhausted as error:
                self._wait_for_masters(error)
            except Rejected:
                raise
            except (Unavailable, OutcomeUnknown) as error:
                self._wait_for_masters(error)
            else:
                self._last_answer_s = self._renewed_s = time.monotonic()
                if isinstance(reply, PoolInfo) and reply.preparing and self._output is not None:
                    self._output.show_preparations(reply.preparing)
                return reply

    def _wait_for_masters(self, error: TiflowError) -> None:
        """Wait before a retry. Raises `error` if the pool has ended, or if the masters were silent for too long."""
        if self._over or time.monotonic() - self._last_answer_s > self._silence_s_max:
            raise error
        time.sleep(RETRY_S)

    # ---- the reader

    def _read_until_over(self) -> None:
        try:
            while not self._over:
                try:
                    self._read()
                except (Unavailable, OutcomeUnknown) as error:
                    self._wait_for_masters(error)
        except NotFound:
            self._mark_broken(f"the job of the pool, {self.id}, was deleted")
        except BaseException as error:  # noqa: BLE001  also SystemExit of a callback, which would end only this thread
            self._mark_broken(str(error) if isinstance(error, TiflowError) else f"{type(error).__name__}: {error}")

    def _read(self) -> None:
        """Follow the rows of the job until it has ended."""

        def request() -> api.WatchJob:
            return api.WatchJob(id=self.id, uid=self._uid, from_row=self._row, rows_only=True, waiter=own_task())

        job = JobInfo()
        for update in self._masters.stream(request, moves=True):
            self._last_answer_s = time.monotonic()
            job = update.job
            for placed in update.placed:
                self._mark_placed(placed.group, placed.cursor)
            if self._output is not None:
                self._output.read_from((*update.executors, *(row.address for row in update.rows)))
            for row in update.rows:
                if row.row >= self._row:
                    self._add_row(row)
                    self._row = row.row + 1
            if self._over:
                return
        self._handle_job_end(job)

    def _mark_placed(self, name: str, cursor: int) -> None:
        group = self._groups.get(name)
        if group is None:
            return
        for index in range(group.started, cursor):
            if index in group.futures:
                self._mark_running(group.futures[index])
        group.started = max(group.started, cursor)

    def _add_row(self, row: Ended) -> None:
        group = self._groups.get(row.group)
        if group is None:
            return
        values = decode_results(row.results) if row.results else [b""] * (row.stop - row.start)
        if row.exception:
            values = [decode_exception(row.exception)] * (row.stop - row.start)
        for index, value in enumerate(values, start=row.start):
            future = group.futures.get(index)
            if future is None:  # the call was canceled, or the row was received twice
                continue
            if row.outcome != "succeeded" and not row.exception:
                error = hints.with_own_versions(row.error or row.outcome)
                self._resolve(future, TaskFailed(error, self.id, row.group, index))
            elif isinstance(value, bytes):
                self._resolve(future, value)
            else:
                self._fetch(Kept.of(row, index, value), future)

    def _resolve(self, future: PoolFuture, outcome: bytes | Handle[Any] | BaseException) -> None:
        if not self._mark_running(future):
            return
        try:
            if isinstance(outcome, BaseException):
                future.set_exception(outcome)
            else:
                set_outcome(future, outcome)
        except InvalidStateError:
            return  # canceled, or stopped
        except InitializerFailed as error:
            self._mark_broken(str(error))
            self._cancel_job()
            return
        self._clean_up(future)

    def _mark_running(self, future: PoolFuture) -> bool:
        """Mark a call as running, unless this was done before. Return False if it was canceled at the same time."""
        if self.claim(future) and not future.set_running_or_notify_cancel():
            self.cancel_call(future)
            return False
        return True

    def _clean_up(self, future: PoolFuture) -> None:
        """Clean up after a call has ended, was canceled or was stopped. Called once for each call."""
        group = future.group
        if group is None:
            return
        with self._changed:
            self._release_worker(future)
            del group.futures[future.index]
            if not group.futures:
                self._droppable.append(group.name)
                if self._pending or self._closing:
                    self._changed.notify()

    def _release_worker(self, future: PoolFuture) -> None:
        """Allow another call to be sent instead of an ended one."""
        if future.occupies_worker:
            future.occupies_worker = False
            self._free += 1
            if self._free == 1:
                self._changed.notify()

    def _handle_job_end(self, job: JobInfo) -> None:
        """Finish after the end of the job."""
        with self._lock:
            self._fetched.wait_for(lambda: not self._fetching or self._over)
            open_ = [group for group in self._groups.values() if group.futures]
        self.fetch_left()
        if self._output is not None:
            self._output.finish()
        self._delete_job = job.state == "succeeded"  # keep others for debugging
        if open_ or not self._closing:
            self._mark_broken(
                f"the job of the pool, {self.id}, is {job.state}" + (f": {job.error}" if job.error else "")
            )
        self._finish()

    # ---- large results

    def fetch_left(self) -> None:
        """Fetch the results that were left in the cluster. Those that the program still has must outlive it."""
        for future in list(self._left):
            with suppress(Exception):  # `result` tries again, and raises it
                future.fetch_left()

    def _fetch(self, kept: Kept, future: PoolFuture) -> None:
        with self._lock:
            self._release_worker(future)
            if not future.wanted and not self._closing and self._has_room():
                future.kept = kept
                return
            self._fetching += 1
        if len(self._fetchers) < FETCH_THREADS:
            self._fetchers.append(self._thread(self._fetch_until_over))
        self._to_fetch.put((kept, future))

    def _fetch_until_over(self) -> None:
        while (wanted := self._to_fetch.get()) is not None:
            self._fetch_one(*wanted)
            del wanted  # frees the result before the next one arrives

    def _leave(self, kept: Kept) -> Handle[Any] | None:
        """Turn a result into a blob, so that it goes from executor to executor. Return None if that fails."""
        upload, blob = self._packer.upload.another(), Blob(kept.sha256, kept.size_bytes)
        result = ResultFile(kept.executor, self._uid, kept.group, kept.index, kept.attempt)
        if kept.url or (lease := upload.blobs.adopt(upload.project, blob, result)) is None:
            return None
        lease.outlives_client = True  # as the result of a future does
        upload.leases.append(lease)
        return of_outcome(blob, upload)

    def _fetch_one(self, kept: Kept, future: PoolFuture) -> None:
        left = self._leave(kept) if future.is_input and not kept.error and kept.size_bytes > LEFT_BYTES_MIN else None
        if left is not None:
            self._left.add(future)
        with self._fetched:
            self._fetched.wait_for(
                lambda: not self._fetching_bytes or self._fetching_bytes + kept.size_bytes <= FETCH_BYTES_MAX
            )
            self._fetching_bytes += kept.size_bytes
        try:
            fetched = left or self._fetcher(kept, self._stop)
            if isinstance(fetched, str) and kept.error:
                self._resolve(future, RemoteError(kept.error))
            elif isinstance(fetched, str):
                self._resolve(future, TaskFailed(fetched, self.id, kept.group, kept.index))
            elif fetched is not None:  # else the call runs again
                self._resolve(future, fetched)
        except Exception as error:  # noqa: BLE001  the future raises it
            self._resolve(future, error)
        except BaseException as error:  # noqa: BLE001  of a callback, as in the reader
            self._mark_broken(f"{type(error).__name__}: {error}")
        with self._lock:
            self._fetching -= 1
            self._fetching_bytes -= kept.size_bytes
            self._fetched.notify_all()

    # ---- the end

    def _mark_broken(self, reason: str) -> None:
        """Mark the pool as broken, and let all open futures raise BrokenPool."""
        with self._lock:
            if self._over:
                return
            self._broken = self._broken or reason
        for future in self._open_futures():
            self._resolve(future, BrokenPool(reason))
        self._finish()

    def _finish(self) -> None:
        with self._lock:
            self._over = True
            self._stop.set()
            self._changed.notify_all()
            self._fetched.notify_all()
            self._upload = None
        self._inputs.stop()
        self._packer.upload = self._packer.upload.another()
        if self._output is not None:
            self._output.close()
        for _ in self._fetchers:
            self._to_fetch.put(None)


def _ranges(indexes: list[tuple[str, int]]) -> list[tuple[str, int, int]]:
    """Combine sorted pairs (group, index) into ranges (group, start, stop)."""
    ranges: list[tuple[str, int, int]] = []
    for name, index in indexes:
        if ranges and ranges[-1][0] == name and ranges[-1][2] >= index:
            ranges[-1] = (name, ranges[-1][1], index + 1)
        else:
            ranges.append((name, index, index + 1))
    return ranges
