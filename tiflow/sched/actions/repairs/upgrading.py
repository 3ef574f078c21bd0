"""Moves a workflow that is waiting, and its children, to the current version of their app.

Each job is checked and upgraded on its own, because a child keeps running while the others are checked. If one of
them is refused, the others keep their new version, and another upgrade continues with the rest.
"""

from collections.abc import Iterator

from msgspec.structs import replace

from tiflow.errors import FailedPrecondition, Unavailable
from tiflow.sched.actions import calls
from tiflow.sched.actions.lookup import find_job, newest_step, options_of
from tiflow.sched.actions.repairs import workflow_retries
from tiflow.sched.actions.repairs.workflow_retries import Move, NotWaiting
from tiflow.sched.state.calls import Call, Kind, Phase
from tiflow.sched.state.parts import Rewind
from tiflow.sched.state.state import State
from tiflow.spec.steps import END


def plan(state: State, job: Call) -> Iterator[Move]:
    """Yield a `Move` to the app's current version for a workflow and each unfinished descendant that has another
    version of that app. Parents come before their children. The state may change between two moves.

    Raises:
        FailedPrecondition: One of the jobs cannot be upgraded now.
    """
    workflow_retries.check_is_root(state, job, "upgrade")
    _check_is_upgradable(state, job)
    uids = [job.uid]
    for uid in uids:  # the list grows during the loop
        call = state.calls.get(uid)
        if call is None or not _follows(call, job):
            continue
        uids += [child for _, _, child in state.index.owned.with_prefix((uid,))]
        move = _move_of(state, call)
        if move is not None:
            yield move


def upgrade(state: State, job_id: str, uid: int, checked: str, by: str = "") -> None:
    """Move a waiting workflow to its app's current version, if needed. `checked` is the digest from `plan`.

    Raises:
        FailedPrecondition: The job cannot be upgraded now, or has changed since the check.
    """
    job = find_job(state, job_id, uid)
    _check_is_upgradable(state, job)
    move = _move_of(state, job)
    if move is None:
        return
    workflow_retries.check_digest(move, checked)
    progress = replace(state.workflows[job.uid], awaits=0, suspended_fence=0)  # a parked process has the old code
    if job.uid in state.index.owned_calls:
        progress = replace(progress, moved_order=progress.order)
    state.workflows.put(progress)
    calls.wait(state, workflow_retries.with_version(state, job, move.version, by))


def _check_is_upgradable(state: State, job: Call) -> None:
    template = state.index.current.get(job.request.function)
    is_script = template is not None and not template.version
    if job.kind is not Kind.WORKFLOW or is_script:
        raise FailedPrecondition(f"job {job.request.id} cannot be upgraded, because it is not a workflow of an app")
    if _is_ending(job):
        raise FailedPrecondition(
            f"job {job.request.id} has ended or is being stopped; a retry uses the current version"
        )


def _is_ending(job: Call) -> bool:
    return job.outcome is not None or job.stop is not None or bool(job.cleanup_from)


def _follows(call: Call, root: Call) -> bool:
    """Whether a call is upgraded together with the workflow at the root of its tree."""
    app = root.request.function.partition("/")[0]
    is_workflow_job = call.kind is Kind.WORKFLOW and bool(call.request.id)
    return is_workflow_job and call.request.function.startswith(f"{app}/") and not _is_ending(call)


def _move_of(state: State, job: Call) -> Move | None:
    if not job.version:
        return None  # it gets the current version when it starts
    version = workflow_retries.current_version(state, job)
    if version == job.version:
        return None
    if job.phase is Phase.RUNNING or job.uid in state.index.owned_running:
        raise NotWaiting(
            f"job {job.request.id} or one of its steps is running; upgrade it while it is waiting, or pause it first"
        )
    progress = state.workflows[job.uid]
    if progress.is_deleting_steps:
        raise Unavailable(f"job {job.request.id} is being retried, or is beginning a new round; try again")
    newest = newest_step(state, job.uid)
    if newest is not None and newest.spec.kind == END:  # new code could contradict the recorded outcome
        raise FailedPrecondition(
            f"job {job.request.id} has reached the end of its function, so it keeps its version; wait for it to end"
        )
    _check_nothing_is_lost(state, job)
    _check_no_new_limit(state, job, version)
    digest = ""
    if progress.steps:
        digest = workflow_retries.digest_of(state, job, version)
    return Move(job, version, Rewind(is_upgrade=True), digest)


def _check_nothing_is_lost(state: State, job: Call) -> None:
    """Raise FailedPrecondition if an upgrade would change more than the code of a workflow."""
    number = state.workflows[job.uid].crashed_step
    if number and (job.uid, number) not in state.steps:  # new code may take another step with this number
        raise NotWaiting(
            f"step {number} of job {job.request.id} has ended its process, and only the old code can record that "
            "attempt; upgrade the job after it has continued, and resume it if it is paused"
        )


def _check_no_new_limit(state: State, job: Call, version: str) -> None:
    """Raise FailedPrecondition if a version adds a limit to a workflow whose step waits under an ordered limit. The
    step blocks its line until the replay, and a run further back could acquire the new limit first."""
    if job.holds or not options_of(state, replace(job, version=version)).limits:
        return
    for _, number, uid in state.index.owned.with_prefix((job.uid,)):
        if uid in state.places and not state.calls[uid].request.id:
            raise FailedPrecondition(
                f"step {number} of job {job.request.id} waits under an ordered limit, and version {version} adds a "
                "limit to the workflow itself, so the runs could block each other; upgrade the job after that step"
            )
