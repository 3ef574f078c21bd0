"""Moves a workflow to the current version of its app when it continues as new. See decisions/versions.md."""

from msgspec.structs import replace

from tiflow.master.translation import payloads
from tiflow.sched.actions import limits, workflows
from tiflow.sched.actions.lookup import options_of
from tiflow.sched.actions.repairs import workflow_retries
from tiflow.sched.actions.workflows import LeaseHolder
from tiflow.sched.state.calls import Call, Outcome, Phase
from tiflow.sched.state.state import State
from tiflow.spec.arguments import Arguments
from tiflow.spec.data.items import items_encode
from tiflow.spec.deployed.apps import class_changes
from tiflow.spec.names import bare
from tiflow.spec.steps import RoundArguments, StepSpec

_EMPTY_ITEM = items_encode([{}])


def continue_as_new(state: State, holder: LeaseHolder, spec: StepSpec, arguments: Outcome) -> None:
    """Restart a workflow with new arguments, and move it to its app's current version if that version can run it. A
    workflow that is being canceled keeps its version."""
    was_running = not state.workflows[holder.uid].continues
    workflows.continue_as_new(state, holder, spec, arguments)
    job = state.calls[holder.uid]
    has_continued = was_running and state.workflows[job.uid].continues and job.phase is Phase.SUSPENDED
    if not has_continued or job.cleanup_from or spec.round_arguments is None:
        return
    if _is_outdated(state, job) and not _obstacle(state, job, spec.round_arguments):
        state.calls.put(workflow_retries.with_version(state, job, workflow_retries.current_version(state, job)))


def arguments_to_run(state: State, job: Call) -> Arguments:
    """Return the arguments to send to a workflow's process. After `continue_as_new`, these are placeholders, because
    the process reads the values from its first step, and the original arguments may no longer fit its code."""
    given = arguments_of_round(state, job)
    if given is None:
        return payloads.arguments_of(state, job)
    return Arguments(_EMPTY_ITEM, positional=given.positional, keywords=given.keywords)


def version_warnings(state: State, job: Call) -> tuple[str, ...]:
    """Return a warning if a workflow stays on an old app version after `continue_as_new` because it cannot move."""
    given = arguments_of_round(state, job)
    if given is None or job.outcome is not None or not _is_outdated(state, job):
        return ()
    obstacle = _obstacle(state, job, given)
    if not obstacle:
        return ()
    return (f"continue_as_new keeps this run on the old version {job.version}: {obstacle}",)


def arguments_of_round(state: State, job: Call) -> RoundArguments | None:
    """Return the arguments of a workflow's last `continue_as_new`; None if it has never continued."""
    step = state.steps.get((job.uid, state.workflows[job.uid].continues or 1))
    if step is None:
        return None
    return step.spec.round_arguments


def _is_outdated(state: State, job: Call) -> bool:
    current = state.index.current.get(job.request.function)
    return bool(job.version) and (current is None or current.version != job.version)


def _obstacle(state: State, job: Call, given: RoundArguments) -> str:
    """Explain why `continue_as_new` cannot move a workflow to its app's current version; "" if it can."""
    function = job.request.function
    if job.owner:
        return "a child has the version of its parent; upgrade the parent, or run endless workflows with `start`"
    current = state.index.current.get(function)
    if current is None or not current.is_workflow:
        return f"the app no longer has the workflow {bare(function)}; deploy the workflow again, or cancel the run"
    mismatch = payloads.mismatch_of(current, given.positional, given.keywords)
    if mismatch:
        return f"{mismatch}; deploy a version that keeps the old parameters, and gives new parameters a default"

    app = function.partition("/")[0]
    old = payloads.code_of(state.releases[app, job.version])
    new = payloads.code_of(state.releases[app, current.version])
    change = next(class_changes(given.classes, old, new), "")
    if change:
        return f"{change}; restore the class, or use `tiflow job upgrade` if the new code can use the old objects"
    moved = replace(job, version=current.version)
    if limits.keys_of(state, moved, current, options_of(state, moved)) is None:
        return "a new limit needs a key that the run was not started with; give that parameter a default"
    return ""
