"""The agent's side of the job masters and workers (members) that run on this executor.

A member communicates only with its agent, which forwards its calls to the masters (start workers, checkpoints) and to
the executors of other members (messages, requests). So a member needs no certificate and cannot impersonate another
one: the agent adds the name and attempt from the leader's assignment.
"""

import asyncio
import signal
import time
from collections.abc import Callable
from functools import partial
from typing import Any, TypeAlias

import grpc
import structlog
from msgspec import Struct

from tiflow.errors import InvalidArgument, NotFound, Unauthenticated, Unavailable
from tiflow.exec.agent.actions import Run
from tiflow.exec.context import ExecutorContext
from tiflow.exec.linux import procs
from tiflow.exec.run.liveness import Liveness
from tiflow.exec.run.programs import ProgramProcess
from tiflow.exec.worker import member_protocol
from tiflow.exec.worker.member_protocol import Link
from tiflow.framework.port import (
    BODY_BYTES_MAX,
    ENVELOPE_BYTES_MAX,
    MASTER,
    SAMPLES_MAX,
    STATUS_BYTES_MAX,
    About,
    Envelope,
    Report,
    Request,
    Response,
    WorkerRow,
    metric_error,
)
from tiflow.framework.types import preset_entries
from tiflow.rpc import api
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.rpc.executor_calls import TICKET
from tiflow.rpc.status import from_rpc_error
from tiflow.spec.model import MASTER_GROUP, Framework

DELIVER_S = 30.0  #: time that another member gets to handle messages or a request
KEYS_PAGE = 1_000
TABLES_MAX = 1_000  #: worker tables, for job masters that were placed here and have not started

Key: TypeAlias = tuple[int, str]  #: job uid, group of the member

log = structlog.get_logger()


class MemberProcess(ProgramProcess):
    """The process of a member, the pipes of its output, and the socket between member and agent."""

    def __init__(self, context: ExecutorContext, token: str, run: Run) -> None:
        super().__init__(context, token, run)
        self.sock, member_end = procs.socket_to_task()
        self.child_fds.append(member_end.detach())
        self.link: Link | None = None
        self.end: member_protocol.End | None = None  #: the outcome that it has sent
        self.stopping = ""  #: reason why it was asked to stop; "": it was not
        self.serving: asyncio.Task[None] | None = None
        self.watching: asyncio.Task[None] | None = None
        self.liveness = Liveness()
        self.routes: dict[Key, tuple[str, bytes]] = {}  #: to other members: address of the executor, and ticket

    @property
    def key(self) -> Key:
        return self.run.assignment.job_uid, self.run.assignment.group

    @property
    def work(self) -> Framework:
        work = self.run.assignment.spec.work
        assert isinstance(work, Framework)
        return work

    @property
    def name(self) -> str:
        return MASTER if self.is_master else self.run.assignment.group

    @property
    def is_master(self) -> bool:
        return not self.work.kind

    def close(self, *, may_run: bool = False) -> None:
        super().close(may_run=may_run)
        for task in (self.serving, self.watching):
            if task is not None:
                task.cancel()
        if self.link is not None:
            self.link.close()
        else:
            self.sock.close()


class _Reported(Struct):
    """The newest report about a member."""

    message: pb.Report
    status_at_s: float = 0.0  #: monotonic time at which the member reported its status


class Members:
    """The members on this executor. `on_report` is called when there are new reports to send."""

    def __init__(self, context: ExecutorContext) -> None:
        self.on_report: Callable[[], None] = lambda: None
        self._context = context
        self._masters = context.masters
        self._channels = context.channels
        self._entries = preset_entries(context.config.job_types)  #: `module:Class` by the name of the job type
        self._here: dict[Key, MemberProcess] = {}
        self._tables: dict[int, dict[str, WorkerRow]] = {}  #: placement of a job master → its workers, by name
        self._partial: dict[int, set[str]] = {}  #: placements whose table arrives in parts → the names so far
        self._waiting: dict[int, asyncio.Future[None]] = {}  #: placements of job masters that wait for their table
        self._reports: dict[tuple[int, int], _Reported] = {}  #: (placement, index) → last report of a running member
        self._unsent: dict[tuple[int, int], _Reported] = {}

    # ---- life cycle of a member

    def begin(self, member: MemberProcess) -> None:
        """Serve and watch a member whose process was started. A member controls what it sends, so an unexpected
        exception fails only that member."""
        self._here[member.key] = member
        fail = partial(self._kill, member, "the executor failed to serve this member; see the executor's log")
        member.serving = self._context.tasks.spawn(self._serve(member), on_error=fail)
        member.watching = self._context.tasks.spawn(self._watch(member), on_error=fail)

    def _kill(self, member: MemberProcess, error: str) -> None:
        """Kill a member, which fails with `error` unless it has reported its end."""
        member.end = member.end or member_protocol.End(error=error)
        self._context.guardian.signal(member.token, signal.SIGKILL)

    async def _watch(self, member: MemberProcess) -> None:
        """Report a member that is stuck, and then kill it."""
        liveness, reported = member.liveness, ""
        while not liveness.expired:
            await asyncio.sleep(member_protocol.HEARTBEAT_S)
            if self._here.get(member.key) is not member:
                return
            liveness.tick()
            was_stuck = bool(reported)
            if liveness.stuck != reported:
                self._next_report(member).message.stuck = reported = liveness.stuck
            if liveness.stuck and not was_stuck:
                log.warning(
                    "member_stuck", job=member.run.assignment.job_id, member=member.key[1], reason=liveness.stuck
                )
                member.note(f"tiflow: {liveness.stuck}")
        self._kill(member, liveness.stuck)

    def stop(self, member: MemberProcess, reason: str) -> None:
        member.stopping = reason
        if member.link is not None:
            member.link.tell(member_protocol.Stop(reason))

    async def ended(self, member: MemberProcess) -> None:
        """Wait until all messages of an exited member are handled, and forget it."""
        if member.serving is not None:
            await asyncio.wait([member.serving], timeout=1.0)
        self.forget(member)

    def forget(self, member: MemberProcess) -> None:
        if self._here.get(member.key) is member:
            del self._here[member.key]
        placement = member.run.assignment.placement
        self._reports.pop((placement, member.run.start), None)
        self._tables.pop(placement, None)
        self._waiting.pop(placement, None)
        self._partial.pop(placement, None)

    async def _serve(self, member: MemberProcess) -> None:
        async def on_ask(what: member_protocol.Question) -> member_protocol.Answer:
            return await self._answer(member, what)

        def on_note(note: member_protocol.Note) -> None:
            match note:
                case member_protocol.Reported(report):
                    self._take_report(member, report)
                case member_protocol.Heartbeat(timeout_s):
                    member.liveness.beat(timeout_s)
                case member_protocol.Stuck(reason):
                    member.liveness.give_up(reason)
                case member_protocol.NoRoom():
                    self._context.agent.end_time_limit(member.run.slot, member.run.number)
                case member_protocol.End():
                    member.end = note
                    if not member.stopping:  # otherwise its threads have the grace period
                        member.liveness.give_up("")  # a thread that hangs would keep the process alive

        opened = await Link.open(member.sock, on_ask, on_note, member_protocol.VALUES_MAX)
        rows = await self._rows_for(member) if member.is_master else ()
        member.link = opened
        for note in member_protocol.in_frames(rows):
            opened.tell(note)
        opened.tell(self._begin(member))
        if member.stopping:
            opened.tell(member_protocol.Stop(member.stopping))
        await opened.run()

    def _begin(self, member: MemberProcess) -> member_protocol.Begin:
        assignment, work = member.run.assignment, member.work
        config = work.config
        if member.run.items:
            config = bytes(member.run.items[0])
        return member_protocol.Begin(
            about=About(
                job_id=assignment.job_id,
                job_uid=assignment.job_uid,
                type=work.type,
                kind=work.kind,
                name=member.name,
                attempt=assignment.attempt,
                config=config,
                path=work.path,
                files=tuple(one.blob.sha256 for one in assignment.spec.attachments),
                retry=assignment.spec.retry,
            ),
            group=assignment.group,
            index=member.run.start,
            entry=self._entries.get(work.type, ""),
            result_writer=self._context.settings.result_writer(member.box.path),
        )

    async def _rows_for(self, member: MemberProcess) -> tuple[WorkerRow, ...]:
        """Return all workers of a job master. Waits until the leader has sent them."""
        placement = member.run.assignment.placement
        if placement not in self._tables or placement in self._partial:
            complete = self._waiting[placement] = asyncio.get_running_loop().create_future()
            await complete
        return tuple(self._tables[placement].values())

    # ---- messages from the leader

    def take_rows(self, members: pb.Members) -> None:
        """Update the states of the workers of a job master that was placed here."""
        rows = {one.name: _row(one) for one in members.members}
        placement = members.placement
        if members.whole:
            self._tables.setdefault(placement, {})
            self._partial[placement] = set()
            self._limit_tables()
        table = self._tables.get(placement)
        if table is None:
            return
        table |= rows
        removed: tuple[str, ...] = ()
        if placement in self._partial:
            self._partial[placement].update(rows)
            if not members.more:
                removed = tuple(table.keys() - self._partial.pop(placement))
        for name in removed:
            del table[name]
        if placement in self._waiting:
            if not members.more:  # a job master starts with the complete table
                complete = self._waiting.pop(placement)
                if not complete.done():
                    complete.set_result(None)
            return
        member = next(
            (member for member in self._here.values() if member.run.assignment.placement == placement), None
        )
        if member is not None and member.link is not None:
            member.link.tell(member_protocol.Rows(tuple(rows.values()), removed))

    def _limit_tables(self) -> None:
        """Drop the oldest table of a job master that never started."""
        if len(self._tables) > TABLES_MAX + len(self._here):
            running = {member.run.assignment.placement for member in self._here.values()}
            oldest = next(placement for placement in self._tables if placement not in running)
            del self._tables[oldest]
            self._partial.pop(oldest, None)

    # ---- reports to the leader

    def take_reports(self) -> list[pb.Report]:
        """Return the unsent reports, and mark them as sent."""
        reports, self._unsent = list(self._unsent.values()), {}
        for one in reports:
            one.message.status_age_ms = round((time.monotonic() - one.status_at_s) * 1_000)
        return [one.message for one in reports]

    def resend_all(self) -> None:
        """Mark all reports as unsent: a new leader does not have the earlier ones."""
        self._unsent = self._reports | self._unsent

    @property
    def has_unsent(self) -> bool:
        return bool(self._unsent)

    def _take_report(self, member: MemberProcess, report: Report) -> None:
        if len(report.status) > STATUS_BYTES_MAX or len(report.samples) > SAMPLES_MAX:
            return  # `tiflow.framework` rejects this with an error, so the member has bypassed it
        reported = self._next_report(member)
        if report.status:
            reported.message.status, reported.status_at_s = report.status, time.monotonic()
        del reported.message.samples[:]
        for one in report.samples:
            if not metric_error(one.name, one.labels, one.kind):  # a message that is too large would end the session
                reported.message.samples.add(name=one.name, value=one.value, labels=one.labels, kind=one.kind)

    def _next_report(self, member: MemberProcess) -> _Reported:
        """Return the report about a member, which is sent after the caller has changed it."""
        placement, index = key = (member.run.assignment.placement, member.run.start)
        self._unsent[key] = self._reports.setdefault(key, _Reported(pb.Report(placement=placement, index=index)))
        self.on_report()
        return self._reports[key]

    # ---- requests from members

    async def _answer(self, member: MemberProcess, what: member_protocol.Question) -> member_protocol.Answer:
        uid, attempt = member.run.assignment.job_uid, member.run.assignment.attempt
        match what:
            case member_protocol.StartWorker(worker, number) if member.is_master:
                await self._masters.call(api.StartWorkers(uid, attempt, worker, number, number))
            case member_protocol.StopWorker(name, number, remove) if member.is_master:
                await self._masters.call(api.StopWorkers(uid, attempt, name or MASTER_GROUP, remove, number, number))
            case member_protocol.Get(key):
                found = await self._masters.call(api.GetCheckpoint(holder=_holder(member), key=key))
                return found.value if found is not None else None
            case member_protocol.Put(key, None):
                await self._masters.call(api.DeleteCheckpoint(holder=_holder(member), key=key))
            case member_protocol.Put(key, bytes() as value):
                await self._masters.call(api.PutCheckpoint(holder=_holder(member), key=key, value=value))
            case member_protocol.Keys(prefix):
                return await self._keys(member, prefix)
            case member_protocol.Deliver(envelope):
                await self._deliver(member, envelope)
            case member_protocol.Call(to, request):
                return await self._call(member, to, request)
        return None

    async def _keys(self, member: MemberProcess, prefix: str) -> list[str]:
        keys: list[str] = []
        while True:
            after = keys[-1] if keys else ""
            request = api.ListCheckpoints(holder=_holder(member), prefix=prefix, after=after, limit=KEYS_PAGE)
            page = await self._masters.call(request)
            keys += [one.key for one in page]
            if len(page) < KEYS_PAGE:
                return keys

    async def _deliver(self, member: MemberProcess, envelope: Envelope) -> None:
        key = _key(member, envelope.to)
        request = pb.DeliverRequest(
            job_uid=key[0],
            sender=member.name,
            attempt=member.run.assignment.attempt,
            to=envelope.to,
            first=envelope.first,
            messages=envelope.messages,
        )
        if key in self._here:
            await self.deliver(request)
            return
        await self._ask(member, key, "Deliver", request)

    async def _call(self, member: MemberProcess, to: str, request: Request) -> Response:
        key = _key(member, to)
        asking = ask_request(key[0], to, request)
        if key in self._here:
            return response_of(await self.ask(asking))
        return response_of(await self._ask(member, key, "AskMember", asking))

    async def _ask(self, member: MemberProcess, key: Key, method: str, request: Any) -> Any:
        """Call the executor of another member."""
        is_known = key in member.routes
        address, ticket = member.routes[key] = member.routes.get(key) or await self._find(member, key)
        try:
            call = getattr(self._channels.executor(address), method)
            return await call(request, timeout=DELIVER_S, metadata=((TICKET, ticket),))
        except grpc.RpcError as failure:
            error = from_rpc_error(failure, write=True)
        member.routes.pop(key, None)  # the member may have moved, or the ticket may have expired
        if is_known and isinstance(error, Unauthenticated):
            return await self._ask(member, key, method, request)
        if isinstance(error, NotFound | Unauthenticated):
            raise Unavailable(str(error))
        raise error

    async def _find(self, member: MemberProcess, key: Key) -> tuple[str, bytes]:
        """Return the address of a member's executor, and a ticket. Raises NotFound if the member has ended or does
        not exist, Unavailable if it is waiting for an executor."""
        return await self._masters.call(api.FindMember(_holder(member), key[1]))

    # ---- requests from masters and other executors to local members

    async def deliver(self, request: pb.DeliverRequest) -> None:
        """Deliver messages and wait for the member's acknowledgment. Raises Unavailable if it is not running here."""
        if sum(len(message) for message in request.messages) > ENVELOPE_BYTES_MAX:
            raise InvalidArgument(f"messages: must be at most {ENVELOPE_BYTES_MAX} bytes in total")
        envelope = Envelope(request.sender, request.attempt, request.to, request.first, tuple(request.messages))
        await self._link_of(request.job_uid, request.to).ask(member_protocol.Deliver(envelope))

    async def ask(self, request: pb.AskMemberRequest) -> pb.AskMemberReply:
        """Send a request to a member and return its response. Raises Unavailable if it is not running here."""
        if len(request.body) > BODY_BYTES_MAX:
            raise InvalidArgument(f"body: must be at most {BODY_BYTES_MAX} bytes, got {len(request.body)}")
        asked = Request(request.method, request.path, request.query, dict(request.headers), request.body)
        call = member_protocol.Call(request.to, asked)
        response = await self._link_of(request.job_uid, request.to).ask(call, Response)
        return pb.AskMemberReply(status=response.status, headers=response.headers, body=response.body)

    def _link_of(self, job_uid: int, name: str) -> Link:
        member = self._here.get((job_uid, name or MASTER_GROUP))
        if member is None or member.link is None:
            whom = f"worker {name}" if name else "the job master"
            raise Unavailable(f"{whom} of the job with uid {job_uid} is not running on this executor")
        return member.link


def ask_request(job_uid: int, to: str, request: Request) -> pb.AskMemberRequest:
    return pb.AskMemberRequest(
        job_uid=job_uid,
        to=to,
        method=request.method,
        path=request.path,
        query=request.query,
        headers=request.headers,
        body=request.body,
    )


def response_of(reply: pb.AskMemberReply) -> Response:
    return Response(reply.status, dict(reply.headers), reply.body)


def _key(member: MemberProcess, name: str) -> Key:
    return member.run.assignment.job_uid, name or MASTER_GROUP


def _holder(member: MemberProcess) -> api.CheckpointOwner:
    assignment = member.run.assignment
    name = MASTER if member.is_master else f"{assignment.group}/{member.run.start}"
    return api.CheckpointOwner(
        job_id=assignment.job_id, uid=assignment.job_uid, name=name, attempt=assignment.attempt
    )


def _row(member: pb.Member) -> WorkerRow:
    return WorkerRow(
        name=member.name,
        kind=member.kind,
        state=member.state,
        attempt=member.attempt,
        failures=member.failures,
        losses=member.losses,
        last_end=member.last_end,
        executor=member.executor,
        error=member.error,
        status=member.status,
        result=member.result,
        digest=member.digest,
    )
