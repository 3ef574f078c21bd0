"""Finds out how the running time of a function has changed within a span."""

from collections.abc import Sequence

from tiflow.master.monitoring.durations import Durations, add_durations, bucket_at, percentile
from tiflow.master.monitoring.function_stats import Period
from tiflow.spec.model import Millis
from tiflow.views.apps import Last, Trend

RUNS_MIN, RUNS_WANTED = 3, 30  #: on each side of a comparison
START_PARTS = 7  #: the start of a week is a whole day, so that it does not depend on the time of day


def trend_of(periods: Sequence[Period], last: Last) -> Trend | None:
    """Compare the newest running times with the oldest. Return None if there are too few times."""
    periods = [period for period in periods if period.runs_ms]
    half = len(periods) // 2
    before = _first_runs(periods[:half], len(periods) // START_PARTS)
    after = _first_runs(periods[half:][::-1], 1)
    if min(sum(before), sum(after)) < RUNS_MIN:
        return None

    before_ms, after_ms = _median_ms(before), _median_ms(after)
    if abs(bucket_at(after, 0.5) - bucket_at(before, 0.5)) <= 1:  # the times may differ by a single millisecond
        return Trend(last, before_ms, before_ms)
    return Trend(last, before_ms, after_ms)


def _first_runs(periods: Sequence[Period], periods_min: int) -> Durations:
    """Combine the running times of the first periods, until there are at least `periods_min` periods and enough runs
    for a reliable median."""
    runs: Durations = []
    for count, period in enumerate(periods, 1):
        add_durations(runs, period.runs_ms)
        if count >= periods_min and sum(runs) >= RUNS_WANTED:
            break
    return runs


def _median_ms(runs: Durations) -> Millis:
    return percentile(runs, 0.5) or 0
