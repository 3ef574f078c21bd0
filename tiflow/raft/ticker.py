"""Decides when a member ticks.

Messages, proposals and finished writes request a tick, and the event loop runs at most one tick per iteration. If
nothing requests a tick, the next one runs at the next deadline, after TICK_S at most. A follower acknowledges entries
without a tick, and applies them in batches, which takes less CPU time.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from tiflow.daemon.eventloop import TIMER_STEP_S
from tiflow.daemon.pacing import starvation
from tiflow.raft.consensus.library import now_s

TICK_S: Final = 0.15  # longer than a heartbeat interval, so that idle members wake only for heartbeats
#: Minimum interval between the ticks that messages trigger in a follower. It is shorter than a heartbeat interval.
FOLLOWER_TICK_S: Final = 0.08


class Ticker:
    """Calls `tick` with the time of the previous tick, from `start` until `stop`."""

    def __init__(self, tick: Callable[[float], None]) -> None:
        self._tick = tick
        self.running = False
        self.ticked_at = float("-inf")
        self._is_requested = False
        self._timer: asyncio.TimerHandle | None = None
        self._timer_due = 0.0  # on the clock of the event loop

    def start(self) -> None:
        self._loop = asyncio.get_running_loop()
        self.running = True

    def stop(self) -> None:
        self.running = False
        if self._timer is not None:
            self._timer.cancel()

    def request(self, due_at: float | None = None) -> None:
        """Tick in the next iteration of the event loop."""
        if self.running and not self._is_requested:
            self._is_requested = True
            self._loop.call_soon(self._run, due_at or self._loop.time())

    def request_soon(self, *, is_follower: bool) -> None:
        """Like `request`, but a follower waits until FOLLOWER_TICK_S have passed since its last tick."""
        if is_follower:
            pause = self.ticked_at + FOLLOWER_TICK_S - now_s()
            if pause > 0:
                self.request_after(pause)
                return
        self.request()

    def request_after(self, pause: float) -> None:
        pause = max(pause, 0.0) + TIMER_STEP_S
        due = self._loop.time() + pause
        if self._timer is not None:
            if due - pause / 2 <= self._timer_due <= due + TIMER_STEP_S:
                return  # a new timer for each tick would cost more than an early tick
            self._timer.cancel()
        self._timer, self._timer_due = self._loop.call_later(pause, self._on_timer), due

    def _on_timer(self) -> None:
        self._timer = None
        self.request(self._timer_due)

    def _run(self, due_at: float) -> None:
        self._is_requested = False
        starvation.note_delay(self._loop.time() - due_at)
        if self.running:
            previous_at, self.ticked_at = self.ticked_at, now_s()
            self._tick(previous_at)
