"""Histograms of durations that are small enough to store, and that can be added up."""

from bisect import bisect_left
from itertools import accumulate
from typing import TypeAlias

from tiflow.spec.model import Millis

TIME_BITS = 4  #: significant bits of a duration: it is rounded down by at most an eighth

#: how often each rounded duration has occurred
Durations: TypeAlias = dict[Millis, int]


def add_duration(durations: Durations, ms: Millis, count: int) -> None:
    ms = max(0, ms)  # the clock may have been set back
    cut = max(0, ms.bit_length() - TIME_BITS)
    ms = ms >> cut << cut
    durations[ms] = durations.get(ms, 0) + count


def add_durations(durations: Durations, more: Durations) -> None:
    for ms, count in more.items():
        durations[ms] = durations.get(ms, 0) + count


def percentile(durations: Durations, share: float) -> Millis | None:
    """Return the duration that this share of the measurements does not exceed, or None if nothing was measured."""
    if not durations:
        return None
    ordered = sorted(durations)
    ranks = list(accumulate(map(durations.__getitem__, ordered)))
    return ordered[bisect_left(ranks, share * ranks[-1])]
