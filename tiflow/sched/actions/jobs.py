"""Creates calls, and lets users start, cancel, pause, resume and delete jobs."""

from collections.abc import Callable, Sequence
from functools import partial
from operator import attrgetter

from msgspec import Struct, msgpack
from msgspec.structs import replace

from tiflow.errors import FailedPrecondition, InvalidArgument, Unavailable
from tiflow.sched.actions import calls, inputs, limits, ordering
from tiflow.sched.actions.busy import grace, newest_arguments
from tiflow.sched.actions.inputs import InputSource
from tiflow.sched.actions.lookup import duplicates_of, find_job, find_template, handlers_above, options_of
from tiflow.sched.actions.quotas import Level, check_quota, is_only_call
from tiflow.sched.state import sizes
from tiflow.sched.state.calls import ENDED, Call, CallRequest, Code, Event, Kind, Outcome
from tiflow.sched.state.cluster import Receipt, TakenId, Template
from tiflow.sched.state.options import DEFAULT_PRIORITY, CallOptions, Overrides, overridden
from tiflow.sched.state.parts import WHOLE, Chore, Map, Work, WorkflowRow
from tiflow.sched.state.state import State
from tiflow.spec.gangs import GANG_TASKS_MAX
from tiflow.spec.keys import derive_key, id_is_taken, key_was_reused
from tiflow.spec.model import IfExists, Millis
from tiflow.spec.rules import is_generated_id

_RECEIPT_STEP_MS = 1_000  #: receipts expire at multiples of this time, so most starts need not move a timer
_encode = msgpack.Encoder().encode
_limit_id = attrgetter("name")


class Token(Struct, frozen=True):
    """Identifies one `start`, which a client repeats until it gets an answer.

    A client has one unanswered `start` at a time under each of its names, and numbers them in ascending order. For
    a request with an idempotency key, `client` is that key, and `number` is a digest of the request.
    """

    client: str  #: includes the project, so that one project cannot make the starts of another look repeated
    number: int
    at_ms: Millis  #: log time at which the client first sent the request
    is_idempotency_key: bool = False


def start(
    state: State,
    request: CallRequest,
    token: Token,
    sources: Sequence[InputSource] = (),
    level: Level = Level.NEW,
    starter: int = 0,
    waited_ms: Millis = 0,
) -> Receipt:
    """Start a job that belongs to the cluster, or join an existing job. See `join_or_make_way`.

    Raises:
        AlreadyExists: Another job has the id.
        FailedPrecondition: The request may be an old repeat.
        NotFound: The function, the project, a limit or an input does not exist.
        QuotaExceeded: The project has no room for the job.
    """
    if not request.id:
        raise InvalidArgument("id: must not be empty, because a job is found by its id")
    receipt = state.receipts.get(token.client)
    if receipt is not None and receipt.number == token.number:
        return receipt
    check_not_forgotten(state, request, token, receipt)
    if starter and starter in state.calls:
        request = replace(request, handlers=handlers_above(state, state.calls[starter].request))
    job = join_or_make_way(state, request, starter, level, has_inputs=bool(sources))
    is_new = job is None
    if job is None:
        if token.is_idempotency_key:  # its sender may repeat it to a restored cluster, where it gets another uid
            request = replace(request, key=derive_key(state.cluster_row.origin, token.client, token.number))
        job = create(state, request, sources, level, waited_ms=waited_ms)
    elif job.request.id != request.id and not is_generated_id(request.id):
        _take_id(state, request, job, level)

    if receipt is None and len(state.receipts) >= state.bounds.receipts_max:
        _drop_oldest_receipt(state)
    expiry_ms = state.clock.now_ms + state.bounds.repeat_window_ms
    check_at_ms = expiry_ms - expiry_ms % _RECEIPT_STEP_MS + _RECEIPT_STEP_MS
    return state.receipts.put(Receipt(token.client, token.number, job.uid, job.request.id, is_new, check_at_ms))


def check_not_forgotten(state: State, request: CallRequest, token: Token, receipt: Receipt | None) -> None:
    """Refuse a request that may have been answered before, if its receipt no longer exists."""
    if receipt is not None and token.is_idempotency_key:
        raise key_was_reused(receipt.job_id)
    if receipt is not None and token.number < receipt.number:
        raise FailedPrecondition(
            f"job {request.id}: the request is outdated; its client has started a newer job since"
        )
    if receipt is not None:
        return
    age_ms = state.clock.now_ms - token.at_ms
    if age_ms > state.bounds.repeat_window_ms or token.at_ms < state.cluster_row.receipts_from_ms:
        raise FailedPrecondition(
            f"job {request.id}: the request is {age_ms // 1_000} s old, so the cluster cannot tell whether the job "
            "has already run; check that the clocks of the client and the masters agree"
        )


def _take_id(state: State, request: CallRequest, joined: Call, level: Level) -> None:
    """Remember the id of a call that has joined a job, so that a user can safely start it again after a timeout."""
    if request.id not in state.index.jobs and request.id not in state.taken_ids:
        check_quota(state, request.project, min(level, Level.RUNNING), sizes.ROW_BYTES)
        check_at_ms = state.clock.now_ms + state.bounds.repeat_window_ms
        state.taken_ids.put(TakenId(request.id, joined.uid, check_at_ms, request.project))


def _drop_oldest_receipt(state: State) -> None:
    check_at_ms, _, client = state.index.receipts.first
    state.receipts.delete(client)
    written_before_ms = min(check_at_ms - state.bounds.repeat_window_ms, state.clock.now_ms + 1)
    if written_before_ms > state.cluster_row.receipts_from_ms:
        state.cluster.put(replace(state.cluster_row, receipts_from_ms=written_before_ms))


def join_or_make_way(
    state: State, request: CallRequest, starter: int, level: Level, *, has_inputs: bool = False
) -> Call | None:
    """Return the existing job that does the work of a request, or None if the request needs a new job.

    That job has the id and the arguments of the request, or it has the function and the `unique` key, and
    `if_exists` lets the request join it. With "replace", such jobs are canceled instead. A new job waits until all
    jobs with its key have ended, whatever their functions are.

    Args:
        starter: The uid of the job that makes the request, or 0. It neither joins nor replaces itself or its parents.
        has_inputs: Whether jobs are among the arguments of the request.
    """
    if request.digest and request.id in state.index.jobs:
        job = state.calls[state.index.jobs[request.id]]
        is_same_call = (job.request.function, job.request.digest) == (request.function, request.digest)
        if is_same_call and not calls.is_given_up(job):
            return _join(state, job, request)
    if not request.unique:
        return None
    others = [job for job in duplicates_of(state, request) if not _is_within(state, starter, job)]
    if_exists = if_exists_of(state, request)
    for job in reversed(others):
        if if_exists == "replace":
            _replace(state, job, request)
        elif calls.is_given_up(job):
            continue
        elif if_exists == "join":
            return _join(state, job, request)
        else:  # only the last job in line may take the newest arguments
            updated = newest_arguments.update(state, job, request, level, has_inputs=has_inputs)
            if updated is None:
                return None
            return _join(state, updated, request)
    return None


def _join(state: State, job: Call, request: CallRequest) -> Call:
    """Return the joined job. Its failure skips a handler only if all of the job's callers work for that handler."""
    if not job.request.handlers or job.phase in ENDED:
        return job
    handlers = tuple(handler for handler in job.request.handlers if handler in request.handlers)
    shared = replace(job.request, handlers=handlers)
    return state.calls.put(replace(job, request=shared, request_bytes=len(_encode(shared))))


def if_exists_of(state: State, request: CallRequest) -> IfExists:
    if request.overrides is not None and "if_exists" in request.overrides.names:
        return request.overrides.values.if_exists
    template = state.index.current.get(request.function)
    if template is None:  # it is not stored yet, so it is the template of a script, which has no options of jobs
        return "join"
    return template.options.if_exists


def _is_within(state: State, uid: int, job: Call) -> bool:
    """Whether a call is a job, or one of its descendants."""
    while uid != job.uid and uid in state.calls:
        uid = state.calls[uid].owner
    return uid == job.uid


def _replace(state: State, job: Call, request: CallRequest) -> None:
    if job.stop is None and not job.cleanup_from:
        job = calls.with_note(state, job, Event.REPLACED, request.by, request.id)
        cancel_call(state, job, Outcome(Code.CANCELED))


def create(
    state: State,
    request: CallRequest,
    sources: Sequence[InputSource] = (),
    level: Level = Level.NEW,
    owner: Call | None = None,
    position: int = 0,
    waited_ms: Millis = 0,
) -> Call:
    """Create a call, a workflow, a map or a client's submissions, and return its row. See `start` for the errors.

    Args:
        level: How full the project may become. At RUNNING and DONE, the quotas of jobs and tasks do not apply.
        owner: The workflow or the submissions that the call belongs to. A step keeps the version of its workflow.
        waited_ms: How much of its `expires` the job has spent before it reached the masters.
    """
    if request.id and (request.id in state.index.jobs or request.id in state.taken_ids):
        raise id_is_taken(request.id)
    if request.function in state.index.scheduled and owner is None and not (request.client or request.schedule):
        request = replace(request, schedule=state.index.scheduled[request.function])  # it waits for its turn
    template = find_template(state, request, owner.version if owner is not None else "")
    options = template.options
    if request.overrides is not None:
        options = overridden(options, request.overrides)
        if request.overrides.values.limits:
            limits.define(state, request.project, request.overrides.values.limits)

    call = Call(
        state.new_uid(),
        request,
        state.clock.wall_ms,
        len(_encode(request)),
        _kind_of(request, template, options),
        priority=options.priority,
    )
    if owner is not None:
        call = _owned_by(call, owner, position, template)
    if request.items is not None:
        call = replace(call, count=request.items)
    if options.limits:
        _check_keys(state, call, template, options, owner)
    is_ordered = not state.index.ordered_limits.isdisjoint(map(_limit_id, options.limits))
    if is_ordered:
        ordering.check_can_be_ordered(state, call, options, level)

    if options.gang and call.kind is Kind.MAP:
        _check_gang(call, options)
    has_times = request.delay_ms or request.start_at_ms or options.deadline_ms or options.expires_ms
    if has_times and calls.has_job_options(call):
        call = _with_times(state, call, options, waited_ms)
    if sources:
        inputs.check_steps(state, call, sources)
        call = with_inputs(state, call, inputs.link(state, call.uid, request.project, sources))

    jobs = items = 0
    is_counted = level not in (Level.RUNNING, Level.DONE)
    if level is Level.ADDED and is_only_call(state, call):
        is_counted = False
    if is_counted and request.id:
        jobs = 1
    if is_counted and call.kind is not Kind.SUBMISSIONS:
        items = call.count
    is_start = is_counted and owner is None
    check_quota(state, request.project, level, sizes.CALL_BYTES + call.request_bytes, jobs, items, is_start)
    is_of_begun_work = owner is not None and level is not Level.NEW
    if is_of_begun_work and (is_ordered or request.unique or any(source.position == WHOLE for source in sources)):
        state.chores.put(Chore(call.uid, Work.MARK_AWAITED))
    store = calls.wait if call.kind is Kind.CALL else store_owner
    call = store(state, call)
    if is_ordered:
        return ordering.line_up(state, call, template)
    return call


def _kind_of(request: CallRequest, template: Template, options: CallOptions) -> Kind:
    if request.client:
        return Kind.SUBMISSIONS
    if request.items is not None and template.is_workflow:
        raise InvalidArgument(
            f"{request.function} is a workflow, so it cannot be mapped; start it once for each item"
        )
    if request.items is not None:
        return Kind.MAP
    if template.is_workflow:
        return Kind.WORKFLOW
    return Kind.CALL


def _owned_by(call: Call, owner: Call, position: int, template: Template) -> Call:
    call = replace(call, owner=owner.uid, position=position)
    overrides = call.request.overrides
    has_own_priority = call.priority != DEFAULT_PRIORITY or (overrides is not None and "priority" in overrides.names)
    if not has_own_priority:
        call = replace(call, priority=owner.priority)
    if owner.version and template.version == owner.version:
        call = replace(call, version=owner.version, is_pinned=True)
    return call


def _check_keys(state: State, call: Call, template: Template, options: CallOptions, owner: Call | None) -> None:
    if call.kind is Kind.SUBMISSIONS or not call.count:
        return
    keys = limits.keys_of(state, call, template, options)
    if keys is None:
        names = ", ".join(limit.key for limit in options.limits if limit.key)
        raise InvalidArgument(
            f"argument {names}: is the key of a limit, so the call must pass a string, a number, a UUID, a date or a "
            "short tuple of these"
        )
    if owner is not None:
        limits.check_not_held(state, owner, limits.buckets_of(options, keys))


def _check_gang(call: Call, options: CallOptions) -> None:
    if call.count > GANG_TASKS_MAX:
        raise InvalidArgument(f"gang: can have at most {GANG_TASKS_MAX} tasks, and this map has {call.count} items")
    if options.limits:
        raise InvalidArgument("gang: cannot have limits, because its tasks start together; remove the limits")


def end_of_delay(job: Call) -> Millis:
    """Return the time on the wall clock before which a job must not start; 0 if it has no delay."""
    if job.request.delay_ms:
        return job.submitted_at_ms + job.request.delay_ms
    return job.request.start_at_ms


def _with_times(state: State, call: Call, options: CallOptions, waited_ms: Millis) -> Call:
    start_at_ms = end_of_delay(call)
    if start_at_ms > state.clock.wall_ms:
        return replace(call, start_at_ms=start_at_ms)
    call = with_deadlines(call, options, state.clock.now_ms)
    if waited_ms and call.expires_at_ms:
        return replace(call, expires_at_ms=max(1, call.expires_at_ms - waited_ms))
    return call


def with_deadlines(call: Call, options: CallOptions, from_ms: Millis) -> Call:
    """Return a call whose `deadline` and `expires` count from this log time."""
    if options.deadline_ms:
        call = replace(call, deadline_at_ms=max(1, from_ms + options.deadline_ms))
    if options.expires_ms:
        call = replace(call, expires_at_ms=max(1, from_ms + options.expires_ms))
    return call


def with_inputs(state: State, call: Call, missing: int) -> Call:
    """Return a call that waits for this many inputs. If none is missing, a failed input decides its outcome."""
    if missing:
        return replace(call, missing_inputs=missing)
    return replace(call, missing_inputs=0, stop=call.stop or inputs.failure_of(state, call.uid))


def store_owner(state: State, call: Call) -> Call:
    """Store a new workflow, map or client's submissions with the rows that it needs, and return it."""
    if call.kind is Kind.WORKFLOW:
        state.workflows.put(WorkflowRow(call.uid))
        return calls.wait(state, call)
    count = call.request.items or 0
    state.maps.put(Map(call.uid, count))
    call = calls.wait(state, call)
    if count:
        is_batch = call.owner in state.maps and not options_of(state, call).gang
        calls.wait(state, replace(new_items(state, call, 0, count), is_batch=is_batch))
    return call


def new_items(state: State, owner: Call, start: int, stop: int) -> Call:
    """Return a row for the items [start, stop) of a map.

    Each lease puts such a row into the log. So the row has only what the scheduler needs, and an executor receives
    the arguments and the payload of the overrides from the request of the map.
    """
    request, overrides = owner.request, owner.request.overrides
    if overrides is not None:
        overrides = Overrides(overrides.names, replace(overrides.values, labels=(), on_failure=None, on_success=None))
    shared = CallRequest(request.function, project=request.project, overrides=overrides)
    return Call(
        state.new_uid(),
        shared,
        owner.submitted_at_ms,
        kind=Kind.ITEMS,
        priority=owner.priority,
        owner=owner.uid,
        position=start,
        count=stop - start,
    )


# ---- what users do with a job


def cancellation(*, force: bool, running: bool) -> Callable[..., None]:
    """Return the action for the arguments of `Job.cancel`. Raises InvalidArgument."""
    if running:
        return partial(cancel, force=force)
    if force:
        raise InvalidArgument("force: applies only to a job that has begun, which running=False spares; remove one")
    return withdraw


def cancel(state: State, job_id: str, uid: int = 0, *, by: str = "", reason: str = "", force: bool = False) -> None:
    """Cancel a job. With `force`, a workflow and its children do not clean up. Raises NotFound."""
    job = find_job(state, job_id, uid)
    if job.phase in ENDED or job.stop is not None or (job.cleanup_from and not force):
        return
    job = calls.with_note(state, job, Event.CANCELED, by, reason)
    cancel_call(state, job, Outcome(Code.KILLED if force else Code.CANCELED))


def withdraw(state: State, job_id: str, uid: int = 0, *, by: str = "", reason: str = "") -> None:
    """Cancel a job unless it has begun. Raises NotFound.

    Executors do not report the start of a short call, so only the executor knows whether a job with a lease has
    begun. It is asked to give the job back, and the answer decides.
    """
    job = find_job(state, job_id, uid)
    lease = job.lease
    if job.uid in state.maps and job.started_at_ms:
        return
    if lease is None and not job.attempt:
        cancel(state, job_id, uid, by=by, reason=reason)
    elif lease is not None and job.attempt == 1 and not lease.begun and lease.withdrawal is None:
        lease = replace(lease, withdrawal=(by, reason[: calls.NOTE_CHARS_MAX]))
        calls.interrupt(state, state.calls.put(replace(job, lease=lease)), Code.GIVEN_BACK)


def cancel_call(state: State, call: Call, outcome: Outcome) -> None:
    """Stop a call. A workflow that has started first gets its grace period to clean up, unless it is killed.

    The function is replayed, and receives the cancellation at `cancel_order`. The steps of a plain function are
    stopped first, whereas an async function stops its steps itself.
    """
    if call.kind is not Kind.WORKFLOW or not call.started_at_ms or outcome.code is Code.KILLED:
        calls.stop(state, call, outcome)
        return
    if call.phase in ENDED or call.stop is not None or call.cleanup_from:
        return
    workflow = state.workflows[call.uid]
    state.workflows.put(replace(workflow, cancel_order=workflow.order + 1, needs_slot_after=0, holds_steps=True))
    call = grace.begin(state, call)
    call = replace(call, cleanup_from=state.next_uid, expires_at_ms=0, is_paused=False, retry_at_ms=0)
    calls.review_owned(state, call.uid)
    if call.lease is None:
        calls.wait(state, call)
    else:
        calls.interrupt(state, state.calls.put(call), Code.CANCELED)


def set_paused(
    state: State, job_id: str, uid: int = 0, *, is_paused: bool, by: str = "", reason: str = "", missed_job: str = ""
) -> None:
    """Pause or resume a job. Attempts that have begun continue. See `Note` for `missed_job`. Raises NotFound."""
    job = find_job(state, job_id, uid)
    if job.is_paused == is_paused or job.phase in ENDED or job.stop is not None or job.cleanup_from:
        return
    event = Event.PAUSED if is_paused else Event.RESUMED
    job = calls.with_note(state, job, event, by, reason, missed_job)
    calls.reconsider(state, replace(job, is_paused=is_paused))
    calls.review_owned(state, job.uid)


def check_settled(state: State, job: Call, verb: str) -> None:
    """Raise an error unless a job has ended, and everything that follows from its end has happened."""
    if job.phase not in ENDED:
        raise FailedPrecondition(f"job {job.request.id} has not ended; wait for it or cancel it, then {verb} it")
    if job.uid in state.index.chores_by_call:
        raise Unavailable(f"job {job.request.id} has only just ended; try again")
