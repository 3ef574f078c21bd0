"""The recent ends of attempts, by time and by executor, and the recent calls of each function of an app.

Every master counts attempts by the times in the log, so these numbers survive a change of the leader. Only the leader
knows waiting times and counts calls, so these numbers begin again with each leader.
"""

from bisect import bisect_left
from collections import Counter
from collections.abc import Callable
from itertools import accumulate

from tiflow.views.apps import CallStats
from tiflow.views.overview import Throughput

PERIOD_MS = 10_000
SHOWN, KEPT = 90, 360  #: periods: 15 minutes, and an hour
TIME_BITS = 4  #: significant bits of a duration: it is rounded down by at most an eighth
CALLS_MAX = 20_000  #: `CallActivity` records in all periods; beyond that, the oldest periods lose their records


class Durations(dict[int, int]):
    """How often each rounded number of milliseconds has occurred."""

    __slots__ = ()

    def add(self, ms: int, count: int) -> None:
        if ms >= 1 << TIME_BITS:
            cut = ms.bit_length() - TIME_BITS
            ms = ms >> cut << cut
        self[ms] = self.get(ms, 0) + count


def percentiles(parts: list[Durations], *shares: float) -> list[int | None]:
    """Return the duration for each share from 0 to 1, or None if nothing was measured."""
    counts: Counter[int] = Counter()
    for part in parts:
        counts.update(part)
    ordered = sorted(counts)
    ranks = list(accumulate(counts[ms] for ms in ordered))
    if not ranks:
        return [None] * len(shares)
    return [max(0, ordered[bisect_left(ranks, share * ranks[-1])]) for share in shares]


class CallActivity:
    """What happened to the calls of one function in one period."""

    __slots__ = ("failed", "queued", "runs_ms", "succeeded", "waits_ms")

    def __init__(self) -> None:
        self.succeeded = self.failed = self.queued = 0
        self.waits_ms = Durations()
        self.runs_ms = Durations()


class _Period:
    def __init__(self) -> None:
        self.succeeded = self.failed = 0
        self.failed_on: Counter[str] = Counter()
        self.waits_ms = Durations()
        self.calls: dict[str, CallActivity] = {}  #: by the key of the function
        self.has_queues = False  #: whether `CallActivity.queued` was sampled


class Activity:
    """`catch_up` is called before each question, because `WorkMetrics` passes its numbers on in batches."""

    def __init__(self, catch_up: Callable[[], None] = lambda: None) -> None:
        self._catch_up = catch_up
        self._periods: dict[int, _Period] = {}  #: by number
        self._known_from = 0  #: the first period after the last gap in the log that this master has applied
        self._failed_on: Counter[str] = Counter()
        self._has_gap = False
        self._calls_since_ms: int | None = None  #: from when all calls are counted; None: this master does not lead
        self._calls_kept = 0

    def note_snapshot(self) -> None:
        """Note that a snapshot was installed, so the entries before the next entry are unknown."""
        self._has_gap = True
        self.stop_calls()

    def start_calls(self, wall_ms: int) -> None:
        """Note that this master leads, and counts all calls."""
        if self._calls_since_ms is None:
            self._calls_since_ms = wall_ms

    def stop_calls(self) -> None:
        """Note that this master no longer sees all calls."""
        if self._calls_since_ms is not None:
            self._calls_since_ms = None
            for period in self._periods.values():
                self._forget_calls(period)

    def count_successes(self, wall_ms: int, tasks: int) -> None:
        self._period(wall_ms).succeeded += tasks

    def count_failures(self, wall_ms: int, executor_uid: str, tasks: int) -> None:
        period = self._period(wall_ms)
        period.failed += tasks
        period.failed_on[executor_uid] += tasks
        self._failed_on[executor_uid] += tasks

    def count_wait(self, wall_ms: int, wait_ms: int, tasks: int) -> None:
        self._period(wall_ms).waits_ms.add(wait_ms, tasks)

    def calls(self, function: str, wall_ms: int) -> CallActivity:
        """Return the record in which the calls of a function are counted now."""
        period = self._period(wall_ms)
        calls = period.calls.get(function)
        if calls is None:
            if self._calls_kept >= CALLS_MAX:
                oldest = min(number for number, one in self._periods.items() if one.calls)
                self._forget_calls(self._periods[oldest])
                self._calls_since_ms = (oldest + 1) * PERIOD_MS
            calls = period.calls[function] = CallActivity()
            self._calls_kept += 1
        return calls

    def note_queues(self, queues: Counter[str], wall_ms: int) -> None:
        """Record a sample of the number of waiting calls, by function."""
        self.start_calls(wall_ms)
        self._period(wall_ms).has_queues = True
        for function, queued in queues.items():
            calls = self.calls(function, wall_ms)
            calls.queued = max(calls.queued, queued)

    def call_stats(self, function: str, from_ms: int, to_ms: int) -> CallStats | None:
        """Sum the calls from the start of a period until `to_ms`. Return None if no part of that time is known."""
        self._catch_up()
        if self._calls_since_ms is None or self._calls_since_ms > to_ms:
            return None
        from_ms = max(from_ms, self._calls_since_ms)
        numbers = range(from_ms // PERIOD_MS, to_ms // PERIOD_MS + 1)
        periods = list(filter(None, map(self._periods.get, numbers)))
        parts = [period.calls[function] for period in periods if function in period.calls]
        succeeded = sum(part.succeeded for part in parts)
        failed = sum(part.failed for part in parts)
        queued_max = None
        if any(period.has_queues for period in periods):
            queued_max = max((part.queued for part in parts), default=0)
        per_s = 1_000 * (succeeded + failed) / max(1_000, to_ms + 1 - from_ms)
        wait_p50, wait_p95 = percentiles([part.waits_ms for part in parts], 0.5, 0.95)
        run_p50, run_p95 = percentiles([part.runs_ms for part in parts], 0.5, 0.95)
        return CallStats(from_ms, per_s, succeeded, failed, queued_max, wait_p50, wait_p95, run_p50, run_p95)

    def failures(self, wall_ms: int) -> Counter[str]:
        """Return the failed attempts of the last hour, by the uid of their executor."""
        self._catch_up()
        self._forget(wall_ms // PERIOD_MS)
        return self._failed_on

    def throughput(self, wall_ms: int) -> Throughput:
        """The last period is still in progress."""
        self._catch_up()
        self._period(wall_ms)
        numbers, idle = range(wall_ms // PERIOD_MS + 1 - SHOWN, wall_ms // PERIOD_MS + 1), _Period()
        periods = [self._periods.get(number, idle) if number >= self._known_from else None for number in numbers]
        (wait_p95_ms,) = percentiles([period.waits_ms for period in periods if period], 0.95)
        return Throughput(
            numbers.start * PERIOD_MS,
            PERIOD_MS,
            tuple(one.succeeded if one else None for one in periods),
            tuple(one.failed if one else None for one in periods),
            wait_p95_ms,
        )

    def _period(self, wall_ms: int) -> _Period:
        number = wall_ms // PERIOD_MS
        if self._has_gap:
            self._known_from, self._has_gap = number, False
        period = self._periods.get(number)
        if period is None:
            self._forget(number)
            period = self._periods[number] = _Period()
        return period

    def _forget_calls(self, period: _Period) -> None:
        self._calls_kept -= len(period.calls)
        period.calls.clear()
        period.has_queues = False

    def _forget(self, now: int) -> None:
        for number in [number for number in self._periods if abs(now - number) >= KEPT]:  # clocks may also go back
            self._forget_calls(self._periods[number])
            for uid, tasks in self._periods.pop(number).failed_on.items():
                self._failed_on[uid] -= tasks
                if not self._failed_on[uid]:
                    del self._failed_on[uid]
