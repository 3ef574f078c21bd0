"""Spreads the work for many executors over iterations of the event loop, so that Raft runs in between."""

import asyncio
from collections import deque
from collections.abc import Callable

PERMITS_MAX = 8  #: per iteration; a permit allows one read or write of gRPC, which takes about 0.1 ms


class LoopThrottle:
    """Runs callbacks in order: immediately if there are few, and otherwise in later iterations of the loop."""

    def __init__(self, permits_max: int = PERMITS_MAX) -> None:
        self._left = self._permits_max = permits_max
        self._waiting: deque[Callable[[], object]] = deque()

    def call(self, function: Callable[[], object]) -> None:
        if not self._left:
            self._waiting.append(function)
            return
        self._left -= 1
        if not self._left:
            asyncio.get_running_loop().call_soon(self._refill)
        function()

    async def wait(self) -> None:
        """Wait for a permit."""
        if self._left > 1:
            self._left -= 1
            return
        permit = asyncio.Event()
        self.call(permit.set)
        await permit.wait()

    def _refill(self) -> None:
        self._left = self._permits_max
        while self._left and self._waiting:
            self.call(self._waiting.popleft())
