"""Runs methods of the synchronous client in threads.

The methods do not only wait for the network: they also read files, and run the user's generators and pickles. Each
call has its own thread, because waiting calls would use up a pool of any size.
"""

import asyncio
import contextvars
import threading
import time
from collections import deque
from collections.abc import AsyncGenerator, Callable, Generator, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any, Generic, TypeVar

from tiflow.aio.cancel import Scope
from tiflow.errors import OutcomeUnknown, ResourceExhausted

T = TypeVar("T")

#: time for which a thread reads ahead. Small values then share a switch of threads, and large ones do not pile up
READ_AHEAD_S = 0.002


class Threads:
    """The running calls of a client."""

    def __init__(self) -> None:
        # Starts and cancels one call after another. A thousand threads that wake at once would stall the event loop.
        self._starter = ThreadPoolExecutor(1, "tiflow-aio-start")
        self._starting = threading.Lock()
        self._calls: set[_Call[Any]] = set()

    async def call(self, function: Callable[[], T]) -> T:
        (value,) = [value async for value in self.iterate(lambda: (function(),))]
        return value

    async def iterate(self, function: Callable[[], Iterable[T]]) -> AsyncGenerator[T, None]:
        call = _Call(function, Scope(self._starting))
        self._calls.add(call)
        try:
            self._starter.submit(call.start)
            while await call.has_value():
                yield call.values.popleft()
        finally:
            self._calls.discard(call)
            self._cancel(call)

    def cancel_all(self) -> None:
        for call in list(self._calls):
            call.end(OutcomeUnknown("the client was closed during the call; await all calls before you close it"))
            self._cancel(call)

    def _cancel(self, call: "_Call[Any]") -> None:
        call.scope.canceled = True
        with suppress(RuntimeError):  # the interpreter exits
            self._starter.submit(call.cancel)


class _Call(Generic[T]):
    """Passes the values of an iterator from its thread to the event loop."""

    def __init__(self, function: Callable[[], Iterable[T]], scope: Scope) -> None:
        self.values: deque[T] = deque()
        self._function = function
        self._context = contextvars.copy_context()
        self._loop = asyncio.get_running_loop()
        self.scope = scope
        self._changed = asyncio.Event()
        self._wanted = threading.Event()  #: set while the event loop waits for a value, and after `cancel`
        self._ends: list[BaseException | None] = []  #: only the first one counts

    async def has_value(self) -> bool:
        """Wait for a value or for the end. Raises the error of the iterator."""
        while not (self.values or self._ends):
            self._changed.clear()
            self._wanted.set()
            if not (self.values or self._ends):  # otherwise the thread may have skipped the notification
                await self._changed.wait()
        if not self.values and (error := self._ends[0]) is not None:
            raise error
        return bool(self.values)

    def cancel(self) -> None:
        self.scope.cancel()
        self._wanted.set()

    def start(self) -> None:
        try:
            threading.Thread(target=self._context.run, args=(self._run,), name="tiflow-aio", daemon=True).start()
        except RuntimeError as error:
            self.end(ResourceExhausted(f"{error}; make fewer calls at once, for example with an asyncio.Semaphore"))

    def end(self, error: BaseException | None) -> None:
        self._ends.append(error)
        self._notify()

    def _run(self) -> None:
        values: Iterable[T] = ()
        try:
            with self.scope:
                self._read(values := self._function())
        except BaseException as error:  # noqa: BLE001  the event loop raises it
            self.end(error)
        else:
            self.end(None)
        if isinstance(values, Generator):
            values.close()

    def _read(self, values: Iterable[T]) -> None:
        until_s = 0.0 if isinstance(values, Iterator) else float("inf")
        for value in values:
            self.values.append(value)
            del value  # free its memory while waiting for the next one
            if self._wanted.is_set():
                self._wanted.clear()
                self._notify()
            self.scope.check()
            if time.monotonic() >= until_s:
                self._wanted.wait()
                self.scope.check()
                until_s = time.monotonic() + READ_AHEAD_S

    def _notify(self) -> None:
        with suppress(RuntimeError):  # the event loop is closed
            self._loop.call_soon_threadsafe(self._changed.set)
