"""The recent ends of attempts, by time and by executor.

Every master counts attempts by the times in the log, so these numbers survive a change of the leader. Only the leader
measures the waiting times of all tasks, so these begin again with each leader.
"""

from collections import Counter
from collections.abc import Callable

from tiflow.master.monitoring.durations import Durations, add_duration, add_durations, percentile
from tiflow.views.overview import Throughput

PERIOD_MS = 10_000
SHOWN, KEPT = 90, 360  #: periods: 15 minutes, and an hour


class _Period:
    def __init__(self) -> None:
        self.succeeded = self.failed = 0
        self.failed_on: Counter[str] = Counter()
        self.waits_ms: Durations = []


class Activity:
    """Counts the recently ended attempts. Before each read, `catch_up` fetches the counts from `WorkMetrics`."""

    def __init__(self, catch_up: Callable[[], None] = lambda: None) -> None:
        self._catch_up = catch_up
        self._periods: dict[int, _Period] = {}  #: by number
        self._known_from = 0  #: the first period after the last gap in the log that this master has applied
        self._failed_on: Counter[str] = Counter()
        self._has_gap = False

    def note_snapshot(self) -> None:
        """Note that a snapshot was installed, so the entries before the next entry are unknown."""
        self._has_gap = True

    def count_successes(self, wall_ms: int, tasks: int) -> None:
        self._period(wall_ms).succeeded += tasks

    def count_failures(self, wall_ms: int, executor_uid: str, tasks: int) -> None:
        period = self._period(wall_ms)
        period.failed += tasks
        period.failed_on[executor_uid] += tasks
        self._failed_on[executor_uid] += tasks

    def count_wait(self, wall_ms: int, wait_ms: int, tasks: int) -> None:
        add_duration(self._period(wall_ms).waits_ms, wait_ms, tasks)

    def failures(self, wall_ms: int) -> Counter[str]:
        """Return the failed attempts of the last hour, by the uid of their executor."""
        self._catch_up()
        self._forget(wall_ms // PERIOD_MS)
        return self._failed_on

    def throughput(self, wall_ms: int) -> Throughput:
        """Return how many tasks succeeded and failed in each recent period. The last period is in progress."""
        self._catch_up()
        self._period(wall_ms)
        numbers, idle = range(wall_ms // PERIOD_MS + 1 - SHOWN, wall_ms // PERIOD_MS + 1), _Period()
        periods = [self._periods.get(number, idle) if number >= self._known_from else None for number in numbers]
        waits_ms: Durations = []
        for period in filter(None, periods):
            add_durations(waits_ms, period.waits_ms)
        return Throughput(
            numbers.start * PERIOD_MS,
            PERIOD_MS,
            tuple(one.succeeded if one else None for one in periods),
            tuple(one.failed if one else None for one in periods),
            percentile(waits_ms, 0.95),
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

    def _forget(self, now: int) -> None:
        for number in [number for number in self._periods if abs(now - number) >= KEPT]:  # clocks may also go back
            for uid, tasks in self._periods.pop(number).failed_on.items():
                self._failed_on[uid] -= tasks
                if not self._failed_on[uid]:
                    del self._failed_on[uid]
