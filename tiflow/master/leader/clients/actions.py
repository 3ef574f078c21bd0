"""The actions that carry out a client's `SubmitCalls` message."""

from collections.abc import Iterator, Sequence
from typing import Any

from msgspec import Struct, msgpack
from msgspec.structs import replace

from tiflow.base import bitsets
from tiflow.errors import InvalidArgument, PermissionDenied, Rejected, ResourceExhausted, TiflowError
from tiflow.master.admission import admission, named_calls, starting
from tiflow.master.admission.rows import Admitted
from tiflow.master.leader.quota_reserve import is_running_task
from tiflow.master.replica.disk_reserve import ends_work
from tiflow.rpc.api.arguments import EncodedArguments
from tiflow.rpc.api.call_streams import (
    PART_CALLS_MAX,
    CallsPart,
    Cancellation,
    LostResult,
    OpenCalls,
    ReadParts,
    SubmitCalls,
)
from tiflow.rpc.api.request import Refusal
from tiflow.rpc.status import class_name
from tiflow.sched.actions import authors, calls, cancel_and_pause, limits, maps, submissions
from tiflow.sched.actions.data import results
from tiflow.sched.actions.inputs import InputSource
from tiflow.sched.actions.lookup import options_of, rows_of_items, started_by
from tiflow.sched.actions.quotas import Level
from tiflow.sched.actions.repairs import manual_retries
from tiflow.sched.state.calls import Call, Kind, Phase
from tiflow.sched.state.state import State
from tiflow.security.principal import SUBMITTER, Principal
from tiflow.spec.deployed.call_options import TRAVELING, TRAVELING_BYTES_MAX
from tiflow.spec.model import Python, TaskSpec

SEND_AGAIN = ""  #: see `CallsNews.answers`


class Submitter(Struct, frozen=True):
    """The client that submits calls through a stream, and its authenticated identity."""

    client: str
    principal: Principal

    def job(self, state: State, uid: int) -> Call | None:
        """Return a job that this client has opened; None for any other uid."""
        job = state.calls.get(uid)
        if job is None or job.request.client != self.client or not self.principal.sees(job.request.project):
            return None
        return job


class Findings(Struct, frozen=True):
    """The results of slow checks and lookups for a batch of submitted calls. They are made in advance, because the
    action that adds the calls must not wait."""

    template: Admitted | Rejected | None = None  #: if the part has a task spec, the result of `admit_template`
    sources: tuple[InputSource, ...] = ()  #: if the part has jobs among its arguments, the result of `find_sources`


NO_FINDINGS = Findings()


def admit_job(request: OpenCalls, by: str) -> Admitted:
    """Check the description of a job for submitted calls. Raises InvalidArgument."""
    spec = request.spec
    if spec.delay_ms or spec.start_at_ms or spec.unique:
        raise InvalidArgument("delay and unique: do not apply to submitted calls; use start")
    _check_attached(spec.task)
    admitted = admission.admit(spec, by)
    own = replace(admitted.request, client=request.client, client_ttl_ms=request.ttl_ms, items=None, arguments=b"")
    return replace(admitted, request=own)


def admit_template(task: TaskSpec, project: str) -> Admitted | Rejected:
    """Admit the template of submitted calls. An error is returned, so that the rest of the message can succeed."""
    try:
        _check_attached(task)
        return admission.admit_task_spec(task, project)
    except Rejected as error:
        return error


def _check_attached(task: TaskSpec) -> None:
    work = task.work
    is_plain = not isinstance(work, Python) or (not work.deployed and work.runs_as == "task")
    if not work.attached or not is_plain or task.count:
        raise InvalidArgument("work: must describe submitted calls, and have no tasks")


# ---- new calls


def add_parts(
    state: State,
    submitter: Submitter,
    parts: Sequence[CallsPart],
    findings: Sequence[Findings],
    task: Call | None = None,
    may_repeat: bool = True,
) -> tuple[str | Refusal, ...]:
    """An action that adds submitted calls to their jobs. Return an answer for each part; see `CallsNews`.

    Args:
        findings: One for each part.
        task: The running call in which the client runs.
        may_repeat: Whether an earlier stream may have added the parts. Their answers must then stay the same. No
            part is added twice in any case.
    """
    answers: list[str | Refusal] = []
    waiting: set[int] = set()  #: the jobs in which an earlier part must be sent again, and must not be overtaken
    for part, found in zip(parts, findings, strict=True):
        job = submitter.job(state, part.uid)
        known = submissions.find_submitted(state, part.uid, part.position) if may_repeat else None
        if job is not None and known is not None:
            answers.append(known.request.function)
            continue
        if job is None or job.stop is not None or job.outcome is not None or part.uid in waiting:
            answers.append(SEND_AGAIN)  # the client stops that once it has the news of the job's end
            continue

        since = len(state.undo_log)
        try:
            name = _add_part(state, submitter.principal, job, part, found, task)
        except Rejected as error:
            state.undo(since)
            answers.append(Refusal(class_name(error), str(error)))
            if isinstance(error, ResourceExhausted):
                waiting.add(part.uid)
            continue
        answers.append(name)
        if name == SEND_AGAIN:
            waiting.add(part.uid)
    return tuple(answers)


def refuse_parts(
    state: State, submitter: Submitter, parts: Sequence[CallsPart], error: TiflowError
) -> tuple[str | Refusal, ...]:
    """Refuse submitted calls that cannot be proposed now, except for parts that an earlier stream has added."""
    answers: list[str | Refusal] = []
    for part in parts:
        known = submissions.find_submitted(state, part.uid, part.position)
        if known is not None and submitter.job(state, part.uid) is not None:
            answers.append(known.request.function)
        else:
            answers.append(Refusal(class_name(error), str(error)))
    return tuple(answers)


def _add_part(
    state: State,
    principal: Principal,
    job: Call,
    part: CallsPart,
    found: Findings,
    task: Call | None,
) -> str:
    if not principal.has_role(SUBMITTER):
        raise PermissionDenied(f"{principal} is being stopped, so it cannot submit further calls")
    level = Level.NEW
    if is_running_task(principal, task):
        level = Level.ADDED
    name, template = part.template, found.template
    if isinstance(template, Rejected):
        raise template
    if template is not None:
        starting.store(state, template, level)
        name = template.request.function
    if not isinstance(name, str):
        return SEND_AGAIN
    stored = state.index.current.get(name)
    if stored is None or stored.project != job.request.project:
        return SEND_AGAIN
    if stored.is_workflow or stored.version:
        raise InvalidArgument(f"template = {name[:200]}: cannot be submitted; use start")
    if (part.arguments.map_count or 0) > PART_CALLS_MAX:
        raise InvalidArgument(f"map_count = {part.arguments.map_count}: must be at most {PART_CALLS_MAX}")
    if part.options:
        _check_traveling(part.options)

    admitted = named_calls.admit_call(state, name, part.arguments, part.options, principal.name)
    if admitted.secrets:
        starting.store(state, admitted, level)
    request = replace(admitted.request, author=authors.author_for(state, principal))
    if task is not None:
        request = started_by(state, request, task)
    uid = submissions.submit(state, job.uid, part.position, request, found.sources or admitted.sources, level)
    if task is not None and uid:
        _check_not_held(state, task, state.calls[uid], part.arguments)
    return name


def _check_traveling(options: dict[str, Any]) -> None:
    """Raise InvalidArgument unless a submitted call's own options are few and small, as an action checks them."""
    for name in options.keys() - TRAVELING:
        raise InvalidArgument(f"{name[:100]}: cannot be set for a single submitted call; set it in the template")
    if len(msgpack.encode(options)) > TRAVELING_BYTES_MAX:
        raise InvalidArgument(f"options: must have at most {TRAVELING_BYTES_MAX} bytes; set them in the template")


def _check_not_held(state: State, task: Call, call: Call, arguments: EncodedArguments) -> None:
    """Refuse a call that needs a limit which its submitting task holds, because the two would deadlock."""
    keys = dict(zip(arguments.keywords, arguments.keys, strict=False))
    for limit in options_of(state, call).limits:
        buckets = tuple((limit.name, key) for key in keys.get(limit.key, ("",)))
        limits.check_not_held(state, task, buckets)


# ---- everything else


def has_changes(message: SubmitCalls) -> bool:
    """Whether a message asks for anything besides new calls, such as canceling or releasing earlier calls."""
    return bool(message.cancel or message.lost or message.read or message.close or message.abort)


@ends_work
def change_calls(state: State, submitter: Submitter, message: SubmitCalls) -> tuple[tuple[int, int, int], ...]:
    """An action that cancels, reruns and releases submitted calls. Return the ranges too late to cancel.

    Raises:
        Unavailable: A call is still being processed.
    """
    spared: list[tuple[int, int, int]] = []
    for cancellation in message.cancel:
        if submitter.job(state, cancellation.uid) is not None:
            _cancel(state, cancellation)
            spared += _spared(state, cancellation)
    if message.lost:
        _recompute(state, [lost for lost in message.lost if submitter.job(state, lost.uid) is not None])
    for read in message.read:
        if submitter.job(state, read.uid) is not None:
            submissions.release(state, read.uid, read.acknowledged, _settled(state, read))
    for uid in message.close:
        if submitter.job(state, uid) is not None:
            submissions.close(state, uid)
    for uid in message.abort:
        job = submitter.job(state, uid)
        if job is not None:
            cancel_and_pause.cancel(state, job.request.id, uid, by=submitter.principal.name)
    return tuple(spared)


def _settled(state: State, read: ReadParts) -> list[int]:
    """Return the positions of the submitted calls that can be deleted now that the client has read their outcomes. A
    call stays while its outcome is still being passed to its owner or its dependents."""
    positions = []
    for position in read.positions:
        call = submissions.find_submitted(state, read.uid, position)
        if call is not None and not calls.is_unsettled(state, call):
            positions.append(position)
    return positions


def _cancel(state: State, wanted: Cancellation) -> None:
    call = submissions.find_submitted(state, wanted.uid, wanted.position)
    if call is None:
        return
    if call.kind is not Kind.MAP:
        submissions.cancel(state, wanted.uid, wanted.position, stops_running=wanted.force)
        return
    start, stop = max(wanted.start - call.position, 0), min(wanted.stop - call.position, call.count)
    while start < stop:
        start = maps.cancel_items(state, call.uid, start, stop, stops_running=wanted.force)


def _spared(state: State, wanted: Cancellation) -> Iterator[tuple[int, int, int]]:
    """Yield the ranges (job uid, start, stop) of submitted calls that keep running although the client canceled
    them."""
    part = submissions.find_submitted(state, wanted.uid, wanted.position)
    if wanted.force or part is None or part.stop is not None:
        return
    rows, first = [part], 0
    if part.kind is Kind.MAP:
        first = part.position
        rows = rows_of_items(state, part.uid, wanted.start - first, wanted.stop - first, wanted.stop - wanted.start)
    for row in rows:
        if row.outcome is not None or row.stop is not None:
            continue
        lease, items = row.lease, bitsets.full(row.count)
        if lease is not None:
            withdrawn = lease.withdrawn if lease.withdrawal is None else lease.left
            items = lease.begun | lease.left & ~withdrawn
        for start, stop in bitsets.runs(items, first + row.position):
            if start < wanted.stop and wanted.start < stop:
                yield wanted.uid, max(start, wanted.start), min(stop, wanted.stop)


def _recompute(state: State, lost_results: Sequence[LostResult]) -> None:
    ranges: dict[int, list[tuple[int, int]]] = {}  #: by uid; a map takes only one such request in a log entry
    for lost in lost_results:
        call = submissions.find_submitted(state, lost.uid, lost.position)
        index = lost.index - lost.position
        if call is not None and 0 <= index < call.count and _successful_attempt(state, call, index) == lost.attempt:
            ranges.setdefault(call.uid, []).append((index, index + 1))
    for uid, items in ranges.items():
        manual_retries.recompute(state, uid, items)


def _successful_attempt(state: State, call: Call, index: int) -> int | None:
    """Return the number of the attempt whose result counts; None unless the call or its item has succeeded."""
    if call.kind is not Kind.MAP:
        return call.attempt if call.phase is Phase.SUCCEEDED else None
    (marks,) = results.marks(state, call.uid, index, index + 1)
    if not marks.succeeded:
        return None
    return results.newest_result(state, call.uid, index).attempts[-1].number
