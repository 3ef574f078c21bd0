"""Computes how many more attempts a limit allows. The planner and the handler that checks its plan share these rules.

An attempt counts against a rate from the moment it is placed. It keeps counting until one full window after its
executor has reported the start, or after the attempt has ended without such a report. The real start lies between the
grant and the report. So neither the grants nor the real starts exceed the rate in any window, however long an
executor needs to start the attempt.
"""

from bisect import bisect_left
from collections.abc import Iterable

from tiflow.sched.state.model import Bucket
from tiflow.sched.state.room import UNLIMITED
from tiflow.sched.state.tables import Tables
from tiflow.spec.model import Millis


class Grants:
    """Counts what a plan takes from limits, in addition to what the state holds. `now_ms` is log time."""

    def __init__(self, state: Tables, now_ms: Millis) -> None:
        self._state = state
        self._steady_ms = now_ms - state.skipped_ms
        self.taken: dict[Bucket, int] = {}

    def room(self, bucket: Bucket) -> int:
        """Return how many more attempts may be placed."""
        limit = self._state.limits.get(bucket[0])
        if limit is None:
            return UNLIMITED
        if limit.paused:
            return 0
        room = UNLIMITED
        if limit.concurrency:
            room = limit.concurrency - self.held(bucket)
        if limit.rate is not None:
            room = min(room, limit.rate.count - self.in_window(bucket, limit.rate.window_ms))
        return max(0, room)

    def room_in_all(self, buckets: Iterable[Bucket]) -> int:
        return min(map(self.room, buckets), default=UNLIMITED)

    def take(self, buckets: Iterable[Bucket], count: int) -> None:
        for bucket in buckets:
            self.taken[bucket] = self.taken.get(bucket, 0) + count

    def held(self, bucket: Bucket) -> int:
        """Return the number that counts for the concurrency."""
        usage = self._state.limit_index.usage_of(bucket[0])
        return usage.held.get(bucket[1], 0) + self.taken.get(bucket, 0)

    def in_window(self, bucket: Bucket, window_ms: Millis) -> int:
        """Return the number that counts for the rate."""
        times = self._times(bucket)
        return self._unstarted(bucket) + len(times) - bisect_left(times, self._steady_ms - window_ms)

    def next_start_ms(self, bucket: Bucket) -> Millis | None:
        """Return the log time at which a used-up rate allows another start. None: the rate is not used up, or the
        time depends on an attempt that has not started yet."""
        limit = self._state.limits.get(bucket[0])
        if limit is None or limit.rate is None:
            return None
        count, window_ms = limit.rate.count, limit.rate.window_ms
        places = count - self._unstarted(bucket)
        if places <= 0 or self.in_window(bucket, window_ms) < count:
            return None
        return self._times(bucket)[-places] + window_ms + 1 + self._state.skipped_ms

    def _unstarted(self, bucket: Bucket) -> int:
        usage = self._state.limit_index.usage_of(bucket[0])
        return usage.unstarted.get(bucket[1], 0) + self.taken.get(bucket, 0)

    def _times(self, bucket: Bucket) -> tuple[Millis, ...]:
        starts = self._state.starts.get(bucket)
        return starts.times_ms if starts is not None else ()
