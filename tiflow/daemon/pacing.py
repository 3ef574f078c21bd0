"""Splits long loops into short slices, so that they do not block the event loop.

All such loops take turns, so any number of readers delays Raft and scheduling no more than a single reader.

A process may get so little CPU that even short slices delay the leases of executors, for example under the CPU limit
of a container. Work that can wait then also rests between its slices.
"""

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, Iterable
from time import perf_counter, process_time
from typing import TypeVar
from weakref import WeakValueDictionary

T = TypeVar("T")

SLICE_S = 0.001
GIVE_WAY_S = 0.02  #: how long a loop rests between two slices after `give_way`

_locks: WeakValueDictionary[asyncio.AbstractEventLoop, asyncio.Lock] = WeakValueDictionary()
_gives_way_until_s = 0.0


class Starvation:
    """Notices that this process is ready to run, but is not allowed to."""

    LATE_S = 0.05  #: a shorter delay of the event loop does no harm
    #: The process is starved while it has had this many such delays within this time. A single pause means nothing.
    DELAYS, WINDOW_S = 3, 5.0
    SHARE_MAX = 0.2  #: a process that has used more of a core between those delays is merely busy
    REST_S_MAX = 0.5

    def __init__(self) -> None:
        self._delays = deque[tuple[float, float]](maxlen=self.DELAYS)  #: when each has ended, and the CPU time then
        self._until_s = 0.0

    def __bool__(self) -> bool:
        return perf_counter() < self._until_s

    def note_delay(self, late_s: float) -> None:
        """Call this from a frequent timer, with the time by which that timer was late."""
        if late_s <= self.LATE_S:
            return
        now_s, cpu_s = perf_counter(), process_time()
        self._delays.append((now_s, cpu_s))
        first_s, first_cpu_s = self._delays[0]
        if len(self._delays) == self.DELAYS and cpu_s - first_cpu_s < self.SHARE_MAX * (now_s - first_s):
            self._until_s = first_s + self.WINDOW_S

    def rest_s(self, took_s: float) -> float:
        """Return how long work that can wait should pause after a slice. It keeps at least half of its speed."""
        return min(took_s, self.REST_S_MAX) if self else 0.0


starvation = Starvation()


def give_way(duration_s: float) -> None:
    """Make the long loops of `in_slices` rest between their slices for a while.

    A request takes dozens of iterations of the event loop, and each of them otherwise waits for a slice.
    """
    global _gives_way_until_s
    _gives_way_until_s = perf_counter() + duration_s


async def next_slice() -> None:
    """Wait for an iteration of the event loop in which no other slice runs."""
    async with _locks.setdefault(asyncio.get_running_loop(), asyncio.Lock()):
        await asyncio.sleep(0)


async def in_slices(items: Iterable[T]) -> AsyncGenerator[T, None]:
    """Yield the items in slices. The state may change between items, but not between fetching and yielding one."""
    await next_slice()
    until_s = perf_counter() + SLICE_S
    for item in items:
        yield item
        if perf_counter() > until_s:
            if until_s < _gives_way_until_s:
                await asyncio.sleep(GIVE_WAY_S)
            await next_slice()
            until_s = perf_counter() + SLICE_S
