"""Starts the `on_failure` or `on_success` job, in the same command that ends the job that triggers it.

There is therefore no moment at which a notification is due but not stored. Once started, a follow-up is an ordinary
job, which depends on neither the ended job nor the current leader. Decision 44 has the reasons.
"""

from itertools import chain, islice

from msgspec.structs import replace

from tiflow.sched.apply.jobs import add_job, with_delay
from tiflow.sched.state.draft import Draft
from tiflow.sched.state.events import JobEvent
from tiflow.sched.state.model import FollowUp, Job, JobState, ResultRow, Schedule, job_state
from tiflow.sched.state.quota import JOB_BYTES, Level, shortage
from tiflow.spec import names
from tiflow.spec.keys import derive_key
from tiflow.spec.model import DEFAULT_PROJECT, Cause, JobSpec, ScheduledTime
from tiflow.spec.steps import Need

NAME_CHARS_MAX = 100  #: characters of the triggering job's name in an id; this leaves room for the suffix


def follow_job(draft: Draft, job: Job) -> Job:
    """Start the follow-up of a job that has ended, and return the job with a reference to it."""
    status = job_state(job, draft.groups_of(job))
    spec = {JobState.FAILED: job.spec.on_failure, JobState.SUCCEEDED: job.spec.on_success}.get(status)
    # the job has ended a second time, after recomputing a lost result
    if spec is None or (job.follow_up and job.follow_up.cause == status):
        return job
    schedules = (one.name for one in draft.schedules.values() if one and job.uid in one.runs)
    cause = Cause(
        status.value,
        job.id,
        _error(draft, job) if status is JobState.FAILED else "",
        draft.state.schedule_of.get(job.uid) or next(schedules, ""),
        job.submitted_at_ms,
        job.started_at_ms,
        job.ended_at_ms,
    )
    count = 1  # a job succeeds only once, however many retries that has taken
    if status is JobState.FAILED:
        count = job.failures_reported + 1
        job = replace(job, failures_reported=count)
    follow_up = _start(draft, spec, job, cause, derive_key(job.key, cause.state, count), job.spec.scheduled)
    draft.add_event(job.uid, JobEvent("follow-up", follow_up.refusal, job_id=follow_up.id))
    return replace(job, follow_up=follow_up)


def follow_schedule(draft: Draft, schedule: Schedule, time: ScheduledTime | None) -> Schedule:
    """Start `on_failure` for a run that could not start, and return the schedule with a reference to the new job.
    Only one such job is active at a time, because no quota limits them."""
    state = draft.state
    earlier = state.job_of(schedule.follow_up.uid) if schedule.follow_up else None
    if schedule.spec.on_failure is None or (earlier is not None and not earlier.ended_at_ms):
        return schedule
    error = schedule.note[: state.bounds.error_chars_max]
    cause = Cause("not-started", error=error, schedule=schedule.name, ended_at_ms=state.wall_ms)
    run_key = derive_key(state.origin, schedule.spec.project, "run", schedule.name, schedule.last_at_ms)
    key = derive_key(run_key, cause.state, 1)
    return replace(schedule, follow_up=_start(draft, schedule.spec.on_failure, schedule, cause, key, time))


def _start(
    draft: Draft, spec: JobSpec, owner: Job | Schedule, cause: Cause, key: str, time: ScheduledTime | None
) -> FollowUp:
    """Start a follow-up. The quotas on jobs and tasks do not apply, because the follow-up may be reporting a full
    quota, and it replaces the job that has ended."""
    state, project = draft.state, owner.spec.project
    if project not in state.projects and project != DEFAULT_PROJECT:
        return FollowUp(cause.state, refusal=f"project {project} was deleted")
    refusal = shortage(state, project, Need(JOB_BYTES + owner.spec_bytes), Level.DONE)
    if refusal:
        return FollowUp(cause.state, refusal=refusal)
    name = cause.job_id or cause.schedule
    name = names.key_of(names.project_in(name), names.bare(name)[:NAME_CHARS_MAX])
    trigger = "success" if cause.state == JobState.SUCCEEDED else "failure"
    prefix = f"{name}.on-{trigger}-"
    uid = max(draft.revision, state.revision) + 1  # a command may start several jobs, and each needs its own revision
    while (id := f"{prefix}{uid}") in state.jobs or id in draft.jobs or id in state.archived_jobs.uids:
        uid += 1
    draft.revision = uid
    groups = tuple(replace(one, cause=cause, scheduled=time) for one in spec.groups)
    spec = replace(spec, id=id, project=project, groups=groups)
    # no client has an empty token; the size of the whole spec is an upper bound that the leader has measured
    job = Job(id, uid, spec, "", state.wall_ms, mod_revision=uid, spec_bytes=owner.spec_bytes, key=key)
    add_job(draft, with_delay(job, state))
    return FollowUp(cause.state, id, uid)


def first_failure(draft: Draft, job: Job) -> ResultRow | None:
    """Return the result row of the first failed task of a job, including tasks that fail in this command."""
    state = draft.state
    failed = (
        state.results.of_group(job.uid, one.name, failed_only=True) for one in draft.groups_of(job) if one.failed
    )
    new = ((number, row) for (uid, number), row in draft.results.items() if uid == job.uid and row)
    rows = dict(chain((found for rows in failed for found in islice(rows, 1)), new))
    return next((row for _, row in sorted(rows.items()) if row.outcome == "failed"), None)


def _error(draft: Draft, job: Job) -> str:
    """Return why a job has failed, with the error of the first task that has failed."""
    first = first_failure(draft, job)
    of_task = f"task {first.group}/{first.start}: {first.error}" if first else ""
    # `failure` already includes the error of the workflow function
    if job.spec.durable and job.failure:
        of_task = ""
    return ": ".join(filter(None, (job.failure, of_task)))[: draft.state.bounds.error_chars_max]
