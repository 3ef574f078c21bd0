"""Finds out whether a function has become slower, and which deploy came at that time."""

from collections.abc import Callable, Sequence
from itertools import accumulate
from math import sqrt

from tiflow.master.monitoring.durations import Durations, add_durations, bucket_at, percentile
from tiflow.master.monitoring.function_stats import SCALES, Period
from tiflow.sched.state.cluster import Deploy
from tiflow.spec.model import Millis
from tiflow.views.apps import Last, Trend

RUNS_MIN, RUNS_WANTED = 3, 30  #: on each side of a comparison
START_PARTS = 7  #: the start of a week is a whole day, so that it does not depend on the time of day
SLOWER_FACTOR, SLOWER_MS = 1.5, 10  #: a smaller increase is not worth a user's attention
PERIODS_WANTED = 7  #: fewer periods may hide a change inside one of them
_RECENT: tuple[Last, ...] = ("week", "day", "hour")


def recent_trend(periods_in: Callable[[Last], Sequence[Period]], deploys: Sequence[Deploy]) -> Trend | None:
    """Return the trend of the last week. If the week has few periods, look for a slowdown in the finer spans."""
    trend = None
    for last in _RECENT:
        periods = periods_in(last)
        finer = trend_of(periods, last, deploys)
        if trend is None or (finer and finer.slower_since_ms):
            trend = finer
        if not 0 < len(periods) < PERIODS_WANTED:
            break
    return trend


def trend_of(periods: Sequence[Period], last: Last, deploys: Sequence[Deploy]) -> Trend | None:
    """Compare the newest running times with the oldest. `deploys` begins with the newest deploy.

    Return None if there are too few times.
    """
    periods = [period for period in periods if period.runs_ms]
    half = len(periods) // 2
    before = _first_runs(periods[:half], len(periods) // START_PARTS)
    after = _first_runs(periods[half:][::-1], 1)
    if min(sum(before), sum(after)) < RUNS_MIN:
        return None

    before_ms, after_ms = _time_ms(before, 0.5), _time_ms(after, 0.5)
    if abs(bucket_at(after, 0.5) - bucket_at(before, 0.5)) <= 1:  # the times may differ by a single millisecond
        return Trend(last, before_ms, before_ms)
    # If running times vary widely, the median of a few calls also varies. So it must leave the usual range.
    noticeable_ms = max(before_ms * SLOWER_FACTOR, before_ms + SLOWER_MS, _time_ms(before, 0.8))
    if after_ms < noticeable_ms:
        return Trend(last, before_ms, after_ms)

    # The change lies where the fast periods before it outnumber the slow periods before it by the most.
    between_ms = sqrt(max(1, before_ms) * after_ms)
    leads = list(accumulate(1 if _time_ms(one.runs_ms, 0.5) < between_ms else -1 for one in periods[:-1]))
    position = leads.index(max(leads))
    fast, slow = periods[position : position + 2]
    period_ms = SCALES[last].period_ms
    updates = [one for one in reversed(deploys) if one.previous]  # no call is older than the first deploy
    suspects = [one for one in updates if fast.from_ms <= one.at_ms < slow.from_ms + period_ms]
    if _time_ms(fast.runs_ms, 0.95) < between_ms:
        # The whole period was fast, which clears its deploys, unless nothing but its last deploy is left.
        suspects = [one for one in suspects if one.at_ms >= fast.from_ms + period_ms] or suspects[-1:]
    since_ms = slow.from_ms
    if suspects:
        since_ms = max(since_ms, suspects[0].at_ms)
    versions = tuple(dict.fromkeys(one.version for one in suspects))
    return Trend(last, before_ms, after_ms, since_ms, versions)


def _first_runs(periods: Sequence[Period], periods_min: int) -> Durations:
    """Return the running times of as many of the first periods as a median needs."""
    runs: Durations = []
    for count, period in enumerate(periods, 1):
        add_durations(runs, period.runs_ms)
        if count >= periods_min and sum(runs) >= RUNS_WANTED:
            break
    return runs


def _time_ms(runs: Durations, share: float) -> Millis:
    return percentile(runs, share) or 0
