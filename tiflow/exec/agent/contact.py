"""Tracks when the executor has last missed the leader, because an outage does not count against `heartbeat`.

A task may be waiting for the masters in any thread, coroutine or child process, and cannot report meanwhile.
"""

import math

LATE_S = 0.5  #: a grant that is overdue by this time indicates an outage


class Contact:
    def __init__(self) -> None:
        self._due_at = math.inf
        self._missed_at = -math.inf

    def note_grant(self, now: float, interval_s: float) -> None:
        """Note that the leader has answered, and should answer again after `interval_s`."""
        self._missed_at = self.missed_at(now)
        self._due_at = now + interval_s + LATE_S

    def is_missing(self, now: float) -> bool:
        return now > self._due_at

    def missed_at(self, now: float) -> float:
        """Return the last time at which the leader could not be reached, which is `now` during an outage."""
        return now if self.is_missing(now) else self._missed_at
