"""What the leader knows about job masters and workers beyond the replicated state, and what it sends to job masters.

The newest report of each member, and why its attempts failed, are volatile: an executor reports everything again when
its session opens. A job master receives the state of all its workers when it is placed or its executor's session
opens, and after that only changes.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from typing import NoReturn

from msgspec import Struct

from tiflow.base.parts import in_parts
from tiflow.daemon.pacing import in_slices
from tiflow.framework.port import (
    FAILED,
    HANDED_BACK,
    LOST,
    MASTER_GROUP,
    SAMPLES_MAX,
    STATUS_BYTES_MAX,
    metric_error,
)
from tiflow.master.sessions.session import Session
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.sched.apply.machine import Machine
from tiflow.sched.query.members import WorkerTask, members
from tiflow.sched.state.commands import TaskEvent
from tiflow.sched.state.commit import State
from tiflow.sched.state.model import Job, Placement
from tiflow.sched.state.tables import GroupKey
from tiflow.spec.data.items import is_value
from tiflow.spec.model import ERROR_CHARS_MAX
from tiflow.views.job_status import JobStatus
from tiflow.views.records import Explanation, MemberInfo, Progress, decode_status

UPDATE_INTERVAL_S = 0.02  #: minimum time between two updates of a job master, in seconds
PART_BYTES_MAX = 4 << 20  #: maximum size of the rows in one message
REPORTS_MAX = 100_000  #: members whose reports are kept; the oldest are dropped first


class _Reported(Struct):
    """The reports about one member."""

    placement: int = 0  #: id of the placement whose attempt sent the report
    status: bytes = b""
    status_at_s: float = 0.0  #: monotonic time at which the member reported it
    stuck: str = ""  #: why that attempt is stuck; "": it is not
    samples: tuple[pb.Sample, ...] = ()
    error: str = ""  #: error of the newest failed attempt
    ended: tuple[int, str] = (0, "")  #: the newest attempt that did not succeed, and how it ended


class _Sent(Struct):
    """The newest state that was sent to a job master."""

    session: Session
    placement: int
    rows: dict[str, bytes]  #: encoded rows by name of the worker
    version: object = None  #: version of the data from which the rows were built


class MemberTracker:
    """Tracks the members of all jobs during one term. `sessions` holds the leader's sessions by executor uid. `fail`
    is called for a job whose members cannot be handled."""

    def __init__(
        self,
        term: int,
        machine: Machine,
        sessions: Mapping[str, Session],
        fail: Callable[[int, Exception], Awaitable[None]],
    ) -> None:
        self._fail = fail
        self._term = term
        self._machine = machine
        self._sessions = sessions
        self._reported: dict[GroupKey, _Reported] = {}
        self._versions: dict[int, int] = {}  #: number of reports by job uid
        self._sent: dict[int, _Sent] = {}  #: by job uid
        self._changed = asyncio.Event()

    def notify(self) -> None:
        """Wake up `run` because the replicated state has changed."""
        if self._machine.state.framework:
            self._changed.set()

    async def run(self) -> NoReturn:
        """Send updates to job masters until canceled."""
        while True:
            await self._changed.wait()
            self._changed.clear()
            async for uid, error in in_slices(self._send_updates()):  # a job with 1,000 workers takes milliseconds
                if error is not None:
                    await self._fail(uid, error)
            await asyncio.sleep(UPDATE_INTERVAL_S)

    # ---- reports

    def take_report(self, session: Session, report: pb.Report) -> None:
        placement = self._machine.state.placements.get(report.placement)
        if (
            placement is None
            or (placement.executor, placement.incarnation) != (session.executor_uid, session.incarnation)
            or not placement.start <= report.index < placement.stop
            or len(report.status) > STATUS_BYTES_MAX
            or len(report.samples) > SAMPLES_MAX
            or (report.status and not is_value(report.status))
        ):
            return  # the attempt has ended, or the report is invalid
        reported = self._entry((placement.uid, placement.group))
        reported.placement, reported.stuck = placement.id, report.stuck[:ERROR_CHARS_MAX]
        if report.status:
            reported.status, reported.status_at_s = report.status, time.monotonic() - report.status_age_ms / 1_000
        reported.samples = tuple(one for one in report.samples if not metric_error(one.name, one.labels, one.kind))

    def record_ends(self, events: Iterable[TaskEvent]) -> None:
        """Record how attempts ended. The events have not been applied yet."""
        state = self._machine.state
        for event in events:
            placement = state.placements.get(event.placement) if event.kind in _ENDS else None
            if placement is not None and placement.uid in state.framework:
                reported = self._entry((placement.uid, placement.group))
                reported.ended = (placement.attempt, _ENDS[event.kind])
                if event.kind == "failed":
                    reported.error = event.error

    def forget(self, uid: int, group: str) -> None:
        """Drop the reports of a worker that was removed, so that a new one of that name does not inherit them."""
        self._reported.pop((uid, group), None)

    def _entry(self, key: GroupKey) -> _Reported:
        reported = self._reported.pop(key, None) or _Reported()
        self._reported[key] = reported
        if len(self._reported) > REPORTS_MAX:
            del self._reported[next(iter(self._reported))]
        self._versions[key[0]] = self._versions.get(key[0], 0) + 1
        self._changed.set()
        return reported

    # ---- updates

    def status(self, state: State, job: Job) -> list[MemberInfo]:
        """Return the status of all members of a job, for display. The job may be archived."""
        found = []
        for member in members(state, job):
            reported = self._reported.get((job.uid, member.group), _Reported())
            stuck = reported.stuck if reported.placement in state.placements else ""
            found.append(
                MemberInfo(
                    name=member.group,
                    state="stuck" if stuck else member.state,
                    attempt=member.attempt,
                    executor=_executor_name(state, member),
                    status=decode_status(reported.status),
                    error=stuck or member.error or reported.error,
                    status_age_s=round(time.monotonic() - reported.status_at_s, 1) if reported.status else None,
                )
            )
        return sorted(found, key=_display_order)

    def explain(self, uid: int) -> Iterator[Explanation]:
        """Yield the reason for waiting that a job's running job master has reported."""
        for text in self._master_status(uid).waiting:
            yield Explanation(
                MASTER_GROUP,
                waiting=0,
                total=1,
                held=text,
                executors=0,
                filters=(),
                candidates=0,
                summary=text,
                cause="job-master",
                reason=text,
                waits_for=text,
            )

    def progress(self, uid: int) -> Progress | None:
        """Return the progress that the running job master of a job reports."""
        return self._master_status(uid).progress

    def _master_status(self, uid: int) -> JobStatus:
        reported = self._reported.get((uid, MASTER_GROUP))
        if reported is None or reported.placement not in self._machine.state.placements:
            return JobStatus()
        return JobStatus.parse(decode_status(reported.status))

    def samples(self) -> Iterator[tuple[str, str, pb.Sample]]:
        """Return (job id, name of the member, metric) for all running attempts. The state may change meanwhile."""
        state = self._machine.state
        for (uid, group), reported in self._reported.copy().items():
            if reported.placement in state.placements:
                job_id = state.job_ids[uid]
                for sample in reported.samples:
                    yield job_id, group, sample

    def _send_updates(self) -> Iterator[tuple[int, Exception | None]]:
        """Send changes to one job master after the other, and yield the uid of its job and the error, if any. The
        state may change in between."""
        state = self._machine.state
        for uid in list(self._sent):
            if uid not in state.framework:
                del self._sent[uid]
        for uid in list(state.framework):
            state = self._machine.state
            if uid not in state.framework:
                continue
            job = state.job_of(uid)
            assert job is not None, f"job {uid} is in an index but does not exist"
            placements = list(state.placements_of(uid))
            master = next((one for one in placements if one.group == MASTER_GROUP), None)
            session = self._sessions.get(master.executor) if master is not None else None
            if master is None or session is None or session.incarnation != master.incarnation:
                self._sent.pop(uid, None)
                continue
            try:
                self._send_update(job, placements, master, session)
            except Exception as error:  # noqa: BLE001  the error affects only this job
                yield uid, None if job.closed else error
            else:
                yield uid, None
        if len(self._reported) > 2 * len(state.framework) + 1_000:
            self._reported = {key: reported for key, reported in self._reported.items() if key[0] in state.job_ids}
            self._versions = {uid: version for uid, version in self._versions.items() if uid in state.job_ids}

    def _send_update(self, job: Job, placements: list[Placement], master: Placement, session: Session) -> None:
        state = self._machine.state
        running = tuple((one.id, one.started, one.left, one.revoked) for one in placements)
        version = (state.job_revision(job), running, self._versions.get(job.uid, 0))
        sent = self._sent.get(job.uid)
        if sent is not None and (sent.session is not session or sent.placement != master.id):
            sent = None
        if sent is not None and sent.version == version:
            return
        rows = {one.name: one for one in self._rows(state, job)}
        encoded = {name: row.SerializeToString() for name, row in rows.items()}
        whole = sent is None or not sent.rows.keys() <= encoded.keys()
        before = sent.rows if sent is not None and not whole else {}
        changed = [row for name, row in rows.items() if before.get(name) != encoded[name]]
        self._sent[job.uid] = _Sent(session, master.id, encoded, version)
        if not (whole or changed):
            return
        parts = list(in_parts(changed, pb.Member.ByteSize, PART_BYTES_MAX)) or [[]]
        for number, part in enumerate(parts, start=1):
            first, more = whole and number == 1, whole and number < len(parts)
            message = pb.Members(
                job_uid=job.uid, whole=first, members=part, placement=master.id, term=self._term, more=more
            )
            session.send(pb.LeaderMessage(members=message))

    def _rows(self, state: State, job: Job) -> Iterator[pb.Member]:
        for member in members(state, job):
            if member.group == MASTER_GROUP:
                continue
            reported = self._reported.get((job.uid, member.group), _Reported())
            yield pb.Member(
                name=member.group,
                kind=member.kind,
                state=member.state,
                attempt=member.attempt,
                failures=member.failures,
                losses=member.losses,
                last_end=_last_end(member, reported),
                executor=_executor_name(state, member),
                error=member.error or reported.error,
                status=reported.status,
                result=member.result if is_value(member.result) else b"",
                digest=member.digest,
            )


def _display_order(member: MemberInfo) -> tuple[bool, str, int, str]:
    """The job master, then worker-2 before worker-10. Workers start concurrently, so their positions are random."""
    return member.name != MASTER_GROUP, member.name.rstrip("0123456789"), len(member.name), member.name


def _last_end(member: WorkerTask, reported: _Reported) -> str:
    """Return how the previous attempt ended. Executors report every end except a loss, but perhaps to an earlier
    leader."""
    if member.attempt <= 1:
        return ""
    attempt, how = reported.ended
    if attempt == member.attempt - 1:
        return how
    if member.losses:
        return LOST
    if member.failures:
        return FAILED
    return HANDED_BACK


_ENDS = {"failed": FAILED, "released": HANDED_BACK, "canceled": HANDED_BACK}


def _executor_name(state: State, member: WorkerTask) -> str:
    executor = state.executors.get(member.executor)
    return executor.name if executor is not None else ""
