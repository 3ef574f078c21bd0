"""Continues a workflow that has failed or was canceled, together with its children.

Outcomes stay, except for failures and timeouts on which no later step depends: the function has named the others in
its step END. These steps and the calls that were interrupted are deleted, so that the replay begins them again. So
is the step of a child that was deleted or has expired: it starts from its beginning, with the same keys.
"""

import math
from collections.abc import Iterator

from msgspec.structs import replace

from tiflow.errors import FailedPrecondition
from tiflow.sched.apply.calls import for_retry
from tiflow.sched.apply.jobs import check_may_run_again, with_deadlines
from tiflow.sched.apply.pools import drop_groups
from tiflow.sched.state.commands import RetryTasks
from tiflow.sched.state.draft import Draft
from tiflow.sched.state.events import JobEvent
from tiflow.sched.state.model import Ended, Job, Retry
from tiflow.sched.state.tables import Tables
from tiflow.spec.model import MASTER_GROUP
from tiflow.spec.steps import CANCELED, END, FUTURE_CANCELED, JOB_CANCELED, Outcome, Step


def retry_durable(draft: Draft, job: Job, command: RetryTasks) -> Job:
    """Continue a job. Return it."""
    state = draft.state
    if command.group or command.tasks:
        raise FailedPrecondition(f"job {job.id} can only continue as a whole; name no group and no tasks")
    if job.parent:
        parent = state.job_of(job.parent[0])
        raise FailedPrecondition(
            f"job {job.id} is a step of {f'job {parent.id}' if parent else 'another'}; retry that"
        )
    if job.done:
        raise FailedPrecondition(f"job {job.id} has finished; submit it again")
    if undone := cleanup_step(state, job.uid):
        raise FailedPrecondition(
            f"job {job.id} was canceled, and has begun to undo its work at step {undone.spec.number} "
            f"({undone.spec.line}); start a new job"
        )
    check_may_run_again(state, job)
    continue_with_children(draft, job, command.token)
    return draft.jobs[job.id]


def continue_with_children(draft: Draft, job: Job, token: str) -> None:
    jobs = [job]
    for one in jobs:  # it grows
        if not one.ended_at_ms:
            raise FailedPrecondition(f"job {one.id} has not ended; retry job {job.id} when it has")
        jobs += _continue(draft, one, token)


def cleanup_step(state: Tables, uid: int) -> Step | None:
    """Return the first step that a function has taken after `Canceled`. Its earlier steps may have been undone."""
    steps = state.steps.of(uid).steps.values()
    return next((step for step in steps if step.spec.is_cleanup and step.spec.kind not in (CANCELED, END)), None)


def repeated_steps(state: Tables, uid: int) -> Iterator[Step]:
    """Yield the steps of a job that a retry repeats."""
    steps = state.steps.of(uid)
    last = steps.end
    has_raised = last and last.outcome and last.outcome.error
    kept = set(last.spec.needs) if last and has_raised and not last.spec.is_full else steps.steps
    timeouts = {number for number, one in steps.steps.items() if one.spec.is_timeout}
    others = (
        number
        for number, step in steps.steps.items()
        if number not in timeouts and step.spec.kind not in (END, CANCELED)
    )
    newest = max(others, default=0) if has_raised or last is None else math.inf
    for number, step in steps.steps.items():
        if step.outcome == FUTURE_CANCELED and step is not last:
            continue
        was_interrupted = step.outcome is None and (step.group or step.child_uid)
        # otherwise its time would be over before a repeated step ends
        begins_again = number in timeouts and (number > newest or number not in kept)
        if (
            was_interrupted
            or step.outcome == JOB_CANCELED
            or begins_again
            or (step.outcome and step.outcome.error and (number not in kept or step is last))
        ):
            yield step


def _continue(draft: Draft, job: Job, token: str) -> list[Job]:
    """Return the children that must continue, too."""
    state, uid, children = draft.state, job.uid, []
    gone: list[str] = []
    groups = state.groups_of(job)
    attempt = max(job.removed_attempt, *(group.attempts for group in groups))
    for step in repeated_steps(state, uid):
        attempt = max(attempt, step.attempt)
        if not step.child_uid:
            draft.job_steps[uid, step.spec.number] = None
        elif (child := state.job_of(step.child_uid)) is None:
            draft.job_steps[uid, step.spec.number] = None
            gone.append(step.child_id)
        elif child.ended_at_ms and cleanup_step(state, child.uid):
            outcome = Outcome.of_error(f"job {child.id} was canceled, and has undone its work")
            draft.write_step(uid, replace(step, outcome=outcome, order=draft.next_order(uid)))
        else:
            draft.write_step(uid, replace(step, outcome=None, ended_at_ms=0, order=draft.next_order(uid)))
            if child.closed or child.cancel_order:
                children.append(child)
    for number, _ in state.results.of_group(uid, MASTER_GROUP):
        draft.results[uid, number] = None
    draft.ended[uid, MASTER_GROUP, 0] = Ended()
    master = replace(groups[0], closed=False, held=False, awaits=0, need=None, succeeded=0, failed=0, revoked=0)
    master = replace(master, crash=None)
    draft.groups[uid, MASTER_GROUP] = master
    if master.cursor:
        draft.retries[uid, MASTER_GROUP, 0] = Retry(0, attempt + 1, state.now_ms, stop=1)
    job = drop_groups(draft, job, tuple(group.name for group in groups[1:]))
    job = replace(job, cancel_requested=False, failure="", done=False, sealed=False, ended_at_ms=0, follow_up=None)
    job = replace(job, cancel_order=0, dropped=job.dropped - job.dropped_failed - job.dropped_canceled)
    job = replace(job, dropped_failed=0, dropped_canceled=0, removed_attempt=attempt, retry_token=token)
    draft.jobs[job.id] = with_deadlines(for_retry(draft, job), state.now_ms)
    draft.add_event(uid, JobEvent("retried"))
    if gone:
        warning = f"children that were deleted or have expired begin again, with the same keys: {', '.join(gone)}"
        draft.add_event(uid, JobEvent("warning", warning[: state.bounds.error_chars_max]))
    return children
