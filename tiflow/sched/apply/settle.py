"""The consequences of a command for the jobs in `Draft.touched`: jobs are closed, and end."""

from msgspec.structs import replace

from tiflow.sched.apply.follow_ups import follow_job
from tiflow.sched.apply.gangs.ends import end_rounds
from tiflow.sched.apply.jobs import close_job
from tiflow.sched.apply.limits import use_limits
from tiflow.sched.apply.repairs import end_check
from tiflow.sched.apply.schedules import cancel_orphaned_replacements, end_run, start_replacement
from tiflow.sched.apply.steps import begin_round, end_in_parent, stop_steps, take_results, warn_of_unreceived
from tiflow.sched.state.draft import Draft
from tiflow.sched.state.events import JobEvent
from tiflow.sched.state.model import Group, Job, job_state, progress
from tiflow.spec.model import MASTER_GROUP


def settle(draft: Draft) -> None:
    """Close each workflow whose function has ended and each job that has too many failed tasks, and end each job
    whose last task has ended."""
    if draft.rounds:
        end_rounds(draft)
    if draft.results and draft.state.steps.jobs:
        take_results(draft)
    if draft.schedules:
        cancel_orphaned_replacements(draft)
    done = 0
    while done < len(draft.touched):  # a follow-up with an empty group is appended during the loop
        for uid in list(draft.touched)[done:]:
            _settle_job(draft, uid)
            done += 1
    use_limits(draft)


def _settle_job(draft: Draft, uid: int) -> None:
    job = draft.job(uid)
    assert job is not None
    if job.spec.durable and not job.closed:
        job = _end_with_function(draft, job)
    if job.spec.durable and not job.closed:
        stop_steps(draft, job)
        job = begin_round(draft, job)
        job = end_check(draft, job)
    failed = _failed(draft, job) if job.spec.max_failures else 0
    if failed and failed >= job.spec.max_failures and not job.closed:
        tasks = "1 task" if failed == 1 else f"{failed} tasks"
        job = replace(job, failure=f"{tasks} failed (max-failures = {job.spec.max_failures})")
        close_job(draft, job)
    if job.takes_groups and not job.paused:
        return  # it cannot have ended, and a pool may have a thousand groups to check
    groups = draft.groups_of(job)
    if job.paused and not any(group.running for group in groups):
        draft.jobs.setdefault(job.id, job)  # a new `mod_revision`, because pausing has become paused
    if not job.takes_groups and not any(group.running or group.waiting for group in groups):
        if not job.ended_at_ms:
            if job.spec.durable:
                warn_of_unreceived(draft, job)
            draft.add_event(uid, _end_event(job, groups))
        job = draft.jobs[job.id] = replace(
            draft.jobs.get(job.id, job),
            ended_at_ms=draft.state.wall_ms,
            paused=False,
            deadline_at_ms=0,
            queue_deadline_at_ms=0,
        )
        if job.spec.durable and groups[0].holds:
            draft.groups[uid, groups[0].name] = replace(groups[0], holds=())
        if job.parent:
            end_in_parent(draft, job)
        if job.spec.scheduled:
            end_run(draft, job)
        start_replacement(draft, job)
        if job.spec.on_failure or job.spec.on_success:
            draft.jobs[job.id] = follow_job(draft, job)


def _end_event(job: Job, groups: list[Group]) -> JobEvent:
    """Return the event of a job that ends now. Its numbers include the tasks of dropped groups."""
    sums = progress(groups)
    return JobEvent(
        "ended",
        state=str(job_state(job, groups)),
        succeeded=sums.succeeded + job.dropped - job.dropped_failed - job.dropped_canceled,
        failed=sums.failed + job.dropped_failed,
        canceled=sums.canceled + job.dropped_canceled,
        skipped=sums.skipped,
    )


def _failed(draft: Draft, job: Job) -> int:
    return job.dropped_failed + sum(group.failed for group in draft.groups_of(job)) - job.failed_before


def _end_with_function(draft: Draft, job: Job) -> Job:
    """End a workflow if its function has ended, and return the job. It must not be closed."""
    master = draft.group((job.uid, MASTER_GROUP))
    assert master is not None, f"job {job.id} is not a workflow"
    if master.succeeded:
        job = replace(job, done=True, sealed=True)
    elif master.failed:
        job = replace(job, failure=_error_of_function(draft, job) or "failed")
    else:
        return job
    close_job(draft, job)
    return draft.jobs[job.id]


def _error_of_function(draft: Draft, job: Job) -> str:
    """Return the error of a workflow function that has failed in this command."""
    rows = (row for (uid, _), row in draft.results.items() if row and uid == job.uid and row.group == MASTER_GROUP)
    return next((row.error for row in rows), "")
