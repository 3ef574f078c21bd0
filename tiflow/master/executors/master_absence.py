"""Notices when the masters could not renew leases, so that no executor is blamed for a lease that ended then.

A new leader has been absent by definition. A leader has also been absent if its process has stalled, or if it could
not reach a majority. The result only decides what is reported and counted, and never when a lease ends.
"""

from math import inf

from tiflow.sched.state.state import State

ABSENT_S = 2.0  #: a working leader calls `note_progress` at least every second
BACKLOG_S = 1.0  #: heartbeats that arrive this soon after an absence may have been sent during that absence


class Absence:
    """Tracks when the masters could not renew leases. All times are seconds of the leader's monotonic clock."""

    def __init__(self) -> None:
        self.round_began_s = inf  #: when the present majority round began; infinite between two rounds
        self._progress_s = -inf
        self._ended_s = -inf
        self._unheard: set[int] = set()  #: the incarnations that have sent no heartbeat since the last absence

    def note_progress(self, state: State, now_s: float) -> None:
        if now_s - min(self._progress_s, self.round_began_s) > ABSENT_S:
            self._unheard = {state.executors[uid].incarnation for uid in state.index.executors.values()}
            self._ended_s = now_s
        self._progress_s = now_s

    def note_heartbeat(self, incarnation: int, now_s: float) -> None:
        if now_s - self._ended_s > BACKLOG_S:
            self._unheard.discard(incarnation)

    def excuses(self, state: State, incarnation: int, now_s: float) -> bool:
        """Whether an executor is not to blame for losing its lease, because the masters could not renew leases."""
        self.note_progress(state, now_s)  # after a stall, this call may be the first code that runs
        return incarnation in self._unheard
