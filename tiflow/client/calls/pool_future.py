"""The futures of the calls of a pool."""

import asyncio
import math
import sys
import threading
import time
from collections.abc import Callable, Generator
from concurrent.futures import CancelledError, Future
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any

from tiflow.client.display import notebook
from tiflow.client.fetch import WAIT_S_MAX, Kept
from tiflow.client.shipping.refs import Handle, InputFuture
from tiflow.python import calls
from tiflow.python.raised import InitializerFailed

if TYPE_CHECKING:
    from tiflow.client.calls.pool_job import PoolJob


class PoolFuture(InputFuture):
    """The future of a call."""

    def __init__(self, job: "PoolJob", function_name: str = "") -> None:
        super().__init__()
        self.job, self.function_name = job, function_name
        self.group: SentGroup | None = None  #: group of the call; None: not sent yet
        self.index = 0  #: index in the group
        self.claimed = False  #: whether a thread has taken over moving it out of `pending`
        self.withheld = False  #: whether the call must not be sent, because it is being canceled
        self.wanted = True  #: whether a large result is fetched at once, and not only after `want`
        self.kept: Kept | None = None  #: location of a large result that is not wanted yet
        self.occupies_worker = False  #: whether the call counts toward `max_workers`
        self._counted: BaseException | None = None  #: its exception, while `job.unread` counts it

    def set_exception(self, exception: BaseException | None) -> None:
        with self._condition:  # the calls that wait for an input get its exception
            if (
                exception is not None
                and self._counted is None
                and not (self.done() or self.is_input or isinstance(exception, CancelledError))
            ):
                self._counted = exception
                self.job.unread.add(exception)
        super().set_exception(exception)

    def _read_exception(self) -> BaseException | None:
        error = super().exception(0)
        if error is not None:
            with self._condition:
                counted, self._counted = self._counted, None
            if counted is not None:
                self.job.unread.remove(counted)
        return error

    def result(self, timeout: float | None = None) -> Any:
        self._wait(timeout)
        try:
            error = self._read_exception()
            if error is not None:  # Future ignores an exception whose truth value is false
                raise error
            if self.outcome is not None:
                self.fetch_left()
            return super().result(0)
        finally:
            self = error = None  # type: ignore[assignment]  # breaks a reference cycle with the raised exception

    def exception(self, timeout: float | None = None) -> BaseException | None:
        self._wait(timeout)
        return self._read_exception()

    def __await__(self) -> Generator[Any, None, Any]:
        """Wait for the result in a coroutine. If that is canceled, so is the call, unless it is running."""
        return self._awaited().__await__()

    async def _awaited(self) -> Any:
        """`asyncio.wrap_future` would hang if the call raises StopIteration."""
        loop, ended = asyncio.get_running_loop(), asyncio.Event()

        try:
            if self.done() and self.outcome is not None:
                await asyncio.to_thread(self.fetch_left)
            self.add_done_callback(partial(_call_in_loop, loop, lambda _: ended.set()))
            await ended.wait()
        except asyncio.CancelledError:
            self._cancel_unless_running()
            raise
        return self.result()

    def add_done_callback(self, fn: Callable[[Future[Any]], object]) -> None:
        """Callbacks such as that of asyncio expect a result unless there is an exception, so it is fetched first."""
        if sys._getframe(1).f_globals.get("__name__") == "asyncio.tasks":  # `wait` takes this for one of its futures
            fn = partial(_call_in_loop, asyncio.get_running_loop(), fn)

        def call(future: Future[Any]) -> None:
            assert isinstance(future, PoolFuture)
            if future.outcome is not None:
                try:
                    future.fetch_left()
                except Exception as error:  # noqa: BLE001  also whatever its pickle raises
                    future._exception = error
            fn(future)

        super().add_done_callback(call)

    def remove_done_callback(self, fn: object) -> int:
        """For `asyncio.wait`, whose callback does no harm after it has returned."""
        return 0

    def fetch_left(self) -> None:
        """Fetch the result if it was left in the cluster. Raises TiflowError, and the errors of unpickling."""
        if isinstance(left := self._result, Handle) and left is self.outcome:
            value = left.get()
            with self._condition:
                if self._result is left:  # else another thread was faster
                    self._result, self.outcome = value, None

    def _wait(self, timeout: float | None) -> None:
        """Wait until the future is done or the timeout expires. Ctrl-C interrupts this within `WAIT_S_MAX`."""
        until_s = math.inf if timeout is None else time.monotonic() + timeout
        while not self.done() and (left_s := until_s - time.monotonic()) > 0:
            with suppress(TimeoutError, CancelledError):
                super().exception(min(left_s, WAIT_S_MAX))

    def cancel(self, force: bool = False) -> bool:
        """Cancel the call. True means that it never runs, which only the leader knows of a call that was sent."""
        if force:
            return self.stop()
        if sys._getframe(1).f_globals.get("__name__") == "asyncio.futures":
            return self._cancel_unless_running()  # asyncio ignores the answer, and its event loop must not wait
        return self.cancelled() or bool(self.job.cancel_waiting([self]))

    def stop(self) -> bool:
        """Cancel the call, and stop it if it is running. Return False if it has ended."""
        return self._cancel_unless_running() or self.job.stop(self)

    def _cancel_unless_running(self) -> bool:
        """Cancel the call at once. It may have started without this process knowing it; then it is stopped."""
        if not super().cancel():
            return False
        if self.job.claim(self):
            self.set_running_or_notify_cancel()  # wakes waiting threads
            self.job.cancel_call(self)
        return True

    def _ipython_display_(self) -> None:
        notebook.show_futures([self])

    def want(self) -> None:
        """Fetch a large result, because it will be read soon."""
        if not self.wanted:
            self.job.want(self)

    def abandon(self) -> None:
        """Cancel the call, because its result will not be read."""
        if not self._cancel_unless_running() and self.kept is not None:
            self.stop()


def _call_in_loop(loop: asyncio.AbstractEventLoop, fn: Callable[[Future[Any]], object], future: Future[Any]) -> None:
    with suppress(RuntimeError):  # the loop is closed
        loop.call_soon_threadsafe(fn, future)


class SentGroup:
    """Calls that were sent as a group of the job."""

    def __init__(self, name: str, futures: list[PoolFuture], bytes_: int) -> None:
        self.name = name
        self.futures = dict(enumerate(futures))  #: index → future, of the calls that are not done
        self.bytes = bytes_
        self.added = threading.Event()  #: set when the masters have the group
        self.started = 0  #: index up to which all calls were placed


def set_outcome(future: PoolFuture, outcome: bytes | Handle[Any]) -> None:
    try:
        value = outcome if isinstance(outcome, Handle) else calls.decode(outcome)
    except InitializerFailed:
        raise
    except BaseException as error:  # noqa: BLE001  what the call raised, or what its pickle does
        future.set_exception(error)
    else:
        if future.is_input:
            future.outcome = outcome
        future.set_result(value)
