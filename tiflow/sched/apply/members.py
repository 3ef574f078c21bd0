"""Framework jobs: a job master, itself a task, requests workers while the job runs, and the job ends with it.

Only requests from the current attempt of the job master are accepted (`_check_attempt`). An older attempt may still
be running on an unreachable executor, and its requests are rejected. Workers do not depend on the attempt that
started them, so they keep running under a new attempt.
"""

from msgspec.structs import replace

from tiflow.errors import AlreadyExists, FailedPrecondition, InvalidArgument, NotFound
from tiflow.sched.apply.jobs import close_job
from tiflow.sched.apply.pools import drop_groups, insert_group, revoke
from tiflow.sched.state.commands import AskOnce, StartWorkers, StopWorkers, UpdateJob
from tiflow.sched.state.draft import Draft
from tiflow.sched.state.events import JobEvent
from tiflow.sched.state.model import Job, Retry, job_state
from tiflow.sched.state.quota import Level, check_quota
from tiflow.sched.state.tables import Tables
from tiflow.spec.model import MASTER_GROUP
from tiflow.spec.steps import Need


def start_workers(draft: Draft, command: StartWorkers) -> Job:
    """Start the workers of a group, unless it exists already. Return the job."""
    state, spec = draft.state, command.group
    job = _check_attempt(state, command.uid, command.attempt)
    if not job.takes_groups:
        raise FailedPrecondition(
            f"job {job.id} accepts no more workers: it is {job_state(job, state.groups_of(job))}"
        )
    known = state.groups.get((job.uid, spec.name))
    if known is None:
        job = insert_group(draft, job, spec, command.spec_bytes)
        if job.removed_attempt and spec.count:
            key = (job.uid, spec.name)
            draft.groups[key] = replace(draft.groups[key], cursor=spec.count, attempts=job.removed_attempt)
            draft.retries[(*key, 0)] = Retry(0, job.removed_attempt + 1, state.now_ms, stop=spec.count)
        return job
    # masters fill in a retry policy with defaults from their settings, which may have changed since
    if known.spec is None or replace(known.spec, retry=spec.retry) != spec:
        raise AlreadyExists(
            f"workers {spec.name} of job {job.id} already exist with a different spec; use another name, or "
            "forget the existing workers"
        )
    return job


def stop_workers(draft: Draft, command: StopWorkers) -> bool:
    """Stop workers. Return whether their group no longer exists."""
    job = _check_attempt(draft.state, command.uid, command.attempt)
    key = (job.uid, command.group)
    if command.group == MASTER_GROUP:
        raise InvalidArgument(
            f"group: {MASTER_GROUP} is the job master, which ends when it returns; specify a group of workers"
        )
    revoke(draft, key, command.start, command.stop, force=True)
    if command.forget:
        dropped = _remove_ended(draft, job, command.group)
        if dropped is not job:
            draft.jobs[job.id] = dropped
    return key not in draft.state.groups or key in draft.dropped


def _remove_ended(draft: Draft, job: Job, name: str) -> Job:
    """Remove a group of workers if it has ended. Return the updated job, which the caller must write to the draft."""
    dropped = drop_groups(draft, job, (name,))
    if dropped is job:
        return job
    return replace(dropped, removed_attempt=max(job.removed_attempt, draft.state.groups[job.uid, name].attempts))


def ask_once(draft: Draft, command: AskOnce) -> Job | bool | None:
    """Apply the inner command, and return its result. Ignore a late repeat, and return None."""
    inner = command.command
    job = _check_attempt(draft.state, inner.uid, inner.attempt)
    settled = job.settled if job.asked_attempt == inner.attempt else 0
    if command.number < settled:
        return None
    answer = start_workers(draft, inner) if isinstance(inner, StartWorkers) else stop_workers(draft, inner)
    changed = draft.jobs.get(job.id)
    if changed is not None:  # a repeat does harm only if groups were added or dropped
        settled = max(settled, command.settled)
        draft.jobs[job.id] = replace(changed, asked_attempt=inner.attempt, settled=settled)
    return answer


def update_job(draft: Draft, command: UpdateJob) -> Job:
    """Replace the spec of a job master, and return the job. A job master in back-off starts now.

    If the job is paused or closed, its unfinished workers are removed, and the job master declares them again.
    Otherwise they would start with their old configs when the job continues.
    """
    state, job = draft.state, _framework_job(draft.state, command.uid)
    if job.spec.groups == (command.master,):
        return job
    if job.done:
        raise FailedPrecondition(f"job {job.id} has finished; `tiflow job run -d FILE --from {job.id}` continues it")
    stands_still = job.paused or job.closed
    if stands_still and job.uid in state.of_job:
        raise FailedPrecondition(
            f"job {job.id} is {job_state(job, state.groups_of(job))}; update it after it has stopped"
        )
    check_quota(state, job.spec.project, Need(command.spec_bytes - job.spec_bytes), Level.SUBMITTED)
    retry = draft.retry((job.uid, MASTER_GROUP), 0)
    if retry is not None:
        due_at_ms = min(retry.due_at_ms, state.now_ms)
        draft.retries[job.uid, MASTER_GROUP, 0] = replace(retry, due_at_ms=due_at_ms, failures=0)
    for group in state.groups_of(job)[1:]:
        if stands_still and not group.succeeded:
            revoke(draft, (job.uid, group.name), 0, group.count, force=False)
            job = _remove_ended(draft, job, group.name)
    spec = replace(job.spec, groups=(command.master,))
    draft.jobs[job.id] = replace(job, spec=spec, spec_bytes=command.spec_bytes, outdated_below=state.next_placement)
    draft.add_event(job.uid, JobEvent("updated", ", ".join(command.changed)))
    return draft.jobs[job.id]


def end_with_master(draft: Draft, job: Job) -> Job:
    """End a framework job or workflow if its job master has ended, and return the job. It must not be closed."""
    master = draft.group((job.uid, MASTER_GROUP))
    assert master is not None, f"job {job.id} has no job master"
    if master.succeeded:
        job = replace(job, done=True, sealed=True)
    elif master.failed:
        error = _error(draft, job)
        if job.spec.durable:
            job = replace(job, failure=error or "failed")
        else:
            job = replace(job, failure=f"its job master failed: {error}")
    else:
        return job
    close_job(draft, job)
    return draft.jobs[job.id]


def _error(draft: Draft, job: Job) -> str:
    """Return the error of a job master that has failed in this command."""
    rows = (row for (uid, _), row in draft.results.items() if row and uid == job.uid and row.group == MASTER_GROUP)
    return next((row.error for row in rows), "")


def _framework_job(state: Tables, uid: int) -> Job:
    job = state.job_of(uid)
    if job is None:
        raise NotFound(f"job with uid {uid} not found")
    if not job.spec.framework:
        raise FailedPrecondition(f"job {job.id} has no job master")
    return job


def _check_attempt(state: Tables, uid: int, attempt: int) -> Job:
    """Return the job if this attempt of its job master is running. Otherwise raise FailedPrecondition, or NotFound if
    there is no such job."""
    job = _framework_job(state, uid)
    running = [row.attempt for row in state.placements_of(uid) if row.group == MASTER_GROUP]
    if running == [attempt]:
        return job
    subject = f"attempt {attempt} of the job master of job {job.id}"
    if running and running[0] > attempt:
        raise FailedPrecondition(f"{subject} has been replaced by attempt {running[0]}")
    raise FailedPrecondition(f"{subject} is not running")
