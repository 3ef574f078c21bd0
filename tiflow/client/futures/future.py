"""The futures of calls."""

import asyncio
import math
import pickle
import threading
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import CancelledError, Future
from contextlib import suppress
from functools import partial
from typing import Any, cast

from msgspec import msgpack

from tiflow.base.threads import WAIT_S_MAX
from tiflow.client.display import notebook
from tiflow.client.jobs.outcomes import TaskOutcome
from tiflow.client.shipping.packed_calls import InputFuture
from tiflow.client.shipping.refs import StoredValue
from tiflow.errors import CallCanceled, TaskFailed, escape
from tiflow.python import calls
from tiflow.python.future import seconds_of, timed_out
from tiflow.python.running import check_may_block
from tiflow.rpc.request_timeouts import UNLIMITED, Wait
from tiflow.rpc.to_masters import TIMEOUT_S
from tiflow.spec.failures import describe

UNREAD_KINDS_MAX = 10  #: maximum number of exception types that are reported
_IMMUTABLE = frozenset({bytes, str, int, float, bool, type(None)})
_decode_plain = msgpack.Decoder().decode


class Unread:
    """Counts the exceptions that the program has not retrieved, without keeping their frames alive. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._counts: Counter[type] = Counter()
        self._examples: dict[type, str] = {}

    def add(self, error: BaseException) -> None:
        text = describe(error)[:300]
        with self._lock:
            if not self._counts[type(error)]:
                self._examples[type(error)] = text
            self._counts[type(error)] += 1

    def remove(self, error: BaseException) -> None:
        with self._lock:
            self._counts[type(error)] -= 1

    def take_lines(self) -> list[str]:
        """Return a warning for each of the most frequent exception types. Each warning is returned only once."""
        with self._lock:
            counts, self._counts = +self._counts, Counter()
        lines = []
        for kind, count in counts.most_common(UNREAD_KINDS_MAX):
            what = "1 task exception was" if count == 1 else f"{count} task exceptions were"
            lines.append(f"tiflow: {what} never retrieved; for example {escape(self._examples[kind])}")
        return lines


class CallFuture(InputFuture):
    """The future of a call. The base class sees it as pending until it is done, so it can always be canceled."""

    job: Any = None  #: the `CallsJob` that has the call
    part: Any = None  #: the `Part` of the call; None: it was not sent
    index = 0  #: position in the job
    is_answered = False  #: whether the leader has sent the outcome, or has refused the call
    is_canceling = False  #: whether the leader was asked to cancel the call, and has not spared it
    is_canceled_by_leader = False
    lost_attempt = 0  #: the newest attempt whose result was lost
    file: tuple[int, int, str] | None = None  #: a large result that its executor can delete once the future is done
    is_claimed = False  #: whether a thread has taken over ending the future
    is_started = False
    is_wanted = True  #: whether a large result is fetched at once, and not only after `prefetch`
    kept: TaskOutcome | None = None  #: the location of a large result that has not been requested yet
    _unread: BaseException | None = None
    _has_value = False  #: whether the result is here and final, so that reading it needs no lock

    def __init__(self, queue: Any, group: Any, function_name: str) -> None:
        super().__init__()
        self.queue, self.group, self.function_name = queue, group, function_name

    def resolve(self, outcome: TaskOutcome | StoredValue | BaseException | None) -> None:
        """End the future with an outcome, a result that stays in the cluster, an error, or None to cancel."""
        if outcome is None:
            try:
                Future.cancel(self)
            finally:
                self.set_running_or_notify_cancel()  # wakes `concurrent.futures.wait`
            return
        error: BaseException | None = outcome if isinstance(outcome, BaseException) else None
        value: Any = outcome
        try:
            if isinstance(outcome, StoredValue):
                self.outcome = outcome
            elif isinstance(outcome, TaskOutcome) and outcome.error:
                error = outcome.load_exception(self.loads, is_exact=self.queue.is_of_executor)
                if error is None:
                    error = TaskFailed(
                        outcome.error, self.job.id, outcome.index, self.function_name, outcome.exit_code
                    )
            elif isinstance(outcome, TaskOutcome):
                value = self._decode(cast("bytes", outcome.data))
        except BaseException as problem:  # noqa: BLE001  unpickling may raise anything
            error = problem
        if error is None:
            self.set_result(value)
            self._has_value = not isinstance(outcome, StoredValue)
            return
        if not (self.is_input or isinstance(error, CancelledError)):  # the dependent calls pass the error on
            self._unread = error
            self.queue.unread.add(error)
        self.set_exception(error)

    def resolve_if_plain(self, encoded: bytes) -> bool:
        """End the future with a result, unless that would load a pickle or run a callback."""
        try:
            value = _decode_plain(encoded)
        except (ValueError, RecursionError):
            return False
        with self._condition:  # no callback can be added in the meantime
            if self._done_callbacks or type(value) is msgpack.Ext:  # type: ignore[attr-defined]
                return False
            self.outcome = None if type(value) in _IMMUTABLE else encoded
            self.set_result(value)
        self._has_value = True
        return True

    def _decode(self, encoded: bytes) -> Any:
        """Return the value. Dependent calls receive the encoded outcome, because the program may mutate the value."""
        value = calls.decode(encoded, self.loads)
        self.outcome = None if type(value) in _IMMUTABLE or self.loads is not pickle.loads else encoded
        return value

    def running(self) -> bool:
        return self.is_started and not self.done()

    def result(self, timeout: Any = None) -> Any:
        if self._has_value and timeout is None:
            return self._result
        wait = UNLIMITED
        if timeout is not None:  # the result of an ended call is read however short the timeout is
            wait = Wait(time.monotonic() + (seconds_of(timeout) or 0), least_s=TIMEOUT_S)
        try:
            error = self.exception(timeout)
            if error is not None:  # the standard class ignores an exception whose truth value is false
                raise error
            self.fetch_deferred(wait)
            return super().result(0)
        finally:
            self = error = None  # type: ignore[assignment]  # breaks a reference cycle with the raised exception

    def exception(self, timeout: Any = None) -> BaseException | None:
        if self._has_value and timeout is None:
            return None
        timeout_s = seconds_of(timeout)
        if not self.done():
            self._wait(timeout_s)
        try:
            error = super().exception(0)
        except CancelledError:
            raise CallCanceled(f"the call of {self.function_name} was canceled") from None
        if error is not None:
            unread = vars(self).pop("_unread", None)
            if unread is not None:
                self.queue.unread.remove(unread)
        return error

    def _wait(self, timeout_s: float | None) -> None:
        if timeout_s is None:
            self._check_may_wait()
        until_s = math.inf if timeout_s is None else time.monotonic() + timeout_s
        with self._condition:
            while not self.done() and (left_s := until_s - time.monotonic()) > 0:
                self._condition.wait(min(left_s, WAIT_S_MAX))  # in steps, so that Ctrl-C is noticed
        if not self.done():
            raise timed_out(timeout_s or 0, [self._label()])

    def _label(self) -> str:
        return f"a call of {self.function_name}"

    def _check_may_wait(self) -> None:
        if not self.done():
            check_may_block()
            self.queue.check_may_wait()

    async def _awaited(self) -> Any:
        """Canceling the coroutine also cancels the call, unless the call is known to be running."""
        is_awaited = True
        try:
            if self.done() and isinstance(self.outcome, StoredValue):
                await asyncio.to_thread(self.fetch_deferred, Wait(is_wanted=lambda: is_awaited))
            return await super()._awaited()
        except asyncio.CancelledError:
            is_awaited = False
            self.abandon()
            raise

    def add_done_callback(self, fn: Callable[[Future[Any]], object]) -> None:
        """Callbacks expect a result unless there is an exception, so a result in the cluster is fetched first."""
        if getattr(fn, "__module__", "") == "asyncio.tasks":  # the callback of `asyncio.wait` is not thread-safe
            fn = partial(_call_in_loop, asyncio.get_running_loop(), fn)
        wait = None if self.done() else UNLIMITED  # an outage must not hold up the caller, which may be an event loop

        def call(future: Any) -> None:
            try:
                future.fetch_deferred(wait)
            except Exception as error:  # noqa: BLE001  unpickling may raise anything
                future._exception = error
            fn(future)

        super().add_done_callback(call)

    def remove_done_callback(self, fn: object) -> int:
        """Exists for `asyncio.wait`, whose callback is harmless once the wait has returned."""
        return 0

    def fetch_deferred(self, wait: Wait | None = None) -> None:
        """Fetch the result if it was left in the cluster. Raises TiflowError, and the errors of unpickling."""
        left = self.outcome
        if isinstance(left, StoredValue):
            encoded = left.read_outcome(wait)
            with self._condition:
                if self.outcome is left:  # otherwise another thread was faster
                    self._result = self._decode(encoded)

    def cancel(self, force: bool = False) -> bool:
        """Without `force`, True means that the call never runs. Only the leader can promise this for a sent call.

        `asyncio.wrap_future` cancels from an event loop callback, which must not wait for the leader. In such a
        callback, a sent call is stopped unless it is known to be running, and this method returns False.
        """
        if not force and self.part is not None and not self.done() and _is_in_loop_callback():
            self.abandon()
            return False
        self.queue.cancel([self], force=force)
        return self.cancelled()

    def abandon(self) -> None:
        """Cancel the call without asking the leader, unless it is known to be running."""
        if not self.is_started or self.kept is not None:
            self.queue.cancel([self], force=True)

    def _ipython_display_(self) -> None:
        notebook.show_futures([self])


def _is_in_loop_callback() -> bool:
    try:
        return asyncio.current_task() is None
    except RuntimeError:  # no event loop is running
        return False


def _call_in_loop(loop: asyncio.AbstractEventLoop, fn: Callable[[Future[Any]], object], future: Future[Any]) -> None:
    with suppress(RuntimeError):  # the loop is closed
        loop.call_soon_threadsafe(fn, future)
