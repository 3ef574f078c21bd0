"""Renews the leases of executors when their heartbeats arrive, and ends the executors whose leases have expired."""

import asyncio
from functools import partial
from itertools import starmap
from math import inf
from typing import NoReturn

import structlog

from tiflow.config.settings import TTL_PER_STRETCH
from tiflow.daemon.eventloop import until_round_s
from tiflow.errors import TiflowError
from tiflow.master.executors.hold import HoldTimer
from tiflow.master.executors.lease_deadlines import Leases
from tiflow.master.executors.master_absence import Absence
from tiflow.master.executors.session import Session
from tiflow.master.executors.term import NO_SPACE_PAUSE_S, Term
from tiflow.master.translation.outcomes import ENDINGS
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.sched.actions import executors
from tiflow.sched.actions.executor_exclusion import count_lapse
from tiflow.sched.actions.lookup import live_executor
from tiflow.sched.actions.recovery.long_leases import end_expired, set_cluster_lease
from tiflow.sched.state.cluster import Ending

GRANT_GATHER_S = 0.02  #: heartbeats that arrive within this time share a majority round, in seconds
#: this fraction of the stretch is added to GRANT_GATHER_S, up to half of the configured interval
GATHER_PER_STRETCH = 0.04
EXPIRED_AT_ONCE = 32  #: executors that are expired in one log entry
CHECK_S_MIN, CHECK_S_MAX = 0.005, 1.0  #: the time between two searches for leases that have expired

log = structlog.get_logger()


class ExecutorLeases:
    """Renews and expires the leases of executors, by connecting `Leases` to the clock, the sessions and the log."""

    def __init__(self, term: Term) -> None:
        config = term.config
        self.ttl_s = config.silence_ms / 1_000
        self.lease_ms = config.lease.ms if config.lease.ms > config.silence_ms else 0  #: see `Executor.lease_ms`
        self.keepalive_s = config.keepalive_interval.seconds
        self.table = Leases(self.ttl_s, config.keepalive_stretch_max.seconds)
        self.hold = HoldTimer(self.table)
        self._absence = Absence()
        self._term = term
        self._machine = term.machine
        self._proposer = term.proposer
        self._now_s = asyncio.get_running_loop().time
        self._grants: list[tuple[Session, pb.LeaseGrant]] = []  #: waiting for a majority round
        self._has_grants = asyncio.Event()

    @property
    def stretch_ms(self) -> int:
        return self.table.stretch_ms(self._machine.state)

    def ages_ms(self) -> dict[str, int]:
        """Return the time since the last renewal of each lease, by executor uid."""
        return self.table.ages_ms(self._now_s())

    def age_s(self) -> float:
        """Return the longest time since any executor's lease was renewed; 0 if there are no leases."""
        return self.table.age_s(self._now_s())

    def renew(self, uid: str, incarnation: int) -> bool:
        """Renew a lease. Return False if it has already expired."""
        return self.table.grant(uid, incarnation, self._now_s(), self.stretch_ms)

    def resume(self, uid: str, incarnation: int) -> bool:
        """Renew the lease of an executor that has reconnected, and return whether that worked. If it was silent
        beyond its deadline, that counts against it like a crash, unless the masters were to blame."""
        was_silent = uid in self.table.postponed
        is_renewed = self.renew(uid, incarnation)
        if was_silent and is_renewed and not self.is_excused(incarnation):
            self._proposer.enqueue(partial(count_lapse, uid=uid))
        return is_renewed

    def is_excused(self, incarnation: int) -> bool:
        """Whether an executor is not to blame for losing its lease, because the masters could not renew leases."""
        return self._absence.excuses(self._machine.state, incarnation, self._now_s())

    def take_heartbeat(self, session: Session, beat: pb.Heartbeat) -> None:
        """Renew the lease of the session's executor. `grant` tells the executor later."""
        now_s = self._now_s()
        if not self.renew(session.executor_uid, session.incarnation):
            return
        self.expect_heartbeat(session)
        self._absence.note_heartbeat(session.incarnation, now_s)
        self.table.confirm(session.executor_uid, beat.lease_left_ms / 1_000, now_s)
        grant = pb.LeaseGrant(seq=beat.seq, term=self._term.number, stretch_ms=self.stretch_ms)
        grant.format = self._machine.state.cluster_row.format
        grant.long_ttl_ms = self._committed_lease_ms(session, beat)
        self.hold.extend(grant, self._machine.state, now_s)
        self._grants.append((session, grant))
        self._has_grants.set()

    def expect_heartbeat(self, session: Session) -> None:
        """Note a hello or a heartbeat. The next heartbeat counts as missed once it is a whole interval late.

        A heartbeat that comes even later extends that time by its delay. Otherwise, an overloaded leader that reads
        its sessions only now and then could find every executor silent whenever it plans.
        """
        now_s = self._now_s()
        allowed_s = 2 * (self.keepalive_s + self.stretch_ms / 1_000)
        if -inf < session.silent_from_s < now_s:
            allowed_s += min(now_s - session.silent_from_s, self.ttl_s)
        session.silent_from_s = max(session.silent_from_s, now_s + allowed_s)
        if session.was_passed_over:
            session.was_passed_over = False
            self._proposer.wake_planner()

    def has_missed_heartbeat(self, uid: str) -> bool:
        """Whether an executor's heartbeat is overdue. If so, its next heartbeat wakes the planner."""
        session = self._term.sessions.get(uid)
        if session is None or self._now_s() < session.silent_from_s:
            return False
        session.was_passed_over = True
        return True

    def _committed_lease_ms(self, session: Session, beat: pb.Heartbeat) -> int:
        """Return how long an executor's tasks may keep running without contact to the masters; 0 adds nothing to the
        usual heartbeat deadline.

        This is the `lease` setting, but at most the value in the executor's replicated row, because a new leader
        relies on that row. If the two differ, this also proposes to update the row. A lower value is proposed only
        once the heartbeat shows that the executor no longer relies on a longer lease."""
        uid = session.executor_uid
        committed_ms = self._machine.state.executors[uid].lease_ms
        if committed_ms != self.lease_ms:
            granted_ms = max(self.lease_ms, self.ttl_s * 1_000 + TTL_PER_STRETCH * self.stretch_ms)
            if committed_ms < self.lease_ms or beat.lease_left_ms <= granted_ms:
                self._proposer.enqueue(
                    partial(set_cluster_lease, uid=uid, incarnation=session.incarnation, lease_ms=self.lease_ms)
                )
        return min(committed_ms, self.lease_ms)

    async def grant(self) -> NoReturn:
        """Acknowledge each heartbeat after a majority round that began after the heartbeat arrived. Otherwise a
        leader that was paused and replaced could renew a lease that its successor is letting expire."""
        while True:
            await self._has_grants.wait()
            await asyncio.sleep(
                GRANT_GATHER_S + min(GATHER_PER_STRETCH * self.stretch_ms / 1_000, self.keepalive_s / 2)
            )
            self._has_grants.clear()
            grants, self._grants = self._grants, []
            self._proposer.leases_renewed.clear()
            self._absence.round_began_s = self._now_s()
            try:
                await self._term.raft.barrier()
                wall_ms = self._proposer.wall_ms()
                for session, grant in grants:
                    grant.wall_ms = wall_ms
                    session.send(pb.LeaderMessage(lease_grant=grant))
            finally:
                self._absence.round_began_s = inf
                self._proposer.leases_renewed.set()

    async def expire_lost(self) -> NoReturn:
        """End the executors whose leases have expired, until canceled. While leases are extended for a planned stop
        of all masters, also commit how much of that extension is left."""
        while True:
            try:
                await self._expire_due()
            except TiflowError as error:  # leases are still renewed, for example while the disk is full
                log.warning("expiry_delayed", throttle="expiry", reason=str(error))
                await asyncio.sleep(NO_SPACE_PAUSE_S)
            wait_s, next_s = until_round_s(CHECK_S_MAX), self.table.next_s()
            if next_s is not None:
                wait_s = min(wait_s, next_s - self._now_s())
            await asyncio.sleep(max(wait_s, CHECK_S_MIN))

    async def _expire_due(self) -> None:
        self._absence.note_progress(self._machine.state, self._now_s())
        count_down = self.hold.progress(self._machine.state, self._now_s())
        lost = self.table.expired(self._now_s())[:EXPIRED_AT_ONCE]
        silences = [(uid, incarnation, self.table.silent_ms(uid, self._now_s())) for uid, incarnation in lost]
        await asyncio.gather(*starmap(self._end_expired, silences))
        if count_down is not None:
            await self._proposer.enqueue(count_down)

    async def _end_expired(self, uid: str, incarnation: int, silent_ms: int) -> None:
        """End the attempts of a silent executor whose leases are over, and the executor itself if none remains.

        The executor cannot open a session meanwhile, so its next welcome lists all attempts that it has lost.
        """
        session = self._term.sessions.get(uid)
        if session is not None and session.incarnation == incarnation:
            self._term.remove_session(session)
            session.close()
        next_ms = await self._proposer.propose_internal(end_expired, uid, incarnation, silent_ms)
        if next_ms is None:
            await self.expire(uid, incarnation, Ending.LEASE_EXPIRED)
        elif next_ms > silent_ms:  # otherwise the next search continues with another slice
            self.table.postpone(uid, incarnation, next_ms)
            log.warning("executor_silent", executor=self._machine.state.executors[uid].name, lease_ms=next_ms)

    async def expire(self, uid: str, incarnation: int, ending: Ending, *, has_lapsed: bool = False) -> None:
        """End an incarnation of an executor, which makes its tasks wait for another executor."""
        session = self._term.sessions.get(uid)
        if session is not None and session.incarnation == incarnation:
            session.draining = True
            self._term.review_session(session)
        executor = live_executor(self._machine.state, uid, incarnation)
        if executor is not None:
            if ending is not Ending.SHUT_DOWN and self.is_excused(incarnation):
                ending = Ending.LAPSED if has_lapsed else Ending.MASTERS_ABSENT
            await self._proposer.propose_internal(executors.expire, uid, incarnation, ending)
            write_log = log.info if ending is Ending.SHUT_DOWN else log.warning
            write_log("executor_expired", executor=executor.name, reason=ENDINGS[ending])
        self.table.forget(uid, incarnation)

        session = self._term.sessions.get(uid)
        if session is not None and session.incarnation == incarnation:  # it may belong to a newer incarnation
            self._term.remove_session(session)
            session.close(pb.LeaderMessage(expired=pb.Expired()))
