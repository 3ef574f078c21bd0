"""The one handler that starts jobs. It takes a batch, and a single start is a batch of one.

Each start of a batch has its own token, action and receipt. A batch may therefore span several log entries, and its
client can repeat all of it after only a part has been committed.
"""

import asyncio
from collections.abc import Sequence
from time import perf_counter

from msgspec import Struct
from msgspec.structs import replace

from tiflow.compat import wire
from tiflow.daemon.offload import offload
from tiflow.daemon.pacing import next_slice
from tiflow.errors import NotFound, OutcomeUnknown, PermissionDenied, Rejected, TiflowError, Unavailable
from tiflow.master.admission import admission, cached_calls, starting
from tiflow.master.admission.call_requests import admit_start_call
from tiflow.master.admission.rows import Admitted
from tiflow.master.api.authorization import authorized
from tiflow.master.auth.audit import ANY, UNKNOWN
from tiflow.master.context import Context
from tiflow.master.leader.quota_reserve import is_running_task
from tiflow.master.replica.proposer import log_time_of, request_bytes
from tiflow.master.translation.input_jobs import find_sources
from tiflow.master.translation.payloads import is_deployed
from tiflow.master.views.naming import restore_name, with_keys
from tiflow.rpc.api.request import CallingTask
from tiflow.rpc.api.starts import Start, StartCall, SubmitJob
from tiflow.sched.actions import authors
from tiflow.sched.actions.duplicates.repeated_starts import Token
from tiflow.sched.actions.lookup import started_by
from tiflow.sched.state.calls import Call
from tiflow.sched.state.cluster import Receipt
from tiflow.sched.state.options import CallOptions, overridden
from tiflow.security.principal import CALLER, TASK, UNVERIFIED, Caller, Principal
from tiflow.spec import names
from tiflow.spec.idempotency_keys import key_was_reused, keyed_id
from tiflow.spec.model import JobSpec

SLICE_S = 0.005  #: how long the checks of a batch may occupy the event loop at a time


class _Start(Struct):
    """A request to start one job, with its proposal and its outcome once they exist."""

    given: Start
    request: Start  #: with keys in place of names
    proposal: asyncio.Future[Receipt] | None = None
    outcome: Receipt | TiflowError | None = None  #: None while it is unknown


async def start_jobs(context: Context, requests: Sequence[Start], caller: Caller) -> list[Receipt | Rejected]:
    """Check, start and audit jobs in order, and return the outcome of each. A refusal does not affect the others.

    Raises:
        Unavailable: No job was started.
        OutcomeUnknown: Some of the jobs may have been started.
    """
    _ = context.leader
    request_bytes.set(request_bytes.get() // len(requests))  # each action counts its share of the message
    batch = _BatchStarter(context, caller)
    try:
        await batch.run(requests)
        return batch.outcomes()
    finally:
        batch.audit()


class _BatchStarter:
    def __init__(self, context: Context, caller: Caller) -> None:
        self._context = context
        self._caller = caller
        self._starts: list[_Start] = []
        self._has_read = False  #: whether the state is known to be at least as new as the batch

    async def run(self, requests: Sequence[Start]) -> None:
        pause_at_s = perf_counter() + SLICE_S
        for given in requests:
            if perf_counter() > pause_at_s:
                await next_slice()
                pause_at_s = perf_counter() + SLICE_S
            start = _Start(given, given)
            self._starts.append(start)
            try:
                await self._propose(start)
            except TiflowError as error:
                start.outcome = error.with_traceback(None)
                if not isinstance(error, Rejected):  # the client will repeat this start, so none may overtake it
                    break

        for start in self._starts:
            if start.proposal is None:
                continue
            try:
                start.outcome = await start.proposal
            except TiflowError as error:
                start.outcome = error.with_traceback(None)

    async def _propose(self, start: _Start) -> None:
        context, caller = self._context, self._caller
        start.request = with_keys(start.given, caller)
        request = await authorized(context, caller.principal, start.request)
        job_id = request.spec.id if type(request) is SubmitJob else request.new_id
        token = starting.token_of(request.token, log_time_of(request.token_at_ms, context.proposer.clock()), job_id)
        if token.is_idempotency_key and caller.principal.kind != UNVERIFIED:
            token = replace(token, derives_id=job_id.endswith(keyed_id("", request.token)))
        if token.is_of_outbox or caller.principal.role == CALLER:
            token = starting.tied_to_sender(context.state, caller.principal, token)
        while True:
            starter = context.state.calls.get(request.waiter.job_uid) if request.waiter else None
            if starter is not None and caller.principal.kind == UNVERIFIED:  # no token names the task
                caller = replace(caller, principal=replace(caller.principal, name=f"job/{starter.request.id}"))
            try:
                if type(request) is SubmitJob:
                    admitted, inherits = await admit_spec(request.spec, caller), True
                else:
                    admitted, inherits = await admit_start_call(context.state, request, caller.name), request.inherits
                is_data = type(request) is StartCall and request.data_only
                admitted = cached_calls.with_key(context.state, admitted, starter, is_data=is_data)
                if not is_data:
                    admitted = starting.with_author(admitted, authors.author_for(context.state, caller.principal))
                start.proposal = await propose(context, admitted, token, request.waiter, caller.principal, inherits)
                return
            except Rejected:
                if self._has_read:
                    start.outcome = self._receipt_of(token)  # a repeated request may predate a deploy
                    if start.outcome is None:
                        raise
                    return
            await context.read()  # a refusal must not be based on an outdated state
            self._has_read = True

    def _receipt_of(self, token: Token) -> Receipt | None:
        receipt = self._context.state.receipts.get(token.client)
        if receipt is None or receipt.number == token.number:
            return receipt
        if token.is_idempotency_key:
            raise key_was_reused(receipt.job_id) from None
        return None

    def outcomes(self) -> list[Receipt | Rejected]:
        outcomes: list[Receipt | Rejected] = []
        for start in self._starts:
            outcome = start.outcome
            if isinstance(outcome, Rejected):
                restore_name(outcome, start.given, start.request, self._caller.current_project)
                _explain_colon(outcome, start.given)
            elif not isinstance(outcome, Receipt):
                assert outcome is not None
                if all(isinstance(other.outcome, Rejected | Unavailable) for other in self._starts):
                    raise outcome
                raise OutcomeUnknown(str(outcome))  # Unavailable would promise that nothing has happened
            outcomes.append(outcome)
        return outcomes

    def audit(self) -> None:
        audit, caller = self._context.audit, self._caller
        for start in self._starts:
            request, outcome, code = start.request, start.outcome, UNKNOWN
            if isinstance(outcome, Receipt):
                code = "OK"
            elif isinstance(outcome, Rejected | Unavailable):
                code = outcome.code

            if isinstance(request, SubmitJob):
                subject, project, counted_as = request.spec.id, request.spec.project, ANY
            else:
                subject = request.function
                counted_as = subject if code == "OK" else ANY  # a failed start can have any name
                project = names.project_in(subject)
                if code not in ("OK", PermissionDenied.code):  # a job that has started names its caller itself
                    subject = f"{request.new_id} from {subject}"
                elif isinstance(outcome, Receipt) and not is_deployed(subject):  # the name is only a digest
                    subject, counted_as = outcome.job_id, ANY
            method = type(request).__name__
            audit.record(caller.principal, caller.peer, method, code, subject, project, counted_as=counted_as)


def _explain_colon(error: Rejected, given: Start) -> None:
    """Add a hint to an error if the job id, such as "export:42", may have named a project by accident."""
    if isinstance(error, NotFound | PermissionDenied) and isinstance(given, StartCall) and ":" in given.new_id:
        error.args = (
            f"{error} (id = {given.new_id[:200]}: the part before the colon selects the project; if you did not "
            'mean a project, use another separator, such as "-")',
        )


async def admit_spec(spec: JobSpec, caller: Caller) -> Admitted:
    spec = wire.read_job(spec)
    if admission.is_expensive(spec):
        return await offload(lambda: admission.admit(spec, caller.name))
    return admission.admit(spec, caller.name)


async def propose(
    context: Context,
    admitted: Admitted,
    token: Token,
    waiter: CallingTask | None,
    principal: Principal,
    inherits: bool = True,
) -> asyncio.Future[Receipt]:
    """Queue the start of a job, and return the future of its receipt. See `starting.start` for the errors.

    Args:
        waiter: The task whose client starts the job.
        inherits: See `StartCall.inherits`.
    """
    if waiter is not None:
        admitted = _with_origins_of(context, waiter, admitted)
    if waiter is not None and inherits:
        admitted = replace(_with_priority_of(context, waiter, admitted), starter=waiter.job_uid)
    if waiter is not None or principal.kind == TASK:
        admitted = _with_reserve(context, principal, waiter, admitted)
    if admitted.cache is not None and context.archive is not None:
        find, has_result = context.archive.holder_of, context.leader.blobs.has_result
        admitted = await cached_calls.located(context.state, admitted, find, has_result)
    archived = None if admitted.cache else await archived_holder(context, admitted.request.id)
    if admitted.sources:
        uids = [source.uid for source in admitted.sources]
        sources = await find_sources(context.state, context.archived, admitted.request.project, uids)
        admitted = replace(admitted, sources=sources)
    return context.proposer.propose(starting.start, admitted=admitted, token=token, archived=archived)


def _with_reserve(context: Context, principal: Principal, waiter: CallingTask | None, admitted: Admitted) -> Admitted:
    """Let a job exceed the quotas if a running task starts it."""
    leader = context.leader
    claimed = None if waiter is None else leader.waits.caller_of(waiter)
    if not is_running_task(principal, claimed):
        return admitted
    return replace(admitted, level=leader.reserve.count_start(principal, waiter))


def _with_origins_of(context: Context, waiter: CallingTask, admitted: Admitted) -> Admitted:
    starter = context.leader.waits.caller_of(waiter)
    if starter is None:
        return admitted
    return replace(admitted, request=started_by(context.state, admitted.request, starter))


def _with_priority_of(context: Context, waiter: CallingTask, admitted: Admitted) -> Admitted:
    """Give a job at least the priority of the task that starts it. Otherwise further tasks of that task's job would
    start first, and wait as well."""
    starter, request = context.leader.waits.caller_of(waiter), admitted.request
    template = context.state.index.current.get(request.function)
    options = CallOptions() if template is None else template.options
    if request.overrides is not None:
        options = overridden(options, request.overrides)
    if starter is None or starter.priority <= options.priority:
        return admitted
    return starting.with_priority(admitted, starter.priority)


async def archived_holder(context: Context, job_id: str) -> Call | None:
    """Return the archived job that has this id, which the scheduler cannot know, or None. Raises Unavailable.

    A job in the state counts too, because it may be archived before the start is applied.
    """
    if not starting.may_be_archived(job_id, context.proposer.wall_ms()):
        return None
    archive, state = context.archive, context.state
    if archive is None:
        return None
    if job_id in state.index.jobs:
        return state.calls[state.index.jobs[job_id]]
    return await archive.holder_of(job_id)
