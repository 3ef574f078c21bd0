"""The lag of a source: the age of its oldest change that the target does not have.

The lag is measured by polling the source's position, so it needs neither synchronized clocks nor writes to the
source.
"""

import threading
from collections import deque

from tiflow_replicate.binlog.position import Position

SAMPLES_MAX = 10_000


class Lag:
    """Times are seconds of a monotonic clock. All methods may be called in any thread."""

    def __init__(self) -> None:
        self.position: Position | None = None  #: changes are applied up to here
        self._lock = threading.Lock()
        #: source positions that are not yet applied, each with the last time when the source was at an earlier
        #: position
        self._samples: deque[tuple[float | None, Position]] = deque()
        self._seen_s: float | None = None
        self._written_s: float | None = None

    def see_source(self, position: Position, now_s: float) -> None:
        with self._lock:
            if not self._samples or self._samples[-1][1] != position:
                self._samples.append((self._seen_s, position))
            if len(self._samples) > SAMPLES_MAX:
                old = list(self._samples)
                self._samples = deque((a[0], b[1]) for a, b in zip(old[::2], old[1::2] + old[-1:], strict=False))
            self._seen_s = now_s

    def see_applied(self, position: Position) -> None:
        with self._lock:
            if self.position is not None and not position.covers(self.position):  # the target has lost transactions
                self._samples.appendleft((None, self.position))
            self.position = position

    def see_written(self, time_s: float) -> None:
        """Note when the oldest transaction that is not applied was written. Used before the first sample."""
        self._written_s = time_s

    def seconds(self, now_s: float) -> float | None:
        """Return the lag, or None if it is not known yet. The lag grows while the source is not responding."""
        with self._lock:
            if self.position is None:
                return None
            while self._samples and self.position.covers(self._samples[0][1]):
                self._samples.popleft()
            since_s = self._samples[0][0] if self._samples else self._seen_s
        since_s = self._written_s if since_s is None else since_s
        return None if since_s is None else max(0.0, now_s - since_s)
