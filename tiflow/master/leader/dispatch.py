"""Messages that tell executors which tasks to run, which to stop, and which hold no slot."""

import asyncio
from collections.abc import Callable, Iterable
from typing import Any, TypeAlias

import structlog
from msgspec import msgpack
from msgspec.structs import replace

from tiflow.base import bitsets
from tiflow.base.parts import in_parts
from tiflow.daemon.pacing import in_slices
from tiflow.master.auth.identity import MasterIdentity
from tiflow.master.auth.secret_store import SecretStore
from tiflow.master.leader.job_faults import JobFaults
from tiflow.master.leader.task_times import is_small
from tiflow.master.leader.term import Term
from tiflow.master.sessions.leases import SMALL_CLUSTER
from tiflow.master.sessions.session import Session, revoked_tasks
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.sched.apply.access import missing_secret
from tiflow.sched.apply.calls import current_version
from tiflow.sched.apply.tasks import blocked_tasks
from tiflow.sched.plan.duties import recalled
from tiflow.sched.state.commit import State
from tiflow.sched.state.model import Deleted, Group, Job, JobState, Placement, group_spec
from tiflow.security.principal import STRANGER, Caller
from tiflow.spec.data.items import items_slice
from tiflow.spec.deployed.calls import OUTDATED, app_key, version_of
from tiflow.spec.failures import CANCELED, DRAINED
from tiflow.spec.gangs import GANG_BROKEN
from tiflow.spec.model import GRACE_MS, PREEMPTED, Attachment, GroupSpec, Python

DROP_DELAY_S = 0.2  #: groups that are dropped within this time share a message
CHANGED_RECORDS_MAX = 1_000  #: maximum number of changed jobs per message
#: maximum size of a message, unless one assignment is larger; gRPC's limit is 16 MiB
ASSIGNMENTS_BYTES = 4 << 20

#: returns the values of the secrets of a job, by variable, for an executor
Reveal: TypeAlias = Callable[[Job, dict[str, str], Caller], dict[str, str]]
_NOBODY = Caller(STRANGER)

log = structlog.get_logger()


class Dispatcher:
    """Sends messages about tasks to the executors during one term."""

    def __init__(self, term: Term, faults: JobFaults, identity: MasterIdentity, secrets: SecretStore) -> None:
        self.keys = secrets.key_ids  #: see `missing_secret`
        self._identity = identity
        self._secrets = secrets
        self._term = term
        self._machine = machine = term.machine
        self._sessions = term.sessions
        self._faults = faults
        self._sent_access = self.access()
        self._sent_revision = machine.state.revision  #: executors know all jobs that had ended by this revision
        self._executors_of: dict[int, set[str]] = {}  #: by uid of an unfinished job: executors that got its tasks
        #: executors that got tasks of a version, by the key of the app and the version
        self._executors_of_version: dict[tuple[str, str], set[str]] = {}
        #: dropped groups that executors have not been told about, by job uid
        self._dropped: dict[int, list[str]] = {}
        self._revoked: set[int] = set()  #: uids of closed jobs whose tasks were revoked
        self._recalled: set[int] = set()  #: ids of placements that drained executors were told to stop
        self._interrupted: set[int] = set()  #: ids of placements that were revoked because of `interruption`

    def dispatch(self, placed: tuple[Placement, ...]) -> None:
        """Send placements to their executors."""
        batches: dict[str, list[Placement]] = {}
        for placement in placed:
            batches.setdefault(placement.executor, []).append(placement)
        for uid, placements in batches.items():
            session = self._sessions.get(uid)
            if session is not None and session.incarnation == placements[0].incarnation:
                self.assign(session, placements)

    def assign(self, session: Session, placements: Iterable[Placement]) -> None:
        assignments, state = [], self._machine.state
        for placement in placements:
            self._executors_of.setdefault(placement.uid, set()).add(session.executor_uid)
            try:
                job, group = state.jobs[placement.job_id], state.groups[placement.uid, placement.group]
                if missing_secret(state, job, group, self.keys) or predates_restore(state, placement):
                    self._term.spawn(self._faults.release_tasks(placement))
                    continue
                if job.spec.call is not None and job.spec.call.problem and placement.spec is None:
                    self._term.spawn(self._faults.refuse_tasks(placement, job.spec.call.problem))
                    continue
                if version := version_of(job.spec):
                    self._executors_of_version.setdefault((app_key(job.spec), version), set()).add(
                        session.executor_uid
                    )
                assignments.append(assignment(state, placement, self._secrets.reveal, session.caller))
            except Exception as error:  # noqa: BLE001  the error affects only this job
                self._term.spawn(self._faults.fail_tasks(placement, error))
        for part in in_parts(assignments, pb.Assignment.ByteSize, ASSIGNMENTS_BYTES):
            session.send(pb.LeaderMessage(assignments=pb.Assignments(term=self._term.number, assignments=part)))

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

    def send_ended_jobs(self) -> None:
        """Tell executors which jobs have ended, so that they end the worker processes of these jobs. An executor that
        misses the message ends them after a long idle time."""
        while changed := self._machine.state.changed_since(self._sent_revision, CHANGED_RECORDS_MAX):
            self._sent_revision = changed[-1].mod_revision
            ended: dict[str, list[int]] = {}
            for uid in {record.uid for record in changed if isinstance(record, Deleted) or record.ended_at_ms}:
                for executor in self._executors_of.pop(uid, ()):
                    ended.setdefault(executor, []).append(uid)
            if ended:
                self._term.spawn(self._send_ended(ended))

    def send_superseded(self) -> None:
        """Tell executors which of the versions that they have run were replaced. An executor that misses the message
        keeps their worker processes for the time of `keep_warm`."""
        for key, version in list(self._executors_of_version):
            current = current_version(self._machine.state, key)
            if current is not None and current.id == version:
                continue
            for executor in self._executors_of_version.pop((key, version)):
                if session := self._sessions.get(executor):
                    session.send(pb.LeaderMessage(ended=pb.Ended(programs=[version])), urgent=False)

    async def _send_ended(self, ended: dict[str, list[int]]) -> None:
        async for executor in in_slices(list(ended)):
            if session := self._sessions.get(executor):
                session.send(pb.LeaderMessage(ended=pb.Ended(job_uids=sorted(ended[executor]))), urgent=False)

    async def send_deleted(self, deleted: pb.Deleted) -> None:
        """Tell all executors to remove data. In a large cluster, the message waits for their next lease."""
        send = Session.queue if len(self._sessions) > SMALL_CLUSTER else Session.send
        async for session in in_slices(list(self._sessions.values())):
            send(session, pb.LeaderMessage(deleted=deleted))

    def drop_groups(self, uid: int, groups: list[str]) -> None:
        """Tell executors, after a short delay, to remove the data of some groups. An executor that misses the message
        keeps the data until the job is deleted."""
        if not self._dropped:
            self._term.spawn(self._send_dropped())
        self._dropped.setdefault(uid, []).extend(groups)

    async def _send_dropped(self) -> None:
        await asyncio.sleep(DROP_DELAY_S)
        dropped, self._dropped = self._dropped, {}
        for uid, groups in dropped.items():
            await self.send_deleted(pb.Deleted(job_uids=[uid], groups=groups))

    def revoke(self, now_ms: int) -> None:
        """Tell executors which tasks to stop. Call this only when all earlier placements have been dispatched:
        executors ignore revocations of unknown tasks."""
        self._revoke_closed()
        self._interrupt()
        self._recall(now_ms)

    def _revoke_closed(self) -> None:
        """Revoke the tasks of closed jobs, once per job and term. Later sessions receive this when they open."""
        closing = self._machine.state.closing
        for uid in closing:
            if uid not in self._revoked:
                self._revoke_job(uid)
        self._revoked = set(closing)

    def _revoke_job(self, uid: int) -> None:
        """Tell executors to drop and kill the tasks of a job that was canceled or has failed early."""
        by_executor: dict[str, list[int]] = {}
        for placement in self._machine.state.placements_of(uid):
            by_executor.setdefault(placement.executor, []).append(placement.id)
        for executor, placements in by_executor.items():
            self._send_revoke(executor, placements=sorted(placements))

    def revoke_outdated(self, uids: Iterable[int]) -> None:
        """Ask executors to return the unstarted tasks of jobs that have moved to another version of their app. Later
        sessions receive this request when they open."""
        for uid in uids:
            for placement in self._machine.state.placements_of(uid):
                if placement.spec is not None:
                    self._send_revoke(placement.executor, placements=[placement.id], reason=OUTDATED)

    def _interrupt(self) -> None:
        """Stop the earlier tasks of canceled workflows, and the members of gangs whose round is broken."""
        state, interrupted = self._machine.state, set()
        canceling = state.of_job.keys() & state.summary.uids.get(JobState.CANCELING, ())
        broken = {uid for (uid, _), round in state.rounds.items() if round.is_broken}
        for uid in sorted((canceling | broken) - state.closing.keys()):
            job = state.jobs[state.job_ids[uid]]
            if not (job.outdated_below or uid in broken):
                continue
            for placement in state.placements_of(uid):
                reason = interruption(state, job, placement)
                if not reason:
                    continue
                interrupted.add(placement.id)
                if placement.id not in self._interrupted:
                    self._send_revoke(placement.executor, placements=[placement.id], reason=reason)
        self._interrupted = interrupted

    def _send_revoke(self, executor: str, **fields: Any) -> None:
        if session := self._sessions.get(executor):
            session.send(pb.LeaderMessage(revoke=pb.Revoke(term=self._term.number, **fields)))

    def _recall(self, now_ms: int) -> None:
        """Tell drained executors to stop tasks that are placed elsewhere, with a grace period. The executors report
        them as canceled, so they wait again. Later sessions receive this when they open."""
        recalled_now = recalled(self._machine.state, now_ms)
        for uid, ids in recalled_now.items():
            placements = [id for id in ids if id not in self._recalled]
            if placements and uid in self._sessions:
                self._send_revoke(uid, placements=placements, reason=DRAINED)
                log.info("placements_recalled", executor_uid=uid, placements=len(placements))
        self._recalled = {id for ids in recalled_now.values() for id in ids}

    def revoke_tasks(self, uid: int, group: str) -> None:
        """Tell executors which tasks of a group were revoked. Later sessions receive this when they open."""
        for placement in self._machine.state.placements_of(uid):
            if placement.group == group and placement.revoked:
                self._send_revoke(placement.executor, tasks=[revoked_tasks(placement, placement.revoked)])

    def revoke_preempted(self, placements: Iterable[Placement]) -> None:
        """Tell executors which tasks of these placements were preempted."""
        for placement in placements:
            if placement.preempted:
                tasks = revoked_tasks(placement, placement.preempted)
                self._send_revoke(placement.executor, tasks=[tasks], reason=PREEMPTED)

    def send_blocked(self, session: Session) -> None:
        """Send an executor the list of its blocked tasks, so that it runs as many additional ones."""
        tasks = [
            pb.BlockedTask(placement=row.id, index=index, stalled=row.stalled)
            for row in self._machine.state.placements_on(session.executor_uid)
            if row.blocked
            for index in blocked_tasks(row)
        ]
        session.send(pb.LeaderMessage(blocked=pb.Blocked(term=self._term.number, tasks=tasks)))


def predates_restore(state: State, placement: Placement) -> bool:
    """Whether the placement must not start: later attempts, with higher fencing tokens, may have been lost."""
    return bool(state.histories) and placement.id < state.histories[-1].first_placement


def interruption(state: State, job: Job, placement: Placement) -> str:
    """Return why a gang member or a workflow's task must stop, or "" if it may continue."""
    round = state.rounds.get((placement.uid, placement.group))
    if round is not None and round.is_broken:
        return GANG_BROKEN
    if job.cancel_order and placement.id < job.outdated_below:
        return CANCELED
    return ""


def assignment(
    state: State, placement: Placement, reveal: Reveal = lambda *_: {}, executor: Caller = _NOBODY
) -> pb.Assignment:
    job, group = state.jobs[placement.job_id], state.groups[placement.uid, placement.group]
    spec = group_spec(job, group)
    if placement.spec is not None:
        spec = replace(placement.spec, items=spec.items)
    if group.steps:
        spec = _with_code_and_inputs(state, job, group, placement)
    elif job.spec.durable:  # a workflow's `grace` is for cleanup; the steps in its process use the default for tasks
        spec = replace(spec, grace_ms=min(spec.grace_ms, GRACE_MS))
    if spec.attachments:
        needed = tuple(one for one in spec.attachments if one.is_for(placement.start, placement.stop))
        spec = replace(spec, attachments=needed)
    full = bitsets.full(placement.stop - placement.start)
    message = pb.Assignment(
        placement=placement.id,
        job_id=placement.job_id,
        job_uid=placement.uid,
        group=_encode(replace(spec, items=(), count=group.count)),
        start=placement.start,
        stop=placement.stop,
        attempt=placement.attempt,
        failures=placement.failures,
        losses=len(placement.lost_on),
        project=job.spec.project,
        job_key=job.key,
        worker=placement.worker,
    )
    if placement.attempt == 1 and is_small(spec) and not (placement.worker or spec.gang):
        message.tentative = state.active(placement.executor) > state.executors[placement.executor].slots
    if spec.secrets:
        message.secrets.update(reveal(job, spec.secrets, executor))
    if spec.items:
        message.items = items_slice(spec.items, placement.start, placement.stop)
    if placement.left != full:
        message.left = placement.left.to_bytes((full.bit_length() + 7) // 8, "little")
    return message


def _with_code_and_inputs(state: State, job: Job, group: Group, placement: Placement) -> GroupSpec:
    """Steps use the code of their workflow, and their executor fetches the large outcomes that they need."""
    spec, master, steps = group_spec(job, group), job.spec.groups[0].work, state.steps.of(job.uid)
    assert isinstance(spec.work, Python)
    assert isinstance(master, Python)
    numbers = group.steps[placement.start : placement.stop] if steps.blobs else ()
    needs = (need for number in numbers for need in steps.steps[number].spec.needs)
    inputs = map(Attachment, dict.fromkeys(filter(None, map(steps.blobs.get, needs))))
    work = replace(spec.work, code=master.code)
    return replace(spec, work=work, attachments=(*spec.attachments, *inputs))


_encode = msgpack.Encoder().encode
