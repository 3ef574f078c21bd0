"""Checks and prepares the retry of a workflow. `manual_retries.retry` then lets the workflow wait again."""

from collections.abc import Iterable

from msgspec import Struct
from msgspec.structs import replace

from tiflow.errors import FailedPrecondition, InvalidArgument
from tiflow.sched.actions import calls, jobs
from tiflow.sched.actions.lookup import find_template, key_of
from tiflow.sched.actions.repairs import repeated_steps
from tiflow.sched.state.calls import Call, Event, Kind, Phase
from tiflow.sched.state.parts import Chore, Rewind, Step, Work, WorkflowRow
from tiflow.sched.state.state import State
from tiflow.spec.idempotency_keys import derive_key
from tiflow.spec.names import bare
from tiflow.spec.steps import ALL_CALLS


class NotWaiting(FailedPrecondition):
    """A workflow is running, or has run since its check. The same request may succeed once the workflow waits."""


class WorkflowRetry(Struct, frozen=True):
    """The options with which a user retries a workflow, such as the step from which it is repeated."""

    #: The step from which all steps are repeated: (2, 3) is step 3 of the child that step 2 has started. The children
    #: on this path must be in the state.
    path: tuple[int, ...] = ()
    keeps_version: bool = False
    checked: str = ""  #: the `Move.digest` of the workflow itself

    @property
    def path_text(self) -> str:
        return ".".join(map(str, self.path))


PLAIN_RETRY = WorkflowRetry()


class Move(Struct, frozen=True):
    """The version with which a workflow continues after a retry or an upgrade, and the steps that it repeats."""

    job: Call
    version: str
    rewind: Rewind
    #: Identifies the steps and the code that the leader must check first; "" if there is nothing to check.
    digest: str = ""


def plan(state: State, job: Call, how: WorkflowRetry) -> list[Move]:
    """Return how a retry continues a workflow and the children on `how.path`. For any other child that continues, see
    `version_of_child` and `pending_rewind`.

    Raises:
        FailedPrecondition: The workflow cannot be retried now, or not in this way.
        InvalidArgument: The path leads to no step.
    """
    check_is_root(state, job, "retry")
    jobs.check_settled(state, job, "retry")
    if job.phase is Phase.SUCCEEDED and not how.path:
        raise FailedPrecondition(
            f"job {job.request.id} has succeeded, so there is nothing to retry; use --from STEP to repeat steps"
        )
    if job.phase is Phase.SUCCEEDED and len(how.path) > 1:
        raise FailedPrecondition(
            f"--from {how.path_text}: job {job.request.id} has succeeded, so choose one of its own steps"
        )
    version = job.version
    if version and not how.keeps_version:
        version = current_version(state, job)

    moves = _moves_on_path(state, job, version, how.path)
    for move in moves:
        _check_may_continue(state, move)

    # Repeating steps that have succeeded is never safe without a preview, whichever code runs them.
    root = moves[0]
    if how.path or (root.version != job.version and state.workflows[job.uid].steps):
        moves[0] = replace(root, digest=digest_of(state, job, root.version, how.path))
    return moves


def _moves_on_path(state: State, job: Call, version: str, path: tuple[int, ...]) -> list[Move]:
    """Return how a retry continues each workflow from `job` down to the child that has the last step of `path`."""
    moves = []
    for number in path[:-1]:
        step, child = _find_failed_child(state, job, number)
        _check_has_not_reacted(state, job, step)
        moves.append(Move(job, version, Rewind(child_step=number)))
        job, version = child, version_of_child(state, child, version)
    return [*moves, Move(job, version, _last_rewind(state, job, path))]


def prepare(state: State, job: Call, how: WorkflowRetry) -> Call:
    """Begin to delete the steps that a retry repeats. Return the workflow with its version; the caller stores it."""
    move, *children = plan(state, job, how)
    check_digest(move, how.checked)
    for child in children:
        state.workflows.put(replace(state.workflows[child.job.uid], rewind=child.rewind))
    if job.phase is Phase.SUCCEEDED:
        progress = state.workflows[job.uid]
        state.workflows.put(replace(progress, renewals=(*progress.renewals, ALL_CALLS), used_keys=()))
        job = replace(job, repeats=job.repeats + 1, has_reported_success=False)
    begin_rewind(state, job.uid, move.rewind)
    return with_version(state, job, move.version)


def _find_failed_child(state: State, parent: Call, number: int) -> tuple[Step, Call]:
    step = state.steps.get((parent.uid, number))
    child = None
    if step is not None and (step.is_abandoned or not step.canceled_by):
        child = state.calls.get(step.call)
    is_child = child is not None and child.owner == parent.uid and child.kind is Kind.WORKFLOW
    if step is None or child is None or not is_child or child.phase is Phase.SUCCEEDED:
        raise FailedPrecondition(
            f"step {number} of job {parent.request.id} is not a failed child workflow that still exists; "
            "choose a step of that job itself"
        )
    return step, child


def _check_has_not_reacted(state: State, parent: Call, step: Step) -> None:
    """Refuse to continue a child if its parent has taken steps that may depend on the failure. These steps cannot be
    kept, and cannot be repeated under their old keys either, because other steps may now take their place."""
    last = repeated_steps.last_steps(state, parent.uid)
    newest = repeated_steps.newest_taken(last)
    if newest is None or newest.number <= max(step.number, step.newest_at_end):
        return
    if not repeated_steps.Selection(Rewind(), last).repeats(step, has_lost_input=False):
        raise FailedPrecondition(
            f"job {step.job_id} cannot continue, because its parent {parent.request.id} has taken further steps "
            "after the failure; choose a step of the parent with --from, which starts its later children again"
        )


def _last_rewind(state: State, job: Call, path: tuple[int, ...]) -> Rewind:
    if not path:
        return Rewind()
    last = repeated_steps.last_steps(state, job.uid)
    next_number = last[-1].number + 1 if last else 1
    if not 1 <= path[-1] <= next_number:
        job_id = job.request.id
        raise InvalidArgument(f"job {job_id} has no step {path[-1]}; `tiflow job get {job_id}` lists the steps")
    return Rewind(from_step=path[-1])


def _check_may_continue(state: State, move: Move) -> None:
    uid, job_id, rewind = move.job.uid, move.job.request.id, move.rewind
    if uid in state.index.open_children:
        raise FailedPrecondition(f"job {job_id} has children that are still stopping; retry it after they have ended")
    cleanup = repeated_steps.cleanup_step(state, uid)
    if cleanup is None:
        return
    first = state.steps.get((uid, rewind.from_step))
    if first is None or first.spec.is_cleanup:
        raise FailedPrecondition(
            f"job {job_id} was canceled, and has begun to undo its work at step {cleanup.number} "
            f"({cleanup.line}); start a new job, or repeat the first undone step and all later steps with "
            "--from STEP"
        )


def check_ids_are_free(state: State, job: Call, renewed: Iterable[Step]) -> None:
    """Raise FailedPrecondition if a step in `Preview.renewed` would start a job with an id that is still taken.

    A default id is derived from the key of its step, so this concerns only the ids that the function has chosen.
    """
    key = key_of(state, job)
    for step in renewed:
        is_taken = step.job_id in state.index.jobs or step.job_id in state.taken_ids
        if is_taken and bare(step.job_id) != step.spec.child_id(key):
            raise id_is_still_taken(job, step)


def id_is_still_taken(job: Call, step: Step) -> FailedPrecondition:
    return FailedPrecondition(
        f"step {step.number} of job {job.request.id} would start another job with the id {step.job_id}; delete the "
        "old one first"
    )


def version_of_child(state: State, child: Call, parent_version: str) -> str:
    """Return the app version with which an existing child continues under its retried parent. Raises NotFound."""
    return find_template(state, child.request, parent_version).version


def pending_rewind(child: WorkflowRow) -> Rewind:
    """Return which steps an ended child workflow repeats when its retried parent adopts it."""
    return child.rewind or Rewind()


# ---- what retries and upgrades have in common


def check_is_root(state: State, job: Call, verb: str) -> None:
    if job.owner in state.calls:
        parent_id = state.calls[job.owner].request.id
        raise FailedPrecondition(f"job {job.request.id} is a step of job {parent_id}; {verb} that job instead")
    if job.owner:
        raise FailedPrecondition(f"job {job.request.id} is a step of another job; {verb} that job instead")


def current_version(state: State, job: Call) -> str:
    template = state.index.current.get(job.request.function)
    if template is None or not template.is_workflow:
        raise FailedPrecondition(
            f"job {job.request.id} cannot use the current version of its app, which has no workflow "
            f"{bare(job.request.function)}; deploy the workflow again, or keep the old code (--same-version)"
        )
    return template.version


def digest_of(state: State, job: Call, version: str, path: tuple[int, ...] = ()) -> str:
    """Return a value that changes with the steps of a workflow, and with the code that will replay them."""
    history = (job.uid, job.version, job.retry_token, state.workflows[job.uid].order)
    return derive_key("", *history, version, *path)


def check_digest(move: Move, checked: str) -> None:
    if move.digest and move.digest != checked:
        raise NotWaiting(f"job {move.job.request.id} or its app has changed since the check; try again")


def with_version(state: State, job: Call, version: str, by: str = "") -> Call:
    """Return a job that is pinned to a version, with the change in its history."""
    if job.version == version:
        return job
    if job.started_at_ms:
        job = calls.with_note(state, job, Event.UPGRADED, by, version)
    return replace(job, version=version, is_pinned=True)


def begin_rewind(state: State, uid: int, rewind: Rewind) -> None:
    if (interrupted := state.workflows[uid].local_step) is not None:  # it has no row
        repeated_steps.note_keys(state, uid, rewind, [interrupted.spec])
    progress = state.workflows[uid]
    progress = replace(progress, cancel_order=0, holds_steps=False, local_step=None)
    state.workflows.put(replace(progress, rewind=rewind, awaits=0, crashed_step=0, crash=None))
    state.chores.put(Chore(uid, Work.REWIND, cursor=(0,)))
