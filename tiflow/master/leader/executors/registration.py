"""Opens and closes the sessions of executors: registers a new executor, or resumes the incarnation of a known one."""

import asyncio

import structlog

from tiflow.errors import (
    AlreadyExists,
    FailedPrecondition,
    Unavailable,
)
from tiflow.master.leader.dispatch import Dispatcher, interruption
from tiflow.master.leader.executors.executor_leases import ExecutorLeases
from tiflow.master.leader.term import Term
from tiflow.master.sessions.session import Session, revoked_tasks
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.sched.apply.executors import copy_error
from tiflow.sched.plan.duties import recalled
from tiflow.sched.state.commands import (
    RegisterExecutor,
)
from tiflow.sched.state.model import Executor
from tiflow.security.principal import Caller
from tiflow.security.signed import KEY_BYTES
from tiflow.spec.deployed.calls import OUTDATED
from tiflow.spec.failures import CANCELED, DRAINED
from tiflow.spec.model import PREEMPTED

SILENT_S = 3.0  #: an executor without a heartbeat for this time may be dead, although its lease has not expired

log = structlog.get_logger()


class LeaseNotEnded(Unavailable):
    """Another executor has this name or uid. It may be dead, so the new one should keep trying."""


class Registration:
    """`masters` lists the addresses of all masters, which are sent to each executor."""

    def __init__(self, term: Term, leases: ExecutorLeases, dispatcher: Dispatcher, masters: tuple[str, ...]) -> None:
        self._term = term
        self._raft = term.raft
        self._machine = term.machine
        self._proposer = term.proposer
        self._sessions = term.sessions
        self._leases = leases
        self._dispatcher = dispatcher
        self._masters = masters
        self._turns = term.turns

    async def open_session(self, hello: pb.Hello, caller: Caller) -> Session:
        """Admit an executor: register it or resume its incarnation, and queue all messages that it needs.

        Raises:
            Rejected: The executor is not admitted, for example because its name is taken.
            NotLeader, OutcomeUnknown: The executor should retry, perhaps on another master.
        """
        if hello.gone:
            return self._open_final_report(hello)
        if hello.cluster_id not in ("", self._raft.cluster_id):
            if hello.cluster_id != self._machine.state.restored_from:
                raise FailedPrecondition(_wrong_cluster(self._raft.cluster_id, hello.cluster_id))
            if hello.incarnation:  # an incarnation of the lost cluster: its tasks must stop
                session = Session(hello.uid, hello.incarnation, self._term.number)
                session.close(pb.LeaderMessage(expired=pb.Expired()))
                return session
        executor = self._machine.state.executors.get(hello.uid)
        if hello.incarnation:
            known = executor is not None and executor.alive and executor.incarnation == hello.incarnation
            if not known or not self._leases.renew(hello.uid, hello.incarnation):
                session = Session(hello.uid, hello.incarnation, self._term.number)
                session.close(pb.LeaderMessage(expired=pb.Expired()))
                return session
            assert executor is not None
        else:
            executor = await self._register(hello, caller)
            self._leases.renew(executor.uid, executor.incarnation)
        old = self._sessions.pop(hello.uid, None)
        if old is not None:
            old.close()
        session = Session(executor.uid, executor.incarnation, self._term.number, executor.name, self._turns)
        session.draining, session.relay, session.merges = hello.draining, caller.forwarded, hello.reads_more
        session.caller, session.key, session.machine = caller, hello.key[:KEY_BYTES], hello.machine[:64]
        self._sessions[executor.uid] = session
        self._welcome(session, executor, set(hello.held))
        origin = {"caller": caller.name} | ({"relay": session.relay} if session.relay else {})
        log.info(
            "session_opened", executor=executor.name, incarnation=executor.incarnation, held=len(hello.held), **origin
        )
        self._term.wake()
        return session

    def close_session(self, session: Session) -> None:
        """Close a session whose stream has ended. The lease continues, because the executor may reconnect."""
        session.close()
        if self._sessions.get(session.executor_uid) is session:
            del self._sessions[session.executor_uid]
            log.info("session_closed", executor_uid=session.executor_uid, incarnation=session.incarnation)

    def _open_final_report(self, hello: pb.Hello) -> Session:
        """Open a session for the final report of a dead executor: its last results, then a goodbye that ends the
        incarnation. The reporter has killed all tasks, so there is no need to wait for the lease. Reports of ended
        incarnations are ignored."""
        if hello.cluster_id != self._raft.cluster_id:
            raise FailedPrecondition(_wrong_cluster(self._raft.cluster_id, hello.cluster_id))
        session = Session(hello.uid, hello.incarnation, self._term.number)
        executor = self._machine.state.executors.get(hello.uid)
        if executor is None or not executor.alive or executor.incarnation != hello.incarnation:
            session.close(pb.LeaderMessage(expired=pb.Expired()))
            return session
        old = self._sessions.get(hello.uid)
        if old is not None and old.incarnation == hello.incarnation:  # stop placing tasks on the executor
            del self._sessions[hello.uid]
            old.close()
        session.final_report = True
        return session

    async def _register(self, hello: pb.Hello, caller: Caller) -> Executor:
        state = self._machine.state
        command = RegisterExecutor(
            uid=hello.uid,
            boot_id=hello.boot_id,
            name=hello.name,
            address=hello.address,
            slots=hello.slots,
            labels=dict(sorted(hello.labels.items())),
            version=hello.version,
            capacity=dict(sorted(hello.capacity.items())),
            location=hello.location,
            key_id=caller.principal.key_id,
        )
        old = state.executors.get(hello.uid)
        try:
            # reject it here, so that the repeated attempts of a cloned executor stay out of the log
            if old is not None and old.alive and old.address != hello.address:
                raise copy_error(old, command)
            executor = await self._proposer.propose_internal(command)
        except AlreadyExists as error:
            holder = self._sessions.get(state.names.get(hello.name, hello.uid))
            if holder is None or asyncio.get_running_loop().time() - holder.beat_at_s > SILENT_S:
                raise LeaseNotEnded(f"waiting for an old lease to expire: {error}") from None
            raise
        assert isinstance(executor, Executor)
        return executor

    def _welcome(self, session: Session, executor: Executor, held: set[int]) -> None:
        state = self._machine.state
        placements = [p for p in state.placements_on(executor.uid) if p.incarnation == executor.incarnation]
        lineage = state.lineage(self._raft.cluster_id)
        session.send(
            pb.LeaderMessage(
                welcome=pb.Welcome(
                    cluster_id=self._raft.cluster_id,
                    replaces=state.restored_from,
                    histories=[pb.History(id=one.id, after=one.after) for one in lineage],
                    store_dir=f"cluster-{lineage[-1].id}",
                    incarnation=executor.incarnation,
                    term=self._term.number,
                    ttl_ms=int(self._leases.ttl_s * 1_000),
                    keepalive_ms=int(self._leases.keepalive_s * 1_000),
                    stretch_ms=self._leases.stretch_ms,
                    masters=self._masters,
                    access=self._dispatcher.access(),
                    unknown=sorted(held - {p.id for p in placements}),
                )
            )
        )
        self._dispatcher.assign(session, [p for p in placements if p.id not in held])
        self._dispatcher.send_blocked(session)
        recall = recalled(state, self._proposer.now_ms()).get(executor.uid, ())
        ending: dict[str, list[int]] = {}
        for p in placements:
            job = state.jobs[p.job_id]
            if job.closed:
                reason = CANCELED
            elif p.id in recall:
                reason = DRAINED
            else:
                reason = interruption(state, job, p)
            if p.spec is not None and not reason:
                reason = OUTDATED
            if reason:
                ending.setdefault(reason, []).append(p.id)
        for reason, ids in ending.items():
            revoke = pb.Revoke(term=self._term.number, placements=sorted(ids), reason=reason)
            session.send(pb.LeaderMessage(revoke=revoke))
        tasks = [revoked_tasks(p, p.revoked) for p in placements if p.revoked]
        if tasks:
            session.send(pb.LeaderMessage(revoke=pb.Revoke(term=self._term.number, tasks=tasks)))
        tasks = [revoked_tasks(p, p.preempted) for p in placements if p.preempted]
        if tasks:
            session.send(pb.LeaderMessage(revoke=pb.Revoke(term=self._term.number, tasks=tasks, reason=PREEMPTED)))


def _wrong_cluster(own: str, other: str) -> str:
    return (
        f"this is cluster {own}, but the executor belongs to {other}; join must list masters of one cluster only; if "
        "the masters have lost their data, restore them and restart the executor"
    )
