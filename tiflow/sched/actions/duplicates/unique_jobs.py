"""Decides whether a new job joins, replaces or waits behind a job with the same id or `unique` key (`if_exists`)."""

import sys

from msgspec import msgpack
from msgspec.structs import replace

from tiflow.sched.actions import calls
from tiflow.sched.actions.cancel_and_pause import cancel_call
from tiflow.sched.actions.duplicates import newest_arguments
from tiflow.sched.actions.lookup import duplicates_of, find_callee, with_origins
from tiflow.sched.actions.quotas import Level
from tiflow.sched.state.calls import ENDED, Call, CallRequest, Code, Event, Outcome
from tiflow.sched.state.state import State
from tiflow.spec.model import IfExists

_encode = msgpack.Encoder().encode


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
        if is_same_call(job.request, request) and not calls.is_given_up(job):
            return join(state, job, request)
    if not request.unique:
        return None
    if_exists = if_exists_of(request)
    if if_exists is None:
        return _join_last_if_equal(state, request, starter)
    others = [job for job in duplicates_of(state, request) if not is_within(state, starter, job)]
    for job in reversed(others):
        if if_exists == "replace":
            _replace(state, job, request)
        elif calls.is_given_up(job):
            continue
        elif if_exists == "join":
            return join(state, job, request)
        elif state.is_upgraded and not request.author and if_exists_of(job.request) != "queue":
            # The role `caller` has no author, and must not choose the arguments of a job that has not asked for it.
            return None if job.started_at_ms else _join_last_if_equal(state, request, starter)
        else:  # only the last job in line may take the newest arguments
            updated = newest_arguments.update(state, job, request, level, has_inputs=has_inputs)
            if updated is None:
                return None
            return join(state, updated, request)
    return None


def _join_last_if_equal(state: State, request: CallRequest, starter: int) -> Call | None:
    """An earlier job in line cannot stand in for the request, because a later one may undo its work."""
    last = state.index.unique.last_below((request.project, request.unique, sys.maxsize))
    if last is None or last[:2] != (request.project, request.unique):
        return None
    job = state.calls[last[2]]
    if calls.is_given_up(job) or is_within(state, starter, job):
        return None
    is_same_function = find_callee(state, request.function).is_same(find_callee(state, job.request.function))
    if is_same_function and newest_arguments.has_same_input(job.request, request):
        return join(state, job, request)
    return None


def is_same_call(old: CallRequest, new: CallRequest) -> bool:
    """Whether a request that has a digest repeats the call of an existing job."""
    if old.function != new.function:
        return False
    if old.digest < 0:  # another call has replaced its arguments. The metadata database may have erased its key
        return -old.digest == new.digest and bool(new.unique) and old.unique in ("", new.unique)
    # A stored job that a workflow has started may have no digest. Only its encoding can be compared then.
    return old.digest == new.digest or (old.is_replayed and old.arguments == new.arguments)


def join(state: State, job: Call, request: CallRequest) -> Call:
    """Record that a request has joined an existing job, and return the job. The job gains the request's origins, and
    its failure skips a failure handler only if that handler has started all of the job's callers."""
    job = rely_on_arguments(state, job, request)
    if not (job.request.handlers or request.origins) or job.phase in ENDED:
        return job
    handlers = tuple(handler for handler in job.request.handlers if handler in request.handlers)
    shared = with_origins(state, replace(job.request, handlers=handlers), request.origins)
    return state.calls.put(replace(job, request=shared, request_bytes=len(_encode(shared))))


def rely_on_arguments(state: State, job: Call, request: CallRequest) -> Call:
    """Once a request without "queue" has joined a waiting job, the role `caller` must not replace its arguments."""
    overrides = job.request.overrides
    if overrides is None or overrides.values.if_exists != "queue" or if_exists_of(request) == "queue":
        return job
    if job.started_at_ms or job.phase in ENDED:
        return job
    overrides = replace(overrides, values=replace(overrides.values, if_exists="join"))
    return state.calls.put(replace(job, request=replace(job.request, overrides=overrides)))


def if_exists_of(request: CallRequest) -> IfExists | None:
    """Return None for the default rule. Admission copies the choice of a deployed decorator into the request."""
    if request.overrides is not None and "if_exists" in request.overrides.names:
        return request.overrides.values.if_exists
    return None


def is_within(state: State, uid: int, job: Call) -> bool:
    """Whether a call is a job, or one of its descendants."""
    while uid != job.uid and uid in state.calls:
        uid = state.calls[uid].owner
    return uid == job.uid


def _replace(state: State, job: Call, request: CallRequest) -> None:
    if job.stop is None and not job.cleanup_from:
        job = calls.with_note(state, job, Event.REPLACED, request.by, request.id)
        cancel_call(state, job, Outcome(Code.CANCELED))
