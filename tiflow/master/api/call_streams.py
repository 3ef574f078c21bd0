"""The handlers of Python calls: `OpenCalls`, and the leader's ends of the streams `StartJobs` and `SubmitCalls`."""

import asyncio
from collections.abc import Iterable
from functools import partial
from operator import attrgetter
from typing import Any

from tiflow.daemon.eventloop import Wakeup
from tiflow.daemon.offload import offload
from tiflow.errors import InvalidArgument, NoSpace, NotLeader, OutcomeUnknown, Rejected, TiflowError
from tiflow.master.admission import admission, rows, starting
from tiflow.master.api.authorization import with_allowed_waiter
from tiflow.master.api.jobs import JobService
from tiflow.master.api.starts import start_jobs
from tiflow.master.api.watch import Watch
from tiflow.master.auth.audit import ANY
from tiflow.master.auth.redaction import has_lesser_author
from tiflow.master.context import Context
from tiflow.master.executors.session import Session
from tiflow.master.leader.clients import actions
from tiflow.master.leader.clients.actions import NO_FINDINGS, Findings, Submitter
from tiflow.master.leader.clients.feed import Feed
from tiflow.master.translation.input_jobs import find_sources
from tiflow.master.translation.outcomes import plain_result
from tiflow.master.views.naming import with_names
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.rpc.api.call_streams import OPEN_JOBS_MAX, CallsNews, CallsPart, OpenCalls, ReadParts, SubmitCalls
from tiflow.rpc.api.jobs import WatchJob
from tiflow.rpc.api.request import CallingTask, Refusal
from tiflow.rpc.api.starts import StartAnswer, StartJobs, StartNews, SubmitJob
from tiflow.rpc.status import class_name
from tiflow.sched.actions import authors
from tiflow.sched.state.calls import Call, Kind
from tiflow.security.principal import Caller
from tiflow.spec import names
from tiflow.spec.causes import Cause
from tiflow.spec.model import DEFAULT_PROJECT, TaskSpec
from tiflow.views.records import JobInfo, JobUpdate

#: The reply to a lone submitted call waits HOLD_S for its result, if its function takes at most SHORT_US_MAX.
HOLD_S, SHORT_US_MAX = 0.01, 2_000


class SubmissionService:
    def __init__(self, context: Context, jobs: JobService) -> None:
        self._context = context
        self._jobs = jobs

    async def open_calls(self, request: OpenCalls, caller: Caller) -> JobInfo:
        if admission.is_expensive(request.spec):
            admitted = await offload(partial(actions.admit_job, request, caller.name))
        else:
            admitted = actions.admit_job(request, caller.name)
        admitted = starting.with_author(admitted, authors.author_for(self._context.state, caller.principal))
        at_ms = self._context.proposer.log_time_ms(request.token_at_ms)
        token = starting.token_of(request.token, at_ms, request.spec.id)
        return await self._jobs.started_info(await self._jobs.start(admitted, token, caller, request.waiter))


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
    """The leader's end of a `StartJobs` stream, through which a client starts jobs."""

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._reply: StartNews | None = None
        self._end: StartNews | None = None
        self._awaited = 0  #: the uid of the job whose end the client will be told
        self._caller: Caller | None = None

    async def take(self, message: StartJobs, size_bytes: int, caller: Caller) -> tuple[str, str]:
        if self._awaited:
            self._stop_awaiting()
        self._caller, self._end = caller, None
        outcomes = await start_jobs(self._context, message.starts, caller)

        answers, code, calls = [], "OK", self._machine.state.calls
        for request, outcome in zip(message.starts, outcomes, strict=True):
            if isinstance(outcome, Rejected):
                answers.append(StartAnswer(refusal=Refusal(class_name(outcome), str(outcome))))
                code = outcome.code
                continue
            template = ""
            if type(request) is SubmitJob and outcome.uid in calls:
                template = names.qualified(calls[outcome.uid].request.function, DEFAULT_PROJECT)
            answers.append(StartAnswer(outcome.uid, names.shown(outcome.job_id), outcome.is_new, template))

        first, reports_end = message.starts[0], False
        is_wanted = len(answers) == 1 and code == "OK" and not message.ignores_end
        if is_wanted and first.waiter is None:  # a waiting task must give up its slot
            reports_end = self._await_end(answers[0].uid)
            if not answers[0].is_new:  # the report of its end may have arrived already
                self._context.proposer.end_holds()
        self._reply = StartNews(tuple(answers), reports_end)
        self.wakeup.set()
        return type(first).__name__, code

    def _await_end(self, uid: int) -> bool:
        """Arrange to notify the client when a job ends. Return False if the client must watch the job itself."""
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
        context, caller = self._context, self._caller
        assert caller is not None
        value, update = plain_result(self._machine.state, job), None
        reader = caller.principal
        is_own = not job.author and job.request.author == (reader.task_author or reader.role)  # this saves calls
        if value is None and job.outcome is not None and job.outcome.blobs:
            update = self._update_for(job, caller)
        elif value is not None and not is_own and has_lesser_author(self._machine.state, job, reader):
            value, update = None, self._update_for(job, caller)  # a bare value could not say so
        self._awaited, self._end = 0, StartNews(value=value, update=update)
        self.wakeup.set()
        if value is not None or update is not None:
            subject = job.request.id, job.request.project
            context.audit.record(caller.principal, caller.peer, "WatchJob", "OK", *subject, counted_as=ANY)

    def _update_for(self, job: Call, caller: Caller) -> JobUpdate | None:
        """Return the update that has a job's result or its location, or None if the client must ask for it."""
        state = self._machine.state
        if job.uid not in state.calls:
            return None
        watch = Watch(self._context, WatchJob(job.request.id, job.uid, only_results=True), caller)
        try:
            return with_names(watch.update(state, job), caller.current_project)
        except TiflowError:  # the client asks, and receives the error then
            return None

    def next_message(self) -> StartNews | None:
        message, self._reply = self._reply, None
        if message is None:
            message, self._end = self._end, None
        return message

    def close(self) -> None:
        super().close()
        self._stop_awaiting()


class SubmitStream(CallStream):
    """The leader's end of a `SubmitCalls` stream, through which a client submits calls and receives outcomes."""

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._feed = Feed(self._on_news)
        self._submitter: Submitter | None = None
        self._answers: tuple[str | Refusal, ...] | None = None
        self._spared: tuple[tuple[int, int, int], ...] = ()
        self._is_answering = False
        self._may_repeat = True  #: a client repeats only one message, before it sends any other parts in a new stream
        self._held: tuple[Call, asyncio.TimerHandle] | None = None  #: the call for whose result the reply waits

    def _on_news(self, has_outcomes: bool) -> None:
        if has_outcomes or not self._is_answering:  # otherwise the reply takes the news along
            self.wakeup.set()

    async def take(self, message: SubmitCalls, size_bytes: int, caller: Caller) -> tuple[str, str]:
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

    def _hold_reply(self, message: SubmitCalls) -> bool:
        """Delay the reply to a single short call, so that it can carry the result. Return whether it is delayed."""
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
        """Pass a reported success to the waiting client before it is committed. Return whether that worked."""
        assert self._held is not None
        call = self._machine.state.calls.get(self._held[0].uid)
        if call is None or call.lease is None or call.lease.fence != event.fence or call.lease.stop is not None:
            return False
        if (call.lease.seat.executor, call.lease.seat.incarnation) != (session.executor_uid, session.incarnation):
            return False
        job = self._feed.jobs.get(call.owner)
        if job is None or event.cause != Cause.SUCCEEDED or not event.start == call.position == event.stop - 1:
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
        if len(self._feed.jobs) + len(uids) > 2 * OPEN_JOBS_MAX:
            raise InvalidArgument(f"follow: a stream can follow at most {OPEN_JOBS_MAX} jobs")
        for uid in uids:  # the first message waits for nothing after this, so no news overtakes its reply
            self._clients.follow(submitter, self._feed, uid)
        self._audit(submitter, uids, caller)

    def _record_wait(self, waiter: CallingTask | None) -> Call | None:
        """Let a task give up its slot while its calls run. Return the call of that task."""
        if waiter is None or self._submitter is None:
            return None
        for uid in self._feed.jobs:
            if self._submitter.job(self._context.state, uid) is not None:
                self._context.record_wait(waiter, uid)
        return self._leader.waits.caller_of(waiter)

    async def _examine(self, submitter: Submitter, part: CallsPart) -> Findings:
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
            uids = [source.uid for source in rows.sources_of(part.arguments.input_jobs)]
            return Findings(template, await find_sources(context.state, context.archived, project, uids))
        except Rejected as error:
            return Findings(error)

    async def _propose(
        self,
        submitter: Submitter,
        message: SubmitCalls,
        findings: list[Findings],
        task: Call | None,
    ) -> tuple[str | Refusal, ...]:
        """Commit a message, and return an answer for each part. New calls go last, as the rest may free quota."""
        proposer, parts = self._context.proposer, message.parts
        changing = None
        if actions.has_changes(message):
            changing = proposer.propose(actions.change_calls, submitter, message)
        answers: tuple[str | Refusal, ...] = ()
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
            self._spared = await changing
        return answers

    def _audit(self, submitter: Submitter, uids: Iterable[int], caller: Caller) -> None:
        audit = self._context.audit
        for uid in uids:
            job = submitter.job(self._machine.state, uid)
            if job is not None:
                job_id, project = job.request.id, job.request.project
                audit.record(caller.principal, caller.peer, "SubmitCalls", "OK", job_id, project, counted_as=ANY)

    def _delete_results(self, read: ReadParts) -> None:
        """Tell executors to delete the results that the client has read, ahead of the deletion of their job."""
        by_executor: dict[str, list[pb.FetchRequest]] = {}
        for index, attempt, executor in read.files:
            result = pb.FetchRequest(job_uid=read.uid, index=index, attempt=attempt)
            by_executor.setdefault(executor, []).append(result)
        for executor, results in by_executor.items():
            session = self._leader.sessions.get(executor)
            if session is not None:
                session.send(pb.LeaderMessage(deleted=pb.Deleted(results=results)))

    def next_message(self) -> CallsNews | None:
        feed, answers = self._feed, self._answers
        if answers is None and not feed.due:
            return None
        self._answers = None
        if self._held is not None:
            self._stop_holding(*self._held)
        jobs = feed.news(self._machine.state)
        if answers is None and not jobs and not feed.due:
            return None
        spared, self._spared = self._spared, ()
        return CallsNews(jobs, answers, spared)

    def close(self) -> None:
        super().close()
        if self._held is not None:
            self._stop_holding(*self._held)
        if self._submitter is not None:
            self._clients.disconnect(self._submitter.client, self._feed)
