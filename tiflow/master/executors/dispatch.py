"""Tells executors which tasks to run, which to stop, and which hold no slot.

Every message follows from the rows that a log entry has changed, so no other code has to remember to send one. An
executor without a session misses these messages, and receives the state of all its leases in its next session.
"""

import asyncio
from collections.abc import Iterable
from functools import partial

import structlog

from tiflow.base.bitsets import runs
from tiflow.daemon.pacing import in_slices
from tiflow.errors import Rejected
from tiflow.master.auth.identity import MasterIdentity
from tiflow.master.auth.secret_store import SecretStore
from tiflow.master.executors.assignments import assignment_of, name_deployed_code
from tiflow.master.executors.lease_deadlines import SMALL_CLUSTER
from tiflow.master.executors.session import Session
from tiflow.master.executors.task_events import bug_outcome, end_lease
from tiflow.master.executors.term import Term
from tiflow.master.translation.locations import location_of
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.sched.actions.admin.secrets import is_usable
from tiflow.sched.actions.lookup import options_of
from tiflow.sched.machine import Applied
from tiflow.sched.state.access import Secret
from tiflow.sched.state.calls import Call, Code, Kind, Lease, Outcome
from tiflow.sched.state.state import State
from tiflow.spec.deployed.calls import OUTDATED
from tiflow.spec.failures import CANCELED, DRAINED, cut
from tiflow.spec.gangs import GANG_BROKEN
from tiflow.spec.model import PREEMPTED

ENDED_DELAY_S = 0.05  #: the jobs that end within this time share a message
#: maximum size of a message, unless one assignment is larger; gRPC's limit is 16 MiB
ASSIGNMENTS_BYTES = 4 << 20

#: `Revoke.reason` by `Lease.stop`; any other code is a cancellation
_REASONS = {
    Code.GIVEN_BACK: OUTDATED,
    Code.DRAINED: DRAINED,
    Code.PREEMPTED: PREEMPTED,
    Code.GANG_BROKEN: GANG_BROKEN,
}
_OTHER_TABLES = frozenset({"access", "secrets"})  #: those that concern executors, apart from the calls

log = structlog.get_logger()


class Dispatcher:
    """Sends messages about tasks to the executors during one term."""

    def __init__(self, term: Term, identity: MasterIdentity, secrets: SecretStore) -> None:
        self._term = term
        self._identity = identity
        self._secrets = secrets
        self._machine = term.machine
        self._sessions = term.sessions
        self._sent_access = self.access()
        #: By the uid of an unfinished job with several tasks, the uids of the executors that have received tasks. A
        #: workflow that waits after its first attempt needs no entry yet, because its row names that executor.
        self._executors_of_job: dict[int, tuple[str, ...]] = {}
        self._ended: dict[str, list[int]] = {}  #: by executor, the jobs whose end it has yet to learn

    def follow(self, applied: Applied) -> None:
        """Tell executors about the changes in a log entry that concern them, such as new and stopped leases."""
        granted: dict[Session, list[Call]] = {}
        stopped: list[tuple[Session, Call, Lease | None]] = []
        with_blocked: set[Session] = set()
        extended: dict[Session, list[Call]] = {}
        for uid, old, new in applied.changes.get("calls", ()):
            if new is None or new.lease is None:
                if new is not None and new.outcome is None:
                    continue
                if old is not None and old.kind is Kind.WORKFLOW and old.attempts and old.outcome is None:
                    self._note_executor(uid, old.attempts[-1].executor)
                if uid in self._executors_of_job:
                    self._note_end(uid)
                continue
            lease = new.lease
            session = self._sessions.get(lease.seat.executor)
            if session is None or session.incarnation != lease.seat.incarnation:
                continue
            known = None if old is None else old.lease
            if known is None or known.fence != lease.fence:
                known = None
                granted.setdefault(session, []).append(new)
            elif lease.blocked != known.blocked or lease.is_stalled != known.is_stalled:
                with_blocked.add(session)
            if lease.blocked:
                session.blocked_calls.add(uid)
            if lease.ttl_ms and (known is None or known.ttl_ms != lease.ttl_ms):
                extended.setdefault(session, []).append(new)
            if lease.stop is not None or lease.canceled:
                stopped.append((session, new, known))

        for session, calls in granted.items():
            self._assign(session, calls)
        for session, calls in extended.items():
            _send_long_leases(session, calls)
        for session, call, known in stopped:  # executors ignore the revocation of a task that they do not know yet
            self._revoke(session, call, known)
        for session in with_blocked:
            self._send_blocked(session)
        if applied.archive or not _OTHER_TABLES.isdisjoint(applied.changes):
            self._follow_others(applied)

    def _follow_others(self, applied: Applied) -> None:
        changes = applied.changes
        if "access" in changes:
            self.send_access()
        if "secrets" in changes:
            self._forget_secrets(changes["secrets"])
        if applied.archive:
            deleted = [update.change.uid for update in applied.archive if update.change.action != "store"]
            if deleted:
                self._term.spawn(self.send_deleted(pb.Deleted(job_uids=deleted)))

    def send_all(self, session: Session, leased: list[Call], held: set[int]) -> None:
        """Bring a new session up to date. `held` has the fences of the leases that the executor knows already."""
        self._assign(session, [call for call in leased if call.lease is not None and call.lease.fence not in held])
        _send_long_leases(session, leased)
        session.blocked_calls = {call.uid for call in leased}
        self._send_blocked(session)
        for call in leased:
            self._revoke(session, call, None)

    # ---- leases

    def _assign(self, session: Session, calls: list[Call]) -> None:
        state, executor = self._machine.state, session.executor_uid
        message, size_bytes = pb.LeaderMessage(), 0
        for call in calls:
            try:
                assignment = self._assignment(state, session, call)
            except Rejected as error:
                self._end_lease(call, Outcome(Code.RAISED, message=cut(str(error)), is_final=True))
                continue
            except Exception as bug:  # the same call would otherwise stop each new leader in turn
                log.exception("task_assignment_failed", throttle="assignment", uid=call.uid)
                self._end_lease(call, bug_outcome(bug))
                continue
            if assignment is None:
                may_have_run = predates_restore(state, call) and options_of(state, call).at_most_once
                self._end_lease(call, Outcome(Code.STOPPED if may_have_run else Code.GIVEN_BACK))
                continue
            more_bytes = assignment.ByteSize()
            if size_bytes and size_bytes + more_bytes > ASSIGNMENTS_BYTES:
                session.send(message)
                message, size_bytes = pb.LeaderMessage(), 0
            message.assignments.term = self._term.number
            message.assignments.assignments.append(assignment)
            size_bytes += more_bytes
            if not assignment.is_whole_job:
                self._note_executor(assignment.job_uid, executor)
                if call.kind is Kind.WORKFLOW and call.attempts:
                    self._note_executor(call.uid, call.attempts[-1].executor)

        if size_bytes:
            session.send(message)
        if session.congested or session.closed:
            self._term.review_session(session)

    def _assignment(self, state: State, session: Session, call: Call) -> pb.Assignment | None:
        """Return a call's assignment, or None if it must wait for a new lease. Raises Rejected if it cannot run."""
        if predates_restore(state, call):
            return None
        assignment, task = assignment_of(state, call)
        if call.lease is not None and call.lease.expires_at_ms:
            left_ms = call.lease.expires_at_ms - self._term.proposer.now_ms()
            if left_ms <= 0:
                return None
            assignment.expires_in_ms = left_ms
        if task.spec.secrets:
            if not all(is_usable(state, self._secrets.key_ids, name) for name in options_of(state, call).secrets):
                return None
            values = self._secrets.reveal(assignment.project, assignment.job_id, task.spec.secrets, session.caller)
            assignment.secrets.update(values)
        session.templates.attach(assignment, task)  # last, because the assignment must be sent now
        if assignment.spec:
            name_deployed_code(state, assignment, task.spec)
        return assignment

    def _end_lease(self, call: Call, outcome: Outcome) -> None:
        """End a lease that was not sent. If the proposal fails, the executor's next session tries again."""
        assert call.lease is not None
        self._term.proposer.enqueue(partial(end_lease, fence=call.lease.fence, outcome=outcome))

    def _revoke(self, session: Session, call: Call, known: Lease | None) -> None:
        """Tell an executor what it must stop of a lease. `known` is the lease as the executor knows it."""
        lease, term = call.lease, self._term.number
        assert lease is not None
        if lease.stop is not None and (known is None or known.stop is not lease.stop):
            reason = _REASONS.get(lease.stop, CANCELED)
            session.send(pb.LeaderMessage(revoke=pb.Revoke(term=term, fences=[lease.fence], reason=reason)))

        canceled = lease.canceled
        if known is not None:
            canceled &= ~known.canceled
        if canceled:
            first = location_of(self._machine.state, call).index
            ranges = [pb.TaskRange(start=start, stop=stop) for start, stop in runs(canceled, first)]
            tasks = pb.RevokedTasks(fence=lease.fence, ranges=ranges)
            session.send(pb.LeaderMessage(revoke=pb.Revoke(term=term, tasks=[tasks])))

    def _send_blocked(self, session: Session) -> None:
        """Send an executor the list of its blocked tasks, so that it runs as many additional ones."""
        state, tasks = self._machine.state, []
        for uid in sorted(session.blocked_calls):
            call = state.calls.get(uid)
            lease = None if call is None else call.lease
            if call is None or lease is None or not lease.blocked or not _is_held_by(session, lease):
                session.blocked_calls.discard(uid)
                continue
            for start, stop in runs(lease.blocked, location_of(state, call).index):
                task = partial(pb.BlockedTask, fence=lease.fence, stalled=lease.is_stalled)
                tasks += [task(index=index) for index in range(start, stop)]
        session.send(pb.LeaderMessage(blocked=pb.Blocked(term=self._term.number, tasks=tasks)))

    # ---- worker processes that are no longer needed. An executor that misses a message keeps them for `keep_warm`.

    def _note_executor(self, job_uid: int, executor: str) -> None:
        known = self._executors_of_job.get(job_uid, ())
        if executor not in known:
            self._executors_of_job[job_uid] = (*known, executor)

    def _note_end(self, job_uid: int) -> None:
        if not self._ended:
            self._term.spawn(self._send_ended())
        for executor in self._executors_of_job.pop(job_uid):
            self._ended.setdefault(executor, []).append(job_uid)

    async def _send_ended(self) -> None:
        await asyncio.sleep(ENDED_DELAY_S)
        ended, self._ended = self._ended, {}
        async for executor in in_slices(list(ended)):
            session = self._sessions.get(executor)
            if session is not None:
                session.send(pb.LeaderMessage(ended=pb.Ended(job_uids=ended[executor])), urgent=False)

    def _forget_secrets(self, changes: Iterable[tuple[str, Secret | None, Secret | None]]) -> None:
        """Remove the old values of secrets from the memory of executors. A new key for sealing changes no value."""
        names = []
        for name, old, new in changes:
            if old is not None and (new is None or new.changed_at_ms != old.changed_at_ms):
                names.append(name)
        if names:
            self._term.spawn(self.send_deleted(pb.Deleted(secrets=names)))

    # ---- for all executors

    async def send_deleted(self, deleted: pb.Deleted) -> None:
        """Tell all executors to remove data. In a large cluster, the message waits for their next lease. An executor
        that misses the deletion or the expiry of a job asks later (`Kept`)."""
        send = Session.queue if len(self._sessions) > SMALL_CLUSTER else Session.send
        async for session in in_slices(list(self._sessions.values())):
            shown = deleted
            if deleted.secrets:
                shown = pb.Deleted(secrets=[name for name in deleted.secrets if session.sees(name.partition("/")[0])])
            send(session, pb.LeaderMessage(deleted=shown))

    def access(self) -> pb.Access:
        revision = self._machine.state.access.revoked_revision
        return pb.Access(revoked_revision=revision, authorities=self._identity.signing_digest)

    def send_access(self) -> None:
        """Notify executors of a revocation, which invalidates tickets, or of a change of the CA."""
        access = self.access()
        if access != self._sent_access:
            self._sent_access = access
            self._term.spawn(self._send_access())

    async def _send_access(self) -> None:
        async for session in in_slices([one for one in self._sessions.values() if one.key]):
            session.send(pb.LeaderMessage(access=self.access()))


def _is_held_by(session: Session, lease: Lease) -> bool:
    return (lease.seat.executor, lease.seat.incarnation) == (session.executor_uid, session.incarnation)


def _send_long_leases(session: Session, calls: list[Call]) -> None:
    """Tell an executor how long those calls that have their own lease duration may run without contact to the
    masters. Send the assignments first, because the executor ignores unknown calls."""
    ttls_ms = {call.lease.fence: call.lease.ttl_ms for call in calls if call.lease and call.lease.ttl_ms}
    if ttls_ms:
        session.send(pb.LeaderMessage(long_leases=pb.LongLeases(ttls_ms=ttls_ms)))


def leased_calls(state: State, session: Session) -> list[Call]:
    """Return the calls that an executor should be running, in the order of their grants."""
    by_fence = {}
    for uid in state.index.leased_on(session.executor_uid):
        call = state.calls[uid]
        if call.lease is not None and call.lease.seat.incarnation == session.incarnation:
            by_fence[call.lease.fence] = call
    return [by_fence[fence] for fence in sorted(by_fence)]


def predates_restore(state: State, call: Call) -> bool:
    """Whether a lease must not start: later attempts, with higher fencing tokens, may have been lost."""
    assert call.lease is not None
    histories = state.cluster_row.histories
    return bool(histories) and call.lease.fence < histories[-1].first_fence
