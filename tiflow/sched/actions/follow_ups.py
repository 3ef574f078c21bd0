"""Starts the call that `on_failure` or `on_success` names. Once started, a follow-up is an ordinary job."""

from msgspec.structs import replace

from tiflow.errors import Rejected
from tiflow.sched.actions import authors, calls, jobs
from tiflow.sched.actions.lookup import handler_key, handlers_above, key_of, on_failure_of, options_of
from tiflow.sched.actions.quotas import Level
from tiflow.sched.state.calls import Call, CallRequest, Code, Event, FollowedCall, FollowUpCause, Kind, Outcome, Phase
from tiflow.sched.state.options import CallOptions, FollowUp, Overrides
from tiflow.sched.state.state import State
from tiflow.spec.follow_ups import DEPTH_MAX
from tiflow.spec.idempotency_keys import derive_key

_NAME_CHARS_MAX = 100  #: of the ended job's id in the id of its follow-up, which leaves room for the suffix
_OWN_WORK = "the handler itself has caused this job, so it could start itself without end"
_TOO_MANY_HANDLERS = f"a chain of {DEPTH_MAX} failure handlers has already led to this job"
_REASONS = {
    Code.SUCCEEDED: "",
    Code.TIMED_OUT: "timeout",
    Code.DEADLINE_PASSED: "timeout",
    Code.EXPIRED: "timeout",
}


def follow(state: State, job: Call) -> None:
    """Start the follow-ups of a job that has ended, if it has any, and note that in the job's history."""
    options = options_of(state, job)
    if job.phase is Phase.SUCCEEDED and options.on_success and not job.has_reported_success:
        _start_after(state, replace(job, has_reported_success=True), options.on_success, "success", job.repeats + 1)
    is_canceled = job.phase is Phase.CANCELED and calls.cancel_is_abort(job, options, job.outcome)
    if job.phase not in (Phase.FAILED, Phase.SKIPPED) and not is_canceled:
        return

    count = job.reported_failures + 1
    job = replace(job, reported_failures=count)
    if options.on_abort and job.kind is Kind.CALL and _reason_of(job) != "exception":
        job = _start_after(state, job, options.on_abort, "abort", count)
    if options.on_abort and job.kind is Kind.MAP and not is_canceled and state.maps[job.uid].first_kill:
        job = _start_after(state, job, options.on_abort, "abort", count)
    on_failure = on_failure_of(state, job)
    if on_failure and not is_canceled:
        _start_after(state, job, on_failure, "failure", count)


def _start_after(state: State, job: Call, follow_up: FollowUp, trigger: str, count: int) -> Call:
    """Start one follow-up. Store the job with a note, and return it."""
    handlers = job.request.handlers
    if trigger == "success":
        handlers = handlers_above(state, job.request)
    elif handlers and handler_key(state, follow_up.function) in handlers:
        return state.calls.put(calls.with_note(state, job, Event.FOLLOW_UP_REFUSED, text=_OWN_WORK))
    elif len(handlers) >= DEPTH_MAX:
        return state.calls.put(calls.with_note(state, job, Event.FOLLOW_UP_REFUSED, text=_TOO_MANY_HANDLERS))

    cause = _cause_of(job)
    if trigger == "abort" and job.kind is Kind.MAP:  # the items that have raised exceptions have reported them
        cause = replace(cause, outcome=Outcome(Code.CRASHED, message=state.maps[job.uid].first_kill), reason="crash")
    request = request_of(follow_up, job.request, derive_key(key_of(state, job), trigger, count), cause)
    request = replace(request, handlers=handlers, author=authors.author_of(state, job))
    id_prefix = f"{job.request.id[:_NAME_CHARS_MAX]}.on-{trigger}"
    started = None
    headers = options_of(state, job).headers
    if follow_up.takes_event and headers:
        request = replace(request, overrides=Overrides(("headers",), CallOptions(headers=headers)))
    if follow_up.takes_event:  # the copies must not fill the project so far that no call is granted anymore
        started = start(state, _with_values_of(job, request), id_prefix, Level.RUNNING)
    if started is None:
        started = start(state, request, id_prefix)
    if started is None:
        return state.calls.put(calls.with_note(state, job, Event.FOLLOW_UP_REFUSED))
    return state.calls.put(calls.with_note(state, job, Event.FOLLOWED_UP, text=started.request.id))


def _cause_of(job: Call) -> FollowUpCause:
    request, outcome = job.request, job.outcome
    assert outcome is not None
    return FollowUpCause(
        request.id,
        Outcome(outcome.code, message=outcome.message, exit_code=outcome.exit_code, caused_by=outcome.caused_by),
        request.schedule,
        job.submitted_at_ms,
        job.started_at_ms,
        job.ended_at_ms,
        depth=1 if request.cause is None else request.cause.depth + 1,
        reason=_reason_of(job),
    )


def _reason_of(job: Call) -> str:
    """Return the word that tells a follow-up why a job has ended, such as "exception", "crash" or "canceled"."""
    outcome = job.outcome
    assert outcome is not None
    if job.phase is Phase.CANCELED:
        return "canceled"
    if outcome.code is Code.RAISED and outcome.values:  # a command has only an exit code
        return "exception"
    return _REASONS.get(outcome.code, "crash" if outcome.was_killed else "other")


def _with_values_of(job: Call, request: CallRequest) -> CallRequest:
    """Return the request of a follow-up with copies of the arguments and the exception of the job."""
    assert job.outcome is not None
    assert request.cause is not None
    if job.kind not in (Kind.CALL, Kind.WORKFLOW):
        return request
    call = FollowedCall(job.request.function, job.attempt, job.kind is Kind.WORKFLOW, job.request.arguments)
    blobs = job.request.blobs
    if request.cause.reason == "exception":
        call = replace(call, exception=job.outcome.values[0])
        blobs += job.outcome.blobs
    return replace(request, cause=replace(request.cause, call=call), blobs=blobs)


def request_of(follow_up: FollowUp, followed: CallRequest, key: str, cause: FollowUpCause) -> CallRequest:
    """Return the request of a follow-up, without its id."""
    if follow_up.takes_event:
        cause = replace(cause, call=FollowedCall(followed.function))
    request = CallRequest.of_follow_up(follow_up, followed.project)
    return replace(
        request, by=followed.by, key=key, cause=cause, scheduled=followed.scheduled, origins=followed.origins
    )


def start(state: State, request: CallRequest, id_prefix: str, level: Level = Level.DONE) -> Call | None:
    """Start a follow-up, and return it; None if that is impossible.

    The quotas of jobs and tasks do not apply, because the follow-up may be reporting that a quota is used up.
    """
    assert request.cause is not None
    if request.cause.depth > DEPTH_MAX:
        return None
    since = len(state.undo_log)
    try:
        return jobs.create(state, replace(request, id=f"{id_prefix}-{state.new_uid():x}"), level=level)
    except Rejected:
        state.undo(since)
        return None
