"""A virtual clock, and the event loops of the members, which use it."""

import asyncio
import heapq
import itertools
from collections import deque
from collections.abc import Callable, Coroutine
from typing import Any


class Clock:
    """The monotonic clock of the running member: the virtual time, shifted by the pauses and jumps of its clock."""

    def __init__(self) -> None:
        self.now = 1000.0
        self.shift = 0.0

    def __call__(self) -> float:
        return self.now + self.shift


class Handle:
    __slots__ = ("arguments", "callback", "canceled")

    def __init__(self, callback: Callable[..., Any], arguments: tuple[Any, ...]) -> None:
        self.callback = callback
        self.arguments = arguments
        self.canceled = False

    def cancel(self) -> None:
        self.canceled = True


class Loop:
    """The part of an event loop that RaftNode and asyncio's futures need. Exceptions of callbacks are not caught."""

    def __init__(self, clock: Clock) -> None:
        self.shift = 0.0
        self._clock = clock
        self._ready: deque[Handle] = deque()
        self._timers: list[tuple[float, int, Handle]] = []
        self._order = itertools.count()

    # --- for asyncio

    def time(self) -> float:
        return self._clock.now + self.shift

    def get_debug(self) -> bool:
        return False

    def call_soon(self, callback: Callable[..., Any], *arguments: Any, context: Any = None) -> Handle:
        handle = Handle(callback, arguments)
        self._ready.append(handle)
        return handle

    call_soon_threadsafe = call_soon

    def call_later(self, delay: float, callback: Callable[..., Any], *arguments: Any, context: Any = None) -> Handle:
        handle = Handle(callback, arguments)
        heapq.heappush(self._timers, (self.time() + delay, next(self._order), handle))
        return handle

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self)  # type: ignore[arg-type]

    def create_task(self, coroutine: Coroutine[Any, Any, Any], **_: object) -> asyncio.Task[Any]:
        task = asyncio.Task(coroutine, loop=self)  # type: ignore[arg-type]
        task._log_destroy_pending = False  # type: ignore[attr-defined]  # a killed member leaves its tasks pending
        return task

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """Ignore the error: it concerns a future of a killed member."""

    # --- for the simulation

    def start_coroutine(self, work: Coroutine[Any, Any, None]) -> None:
        """Run `work` immediately until it waits, and resume it when the awaited future is done."""

        def resume(_: object = None) -> None:
            try:
                future = work.send(None)
            except StopIteration:
                return
            future._asyncio_future_blocking = False  # like a task, acknowledge the future
            future.add_done_callback(resume)

        self.enter()
        resume()

    def next_due(self) -> float:
        """Return the virtual time at which the next callback is due."""
        if self._ready:
            return self._clock.now
        while self._timers and self._timers[0][2].canceled:
            heapq.heappop(self._timers)
        return self._timers[0][0] - self.shift if self._timers else float("inf")

    def enter(self) -> None:
        """Make this the running loop, and use the clock of its member."""
        self._clock.shift = self.shift
        asyncio._set_running_loop(self)  # type: ignore[arg-type]

    def run_once(self) -> None:
        """Run the callbacks that are due now, but not those that they schedule."""
        now = self.time()
        while self._timers and self._timers[0][0] <= now:
            self._ready.append(heapq.heappop(self._timers)[2])
        for _ in range(len(self._ready)):
            handle = self._ready.popleft()
            if not handle.canceled:
                handle.callback(*handle.arguments)
