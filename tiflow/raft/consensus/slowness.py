"""Measures how slow the members are, so that timeouts can grow when no majority is fast enough for them.

Each member measures the delays of its event loop and of its disk, and reports them in its messages. Only the fastest
majority counts: a slow minority changes no timeout, so a slow leader with healthy followers is replaced as usual.
"""

from collections import deque
from collections.abc import Iterable
from typing import Final

from tiflow.raft.consensus.library import now_s

DELAY_MIN_S: Final = 0.2  # the default timeouts tolerate shorter delays
DELAY_MAX_S: Final = 5.0  # upper limit, so that failures are still detected whatever a peer reports
WINDOW_S: Final = 20.0  # age at which measurements and reports expire


class Delays:
    """The recent delays of one sequential activity."""

    def __init__(self) -> None:
        self._ended_at = float("-inf")
        self.recent: deque[tuple[float, float]] = deque()  # end time and duration of each delay

    def add(self, waited_s: float) -> None:
        """Record a wait that ends now. Time spent queued behind the previous wait does not count."""
        now = now_s()
        waited_s, self._ended_at = min(waited_s, now - self._ended_at), now
        if waited_s >= DELAY_MIN_S:
            self.recent.append((now, waited_s))

    def repeated_s(self) -> float:
        """Return the second longest recent delay, or 0. A single pause does not predict more pauses."""
        while self.recent and self.recent[0][0] < now_s() - WINDOW_S:
            self.recent.popleft()
        if len(self.recent) < 2:
            return 0.0
        return sorted(duration for _, duration in self.recent)[-2]


class Slowness:
    """The delays of this member, and those that its peers have reported."""

    def __init__(self) -> None:
        self.loop = Delays()
        self.disk = Delays()
        self._reports: dict[str, tuple[float, float]] = {}  # time and delay by name of the peer

    def __bool__(self) -> bool:
        """Whether any member may be slow."""
        return bool(self._reports or self.loop.recent or self.disk.recent)

    def own_s(self) -> float:
        return min(self.loop.repeated_s() + self.disk.repeated_s(), DELAY_MAX_S)

    def extend(self, timeout_s: float) -> float:
        """Scale a connection timeout by the length of this process's pauses, counted in half seconds."""
        return timeout_s * max(1.0, 2 * min(self.loop.repeated_s(), DELAY_MAX_S))

    def report(self, peer: str, delay_s: float) -> None:
        if delay_s:
            self._reports[peer] = (now_s(), min(delay_s, DELAY_MAX_S))
        else:
            self._reports.pop(peer, None)

    def of_majority_s(self, connected: Iterable[str], members: int) -> float:
        """Return the longest delay within the fastest majority, or 0 if no majority is connected."""
        delays = [self.own_s()]
        if not delays[0] and not self._reports:
            return 0.0
        for peer in connected:
            reported_at, delay_s = self._reports.get(peer, (0.0, 0.0))
            delays.append(delay_s if now_s() - reported_at < WINDOW_S else 0.0)
        return sorted(delays)[members // 2] if len(delays) > members // 2 else 0.0
