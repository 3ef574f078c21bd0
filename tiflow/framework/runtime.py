"""Runs one attempt of a member: `Runtime.run_attempt`.

The whole attempt runs in one event loop. `run` is one task. Hooks and messages are handled one at a time in other
tasks, and outgoing messages are sent by one task per receiver. The attempt ends with the first of these events: `run`
returns, an exception is raised, the member is stopped, or a later attempt replaces this one.
"""

import asyncio
import re
import threading
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Coroutine, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Any, TypeVar

from msgspec import Struct, msgpack

from tiflow.errors import FailedPrecondition, OutcomeUnknown, Unavailable
from tiflow.framework.endpoints import Metrics, Routes
from tiflow.framework.mailbox import Inbox, Outbox, encode_message
from tiflow.framework.member import Final, JobMaster, Member
from tiflow.framework.port import (
    BODY_BYTES_MAX,
    CHECK_UPDATE,
    CHECKPOINT_BYTES_MAX,
    STATUS_BYTES_MAX,
    About,
    Envelope,
    Handler,
    Port,
    Report,
    Request,
    Response,
    StopReason,
    WorkerRow,
)
from tiflow.framework.promise import Promise
from tiflow.framework.team import Change, Team
from tiflow.framework.updates import CONFIG_KEY, answer_update, check_against_checkpoints
from tiflow.spec.failures import cause_of, cut, describe, is_retried, traceback_of
from tiflow.spec.model import RESULT_INLINE_BYTES_MAX

BACKOFF_S_MIN, BACKOFF_S_MAX = 0.05, 1.0
CANCEL_S = 5.0  #: time for canceled tasks to end, before the process exits
REPORT_S = 0.1  #: minimum time between two reports

T = TypeVar("T")
_encode = msgpack.Encoder().encode
_is_key = re.compile(r"[!-~]{1,255}").fullmatch
_ENCODE_ERRORS = (TypeError, ValueError, OverflowError, RecursionError)
_UNEXPECTED_CANCEL = "CancelledError: canceled, but not by tiflow"


class Outcome(Struct, frozen=True):
    """The end of an attempt: a result, an error, or a requested stop."""

    result: bytes | None = None  #: msgpack; None: the attempt did not succeed
    error: str = ""
    final: bool = False  #: whether a retry cannot help
    stopped: bool = False  #: whether the attempt ended because it was told to stop


class Runtime:
    """One attempt of a member. It implements `Handler` and the methods of `Member`.

    Args:
        cls: Class of the member.
        about: Identity and configuration of the member.
        rows: All workers of a job master.
        connect: Returns the port. The handler may be called from then on.
        log: A logger, bound with the identity of the member.
    """

    def __init__(
        self,
        cls: type[Member],
        about: About,
        rows: Sequence[WorkerRow],
        connect: Callable[[Handler], Port],
        log: Any,
    ) -> None:
        self.metrics = Metrics(self._report_soon)
        self.routes = Routes()
        self.promise = Promise(lambda reason: self._port.stuck(reason))
        self._loop, self._thread = asyncio.get_running_loop(), threading.get_ident()
        self._cls = cls
        self.about = about
        self._log = log
        self._is_master = not about.kind
        self._outcome: asyncio.Future[Outcome] = asyncio.get_running_loop().create_future()
        self._stop_reason: asyncio.Future[StopReason] = asyncio.get_running_loop().create_future()
        self._changes: asyncio.Queue[Change] = asyncio.Queue()  #: hooks to call
        self._queued_statuses: set[str] = set()  #: workers for which `on_status` is in the queue; once is enough
        self._started = asyncio.Event()  #: set when `on_start` has returned
        self._hook_lock = asyncio.Lock()  #: held while a hook or a message is handled
        self._hook_task: asyncio.Task[Any] | None = None  #: the task that holds this lock
        self._tasks: set[asyncio.Task[Any]] = set()
        self._inbox = Inbox(self._handle_message)
        self._outboxes: dict[str, Outbox] = {}
        self._senders: dict[str, asyncio.Task[None]] = {}
        #: by receiver: set when the receiver runs, to retry immediately
        self._receiver_events: dict[str, asyncio.Event] = {}
        self._saves: dict[str, asyncio.Task[None]] = {}  #: by key: the newest write that is not yet durable
        self._status: deque[bytes] = deque(maxlen=1)  #: the newest status, until it is sent; threads append to it
        self._reporting: asyncio.TimerHandle | None = None
        self._reported_at = float("-inf")
        self._is_config_free = False  #: whether the job has not yet done anything that depends on its config
        self._member: Member | None = None
        self.team = Team(rows, self._ask_masters)  # before `connect`, after which updates may arrive
        self._port = connect(self)

    # ---- the attempt

    async def run_attempt(self) -> Outcome:
        """Run the member, cancel its remaining tasks, and send its last report."""
        try:
            self._end(await self._run_attempt())
            return self._outcome.result()
        finally:
            if left := list(self._tasks):
                for task in left:
                    task.cancel()
                await asyncio.wait(left, timeout=CANCEL_S)
            if self._reporting is not None:
                self._reporting.cancel()
                self._report_now()

    async def _run_attempt(self) -> Outcome:
        try:
            member = self._member = self._create_member()
        except Exception as error:  # noqa: BLE001  the user's __init__ and check
            return self._failed(error, final=True)
        running = self._spawn(self._start_and_run(member))
        self._spawn(self._run_hooks(member))
        await self._wait_any(running, self._outcome, self._stop_reason)
        self.promise.renew(None)
        if self._outcome.done():
            return self._outcome.result()
        if running.done():
            return await self._outcome_of(running)
        return await self._stop(member, running)

    async def _start_and_run(self, member: Member) -> Any:
        if isinstance(member, JobMaster):
            self._is_config_free = await check_against_checkpoints(member, self.about.config)
        await member.on_start()
        self._started.set()
        return await member.run()

    def _create_member(self) -> Member:
        about = self.about
        config = msgpack.decode(about.config) if about.config else {}
        if not isinstance(config, dict):
            raise ValueError(f"config is of type {type(config).__name__}: must be a table of keys and values")
        if issubclass(self._cls, JobMaster):
            self._cls._check_config(config)
        member = self._cls()
        member.job_id, member.name, member.attempt = about.job_id, about.name, about.attempt
        member.config, member.log, member._runtime = config, self._log, self
        return member

    async def _outcome_of(self, running: "asyncio.Task[Any]") -> Outcome:
        if running.cancelled():
            return Outcome(error=_UNEXPECTED_CANCEL)
        error = running.exception()
        if error is not None:
            return self._failed(error)
        try:
            result = _encode(running.result())
        except _ENCODE_ERRORS as error:
            kind = type(running.result()).__name__
            text = (
                f"result of type {kind} cannot be encoded ({error}); use None, bool, int, float, str, bytes, lists "
                "and dicts"
            )
            return Outcome(error=text, final=True)
        if not self._is_master and len(result) > RESULT_INLINE_BYTES_MAX:
            return Outcome(
                error=f"the result of a worker must have at most {RESULT_INLINE_BYTES_MAX} bytes, got {len(result)}; "
                "put the data into a checkpoint, or send it",
                final=True,
            )
        if self._is_master:  # its workers are stopped now, so pending messages to them no longer matter
            return Outcome(result=result)
        flushing = self._spawn(self.flush())
        await self._wait_any(flushing, self._outcome, self._stop_reason)
        return Outcome(result=result) if flushing.done() else Outcome(stopped=True)

    async def _stop(self, member: Member, running: "asyncio.Task[Any]") -> Outcome:
        if self._started.is_set():
            stopping = self._spawn(member.on_stop(self._stop_reason.result()))
            await self._wait_any(stopping, self._outcome)
            if stopping.done():
                self._log_exception(stopping, "on_stop_failed")
        running.cancel()
        await asyncio.wait((running,))
        self._log_exception(running, "run_failed_while_stopping")
        return Outcome(stopped=True)

    async def _wait_any(self, *futures: "asyncio.Future[Any]") -> None:
        await asyncio.wait(futures, return_when=asyncio.FIRST_COMPLETED)

    def _log_exception(self, task: "asyncio.Task[Any]", event: str) -> None:
        """Log the exception of a task, if there is one. The attempt is ending anyway."""
        if task.cancelled():
            return
        error = task.exception()
        if error is not None:
            self._log.error(event, error=describe(error), exception=traceback_of(error))

    def _failed(self, error: BaseException, *, final: bool = False) -> Outcome:
        trace, error = traceback_of(error), cause_of(error)
        self._log.error("attempt_failed", error=describe(error), exception=trace)
        if isinstance(error, Final):
            return Outcome(error=cut(str(error) or "Final"), final=True)
        return Outcome(error=cut(describe(error)), final=final or not is_retried(error, self.about.retry))

    async def _run_hooks(self, member: Member) -> None:
        await self._started.wait()
        while True:
            change = await self._changes.get()
            if change.hook == "on_status":
                self._queued_statuses.discard(change.worker.name)
            async with self._exclusive():
                if self._stop_reason.done():
                    return
                if not await self._succeeds(getattr(member, change.hook)(change.worker)):
                    return
            self._changes.task_done()

    async def _succeeds(self, work: Awaitable[object]) -> bool:
        """Await `work`, and return whether it succeeded. An exception ends the attempt, unless it is stopping."""
        try:
            await work
            return True
        except asyncio.CancelledError:
            task = asyncio.current_task()
            if task is None or task.cancelling():
                raise
            outcome = Outcome(error=_UNEXPECTED_CANCEL)
        except Exception as error:  # noqa: BLE001  raised by the job type
            outcome = self._failed(error)
        if not self._stop_reason.done():
            self._end(outcome)
        return False

    @asynccontextmanager
    async def _exclusive(self) -> AsyncIterator[None]:
        """Handle hooks and messages one at a time."""
        async with self._hook_lock:
            self._hook_task = asyncio.current_task()
            try:
                yield
            finally:
                self._hook_task = None

    def _spawn(self, work: Coroutine[Any, Any, T]) -> "asyncio.Task[T]":
        task = asyncio.create_task(work)  # noqa: TID251  an exception fails the attempt; see `_succeeds`
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def _end(self, outcome: Outcome) -> None:
        if not self._outcome.done():
            self._outcome.set_result(outcome)

    async def _ask_masters(self, call: Callable[[], Awaitable[T]]) -> T:
        """Retry a call to the masters. A member that waits for them, for example during a hold, is not stuck."""
        with self.promise.waiting():
            return await self._retry_while_unavailable(call)

    async def _retry_while_unavailable(
        self, call: Callable[[], Awaitable[T]], retry_now: asyncio.Event | None = None
    ) -> T:
        """Retry a call of the port with backoff until it gets an answer.

        If a later attempt has replaced this one, the attempt ends and this method never returns. Setting `retry_now`
        ends the current wait.
        """
        pause_s, retry_now = BACKOFF_S_MIN, retry_now or asyncio.Event()
        while True:
            retry_now.clear()
            try:
                return await call()
            except (Unavailable, OutcomeUnknown) as error:
                self._log.debug("call_retried", reason=str(error))
            except FailedPrecondition as error:
                self._log.warning("attempt_replaced", reason=str(error))
                self._end(Outcome(error=cut(str(error))))
                await asyncio.get_running_loop().create_future()  # until canceled
            with suppress(TimeoutError):
                async with asyncio.timeout(pause_s):
                    await retry_now.wait()
            pause_s = min(BACKOFF_S_MAX, pause_s * 2)

    # ---- methods of `Member`

    def report(self, status: Mapping[str, Any]) -> None:
        if not isinstance(status, Mapping):
            raise ValueError(f'status = {status!r:.80}: must be a dict, for example {{"rows": 7}}')
        try:
            data = _encode(dict(status))
        except _ENCODE_ERRORS as error:
            raise ValueError(f"status cannot be encoded: {error}") from None
        if len(data) > STATUS_BYTES_MAX:
            raise ValueError(f"status: must have at most {STATUS_BYTES_MAX} bytes, got {len(data)}")
        self._status.append(data)
        self._report_soon()

    def _report_soon(self) -> None:
        loop = self._loop
        if threading.get_ident() != self._thread:
            loop.call_soon_threadsafe(self._report_soon)
        elif self._reporting is None:
            self._reporting = loop.call_at(max(loop.time(), self._reported_at + REPORT_S), self._report_now)

    def _report_now(self) -> None:
        self._reporting = None
        self._reported_at = asyncio.get_running_loop().time()
        status = self._status.pop() if self._status else b""
        self._port.report(Report(status, self.metrics.samples()))

    async def save(self, key: str, value: Any) -> None:
        try:
            data = _encode(value)
        except _ENCODE_ERRORS as error:
            raise ValueError(f"checkpoint {key!r} cannot be encoded: {error}") from None
        if len(data) > CHECKPOINT_BYTES_MAX:
            raise ValueError(
                f"value of {key!r}: must have at most {CHECKPOINT_BYTES_MAX} bytes, got {len(data)}; use several keys"
            )
        await self._bind_config()
        await self._put(_key(key), data)

    async def _bind_config(self) -> None:
        if self._is_config_free:
            await self._put(CONFIG_KEY, _encode(self.about.config))
            self._is_config_free = False

    async def load(self, key: str, default: Any) -> Any:
        data = await self._ask_masters(lambda: self._port.get(_key(key)))
        return default if data is None else msgpack.decode(data)

    async def discard(self, key: str) -> None:
        await self._put(_key(key), None)

    async def _put(self, key: str, data: bytes | None) -> None:
        """Write a checkpoint after all earlier writes of the same key.

        The write continues if the caller is canceled. Otherwise an older value could overwrite a newer one.
        """
        before = self._saves.get(key)

        async def put() -> None:
            if before is not None:
                await asyncio.wait((before,))
            await self._retry_while_unavailable(lambda: self._port.put(key, data))

        task = self._saves[key] = self._spawn(put())
        try:
            with self.promise.waiting():
                await asyncio.shield(task)
        finally:
            if task.done() and self._saves.get(key) is task:
                del self._saves[key]

    async def saved(self, prefix: str) -> list[str]:
        keys = await self._ask_masters(lambda: self._port.keys(prefix))
        return [key for key in keys if key != CONFIG_KEY]

    async def request(self, to: str, request: Request) -> Response:
        if not request.path.startswith("/"):
            raise ValueError(f"path {request.path[:128]!r}: must start with /")
        if not isinstance(request.body, bytes) or len(request.body) > BODY_BYTES_MAX:
            raise ValueError(f"body: must be of type bytes, with at most {BODY_BYTES_MAX} bytes")
        return await self._port.request(to, request)

    async def send(self, to: str, message: Any) -> None:
        data = encode_message(message)
        outbox = self._outboxes.get(to)
        if outbox is None:
            outbox = self._outboxes[to] = Outbox(self.about.name, self.about.attempt, to, self._deliver)
            self._senders[to] = self._spawn(self._send_queued(outbox))
        await outbox.put(data)

    async def _send_queued(self, outbox: Outbox) -> None:
        await self._succeeds(outbox.run())

    async def _deliver(self, envelope: Envelope) -> None:
        event = self._receiver_events.setdefault(envelope.to, asyncio.Event())
        try:
            await self._retry_while_unavailable(lambda: self._port.deliver(envelope), event)
        finally:
            self._receiver_events.pop(envelope.to, None)

    async def flush(self) -> None:
        for outbox in list(self._outboxes.values()):
            await outbox.flush()

    async def set_workers(self, kinds: Collection[str], workers: Mapping[str, Any]) -> None:
        from tiflow.framework.declarations import groups_for  # workers start faster without the validator

        wanted = groups_for(self.about, kinds, workers)
        await self._bind_config()
        # continue if the caller is canceled: the next call must not find requests whose outcome is unknown
        await asyncio.shield(self._spawn(self.team.reconcile(self._port, wanted)))

    async def workers_ended(self) -> None:
        if asyncio.current_task() is self._hook_task:
            raise RuntimeError("deadlock: workers_ended waits for all hooks, including this one; await it in `run`")
        await self.team.all_ended()
        await self._changes.join()  # `run` may depend on the effects of the hooks

    # ---- `Handler`

    def on_rows(self, rows: Sequence[WorkerRow], removed: Sequence[str]) -> None:
        changes = self.team.update(rows, removed)
        for name in removed:  # messages to a removed worker must not reach a successor with the same name
            self._inbox.forget(name)
            if name in self._outboxes:
                self._senders.pop(name).cancel()
                self._spawn(self._outboxes.pop(name).end())
        for row in rows:
            if row.state == "running" and row.name in self._receiver_events:
                self._receiver_events[row.name].set()
        if self._member is not None:  # otherwise the member starts with the current state
            for change in changes:
                self._queue_hook(change)

    async def on_envelope(self, envelope: Envelope) -> None:
        await self._started.wait()
        await self._inbox.receive(envelope)

    async def on_request(self, request: Request) -> Response:
        if request.method == CHECK_UPDATE and issubclass(self._cls, JobMaster):
            return answer_update(self._cls, request.body if self._is_config_free else self.about.config, request.body)
        await self._started.wait()
        return await self.routes.answer(request)

    def on_stop(self, reason: StopReason) -> None:
        if not self._stop_reason.done():
            self._stop_reason.set_result(reason)

    def _queue_hook(self, change: Change) -> None:
        if change.hook == "on_status":
            if change.worker.name in self._queued_statuses:
                return
            self._queued_statuses.add(change.worker.name)
        self._changes.put_nowait(change)

    async def _handle_message(self, sender: str, message: Any) -> None:
        """Handle a message. If that raises, the attempt ends, and the next attempt receives the message again."""
        async with self._exclusive():
            if self._member is None or self._outcome.done() or self._stop_reason.done():
                raise Unavailable("the receiver is stopping")
            if not await self._succeeds(self._member.on_message(sender, message)):
                raise Unavailable("the receiver failed while it handled the message")


def _key(key: str) -> str:
    if not _is_key(key):
        raise ValueError(f"key {key[:300]!r}: must have 1 to 255 printable ASCII characters without spaces")
    return key
