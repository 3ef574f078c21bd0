"""The wall clock, passed as an argument so that tests can replace it. Measure durations with a monotonic clock."""

import time
from typing import Protocol


class TimeSource(Protocol):
    def now_ms(self) -> int:
        """Return the milliseconds since the Unix epoch."""


class SystemClock:
    def now_ms(self) -> int:
        return time.time_ns() // 1_000_000


def proven_offset_ms(least_ms: float, most_ms: float) -> int:
    """Return the value closest to 0 between the bounds of a measured clock offset.

    The bounds are one round trip apart, so a slow reply never looks like a wrong clock.
    """
    return round(min(max(0, least_ms), most_ms))
