"""The wall clock, passed as an argument so that tests can replace it. Measure durations with a monotonic clock."""

import time
from typing import Protocol

OFFSET_MS_MAX = 500  #: a larger difference between two clocks is reported


class Clock(Protocol):
    def now_ms(self) -> int:
        """Return the milliseconds since the Unix epoch."""


class SystemClock:
    def now_ms(self) -> int:
        return time.time_ns() // 1_000_000


def proven_offset_ms(least_ms: float, most_ms: float) -> int:
    """Return the value nearest to 0 between the bounds of a measured clock difference. The bounds are a round trip
    apart, so a slow answer never looks like a wrong clock."""
    return round(min(max(0, least_ms), most_ms))


def show_offset(offset_ms: int) -> str:
    """Return, for example, "3.2 s ahead of"."""
    return f"{abs(offset_ms) / 1_000:.1f} s {'ahead of' if offset_ms > 0 else 'behind'}"
