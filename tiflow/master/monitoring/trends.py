"""Finds out whether a function has become slower, and which deploy came at that time."""

from collections.abc import Sequence
from itertools import accumulate
from math import sqrt

from tiflow.master.monitoring.durations import Durations, add_durations, percentile
from tiflow.master.monitoring.stats import Period
from tiflow.sched.state.cluster import Deploy
from tiflow.spec.model import Millis
from tiflow.views.apps import Trend

RUNS_MIN, RUNS_WANTED = 3, 30  #: on each side of a comparison
START_PARTS = 7  #: the start of a week is a whole day, so that it does not depend on the time of day
SLOWER_FACTOR, SLOWER_MS = 1.5, 10  #: a smaller increase is not worth a user's attention


def trend_of(periods: Sequence[Period], period_ms: Millis, deploys: Sequence[Deploy]) -> Trend | None:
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
    # If running times vary widely, the median of a few calls also varies. So it must leave the usual range.
    noticeable_ms = max(before_ms * SLOWER_FACTOR, before_ms + SLOWER_MS, _time_ms(before, 0.8))
    if after_ms < noticeable_ms:
        return Trend(before_ms, after_ms)

    # The change lies where the fast periods before it outnumber the slow periods before it by the most.
    between_ms = sqrt(max(1, before_ms) * after_ms)
    leads = list(accumulate(1 if _time_ms(one.runs_ms, 0.5) < between_ms else -1 for one in periods[:-1]))
    position = leads.index(max(leads))
    fast, slow = periods[position : position + 2]
    versions = [one.version for one in reversed(deploys) if fast.from_ms <= one.at_ms < slow.from_ms + period_ms]
    return Trend(before_ms, after_ms, slow.from_ms, tuple(dict.fromkeys(versions)))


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
