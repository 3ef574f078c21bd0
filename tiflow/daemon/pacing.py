"""Splits long loops into short slices, so that they do not block the event loop.

All such loops take turns, so any number of readers delays Raft and scheduling no more than a single reader.
"""

import asyncio
from collections.abc import AsyncGenerator, Iterable
from time import perf_counter
from typing import TypeVar
from weakref import WeakValueDictionary

T = TypeVar("T")

SLICE_S = 0.001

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
