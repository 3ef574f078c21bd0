"""The leader's timer for a hold, which gives executors long leases so that tasks survive a stop of all masters.

The state stores the remaining time instead of a deadline, because the masters share no trusted clock. Each leader
counts this time down on its monotonic clock, starting when it sees the committed hold. Until the time is up, the
leader expires no lease, and every long lease that it grants ends before then. The leader logs its progress, so that
its successor waits only for the rest. Time without a leader is not counted, so the hold never ends earlier for a new
leader than for the old one.
"""

from collections.abc import Mapping
from functools import partial
from math import ceil

from tiflow.master.executors.lease_deadlines import Leases, ttl_within_s
from tiflow.master.executors.session import Session
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.sched.actions.admin.cluster import count_down_hold
from tiflow.sched.leader import Action
from tiflow.sched.state.state import State
from tiflow.views.records import HoldInfo

PROGRESS_MS = 5_000  #: interval at which the time that is left is logged


class HoldTimer:
    """Counts down a hold, during which leases outlast a stop of all masters. A new hold extends `leases`."""

    def __init__(self, leases: Leases) -> None:
        self._leases = leases
        self._revision = 0
        self._until_s = float("-inf")

    def extend(self, grant: pb.LeaseGrant, state: State, now_s: float) -> None:
        """If a stop of all masters is planned (a hold), lengthen the lease in `grant` to the end of that hold."""
        hold = state.cluster_row.hold
        if hold is None:
            return
        ttl_ms = int(ttl_within_s(self._left_s(state, now_s)) * 1_000)
        grant.long_ttl_ms = max(grant.long_ttl_ms, ttl_ms)
        grant.hold.CopyFrom(pb.Hold(revision=hold.revision, masters=hold.masters))

    def progress(self, state: State, now_s: float) -> Action | None:
        """Return the action that stores how much longer leases stay extended for a planned stop of all masters; None
        if no update is due. Call this before expiring leases, because it also applies a new extension."""
        hold = state.cluster_row.hold
        left_ms = ceil(self._left_s(state, now_s) * 1_000)
        if hold is None or left_ms > max(0, hold.left_ms - PROGRESS_MS):
            return None
        return partial(count_down_hold, revision=hold.revision, left_ms=left_ms)

    def info(self, state: State, sessions: Mapping[str, Session], now_s: float) -> HoldInfo | None:
        hold = state.cluster_row.hold
        if hold is None:
            return None
        confirmed = {uid for uid, session in sessions.items() if session.hold == hold.revision}
        unconfirmed = sorted(
            one.name for one in state.executors.values() if one.is_alive and one.uid not in confirmed
        )
        return HoldInfo(round(ttl_within_s(self._left_s(state, now_s)), 1), hold.masters, tuple(unconfirmed))

    def _left_s(self, state: State, now_s: float) -> float:
        hold = state.cluster_row.hold
        if hold is not None and hold.revision != self._revision:
            self._revision, self._until_s = hold.revision, now_s + hold.left_ms / 1_000
            self._leases.hold(self._until_s)
        return max(0.0, self._until_s - now_s)
