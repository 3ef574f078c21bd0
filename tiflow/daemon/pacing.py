"""Splits long loops into short slices, so that they do not block the event loop.

All such loops take turns, so any number of readers delays Raft and scheduling no more than a single reader.
"""

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, Iterable
from time import perf_counter
from typing import TypeVar
from weakref import WeakValueDictionary

from tiflow.daemon.tasks import Scope

T = TypeVar("T")

SLICE_S = 0.001
SHARED_MAX = 25  #: callers that are woken for one shared slice

_locks: WeakValueDictionary[asyncio.AbstractEventLoop, asyncio.Lock] = WeakValueDictionary()


async def next_turn() -> None:
    """Wait for an iteration of the event loop in which no other slice runs."""
    async with _locks.setdefault(asyncio.get_running_loop(), asyncio.Lock()):
        await asyncio.sleep(0)


async def in_slices(items: Iterable[T]) -> AsyncGenerator[T, None]:
    """Yield the items in slices. The state may change between items, but not between fetching and yielding one."""
    await next_turn()
    until_s = perf_counter() + SLICE_S
    for item in items:
        yield item
        if perf_counter() > until_s:
            await next_turn()
            until_s = perf_counter() + SLICE_S


class SharedTurns:
    """Lets many callers with little work share one turn. Separate turns would keep all other readers waiting."""

    def __init__(self) -> None:
        self._waiting: deque[asyncio.Future[None]] = deque()
        self._tasks = Scope("shared turns")
        self._waking: asyncio.Task[None] | None = None
        self._until_s = 0.0

    async def wait(self) -> None:
        """Wait for a slice that has time left."""
        add = self._waiting.append
        while True:
            future = asyncio.get_running_loop().create_future()
            add(future)
            if self._waking is None or self._waking.done():
                self._waking = self._tasks.spawn(self._wake())
            await future
            self._until_s = self._until_s or perf_counter() + 2 * SLICE_S
            if perf_counter() < self._until_s:
                return
            add = self._waiting.appendleft

    async def _wake(self) -> None:
        while self._waiting:
            await next_turn()
            self._until_s = 0.0
            for _ in range(min(SHARED_MAX, len(self._waiting))):
                future = self._waiting.popleft()
                if not future.done():
                    future.set_result(None)
