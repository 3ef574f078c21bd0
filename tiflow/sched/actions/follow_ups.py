"""Starts the call that `on_failure` or `on_success` names. Once started, a follow-up is an ordinary job."""

from msgspec.structs import asdict, replace

from tiflow.errors import Rejected
from tiflow.sched.actions import calls, jobs
from tiflow.sched.actions.lookup import key_of, on_failure_of, options_of
from tiflow.sched.actions.quotas import Level
from tiflow.sched.state.calls import Call, CallRequest, Cause, Event, Outcome, Phase
from tiflow.sched.state.options import FollowUp
from tiflow.sched.state.state import State
from tiflow.spec.follow_ups import DEPTH_MAX
from tiflow.spec.keys import derive_key

_NAME_CHARS_MAX = 100  #: of the ended job's id in the id of its follow-up, which leaves room for the suffix


def follow(state: State, job: Call) -> None:
    """Start the follow-up of a job that has ended, if it has one, and note that in the job's history."""
    options, request, outcome = options_of(state, job), job.request, job.outcome
    assert outcome is not None
    if job.phase is Phase.SUCCEEDED and options.on_success and not job.has_reported_success:
        follow_up, trigger, count = options.on_success, "success", 1
        job = replace(job, has_reported_success=True)
    elif job.phase in (Phase.FAILED, Phase.SKIPPED) and (on_failure := on_failure_of(state, job)):
        follow_up, trigger, count = on_failure, "failure", job.reported_failures + 1
        job = replace(job, reported_failures=count)
    else:
        return

    summary = Outcome(outcome.code, message=outcome.message, exit_code=outcome.exit_code)
    depth = 1 if request.cause is None else request.cause.depth + 1
    cause = Cause(
        request.id,
        summary,
        request.schedule,
        job.submitted_at_ms,
        job.started_at_ms,
        job.ended_at_ms,
        depth,
    )
    follow_up_request = request_of(follow_up, request, derive_key(key_of(state, job), trigger, count), cause)
    started = start(state, follow_up_request, f"{request.id[:_NAME_CHARS_MAX]}.on-{trigger}")
    if started is None:
        state.calls.put(calls.with_note(state, job, Event.FOLLOW_UP_REFUSED))
    else:
        state.calls.put(calls.with_note(state, job, Event.FOLLOWED_UP, text=started.request.id))


def request_of(follow_up: FollowUp, followed: CallRequest, key: str, cause: Cause) -> CallRequest:
    """Return the request of a follow-up, without its id."""
    return CallRequest(
        **asdict(follow_up),
        project=followed.project,
        by=followed.by,
        key=key,
        cause=cause,
        scheduled=followed.scheduled,
    )


def start(state: State, request: CallRequest, id_prefix: str) -> Call | None:
    """Start a follow-up, and return it; None if that is impossible.

    The quotas of jobs and tasks do not apply, because the follow-up may be reporting that a quota is used up.
    """
    assert request.cause is not None
    if request.cause.depth > DEPTH_MAX:
        return None
    since = len(state.journal)
    try:
        return jobs.create(state, replace(request, id=f"{id_prefix}-{state.new_uid():x}"), level=Level.DONE)
    except Rejected:
        state.undo(since)
        return None
