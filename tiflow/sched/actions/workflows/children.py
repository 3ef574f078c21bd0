"""Lets a step adopt the job that an earlier attempt of the same step has started.

Such a job has the key of the step. It exists if a retry of the parent has deleted the step, or if the parent has lost
its steps in a restore. A retry thus continues its children one at a time, as its replay reaches them, and is a small
action however many children there are.
"""

from msgspec import msgpack
from msgspec.structs import replace

from tiflow.errors import Unavailable
from tiflow.sched.actions import calls, jobs, limits
from tiflow.sched.actions.lookup import find_template
from tiflow.sched.actions.repairs import manual_retries, repeated_steps, workflow_retries
from tiflow.sched.state.calls import Call, CallRequest, Event, Kind, Phase
from tiflow.sched.state.state import State
from tiflow.spec.idempotency_keys import id_is_taken


def find_earlier(state: State, request: CallRequest) -> Call | None:
    """Return the job that has both the id and the key of a step's request, if there is one."""
    job = state.calls.get(state.index.jobs.get(request.id, 0))
    if job is None or job.request.key != request.key:
        return None
    return job


def adopt(state: State, parent: Call, number: int, child: Call, request: CallRequest) -> Call:
    """Make an existing job the child of a workflow's step, and return the job. A child that has failed continues.

    Raises:
        AlreadyExists: The job has run with other arguments, so its result would be wrong.
        Unavailable: The job or its children are still stopping.
    """
    if child.started_at_ms and not has_same_arguments(child.request, request):
        raise id_is_taken(request.id, " with other arguments")
    child = replace(child, owner=parent.uid, position=number)
    has_ended = child.outcome is not None
    if not has_ended and (child.stop is not None or child.cleanup_from):
        raise Unavailable(f"job {request.id} is still stopping; try again")
    if child.started_at_ms and not (has_ended and _may_continue(state, child)):
        return state.calls.put(child)

    child = _with_request(state, parent, child, request)
    if has_ended:
        return _continue(state, child)
    if child.notes and child.notes[-1].event is Event.RESTORED:  # the restore has paused it, and not a user
        child = replace(child, is_paused=False)
    return calls.wait(state, child)


def has_same_arguments(old: CallRequest, new: CallRequest) -> bool:
    if old.digest and new.digest:
        return old.digest == new.digest
    if old.digest and not old.arguments:  # the metadata database keeps only the digest
        return old.digest == new.digest_of_bytes()
    return old.arguments == new.arguments


def _may_continue(state: State, child: Call) -> bool:
    """Whether an ended child runs again when a step adopts it. Otherwise the step takes the child's outcome."""
    if child.phase is Phase.SUCCEEDED:
        return False
    if child.kind is not Kind.WORKFLOW or state.workflows[child.uid].rewind is not None:
        return True
    return repeated_steps.cleanup_step(state, child.uid) is None


def _with_request(state: State, parent: Call, child: Call, request: CallRequest) -> Call:
    """Return a child with the code and the options that its parent uses now."""
    template = find_template(state, request, parent.version)
    if template.is_workflow != (child.kind is Kind.WORKFLOW):
        raise id_is_taken(request.id, " with another function")
    if request.overrides is not None:
        limits.define(state, request.project, request.overrides.values.limits)
    child = workflow_retries.with_version(state, child, template.version)
    return replace(child, request=request, request_bytes=len(msgpack.encode(request)))


def _continue(state: State, child: Call) -> Call:
    jobs.check_settled(state, child, "retry")
    if child.uid in state.index.open_children:
        raise Unavailable(f"the children of job {child.request.id} are still stopping; try again")
    if child.kind is Kind.WORKFLOW:
        workflow_retries.begin_rewind(state, child.uid, workflow_retries.pending_rewind(state.workflows[child.uid]))
    return manual_retries.reopen(state, child, token="")
