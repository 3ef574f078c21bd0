"""Compares the timers in the log with the true time. With at most one wrong clock, no deadline or backoff may end
early, and `deadline` and `expires` must count every outage. `cleanups` checks the grace periods."""

from tests.sim.sched.oracle import require
from tiflow.sched.actions.recovery.outages import AGREEMENT_MS

FIELDS = ("deadline_at_ms", "expires_at_ms", "retry_at_ms")


class Timing:
    def __init__(self, world):
        self.world = world
        self.wrong_clocks = set()  #: the masters whose clocks were ever set
        self.entry_at_ms = 0  #: the true time at which the newest entry was made
        self._due_ms = {}  #: by the uid of a call and a field, the true time at which the timer must end
        self._terms = 0
        self._has_lost_time = False

    def begin_term(self, *, is_second_dispute):
        self._terms += 1
        self._has_lost_time |= is_second_dispute  # the state remembers only one disputed outage

    def observe(self, state, applied):
        to_true_ms = self.entry_at_ms - state.clock.now_ms
        for uid, old, call in applied.changes.get("calls", ()):
            for field in FIELDS:
                old_ms, new_ms = getattr(old, field, 0), getattr(call, field, 0)
                if not new_ms or (call.cleanup_from and field == "deadline_at_ms"):
                    self._due_ms.pop((uid, field), None)
                elif new_ms > old_ms or (new_ms < old_ms and _has_begun_again(old, call)):
                    self._due_ms[uid, field] = new_ms + to_true_ms
        if len(self.wrong_clocks) > 1:
            return
        may_be_late = self._has_lost_time or state.cluster_row.disputed_outage is not None
        for (uid, field), due_ms in self._due_ms.items():
            call = state.calls[uid]
            if call.request.delay_ms:  # a delay follows the leader's wall clock
                continue
            late_ms = getattr(call, field) + to_true_ms - due_ms
            require(late_ms >= -self._terms, f"{field} of call {uid}", f"ends {-late_ms} ms early")
            if field != "retry_at_ms" and not may_be_late:
                require(late_ms <= self._terms * AGREEMENT_MS, f"{field} of call {uid}", f"ends {late_ms} ms late")


def _has_begun_again(old, call):
    return (old.attempt, old.notes) != (call.attempt, call.notes)
