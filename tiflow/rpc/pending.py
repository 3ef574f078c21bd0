"""Lets threads and event loops run the same code, so that the rules for retries and the readers exist only once.

Such code is a generator that yields a `Pending` before each operation that may block:

    pause = Pause(1.0)
    yield pause
    time.sleep(pause.left_s)

A thread ignores the `Pending`, and blocks in the next line. An event loop awaits `Pending.ready` before it resumes
the generator, so the next line returns at once. A canceled coroutine leaves the generator where it is, and any thread
or event loop can continue it later. A generator may also yield values for its reader between these objects.
"""

import time
from collections.abc import Callable, Generator, Iterator
from contextlib import closing, suppress
from contextvars import copy_context
from functools import partial
from typing import Any, TypeAlias, TypeVar

from tiflow.base.systems import after_fork
from tiflow.base.threads import OnDemandThreads, first_to_connect, resolve
from tiflow.python import running
from tiflow.python.future import Future
from tiflow.rpc.channel import Call, Channel, only_reply
from tiflow.rpc.request_timeouts import UNLIMITED, Wait
from tiflow.rpc.status import Interrupted, Metadata
from tiflow.rpc.wire import first_to_attach

T = TypeVar("T")


class Pending:
    """Something that a generator is about to wait for."""

    is_awaited = False  #: whether an event loop has awaited `ready`

    async def ready(self) -> None:
        """Wait until the operation no longer blocks. This may be canceled and called again."""
        self.is_awaited = True


Waiting: TypeAlias = Generator[Pending, None, T]  #: returns one value
Items: TypeAlias = Generator[Pending | T, None, None]  #: yields any number of values


def finish(waiting: Waiting[T]) -> T:
    """Run a generator in this thread, and return its value."""
    try:
        while True:
            next(waiting)
    except StopIteration as end:
        value: T = end.value
        return value


async def finish_in_loop(waiting: Waiting[T]) -> T:
    """Like `finish`, without blocking the event loop. Canceling the coroutine closes the generator."""
    try:
        while True:
            await next(waiting).ready()
    except StopIteration as end:
        value: T = end.value
        return value
    finally:
        waiting.close()


def each(items: Items[T]) -> Generator[T, None, None]:
    """Run a generator in this thread, and yield its values."""
    with closing(items):
        for item in items:
            if not isinstance(item, Pending):
                yield item


def take(items: Iterator[Pending | T]) -> Waiting[T | None]:
    """Wait for the next value of a generator. Return None at its end."""
    for item in items:
        if not isinstance(item, Pending):
            return item
        yield item
    return None


def is_in_loop() -> Waiting[bool]:
    """Return whether a coroutine is running the generator."""
    probe = Pending()
    yield probe
    return probe.is_awaited


def check_may_wait() -> Waiting[None]:
    """Like `running.check_may_block`, but a coroutine may wait, except in a batch."""
    running.refuse_wait_in_batch()
    if running.is_shared and not (yield from is_in_loop()):
        running.check_may_block()


class Pause(Pending):
    def __init__(self, duration_s: float) -> None:
        self.left_s = duration_s
        self._until_s = time.monotonic() + duration_s

    async def ready(self) -> None:
        import asyncio

        left_s = self._until_s - time.monotonic()
        if left_s > 0:  # even a sleep of no time can be canceled, and a very short wait would never get past it
            await asyncio.sleep(left_s)
        self.left_s = 0.0


class Done(Pending):
    """Precedes `future.result()`."""

    def __init__(self, future: Future[Any]) -> None:
        self._future = future

    async def ready(self) -> None:
        with suppress(Exception):  # the generator raises it
            await self._future


class SharedThreads:
    """A few threads for the blocking work of all event loops.

    A loop's own executor could add 32 threads, and a blocked one would keep the loop from closing.
    """

    def __init__(self, name: str, count_max: int) -> None:
        self._new_threads = partial(OnDemandThreads, name, count_max)
        self._reset()
        after_fork(self._reset)

    def _reset(self) -> None:
        self._threads = self._new_threads()

    def run(self, work: Callable[[], object]) -> None:
        """See `OnDemandThreads.run`. The function sees the caller's context variables, such as its task's token."""
        self._threads.run(partial(copy_context().run, work))


_threads = SharedThreads("tiflow-blocking", 4)


def blocking(work: Callable[[], T]) -> Waiting[T]:
    """Call a function that blocks for a short time. An event loop leaves that to a thread."""
    if not (yield from is_in_loop()):
        return work()
    future: Future[T] = Future()
    _threads.run(partial(resolve, [future], work))
    yield Done(future)
    return future.result()


class FirstConnection(Pending):
    """Precedes `address()`, which returns the first of several servers that accepts a connection, or ""."""

    def __init__(self, channels: dict[str, Channel], timeout_s: float) -> None:
        self._channels, self._timeout_s, self._found = channels, timeout_s, ""

    async def ready(self) -> None:
        from tiflow.rpc.loop_channel import prepare  # h2 is slow to import

        if not self.is_awaited:  # only once, or a series of very short waits would never get past it
            self.is_awaited, channels = True, self._channels
            self._found = await first_to_attach(list(channels), lambda one: prepare(channels[one]), self._timeout_s)

    def address(self) -> str:
        if self.is_awaited:
            return self._found
        return first_to_connect(list(self._channels), lambda one: self._channels[one].prepare(), self._timeout_s)


class Replies(Pending):
    """One call of a method. Yield this object before each `receive`, or before `only_reply`.

    The call uses a connection of its own, or the connection of an event loop, depending on who waits for it first.

    Attributes:
        timeout_s: A thread's call ends after this time. An event loop's call lasts as long as each wait is shorter.
        queued_s: How long an event loop's call was queued behind others. Only the deadline of `wait` limits this.
    """

    def __init__(
        self,
        channel: Channel,
        path: str,
        request: bytes,
        metadata: Metadata,
        *,
        wait: Wait | None = None,
        is_unary: bool = False,
    ) -> None:
        self.timeout_s: float | None = None
        self.queued_s = 0.0
        self._wait = wait
        self._channel, self._path, self._request, self._metadata = channel, path, request, metadata
        self._is_unary = is_unary
        self._call: Call | None = None
        self._is_blocking = False  #: whether a thread has begun the call

    async def ready(self) -> None:
        from tiflow.rpc.loop_channel import LoopCall  # h2 is slow to import

        self.is_awaited = True
        if self._call is None:
            deadline_s = self.timeout_s if self._is_unary else None
            headers = self._channel.headers(self._path, self._metadata, deadline_s)
            queued_s_max = (self._wait or UNLIMITED).left_s(time.monotonic())
            self._call = LoopCall(self._channel, headers, self._request, queued_s_max)
        if isinstance(self._call, LoopCall):
            await self._call.wait(self.timeout_s, for_end=self._is_unary)
            self.queued_s = self._call.queued_s

    def receive(self) -> bytes | None:
        """Return the next message, or None at the end. Raises CallError."""
        if self._call is None:
            method = self._channel.unary_stream(self._path)
            self._call = method(self._request, timeout=self.timeout_s, metadata=self._metadata)
            self._is_blocking = True
        elif self._is_blocking and self.is_awaited:
            raise Interrupted("an event loop cannot continue the call of a thread")
        return next(self._call, None)

    def only_reply(self) -> bytes:
        """Raises CallError."""
        if self._call is not None:
            return only_reply(self._call)
        return self._channel.unary_unary(self._path)(self._request, timeout=self.timeout_s, metadata=self._metadata)

    def cancel(self) -> None:
        if self._call is not None:
            self._call.cancel()
