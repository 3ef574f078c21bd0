"""Histograms of durations that are small enough to store, and that can be added up."""

from bisect import bisect_left
from itertools import accumulate
from operator import add
from typing import TypeAlias

from tiflow.spec.model import Millis

TIME_BITS = 4  #: significant bits of a duration: a bucket is at most an eighth as wide as its durations
_PER_DOUBLING = 1 << (TIME_BITS - 1)  #: buckets from one power of two to the next

#: The number of measurements in each bucket, up to the last bucket that is used. Buckets are one millisecond wide at
#: first, and then grow with the duration, as in HdrHistogram. An hour is in bucket 157.
Durations: TypeAlias = list[int]


def add_duration(durations: Durations, ms: Millis, count: int) -> None:
    ms = max(0, ms)  # the clock may have been set back
    cut = max(0, ms.bit_length() - TIME_BITS)
    bucket = cut * _PER_DOUBLING + (ms >> cut)
    durations += [0] * (bucket + 1 - len(durations))
    durations[bucket] += count


def add_durations(durations: Durations, more: Durations) -> None:
    durations += [0] * (len(more) - len(durations))
    durations[: len(more)] = map(add, durations, more)


def percentile(durations: Durations, share: float) -> Millis | None:
    """Return the duration that this share of the measurements does not exceed, or None if nothing was measured.

    The result is the middle of a bucket with two significant digits, because more digits would feign precision.
    """
    if not any(durations):
        return None
    bucket = bucket_at(durations, share)
    cut = max(0, bucket // _PER_DOUBLING - 1)
    start_ms = (bucket - cut * _PER_DOUBLING) << cut
    middle_ms = start_ms + (1 << cut) // 2
    return round(middle_ms, 2 - len(str(middle_ms)))


def bucket_at(durations: Durations, share: float) -> int:
    """Return the bucket of a percentile. There must be measurements."""
    ranks = list(accumulate(durations))
    return bisect_left(ranks, share * ranks[-1])
