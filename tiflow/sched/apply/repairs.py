"""Retries and upgrades of workflows, which may move a run and its children to the current version of their app.

Both have three stages. The leader makes a `Plan`, executors check it (`master.api.repairs`), and a command carries it
out. The command recomputes the plan, and is rejected unless the digest matches the plan that was checked. Decision 76
has the reasons.
"""

from collections.abc import Sequence
from itertools import pairwise
from typing import NamedTuple

from msgspec.structs import replace

from tiflow.errors import FailedPrecondition, InvalidArgument, ResourceExhausted
from tiflow.sched.apply.calls import bound, following_parent, with_spec
from tiflow.sched.apply.jobs import check_may_run_again, close_job, find_job
from tiflow.sched.apply.schedules import check_may_resume
from tiflow.sched.apply.step_retry import (
    cleanup_step,
    continue_job,
    continued_children,
    drop_calls,
    first_reaction,
    renewed_keys,
    repeated_steps,
    revived_steps,
)
from tiflow.sched.state.commands import RetryTasks, UpgradeJob
from tiflow.sched.state.draft import Draft
from tiflow.sched.state.events import JobEvent
from tiflow.sched.state.model import Job
from tiflow.sched.state.tables import Tables
from tiflow.spec.deployed.calls import version_of
from tiflow.spec.keys import derive_key
from tiflow.spec.model import MASTER_GROUP, JobSpec, Python
from tiflow.spec.names import shown
from tiflow.spec.steps import END, FUTURE_CANCELED, JOB_CANCELED, Step

RENEWALS_MAX = 1_000  #: see `Job.renewals`; a part of the format


class Move(NamedTuple):
    """How one job continues."""

    job: Job
    spec: JobSpec
    from_step: int = 0  #: the first of the steps that are repeated whatever their outcome; 0: none
    child_step: int = 0  #: the step of a child that continues even if the job has reacted to its failure; 0: none

    @property
    def changes_version(self) -> bool:
        return self.spec is not self.job.spec

    def digest(self, state: Tables) -> str:
        """Return a digest of the code and the steps that a check compares. Only a repair can lower the `order` of a
        job's steps, and each repair has a different token."""
        job = self.job
        history = (job.uid, job.retry_token, job.ended_at_ms, state.steps.of(job.uid).order)
        return derive_key(job.key, *history, self.from_step, _code_id(self.spec))


Plan = list[Move]  #: the run comes first, and each child after its parent


def _code_id(spec: JobSpec) -> str:
    """Unlike `version_of`, this also identifies the code of a child that its app does not list."""
    work = spec.groups[0].work
    assert isinstance(work, Python)
    return work.program.id


def plan_digest(state: Tables, plan: Plan) -> str:
    """Return the value that a command must carry in `checked`, or "" if no recorded step would be replayed with
    different code."""
    if not any(move.changes_version and state.steps.of(move.job.uid).steps for move in plan):
        return ""
    return derive_key("", *(move.digest(state) for move in plan))


def compared_steps(state: Tables, job: Job, from_step: int) -> list[Step]:
    """Return the steps that the code must match, sorted by `order`. A child that continues keeps its step."""
    steps = state.steps.of(job.uid).steps.copy()
    if job.ended_at_ms:
        for step in repeated_steps(state, job.uid, from_step):
            if not step.child_uid or 0 < from_step <= step.spec.number:
                del steps[step.spec.number]
            elif step.outcome == JOB_CANCELED:
                steps[step.spec.number] = replace(step, outcome=None)
    return list(steps.values())


def _check_is_root(state: Tables, job: Job, verb: str) -> None:
    if job.parent is None:
        return
    if parent := state.job_of(job.parent[0]):
        raise FailedPrecondition(f"job {job.id} is a step of job {parent.id}; {verb} that job instead")
    raise FailedPrecondition(f"job {job.id} is a step of another job; {verb} that job instead")


def _current_spec(state: Tables, job: Job) -> JobSpec:
    spec = bound(state, job.spec)
    if version_of(spec) == version_of(job.spec):
        return job.spec
    return _runnable(spec)


def _child_move(state: Tables, child: Job, parent: Move) -> Move:
    """Return how a child continues. A child that had already ended when its parent last changed version is still on
    an older version."""
    if _code_id(child.spec) == _code_id(parent.spec):
        return Move(child, child.spec)
    work = child.spec.groups[0].work
    if isinstance(work, Python) and work.functions and not work.deployed:
        remedy = "let it end first"
        if child.ended_at_ms:
            assert child.parent is not None
            command = retry_command(state, parent.job, child.parent[1])
            remedy = f"repeat it and all later steps with `{command}`, or keep the old code with --same-version"
        raise FailedPrecondition(
            f"job {child.id} cannot use the current version, because its workflow {work.function} is not defined at "
            f"the top level of a module, and was pickled with its old code; {remedy}"
        )
    return Move(child, _runnable(following_parent(state, child.spec, parent.job.spec, parent.spec)))


def _runnable(spec: JobSpec) -> JobSpec:
    if spec.call is not None and spec.call.problem:
        raise FailedPrecondition(f"job {spec.id} cannot use the current version: {spec.call.problem}")
    return spec


def _require_check(state: Tables, plan: Plan, checked: str) -> None:
    if plan_digest(state, plan) != checked:
        raise FailedPrecondition(f"job {plan[0].job.id} or its app has changed since the check; try again")


def end_check(draft: Draft, job: Job) -> Job:
    """Cancel a check whose process has recorded its verdict and exited, because its function may never return."""
    if job.spec.groups[0].checks and draft.step(job.uid, 1) and not draft.groups_of(job)[0].running:
        close_job(draft, replace(job, cancel_requested=True))
        return draft.jobs[job.id]
    return job


# ---- retries


def plan_retry(state: Tables, job: Job, command: RetryTasks) -> Plan:
    """Raises FailedPrecondition or ResourceExhausted if the job cannot be retried in this way."""
    if command.group or command.tasks:
        raise FailedPrecondition(f"job {job.id} can only continue as a whole; do not specify a group or tasks")
    _check_is_root(state, job, "retry")
    if job.done:
        raise FailedPrecondition(
            f"job {job.id} has succeeded, so it cannot be retried; `tiflow job run --from {shown(job.id)}` runs all "
            "its steps again, in a new job"
        )
    requested = requested_moves(state, job, command.child_steps, command.from_step)
    for move in requested:
        _check_not_undone(state, move)
    check_may_resume(state, job)
    check_may_run_again(state, job)
    spec = job.spec
    is_pinned = command.same_version and job.started_at_ms  # a job is pinned to a version when it starts
    keeps_code = is_pinned or not version_of(spec)
    if not keeps_code:
        spec = _current_spec(state, job)
    plan = [requested[0]._replace(spec=spec)]
    below = {parent.job.uid: child for parent, child in pairwise(requested)}
    for move in plan:  # the list grows during the loop
        children = {one.uid: Move(one, one.spec) for one in continued_children(state, move.job, move.from_step)}
        if child := below.get(move.job.uid):
            children[child.job.uid] = child
        for child in children.values():
            if keeps_code:
                plan.append(child)
            else:
                plan.append(child._replace(spec=_child_move(state, child.job, move).spec))
    for move in requested:
        if move.from_step:
            _check_can_repeat(state, move.job, move.from_step)
    return plan


def requested_moves(state: Tables, job: Job, child_steps: Sequence[int], from_step: int) -> list[Move]:
    """Return the moves from a run down to the job that has `from_step`, still with their old code."""
    moves = []
    for number in child_steps:
        step = state.steps.of(job.uid).steps.get(number)
        child = None
        if step is not None and step.outcome != FUTURE_CANCELED:
            child = state.job_of(step.child_uid)
        if step is None or child is None or child.done:
            raise FailedPrecondition(
                f"step {number} of job {job.id} is not a failed child workflow that still exists; "
                f"`{retry_command(state, job, number)}` repeats that step as a whole, and all later steps"
            )
        moves.append(Move(job, job.spec, first_reaction(state, job.uid, step), number))
        job = child
    if child_steps and not 0 < from_step <= end_number(state, job):
        raise InvalidArgument(
            f"job {job.id} has no step {from_step}; `tiflow job get {shown(job.id)}` lists the steps"
        )
    return [*moves, Move(job, job.spec, from_step)]


def end_number(state: Tables, job: Job) -> int:
    """Return the number that the END step of a job has, or would have."""
    steps = state.steps.of(job.uid).steps
    return 1 + max((number for number, step in steps.items() if step.spec.kind != END), default=0)


def path_to(state: Tables, job: Job) -> tuple[Job, list[int]]:
    """Return the oldest ancestor of a job that is in the state, and the steps that lead from there to the job."""
    child_steps: list[int] = []
    while job.parent and (parent := state.job_of(job.parent[0])):
        child_steps.insert(0, job.parent[1])
        job = parent
    return job, child_steps


def retry_command(state: Tables, job: Job, step: int | str) -> str:
    """Return the command line that repeats a step of a job, which may be a child."""
    root, child_steps = path_to(state, job)
    return f"tiflow job retry {shown(root.id)} --from {'.'.join(map(str, (*child_steps, step)))}"


def _check_not_undone(state: Tables, move: Move) -> None:
    undone = cleanup_step(state, move.job.uid)
    first = state.steps.of(move.job.uid).steps.get(move.from_step)
    is_chosen = first is not None and not first.spec.is_cleanup and not move.child_step  # by the user
    if undone and not is_chosen:
        raise FailedPrecondition(
            f"job {move.job.id} was canceled, and has begun to undo its work at step {undone.spec.number} "
            f"({undone.spec.line}); start a new job, or repeat the first undone step and all later steps with "
            f"`{retry_command(state, move.job, 'STEP')}`"
        )


def _check_can_repeat(state: Tables, job: Job, from_step: int) -> None:
    if len(job.renewals) + len(renewed_keys(state, job.uid, from_step)) > RENEWALS_MAX:
        raise ResourceExhausted(
            f"job {job.id} cannot repeat more than {RENEWALS_MAX} different steps with new keys; submit it again"
        )
    for number, step in revived_steps(state, job.uid, from_step).items():
        if step.child_uid:
            raise FailedPrecondition(
                f"a step that would be repeated has canceled job {step.child_id}; repeat that job, too, with "
                f"`{retry_command(state, job, number)}`"
            )
    for number, step in state.steps.of(job.uid).steps.items():
        if number < from_step or not step.child_id:
            continue
        child = state.job_of(step.child_uid)
        if child is not None and not child.ended_at_ms:
            raise FailedPrecondition(
                f"job {child.id} has not ended; wait for it to end before you retry job {job.id}"
            )
        exists = step.child_id in state.jobs or step.child_id in state.archived_jobs.uids
        if exists and not step.child_id.endswith(step.spec.child_id(job.key)):
            raise FailedPrecondition(
                f"step {number} of job {job.id} would start another job with the id {step.child_id}; delete the "
                "old one first"
            )


def retry_durable(draft: Draft, job: Job, command: RetryTasks) -> Job:
    """Continue a job that has failed or was canceled. Return it."""
    plan = plan_retry(draft.state, job, command)
    _require_check(draft.state, plan, command.checked)
    for move in plan:
        continue_job(draft, _moved(draft, move), command.token, move.from_step, move.child_step)
    return draft.jobs[job.id]


def _moved(draft: Draft, move: Move) -> Job:
    if not move.changes_version:
        return move.job
    old, new = version_of(move.job.spec), version_of(move.spec)
    if new:  # a child that its app does not list has no version of its own
        draft.add_event(move.job.uid, JobEvent("updated", f"from version {old} to {new}"))
    return replace(with_spec(move.job, move.spec), version=new)


# ---- upgrades


def plan_upgrade(state: Tables, job: Job) -> Plan:
    """Raises FailedPrecondition if the job cannot be upgraded now."""
    _check_is_root(state, job, "upgrade")
    if not (job.spec.durable and version_of(job.spec)):
        raise FailedPrecondition(f"job {job.id} cannot be upgraded, because it is not a workflow of an app")
    if job.closed or job.cancel_order:
        raise FailedPrecondition(f"job {job.id} has ended or is being stopped; a retry uses the current version")
    plan = [Move(job, _current_spec(state, job))]
    if not plan[0].changes_version:
        return plan
    for move in plan:  # the list grows during the loop
        # a process could still record steps of the old code
        if move.job.uid in state.of_job or state.steps.of(move.job.uid).end:
            raise FailedPrecondition(
                f"job {move.job.id} is running; upgrade job {job.id} while it is waiting, or pause the running job "
                "first"
            )
        children = (state.job_of(step.child_uid) for step in state.steps.of(move.job.uid).open_steps())
        active = (child for child in children if child and not (child.closed or child.cancel_order))
        plan += [_child_move(state, child, move) for child in active]
    return plan


def upgrade_job(draft: Draft, command: UpgradeJob) -> None:
    job = find_job(draft.state, command.job_id, command.uid)
    plan = plan_upgrade(draft.state, job)
    if plan[0].changes_version:
        _require_check(draft.state, plan, command.checked)
        for move in plan:
            _upgrade(draft, move, command.token)


def _upgrade(draft: Draft, move: Move, token: str) -> None:
    """Upgrade one job. Calls that wait as separate tasks refer to the old function and options, so they are deleted,
    and the job is woken to start them again."""
    state, job = draft.state, _moved(draft, move)
    master, *groups = state.groups_of(job)
    if job.started_at_ms:  # it holds its limits from its start to its end
        own = replace(job.spec.groups[0], limits=move.job.spec.groups[0].limits)
        job = replace(job, spec=replace(job.spec, groups=(own,)))
    waiting = [group for group in groups if not group.ended]
    for group in waiting:
        draft.groups[job.uid, group.name] = replace(group, closed=True)
        draft.closed.append((job.uid, group.name))
    calls = [step for step in state.steps.of(job.uid).open_steps() if step.group]
    for step in calls:
        draft.job_steps[job.uid, step.spec.number] = None
    job = drop_calls(draft, job, waiting, calls)
    if retry := draft.retry((job.uid, MASTER_GROUP), 0):  # the function may now run these calls itself
        draft.retries[job.uid, MASTER_GROUP, 0] = replace(retry, attempt=job.removed_attempt + 1)
    draft.jobs[job.id] = replace(job, retry_token=token)
    draft.groups[job.uid, MASTER_GROUP] = replace(master, held=False, awaits=0, need=None, crash=None)
