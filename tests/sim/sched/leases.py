"""How the leader waits for silent executors, with the real table of leases and the real actions."""

from functools import partial
from math import ceil

from tiflow.master.executors.lease_deadlines import Leases
from tiflow.sched.actions import executors
from tiflow.sched.actions.recovery import long_leases

LEASE_MS = 1_000  #: an executor without a session kills the processes without long leases after this time
KILL_S = 0.1  #: replaces the real constant, so that the leader waits for EXPIRY_MS
EXPIRY_MS = LEASE_MS + 200


class Silences:
    """The leases of executors during one term. An open session stands for a steady stream of heartbeats."""

    def __init__(self, world, masters):
        self.world, self.masters = world, masters
        self._table = Leases(LEASE_MS / 1_000)
        self._table.begin_term(masters.state, self._now_s)
        self._proposed = set()
        world.after(EXPIRY_MS, self._check)

    @property
    def _now_s(self):
        return self.world.now_ms / 1_000

    def expect(self, uid):
        """Expire an executor unless it connects in time."""
        self.renew(uid)
        self.world.after(EXPIRY_MS, self._check)

    def renew(self, uid):
        executor = self.masters.state.executors[uid]
        return executor.is_alive and self._table.grant(uid, executor.incarnation, self._now_s)

    def _check(self):
        if self.masters.silences is not self:
            return
        for uid in self.masters.sessions:
            self.renew(uid)
        for uid, incarnation in self._table.expired(self._now_s + 1e-6):
            if (uid, incarnation) not in self._proposed:
                self._proposed.add((uid, incarnation))
                silence = {
                    "uid": uid,
                    "incarnation": incarnation,
                    "silent_ms": self._table.silent_ms(uid, self._now_s),
                }
                self.masters.propose(partial(_end_expired, **silence), partial(self._continue, **silence))

    def _continue(self, reply, uid, incarnation, silent_ms):
        self._proposed.remove((uid, incarnation))
        if reply.value is None:
            self._table.forget(uid, incarnation)
        elif reply.value <= silent_ms:
            self._check()
        elif self.masters.state.executors[uid].incarnation == incarnation:
            self.world.note("postponed expiries", uid)
            self._table.postpone(uid, incarnation, reply.value)
            left_ms = ceil((self._table.end_s(uid, reply.value) - self._now_s) * 1_000)
            self.world.after(max(0, left_ms), self._check)


def _end_expired(state, uid, incarnation, silent_ms):
    next_ms = long_leases.end_expired(state, uid, incarnation, silent_ms)
    if next_ms is None:
        executors.expire(state, uid, incarnation)
    return next_ms
