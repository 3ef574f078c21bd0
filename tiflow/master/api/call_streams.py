"""The handlers of Python calls: `OpenCalls`, and the leader's ends of the streams `StartJobs` and `SubmitCalls`."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from functools import lru_cache, partial
from operator import attrgetter
from typing import Any, TypeAlias

from tiflow.daemon.eventloop import Wakeup
from tiflow.daemon.offload import offload
from tiflow.errors import InvalidArgument, NoSpace, NotLeader, OutcomeUnknown, Rejected, TiflowError, Unauthenticated
from tiflow.master.api.authorization import with_allowed_waiter
from tiflow.master.api.jobs import JobService
from tiflow.master.auth.audit import UNKNOWN
from tiflow.master.context import Context
from tiflow.master.leader.clients import actions
from tiflow.master.leader.clients.actions import NO_FINDINGS, Findings, Submitter
from tiflow.master.leader.clients.feed import Feed
from tiflow.master.replica.proposer import log_time_of
from tiflow.master.sessions.session import Session
from tiflow.master.work import admission, named_calls
from tiflow.master.work.input_jobs import find_sources
from tiflow.master.work.outcomes import decode_result
from tiflow.rpc import api
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.rpc.status import class_name
from tiflow.sched.state.calls import Call, Code, Kind
from tiflow.security.principal import Caller
from tiflow.spec import names
from tiflow.spec.model import DEFAULT_PROJECT, TaskSpec
from tiflow.views.records import JobInfo

#: A larger call by name takes the path of ordinary requests, which may check it in a thread.
PLAIN_CALL_BYTES_MAX, PLAIN_CALL_OPTIONS_MAX = 4 << 10, 8
#: The reply to a lone submitted call waits this long for its result, if calls of its function take at most so long.
HOLD_S, SHORT_US_MAX = 0.01, 2_000

#: checks, handles and audits a decoded request
Answer: TypeAlias = Callable[[api.Request[JobInfo], Caller], Awaitable[JobInfo]]


class SubmissionService:
    def __init__(self, context: Context, jobs: JobService) -> None:
        self._context = context
        self._jobs = jobs

    async def open_calls(self, request: api.OpenCalls, caller: Caller) -> JobInfo:
        if admission.is_expensive(request.spec):
            admitted = await offload(partial(actions.admit_job, request, caller.name))
        else:
            admitted = actions.admit_job(request, caller.name)
        at_ms = self._context.proposer.log_time_ms(request.token_at_ms)
        token = admission.token_of(request.token, at_ms, request.spec.id)
        return await self._jobs.started_info(await self._jobs.start(admitted, token, request.waiter))


class CallStream:
    """The leader's end of one stream. One task passes it the client's messages, and another task sends its own.

    Raises NotLeader on any other master.

    Attributes:
        wakeup: Is set when `next_message` may have a message, or when `error` is set.
        error: Why the stream must end.
    """

    def __init__(self, context: Context) -> None:
        self.wakeup = Wakeup()
        self.error: TiflowError | None = None
        self.is_closed = False
        self._context = context
        self._machine = context.machine
        self._leader = context.leader
        self._clients = self._leader.clients
        self._clients.streams.add(self._end_with_term)

    async def take(self, message: Any, size_bytes: int, caller: Caller) -> tuple[str, str]:
        """Handle a message. Return a method and a status code for the metrics. An error ends the stream."""
        raise NotImplementedError

    def next_message(self) -> object | None:
        raise NotImplementedError

    def close(self) -> None:
        self.is_closed = True
        self._clients.streams.discard(self._end_with_term)

    def _end_with_term(self) -> None:
        # not NotLeader, which would promise that a message in progress has had no effect
        self.error = OutcomeUnknown("this master has lost its leadership")
        self.wakeup.set()


class StartStream(CallStream):
    """Serves `StartJobs`."""

    def __init__(self, context: Context, answer: Answer) -> None:
        super().__init__(context)
        self._answer = answer
        self._reply: api.StartNews | None = None
        self._end: api.StartNews | None = None
        self._awaited = 0  #: the uid of the job whose end the client will be told
        self._caller: Caller | None = None

    async def take(self, message: api.StartJobs, size_bytes: int, caller: Caller) -> tuple[str, str]:
        is_looping = self._awaited != 0  # the client has not waited for its previous job
        if is_looping:
            self._stop_awaiting()
        self._caller, self._end = caller, None
        request = message.call or message.job
        if request is None:
            raise InvalidArgument("StartJobs: must have a call or a job")
        try:
            started = None
            if message.call is not None and size_bytes <= PLAIN_CALL_BYTES_MAX:
                started = await self._start_plain_call(message.call, caller, is_looping)
            if started is None:
                job = await self._answer(request, caller)
                started = job.uid, job.id, bool(job.is_new)
        except Unauthenticated:
            raise
        except Rejected as error:
            self._reply = api.StartNews(refusal=api.Refusal(class_name(error), str(error)))
            self.wakeup.set()
            return type(request).__name__, error.code

        uid, job_id, is_new = started
        reports_end = request.waiter is None and self._await_end(uid)  # a waiting task must give up its slot
        template = ""
        if message.job is not None and uid in self._machine.state.calls:
            template = names.qualified(self._machine.state.calls[uid].request.function, DEFAULT_PROJECT)
        self._reply = api.StartNews(uid, job_id, template=template, reports_end=reports_end, is_new=is_new)
        self.wakeup.set()
        return type(request).__name__, "OK"

    async def _start_plain_call(
        self, call: api.StartCall, caller: Caller, is_looping: bool
    ) -> tuple[int, str, bool] | None:
        """Start a call that needs nothing special, and return its uid, its id and whether the job is new.

        Return None for any other call, and after a rejection. The ordinary handler then finds the exact answer.
        """
        context, arguments = self._context, call.arguments
        if call.waiter is not None or not call.is_id_generated or len(call.options) > PLAIN_CALL_OPTIONS_MAX:
            return None
        if type(arguments) is not api.EncodedArguments:
            return None
        proposer, state, principal = context.proposer, self._machine.state, caller.principal
        function, project = _function_and_project(call.function, names.current_project.get())
        job_id, clock = names.key_of(project, call.new_id), proposer.clock()
        if not principal.sees(project) or ":" in call.new_id or admission.may_be_archived(job_id, clock.wall_ms):
            return None

        outcome = UNKNOWN
        try:
            if call.target:
                function = named_calls.find_function(state, function, call.target).name
            admitted = named_calls.admit_call(state, function, arguments, call.options, principal.name, job_id)
            token = admission.token_of(call.token, log_time_of(call.token_at_ms, clock), job_id)
            starting = proposer.propose(admission.start, admitted=admitted, token=token)
            if is_looping:
                proposer.note_looping_caller()
            receipt = await starting
            outcome, job_id = "OK", receipt.job_id
        except Rejected:
            outcome = ""
            return None
        finally:
            if outcome:
                subject = f"{job_id} from {function}"
                context.audit.record(principal, caller.peer, "StartCall", outcome, subject, project)
        return receipt.uid, names.shown(job_id), receipt.is_new

    def _await_end(self, uid: int) -> bool:
        """Arrange to tell the client the end of a job. Return False if the client must ask."""
        job = self._machine.state.calls.get(uid)
        if job is None or job.kind is Kind.MAP or job.outcome is not None:
            return False
        if self.is_closed or uid in self._clients.awaited:
            return False
        self._awaited = uid
        self._clients.awaited[uid] = self._on_end
        return True

    def _stop_awaiting(self) -> None:
        self._clients.awaited.pop(self._awaited, None)
        self._awaited = 0

    def _on_end(self, job: Call) -> None:
        context, caller, outcome = self._context, self._caller, job.outcome
        assert caller is not None
        self._awaited, self._end = 0, api.StartNews(job.uid)
        self.wakeup.set()
        if outcome is None or outcome.code is not Code.SUCCEEDED or len(outcome.values) != 1:
            return
        workflow = self._machine.state.workflows.get(job.uid)
        value = decode_result(outcome.values[0])
        if type(value) is bytes and not (workflow and workflow.signals):  # a signal may have left a warning
            self._end = api.StartNews(job.uid, value=value)
            request = job.request
            context.audit.record(caller.principal, caller.peer, "WatchJob", "OK", request.id, request.project)

    def next_message(self) -> api.StartNews | None:
        message, self._reply = self._reply, None
        if message is None:
            message, self._end = self._end, None
        return message

    def close(self) -> None:
        super().close()
        self._stop_awaiting()


@lru_cache(256)
def _function_and_project(name: str, current_project: str) -> tuple[str, str]:
    function = names.resolve(name, current_project)
    return function, names.project_in(function)


class SubmitStream(CallStream):
    """Serves `SubmitCalls`."""

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._feed = Feed(self._on_news)
        self._submitter: Submitter | None = None
        self._answers: tuple[str | api.Refusal, ...] | None = None
        self._is_answering = False
        self._may_repeat = True  #: a client repeats only one message, before it sends any other parts in a new stream
        self._held: tuple[Call, asyncio.TimerHandle] | None = None  #: the call for whose result the reply waits

    def _on_news(self, has_outcomes: bool) -> None:
        if has_outcomes or not self._is_answering:  # otherwise the reply takes the news along
            self.wakeup.set()

    async def take(self, message: api.SubmitCalls, size_bytes: int, caller: Caller) -> tuple[str, str]:
        context, submitter = self._context, self._submitter
        if context.leader is not self._leader:
            raise NotLeader(None)
        if submitter is None:
            submitter = self._submitter = Submitter(message.client, caller.principal)
            self._clients.connect(message.client, message.connection, self._feed)
        self._is_answering = True
        self._clients.renew(submitter.client, self._feed)
        if message.follow:
            await self._follow(submitter, message.follow, caller)
        task = None
        if message.waiter is not None:
            task = self._record_wait(with_allowed_waiter(context.state, caller.principal, message).waiter)

        for read in message.read:
            if read.uid in self._feed.jobs:
                self._feed.jobs[read.uid].delivered.clear()

        findings = []
        for part in message.parts:
            if type(part.template) is str and not part.arguments.input_jobs:
                findings.append(NO_FINDINGS)
            else:
                findings.append(await self._examine(submitter, part))
                self._clients.renew(submitter.client, self._feed)  # a newer stream may have come in the meantime
        self._answers = await self._propose(submitter, message, findings, task)
        if not self._hold_reply(message):
            self._is_answering = False
            self.wakeup.set()

        uids = {*message.close, *message.abort}
        uids.update(map(attrgetter("uid"), (*message.parts, *message.cancel, *message.lost)))
        self._audit(submitter, uids, caller)
        for read in message.read:
            if read.files and submitter.job(context.state, read.uid) is not None:
                self._delete_results(read)
        return "SubmitCalls", "OK"

    def _hold_reply(self, message: api.SubmitCalls) -> bool:
        """Let the reply wait for the result, if the message has only one call, which is short and has a lease."""
        call, self._feed.newest_grant = self._feed.newest_grant, None
        if call is None or call.lease is None or len(message.parts) != 1 or self._held is not None:
            return False
        (part,) = message.parts
        if (call.owner, call.position) != (part.uid, part.position) or message.cancel or message.abort:
            return False
        run_time = self._machine.state.run_times.get(call.request.function)
        if run_time is None or run_time.run_us > SHORT_US_MAX or self.is_closed:
            return False
        self._held = call, asyncio.get_running_loop().call_later(HOLD_S, self.wakeup.set)
        self._leader.term.awaited_reports[call.lease.fence] = self._take_report
        return True

    def _take_report(self, session: Session, event: pb.TaskEvent) -> bool:
        """See `Term.awaited_reports`."""
        assert self._held is not None
        call = self._machine.state.calls.get(self._held[0].uid)
        if call is None or call.lease is None or call.lease.fence != event.placement or call.lease.stop is not None:
            return False
        if (call.lease.seat.executor, call.lease.seat.incarnation) != (session.executor_uid, session.incarnation):
            return False
        job = self._feed.jobs.get(call.owner)
        if job is None or (event.kind, event.start, event.stop) != ("succeeded", call.position, call.position + 1):
            return False
        return job.note_early_success(call, event.results)

    def _stop_holding(self, call: Call, timer: asyncio.TimerHandle) -> None:
        assert call.lease is not None
        timer.cancel()
        self._leader.term.awaited_reports.pop(call.lease.fence, None)
        self._held, self._is_answering = None, False

    async def _follow(self, submitter: Submitter, uids: tuple[int, ...], caller: Caller) -> None:
        if not all(uid in self._context.state.calls for uid in uids):
            await self._context.read()  # a deposed leader must not say that a job is gone
            self._clients.renew(submitter.client, self._feed)
        if len(self._feed.jobs) + len(uids) > 2 * api.OPEN_JOBS_MAX:
            raise InvalidArgument(f"follow: a stream can follow at most {api.OPEN_JOBS_MAX} jobs")
        for uid in uids:  # the first message waits for nothing after this, so no news overtakes its reply
            self._clients.follow(submitter, self._feed, uid)
        self._audit(submitter, uids, caller)

    def _record_wait(self, waiter: api.CallingTask | None) -> Call | None:
        """Let a task give up its slot while its calls run. Return the call of that task."""
        if waiter is None or self._submitter is None:
            return None
        for uid in self._feed.jobs:
            if self._submitter.job(self._context.state, uid) is not None:
                self._context.record_wait(waiter, uid)
        return self._leader.waits.caller_of(waiter)

    async def _examine(self, submitter: Submitter, part: api.CallsPart) -> Findings:
        context = self._context
        job, task = submitter.job(context.state, part.uid), part.template
        if job is None:
            return NO_FINDINGS
        project, template = job.request.project, None
        if isinstance(task, TaskSpec) and admission.is_expensive(task):
            template = await offload(partial(actions.admit_template, task, project))
        elif isinstance(task, TaskSpec):
            template = actions.admit_template(task, project)
        if not part.arguments.input_jobs:
            return Findings(template)
        try:
            uids = [source.uid for source in admission.sources_of(part.arguments.input_jobs)]
            return Findings(template, await find_sources(context.state, context.archived, project, uids))
        except Rejected as error:
            return Findings(error)

    async def _propose(
        self,
        submitter: Submitter,
        message: api.SubmitCalls,
        findings: list[Findings],
        task: Call | None,
    ) -> tuple[str | api.Refusal, ...]:
        """Propose two actions for one entry. The changes come first, because they may make room in a quota."""
        proposer, parts = self._context.proposer, message.parts
        changing = None
        if actions.has_changes(message):
            changing = proposer.propose(actions.change_calls, submitter, message)
        answers: tuple[str | api.Refusal, ...] = ()
        try:
            if parts:
                may_repeat, self._may_repeat = self._may_repeat, False
                answers = await proposer.propose(
                    actions.add_parts,
                    submitter=submitter,
                    parts=parts,
                    findings=findings,
                    task=task,
                    may_repeat=may_repeat,
                )
        except NoSpace as error:  # the stream must stay open, so that the client can still read and cancel its calls
            answers = actions.refuse_parts(self._context.state, submitter, parts, error)
        if changing is not None:
            await changing
        return answers

    def _audit(self, submitter: Submitter, uids: Iterable[int], caller: Caller) -> None:
        audit = self._context.audit
        for uid in uids:
            job = submitter.job(self._machine.state, uid)
            if job is not None:
                job_id, project = job.request.id, job.request.project
                audit.record(caller.principal, caller.peer, "SubmitCalls", "OK", job_id, project, repeats=True)

    def _delete_results(self, read: api.ReadParts) -> None:
        """An executor that misses this message keeps the results until their job is deleted."""
        by_executor: dict[str, list[pb.FetchRequest]] = {}
        for index, attempt, executor in read.files:
            result = pb.FetchRequest(job_uid=read.uid, index=index, attempt=attempt)
            by_executor.setdefault(executor, []).append(result)
        for executor, results in by_executor.items():
            session = self._leader.sessions.get(executor)
            if session is not None:
                session.send(pb.LeaderMessage(deleted=pb.Deleted(results=results)))

    def next_message(self) -> api.CallsNews | None:
        feed, answers = self._feed, self._answers
        if answers is None and not feed.due:
            return None
        self._answers = None
        if self._held is not None:
            self._stop_holding(*self._held)
        jobs = feed.news(self._machine.state)
        if answers is None and not jobs and not feed.due:
            return None
        return api.CallsNews(jobs, answers)

    def close(self) -> None:
        super().close()
        if self._held is not None:
            self._stop_holding(*self._held)
        if self._submitter is not None:
            self._clients.disconnect(self._submitter.client, self._feed)
