"""Opens and closes the sessions of executors: registers a new executor, or resumes the incarnation of a known one."""

import asyncio

import structlog

from tiflow.base.addresses import address_host
from tiflow.config.dedication import DedicatedConfig, parse_dedication
from tiflow.errors import (
    AlreadyExists,
    FailedPrecondition,
    Unavailable,
)
from tiflow.master.auth.identity import credential_paths
from tiflow.master.executors.dispatch import Dispatcher, leased_calls
from tiflow.master.executors.lease_renewal import ExecutorLeases
from tiflow.master.executors.session import Session
from tiflow.master.executors.term import Term
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.sched.actions import executors
from tiflow.sched.actions.admin.tokens import check_final
from tiflow.sched.actions.lookup import live_executor
from tiflow.sched.plan.shared_users import Exposure
from tiflow.sched.state.cluster import Ending, Executor
from tiflow.sched.state.state import State
from tiflow.security.principal import Caller, Principal
from tiflow.security.task_tokens_and_tickets import KEY_BYTES
from tiflow.spec.model import IMAGES_LABEL, IMAGES_LABEL_CHARS_MAX, LABEL_CHARS_MAX, LABELS_MAX, TOKEN_CHARS_MAX
from tiflow.spec.rules import Between, Length, check_id
from tiflow.spec.validate import check_resources

SLOTS_MAX = 10_000
ADDRESS_CHARS_MAX = 300
SILENT_S = 3.0  #: an executor without a heartbeat for this time may be dead, although its lease has not expired

log = structlog.get_logger()


class LeaseNotEnded(Unavailable):
    """Another executor has this name or uid. It may be dead, so the new one should keep trying."""


class Registration:
    """Opens and closes the sessions of executors. Each executor is sent the addresses in `masters`."""

    def __init__(self, term: Term, leases: ExecutorLeases, dispatcher: Dispatcher, masters: tuple[str, ...]) -> None:
        self._term = term
        self._raft = term.raft
        self._machine = term.machine
        self._proposer = term.proposer
        self._sessions = term.sessions
        self._leases = leases
        self._dispatcher = dispatcher
        self._masters = masters
        self._throttle = term.throttle

    async def open_session(self, hello: pb.Hello, caller: Caller) -> Session:
        """Admit an executor: register it or resume its incarnation, and queue all messages that it needs.

        Raises:
            Rejected: The executor is not admitted, for example because its name is taken.
            NotLeader, OutcomeUnknown: The executor should retry, perhaps on another master.
        """
        if hello.gone:
            return self._open_final_report(hello)
        if hello.cluster_id not in ("", self._raft.cluster_id):
            if hello.cluster_id != self._machine.state.cluster_row.restored_from:
                raise FailedPrecondition(_wrong_cluster(self._raft.cluster_id, hello.cluster_id))
            if hello.incarnation:  # an incarnation of the lost cluster: its tasks must stop
                session = Session(hello.uid, hello.incarnation)
                session.close(pb.LeaderMessage(expired=pb.Expired()))
                return session
        if hello.incarnation:
            executor = live_executor(self._machine.state, hello.uid, hello.incarnation)
            if executor is None:
                session = Session(hello.uid, hello.incarnation)
                session.close(pb.LeaderMessage(expired=pb.Expired()))
                return session
            executors.check_release(self._machine.state, executor)
            if not self._leases.resume(hello.uid, hello.incarnation):
                raise Unavailable("the leader is ending the expired leases of this executor")
        else:
            executor = await self._register(hello, caller)
            self._leases.renew(executor.uid, executor.incarnation)
        old = self._sessions.get(hello.uid)
        if old is not None:
            self._term.remove_session(old)
            old.close()
        session = Session(executor.uid, executor.incarnation, executor.name, self._throttle)
        session.draining, session.relay = hello.draining, caller.forwarded
        session.caller, session.key, session.machine = caller, hello.key[:KEY_BYTES], hello.machine[:64]
        session.host = address_host(hello.address)
        session.exposure = Exposure.CREDENTIALS if hello.lacks_task_user else None  # until its first heartbeat
        self._leases.expect_heartbeat(session)
        self._sessions[executor.uid] = session
        self._welcome(session, executor, set(hello.held))
        origin = {"caller": caller.name} | ({"relay": session.relay} if session.relay else {})
        log.info(
            "session_opened", executor=executor.name, incarnation=executor.incarnation, held=len(hello.held), **origin
        )
        self._term.review_session(session)
        return session

    def close_session(self, session: Session) -> None:
        """Close a session whose stream has ended. The lease continues, because the executor may reconnect."""
        session.close()
        if self._term.remove_session(session):
            log.info("session_closed", executor_uid=session.executor_uid, incarnation=session.incarnation)

    def _open_final_report(self, hello: pb.Hello) -> Session:
        """Open a session for the final report of a dead executor: its last results, then a goodbye that ends the
        incarnation. The reporter has killed all tasks, so there is no need to wait for the lease. Reports of ended
        incarnations are ignored."""
        if hello.cluster_id != self._raft.cluster_id:
            raise FailedPrecondition(_wrong_cluster(self._raft.cluster_id, hello.cluster_id))
        session = Session(hello.uid, hello.incarnation)
        if live_executor(self._machine.state, hello.uid, hello.incarnation) is None:
            session.close(pb.LeaderMessage(expired=pb.Expired()))
            return session
        old = self._sessions.get(hello.uid)
        if old is not None and old.incarnation == hello.incarnation:  # stop placing tasks on the executor
            self._term.remove_session(old)
            old.close()
        session.final_report, session.has_lapsed = True, hello.has_lapsed
        return session

    async def _register(self, hello: pb.Hello, caller: Caller) -> Executor:
        state = self._machine.state
        principal, is_final = caller.principal, state.is_upgraded
        dedicated = DedicatedConfig(projects=_projects_of(state, hello, principal), label=hello.dedicated_label)
        executor = Executor(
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
            dedication=parse_dedication(dedicated, hello.labels),
            lease_ms=self._leases.lease_ms,
            installation=hello.installation,
            binding=tuple(sorted(principal.projects)),
            joined_with=principal.joined_with if is_final else "",
        )
        _check_executor(executor)
        if executor.uid in self._masters:  # holders of data are named by a uid or by a master's address
            raise FailedPrecondition(f"uid = {executor.uid}: is the address of a master; use an empty data directory")
        executors.check_release(state, executor)  # before anything expires for it
        old = state.executors.get(hello.uid)
        if old is not None and old.uid in self._leases.table.postponed and _is_restart_of(old, executor):
            await self._leases.expire(old.uid, old.incarnation, Ending.LEASE_EXPIRED)
            old = state.executors.get(hello.uid)
        try:
            # reject it here, so that the repeated attempts of a cloned executor stay out of the log
            if old is not None and old.is_alive and old.address != hello.address:
                raise executors.copy_error(old, hello.address)
            if old is not None and _is_replaced_by(old, executor) and self._leases.is_excused(old.incarnation):
                await self._leases.expire(
                    old.uid, old.incarnation, Ending.MASTERS_ABSENT, has_lapsed=hello.has_lapsed
                )
            return await self._proposer.propose_internal(executors.register, executor)
        except AlreadyExists as error:
            holder = self._sessions.get(state.index.executors.get(hello.name, hello.uid))
            if holder is None or asyncio.get_running_loop().time() - holder.beat_at_s > SILENT_S:
                raise LeaseNotEnded(f"waiting for an old lease to expire: {error}") from None
            raise

    def _welcome(self, session: Session, executor: Executor, held: set[int]) -> None:
        state = self._machine.state
        leased = leased_calls(state, session)
        lineage = state.lineage(self._raft.cluster_id)
        session.send(
            pb.LeaderMessage(
                welcome=pb.Welcome(
                    cluster_id=self._raft.cluster_id,
                    replaces=state.cluster_row.restored_from,
                    histories=[pb.History(id=one.id, after=one.after) for one in lineage],
                    store_dir=f"cluster-{lineage[-1].id}",
                    incarnation=executor.incarnation,
                    term=self._term.number,
                    ttl_ms=int(self._leases.ttl_s * 1_000),
                    keepalive_ms=int(self._leases.keepalive_s * 1_000),
                    stretch_ms=self._leases.stretch_ms,
                    format=state.cluster_row.format,
                    masters=self._masters,
                    access=self._dispatcher.access(),
                    credential_paths=credential_paths(self._term.config) if session.exposure else (),
                    unknown=sorted(held - {call.lease.fence for call in leased if call.lease}),
                )
            )
        )
        self._dispatcher.send_all(session, leased, held)


def _projects_of(state: State, hello: pb.Hello, principal: Principal) -> tuple[str, ...]:
    """Return the projects that an executor serves; empty for all. Its settings can only narrow its binding."""
    if not principal.projects:
        return tuple(hello.dedicated_projects)
    check_final(state, "a certificate that binds an executor to projects")
    projects = tuple(filter(principal.sees, hello.dedicated_projects or principal.projects))
    if not projects:
        raise FailedPrecondition(
            f"dedicated.projects: has none of the projects to which {principal} is bound, "
            f"{', '.join(principal.projects)}; remove the setting, or join with a token for those projects"
        )
    return projects


def _is_restart_of(silent: Executor, new: Executor) -> bool:
    """Whether a silent executor has come back at another address or after a reboot, so that its attempts are dead."""
    if silent.address != new.address:
        return bool(new.location) and new.location == silent.location
    return bool(new.installation) and new.installation == silent.installation and new.location != silent.location


def _is_replaced_by(old: Executor, new: Executor) -> bool:
    """Whether registering an executor would end a live incarnation with the same data directory."""
    return old.is_alive and old.boot_id != new.boot_id and old.location == new.location


def _check_executor(executor: Executor) -> None:
    """Raise InvalidArgument unless the fields that an executor has sent about itself are valid."""
    for name in ("uid", "boot_id"):
        Length(1, TOKEN_CHARS_MAX).check(name, getattr(executor, name))
    for name in ("version", "location", "installation"):
        Length(0, TOKEN_CHARS_MAX).check(name, getattr(executor, name))
    check_id("name", executor.name)
    Length(1, ADDRESS_CHARS_MAX).check("address", executor.address)
    Between(1, SLOTS_MAX).check("slots", executor.slots)
    Length(0, LABELS_MAX).check("labels", executor.labels)
    for key, value in executor.labels.items():
        check_id("labels", key)
        chars_max = IMAGES_LABEL_CHARS_MAX if key == IMAGES_LABEL else LABEL_CHARS_MAX
        Length(0, chars_max).check(f"labels.{key}", value)
    check_resources(executor.capacity, "capacity")


def _wrong_cluster(own: str, other: str) -> str:
    return (
        f"this is cluster {own}, but the executor belongs to {other}; join must list masters of one cluster only; if "
        "the masters have lost their data, restore them and restart the executor"
    )
