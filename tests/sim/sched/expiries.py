"""Checks in true time that no call gets its first slot after its `expires`, wherever the call has waited."""

from tests.sim.sched.oracle import require
from tiflow.sched.actions.recovery.outages import AGREEMENT_MS
from tiflow.sched.state.calls import Kind


class Expiries:
    def __init__(self, world, timing):
        self.world, self.timing = world, timing
        self._due_ms = {}  #: by uid

    def begin_term(self):
        self._due_ms = {uid: due_ms + AGREEMENT_MS for uid, due_ms in self._due_ms.items()}

    def observe(self, applied):
        for uid, old, call in applied.changes.get("calls", ()):
            if old is not None or call is None or call.kind not in (Kind.CALL, Kind.WORKFLOW):
                continue
            request = call.request
            counts_from_now = request.id and not (request.delay_ms or request.schedule)
            if counts_from_now and request.overrides is not None and request.overrides.values.expires_ms:
                self._due_ms.setdefault(uid, self.timing.entry_at_ms + request.overrides.values.expires_ms)

    def check_slot(self, attempt):
        """The time that the lease has spent in the network does not count. `timing` covers the masters' clocks."""
        due_ms = self._due_ms.pop(attempt.uid, None)
        call = attempt.dispatch.call
        if due_ms is None or call.retry_token or call.cleanup_from or self.timing.wrong_clocks:
            return
        self.world.counts["slots before an expiry"] += 1
        late_ms = self.world.now_ms - attempt.transit_ms - due_ms
        require(late_ms <= 2, attempt, f"begins {late_ms} ms after it has expired")
