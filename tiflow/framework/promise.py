"""A member's promise to make progress within a time limit. See `Member.expect_progress`."""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager

OUTAGE_S = 1.0  #: a longer wait for a checkpoint is not the fault of the member
WITHIN_S_MAX = 366 * 86_400


class Promise:
    """A timer that calls `on_broken` with the reason, unless it is renewed in time."""

    def __init__(self, on_broken: Callable[[str], None]) -> None:
        self._loop = asyncio.get_running_loop()
        self._on_broken = on_broken
        self._within_s: float | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._waits: list[float] = []  #: times at which the current waits for checkpoints began

    def renew(self, within_s: float | None) -> None:
        """Restart the timer, or withdraw the promise if `within_s` is None. Thread-safe."""
        if within_s is not None and not (isinstance(within_s, int | float) and 0 < within_s <= WITHIN_S_MAX):
            raise ValueError(f"within_s = {within_s!r}: must be a positive number of seconds, or None")
        self._within_s = within_s
        self._loop.call_soon_threadsafe(self._restart)

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """Mark a wait for a checkpoint or for the masters."""
        began_s = self._loop.time()
        self._waits.append(began_s)
        try:
            yield
        finally:
            self._waits.remove(began_s)
            if self._loop.time() - began_s >= OUTAGE_S:
                self._restart()

    def _restart(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        within_s = self._within_s
        if within_s is not None:
            self._timer = self._loop.call_later(within_s, self._expire, within_s, self._loop.time() + within_s)

    def _expire(self, within_s: float, due_s: float) -> None:
        if self._waits and self._waits[0] <= due_s:
            self._timer = self._loop.call_later(OUTAGE_S, self._expire, within_s, due_s)
        else:
            self._on_broken(f"no progress within the promised {within_s:g} s")
