"""Continues a workflow that has failed or was canceled, together with its children.

Recorded outcomes are kept, except for failures and timeouts on which no later step depends. (The function's END step
lists the ones on which later steps do depend.) The steps with these outcomes are deleted, along with interrupted
calls, so that the replay starts them again. The step of a child that was deleted or has expired is deleted, too: that
child starts from the beginning, with the same keys.

A retry from a given step also deletes that step, all later steps, and the earlier steps that they have canceled.
If that step is in a child, each ancestor waits for its child again, and repeats the steps that may have reacted to
the child's failure.
"""

import math
from collections.abc import Iterable, Iterator

from msgspec.structs import replace

from tiflow.errors import FailedPrecondition
from tiflow.sched.apply.jobs import with_deadlines
from tiflow.sched.apply.pools import drop_groups
from tiflow.sched.state.draft import Draft
from tiflow.sched.state.events import JobEvent
from tiflow.sched.state.model import Ended, Group, Job, Retry, Signal
from tiflow.sched.state.tables import Tables
from tiflow.spec.model import MASTER_GROUP
from tiflow.spec.steps import CALL, CANCEL, CANCELED, END, FUTURE_CANCELED, JOB_CANCELED, Outcome, Renewal, Step


def continue_with_children(draft: Draft, job: Job, token: str) -> None:
    jobs = [job]
    for one in jobs:  # the list grows during the loop
        jobs += continued_children(draft.state, one)
        continue_job(draft, one, token)


def cleanup_step(state: Tables, uid: int) -> Step | None:
    """Return the first step that a function began after `Canceled`. From then on, earlier steps may have been
    undone."""
    steps = state.steps.of(uid).steps.values()
    return next((step for step in steps if step.spec.is_cleanup and step.spec.kind not in (CANCELED, END)), None)


def continued_children(state: Tables, job: Job, from_step: int = 0) -> Iterator[Job]:
    """Yield the children that a retry continues. Raises FailedPrecondition if the job has not ended."""
    if not job.ended_at_ms:
        raise FailedPrecondition(f"job {job.id} has not ended; retry it after it has ended")
    for step in repeated_steps(state, job.uid):
        child = state.job_of(step.child_uid)
        if child is None or 0 < from_step <= step.spec.number:
            continue
        has_undone = child.ended_at_ms and cleanup_step(state, child.uid)
        if (child.closed or child.cancel_order) and not has_undone:
            yield child


def repeated_steps(state: Tables, uid: int, from_step: int = 0, child_step: int = 0) -> Iterator[Step]:
    """Yield the steps of a job that a retry repeats. See `repairs.Move` for the arguments."""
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
    revived = revived_steps(state, uid, from_step)
    for number, step in steps.steps.items():
        # the step that begins a round holds the arguments
        is_later = 0 < from_step <= number and not step.spec.begins_round
        if is_later or number in revived or number == child_step:
            yield step
            continue
        if step.outcome == FUTURE_CANCELED and step is not last:
            continue
        was_interrupted = step.outcome is None and (step.group or step.child_uid)
        # restart the timeout, which would otherwise expire before a repeated step ends
        begins_again = number in timeouts and (number > newest or number not in kept)
        if (
            was_interrupted
            or step.outcome == JOB_CANCELED
            or begins_again
            or (step.outcome and step.outcome.error and (number not in kept or step is last))
        ):
            yield step


def first_reaction(state: Tables, uid: int, failed: Step) -> int:
    """Return the number of the first step that may depend on the failure of a step; 0 if there is none."""
    if failed in repeated_steps(state, uid):
        return 0
    reactions = []
    for number, step in state.steps.of(uid).steps.items():
        if number <= failed.spec.number or step.spec.kind == END:
            continue
        began_earlier = step.order < failed.order or step.began_at_ms < failed.ended_at_ms
        if not began_earlier or failed.spec.number in step.spec.needs:
            reactions.append(number)
    return min(reactions, default=0)


def revived_steps(state: Tables, uid: int, from_step: int) -> dict[int, Step]:
    """Return the steps before `from_step` that were canceled only by a repeated step, directly or through their
    inputs, by step number. They start again, because the function may not cancel them this time."""
    if not from_step:
        return {}
    steps = sorted(state.steps.of(uid).steps.items())
    still_canceled: set[int] = set()
    for number, step in steps:
        if number < from_step and step.spec.kind == CANCEL:
            still_canceled.update(step.spec.needs)
    revived = {}
    for number, step in steps:
        if number >= from_step or step.outcome != FUTURE_CANCELED:
            still_canceled.discard(number)
        elif still_canceled.isdisjoint((number, *step.spec.needs)):
            revived[number] = step
        else:
            still_canceled.add(number)
    return revived


def requeue_signals(draft: Draft, uid: int, steps: Iterable[Step]) -> list[Signal]:
    """Put the signals of steps that are being deleted back into the queue. Return all signals of the job."""
    signals = list(draft.state.steps.of(uid).signals.values())
    for step in steps:
        if step.arrival and step.outcome and isinstance(step.outcome.data, bytes):
            signal = replace(signals[step.arrival - 1], data=step.outcome.data, is_taken=False)
            signals[step.arrival - 1] = draft.signals[uid, signal.token] = signal
    return signals


def renewed_keys(state: Tables, uid: int, from_step: int) -> list[Renewal]:
    """Return the steps that get new keys in a retry from this step: calls that have succeeded, and jobs."""
    renewed = []
    for number, step in state.steps.of(uid).steps.items():
        has_succeeded = step.spec.kind == CALL and step.outcome and not step.outcome.error
        if 0 < from_step <= number and (has_succeeded or step.child_id):
            renewed.append((step.spec.series, step.spec.ordinal))
    ranges: list[Renewal] = []
    for series, ordinal in sorted(renewed):
        if ranges and (ranges[-1].series, ranges[-1].stop) == (series, ordinal):
            ranges[-1] = replace(ranges[-1], stop=ordinal + 1)
        else:
            ranges.append(Renewal(series, ordinal, ordinal + 1))
    return ranges


def drop_calls(draft: Draft, job: Job, groups: Iterable[Group], steps: Iterable[Step]) -> Job:
    """Drop closed groups, so that their steps can start again with higher attempt numbers. Return the updated job,
    which the caller must write to the draft."""
    attempts = [group.attempts for group in draft.state.groups_of(job)]
    attempt = max(job.removed_attempt, *attempts, *(step.attempt for step in steps))
    job = drop_groups(draft, job, tuple(group.name for group in groups))
    job = replace(job, dropped=job.dropped - job.dropped_failed - job.dropped_canceled)
    return replace(job, dropped_failed=0, dropped_canceled=0, removed_attempt=attempt)


def continue_job(draft: Draft, job: Job, token: str, from_step: int = 0, child_step: int = 0) -> None:
    """Continue one job. The caller does the same for its `continued_children`."""
    state, uid = draft.state, job.uid
    gone: list[str] = []
    groups = state.groups_of(job)
    repeated = list(repeated_steps(state, uid, from_step, child_step))
    job = drop_calls(draft, job, groups[1:], repeated)
    unclaimed = state.steps.of(uid).unclaimed(was_stopped=True)
    requeue_signals(draft, uid, [step for step in unclaimed if 0 < from_step <= step.spec.number])
    for step in repeated:
        if not step.child_uid or 0 < from_step <= step.spec.number:
            draft.job_steps[uid, step.spec.number] = None
        elif (child := state.job_of(step.child_uid)) is None:
            draft.job_steps[uid, step.spec.number] = None
            gone.append(step.child_id)
        elif child.ended_at_ms and cleanup_step(state, child.uid) and step.spec.number != child_step:
            outcome = Outcome.of_error(f"job {child.id} was canceled, and has undone its work")
            draft.write_step(uid, replace(step, outcome=outcome, order=draft.next_order(uid)))
        else:
            draft.write_step(uid, replace(step, outcome=None, ended_at_ms=0, order=draft.next_order(uid)))
    for number, _ in state.results.of_group(uid, MASTER_GROUP):
        draft.results[uid, number] = None
    draft.ended[uid, MASTER_GROUP, 0] = Ended()
    master = replace(groups[0], closed=False, held=False, awaits=0, need=None, succeeded=0, failed=0, revoked=0)
    master = replace(master, crash=None)
    draft.groups[uid, MASTER_GROUP] = master
    if master.cursor:
        draft.retries[uid, MASTER_GROUP, 0] = Retry(0, job.removed_attempt + 1, state.now_ms, stop=1)
    job = replace(job, cancel_requested=False, failure="", done=False, sealed=False, ended_at_ms=0)
    if job.follow_up:
        job = replace(job, follow_up=replace(job.follow_up, cause=""))
    job = replace(job, retry_token=token, renewals=(*job.renewals, *renewed_keys(state, uid, from_step)))
    job = replace(job, cancel_order=0)
    draft.jobs[job.id] = with_deadlines(job, state.now_ms)
    draft.add_event(uid, JobEvent("retried", f"from step {from_step}" if from_step else ""))
    if gone:
        warning = f"children that were deleted or have expired start again, with the same keys: {', '.join(gone)}"
        draft.add_event(uid, JobEvent("warning", warning[: state.bounds.error_chars_max]))
