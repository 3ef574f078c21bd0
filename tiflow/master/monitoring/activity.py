"""The recent ends of attempts, by time and by executor.

Every master counts them by the times in the log, so the numbers survive a change of the leader.
"""

from collections import Counter
from itertools import accumulate

from tiflow.sched.state.draft import Draft
from tiflow.views.overview import Throughput

PERIOD_MS = 10_000
SHOWN, KEPT = 90, 360  #: periods: 15 minutes, and an hour
WAIT_BITS = 4  #: significant bits of a waiting time: it is rounded down by at most an eighth


class _Period:
    def __init__(self) -> None:
        self.succeeded = self.failed = 0
        self.failed_on: Counter[str] = Counter()
        self.waits_ms: Counter[int] = Counter()


class Activity:
    def __init__(self) -> None:
        self._periods: dict[int, _Period] = {}  #: by number
        self._known_from = 0  #: the first period after the last gap in the log that this master has applied
        self._revision = 0
        self._failed_on: Counter[str] = Counter()
        self._has_gap = False

    def note_snapshot(self) -> None:
        """The commands before the next one are unknown."""
        self._has_gap = True

    def count(self, draft: Draft) -> None:
        """Count the attempts that a command ends. This is a part of `apply`."""
        if draft.state.revision <= self._revision:  # the repair of a state repeats commands
            return
        self._revision = draft.state.revision
        period = self._period(draft.state.wall_ms)
        for step in draft.attempt_events:
            if step.details[0] == "succeeded":
                period.succeeded += step.stop - step.start
            elif step.details[0] == "failed":
                period.failed += (tasks := step.stop - step.start)
                period.failed_on[step.details[3]] += tasks
                self._failed_on[step.details[3]] += tasks

    def count_wait(self, wall_ms: int, wait_ms: int, tasks: int) -> None:
        cut = max(0, wait_ms.bit_length() - WAIT_BITS)
        self._period(wall_ms).waits_ms[max(0, wait_ms) >> cut << cut] += tasks

    def failures(self, wall_ms: int) -> Counter[str]:
        """Return the failed attempts of the last hour, by the uid of their executor."""
        self._forget(wall_ms // PERIOD_MS)
        return self._failed_on

    def throughput(self, wall_ms: int) -> Throughput:
        """The last period is still going on."""
        self._period(wall_ms)
        numbers, idle = range(wall_ms // PERIOD_MS + 1 - SHOWN, wall_ms // PERIOD_MS + 1), _Period()
        periods = [self._periods.get(number, idle) if number >= self._known_from else None for number in numbers]
        waits: Counter[int] = Counter()
        for period in filter(None, periods):
            waits.update(period.waits_ms)
        ordered, rank = sorted(waits), 0.95 * waits.total()
        ranks = zip(ordered, accumulate(waits[one] for one in ordered), strict=True)
        return Throughput(
            numbers.start * PERIOD_MS,
            PERIOD_MS,
            tuple(one.succeeded if one else None for one in periods),
            tuple(one.failed if one else None for one in periods),
            next((wait_ms for wait_ms, upto in ranks if upto >= rank), None),
        )

    def _period(self, wall_ms: int) -> _Period:
        number = wall_ms // PERIOD_MS
        if self._has_gap:
            self._known_from, self._has_gap = number, False
        if (period := self._periods.get(number)) is None:
            self._forget(number)
            period = self._periods[number] = _Period()
        return period

    def _forget(self, now: int) -> None:
        for number in [number for number in self._periods if abs(now - number) >= KEPT]:  # clocks may also go back
            for uid, tasks in self._periods.pop(number).failed_on.items():
                self._failed_on[uid] -= tasks
                if not self._failed_on[uid]:
                    del self._failed_on[uid]
