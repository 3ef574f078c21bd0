"""Handlers that submit, pause, resume, cancel, expire and delete jobs, and that rerun tasks whose result was lost."""

from typing import TypeAlias

from msgspec import msgpack
from msgspec.structs import replace

from tiflow.base import bitsets
from tiflow.base.bitsets import runs
from tiflow.base.values import show
from tiflow.errors import FailedPrecondition, InvalidArgument, NotFound, ResourceExhausted
from tiflow.sched.apply.calls import bound, in_new_lane, with_spec
from tiflow.sched.apply.limits import check_limits
from tiflow.sched.apply.projects import check_job_fits
from tiflow.sched.apply.submissions import parse_token, repeated
from tiflow.sched.apply.tasks import fresh_runs, unset_succeeded
from tiflow.sched.state.commands import (
    CancelJob,
    DeleteJob,
    ExpireJob,
    PauseJob,
    ReleaseJobs,
    RerunLost,
    ResumeJob,
    SubmitJob,
    TriggerSchedule,
)
from tiflow.sched.state.draft import Draft
from tiflow.sched.state.events import JobEvent, JobEventKind
from tiflow.sched.state.model import (
    AFTER_REPLACED_RUN,
    JOB_TERMINAL,
    Group,
    Job,
    ResultRow,
    Retry,
    Submission,
    job_state,
    new_groups,
)
from tiflow.sched.state.quota import GROUP_BYTES, JOB_BYTES, Level
from tiflow.sched.state.tables import Tables
from tiflow.spec.follow_ups import all_groups
from tiflow.spec.keys import derive_key, holder_is_stopping, id_is_taken
from tiflow.spec.model import JobSpec, KeptResult, Millis
from tiflow.spec.steps import FUTURE_CANCELED

Submitted: TypeAlias = Job | Submission  #: a Submission if it has joined a job, or if its job has left the state


def submit_job(draft: Draft, command: SubmitJob) -> Submitted:
    """Submit a job. Return the new job, or the job that was submitted earlier with the same token."""
    return submit_once(draft, command.spec, command)


def submit_once(draft: Draft, spec: JobSpec, command: SubmitJob | TriggerSchedule) -> Submitted:
    """Start a job for a client, unless the request is a repeat."""
    state, token = draft.state, command.token
    existing = state.jobs.get(spec.id)
    if existing is not None and existing.token == token:
        return existing
    earlier = repeated(state, spec.id, token, command.token_at_ms, any_id=type(command) is TriggerSchedule)
    if earlier:
        return earlier
    if spec.unique:
        joined = _join(draft, spec, token)
        if joined:
            return joined
    # the id of the run contains the time of the request, so it differs in a repeat
    if isinstance(command, TriggerSchedule):
        key = derive_key(state.origin, spec.project, "trigger", command.name, token)
    else:
        key = derive_key(state.origin, spec.project, "job", spec.id, token)
    job = start_job(draft, spec, command.spec_bytes, token, command.token_at_ms, key)
    client, number = parse_token(token, job.id)
    draft.submissions[client] = Submission(client, number, job.id, job.uid, state.now_ms)
    return job


def _join(draft: Draft, spec: JobSpec, token: str) -> Submission | None:
    """Join a submission to the job that holds its `unique` key. Return None if the submission needs a new job.

    No job is created under the id of a joined submission, so the id is recorded separately. A caller that repeats the
    submission after a timeout must not start the work again, even if the joined job has ended in the meantime.
    """
    state = draft.state
    earlier, holder = state.joins.get(spec.id), holder_of_key(state, spec)
    if earlier is not None and state.now_ms - earlier.at_ms <= state.bounds.submit_window_ms:
        return earlier
    is_taken = spec.id in state.jobs or spec.id in state.archived_jobs.uids
    if holder is None or (is_taken and holder.id != spec.id):
        return None
    if holder.id != spec.id:
        check_may_join(holder)
    client, number = parse_token(token, spec.id)
    joined = draft.submissions[client] = Submission(client, number, spec.id, holder.uid, state.now_ms, holder.id)
    if holder.id != spec.id:
        draft.joins[spec.id] = joined
    return joined


def check_may_join(holder: Job) -> None:
    """Raise FailedPrecondition if the job that holds a `unique` key is being stopped. Joining it would lose the new
    work, and a second job would overlap with it."""
    if holder.cancel_requested or holder.cancel_order or holder.failure:
        raise holder_is_stopping(holder.id, holder.spec.unique)


def start_job(
    draft: Draft,
    spec: JobSpec,
    spec_bytes: int,
    token: str,
    token_at_ms: Millis,
    key: str,
    level: Level = Level.SUBMITTED,
) -> Job:
    """Start a job. Return the new job, or the job that was submitted earlier with the same token. The draft is
    unchanged if this raises."""
    state, bounds = draft.state, draft.state.bounds
    existing = state.jobs.get(spec.id)
    if existing is not None and existing.token == token:
        return existing
    if existing is not None or spec.id in state.archived_jobs.uids:
        raise id_is_taken(spec.id)
    if state.now_ms - token_at_ms > bounds.submit_window_ms:
        # a job with this token may have run and been deleted: it must not run twice
        hours = bounds.submit_window_ms // 3_600_000
        raise FailedPrecondition(
            f"job {spec.id}: its token is older than {hours} h; check that the clocks of client and masters agree"
        )
    check_job_fits(state, spec, JOB_BYTES + GROUP_BYTES * len(spec.groups) + spec_bytes, level)
    uid = state.revision
    job = Job(
        spec.id,
        uid,
        spec,
        token,
        submitted_at_ms=state.wall_ms,
        mod_revision=uid,
        spec_bytes=spec_bytes,
        key=key,
    )
    if level is Level.SUBMITTED:  # a child uses the version of its parent
        job = with_spec(job, bound(state, spec))
    check_limits(state, spec.id, spec.project, all_groups(job.spec))
    job = with_delay(job, state)
    add_job(draft, job)
    return job


def with_delay(job: Job, state: Tables) -> Job:
    """Set the end of the delay and the deadlines of a new job. The deadlines count from the end of the delay."""
    start_at_ms = job.spec.start_at_ms
    if job.spec.delay_ms:
        start_at_ms = job.submitted_at_ms + job.spec.delay_ms
    if start_at_ms <= state.wall_ms:
        return with_deadlines(job, state.now_ms)
    return with_deadlines(replace(job, start_at_ms=start_at_ms), state.now_ms + start_at_ms - state.wall_ms)


def with_deadlines(job: Job, now_ms: Millis) -> Job:
    """Set the deadlines of a job that starts now."""
    return replace(
        job,
        deadline_at_ms=now_ms + job.spec.job_timeout_ms if job.spec.job_timeout_ms else 0,
        queue_deadline_at_ms=now_ms + job.spec.queue_timeout_ms if job.spec.queue_timeout_ms else 0,
    )


def holder_of_key(state: Tables, spec: JobSpec) -> Job | None:
    """Return the unfinished job that has the `unique` key of this spec; None: there is none."""
    uid = state.unique.get(spec.project, {}).get(spec.unique)
    return None if uid is None else state.job_of(uid)


def check_may_run_again(state: Tables, job: Job) -> None:
    """Raise an error if a job that has ended must not run now, or if its project has no room for it."""
    holder = holder_of_key(state, job.spec)
    if holder is not None and holder.uid != job.uid:
        raise FailedPrecondition(
            f"job {job.id} cannot run again now, because job {holder.id} has the same key "
            f"(unique = {show(job.spec.unique)}) and has not ended; wait for that job, or cancel it"
        )
    if job.start_at_ms > state.wall_ms and not job.started_at_ms:
        raise FailedPrecondition(
            f"job {job.id} was stopped during its delay, and a retry would run it too early; start a new job"
        )
    check_job_fits(state, job.spec)


def add_job(draft: Draft, job: Job, kind: JobEventKind = "submitted") -> None:
    """Draft a new job and its groups. `kind` names the first event in its history."""
    draft.jobs[job.id] = job
    draft.add_event(job.uid, JobEvent(kind, tasks=sum(group.count for group in job.spec.groups)))
    if job.paused:
        draft.add_event(job.uid, JobEvent("paused", job.restore_note))
    for group in new_groups(job):
        draft.groups[job.uid, group.name] = group
        if not group.count:
            draft.touched[job.uid] = None  # an empty group ends immediately, which may end the job


def release_jobs(draft: Draft, command: ReleaseJobs) -> None:
    state = draft.state
    for uid in command.uids:
        job = state.deferred.job(uid)
        if job is None or job.paused or job.start_at_ms > state.wall_ms or uid in draft.released:
            continue
        if moved := in_new_lane(state, job):  # the front of that lane may be full
            draft.jobs[job.id] = moved
            continue
        draft.released.add(uid)
        if job.start_at_ms:  # log time may have fallen behind the wall clock during a long delay
            job = with_deadlines(job, max(1, state.now_ms - (state.wall_ms - job.start_at_ms)))
        draft.jobs[job.id] = job
        for group in state.groups_of(job):
            draft.groups[uid, group.name] = group  # `use_limits` then defines the limits that only this job has
        expire_job(draft, ExpireJob(uid))  # the leader may lag behind when many jobs expire at once


def cancel_job(draft: Draft, command: CancelJob) -> None:
    """Cancel waiting tasks now. Running tasks end when their executor reports it, or is lost."""
    # otherwise the parent was retried in the meantime
    if not command.if_orphan or command.uid in draft.state.orphans:
        cancel(draft, find_job(draft.state, command.job_id, command.uid), command.reason, force=command.force)


def cancel(draft: Draft, job: Job, reason: str = "", *, force: bool = False) -> None:
    """Cancel a job, and the children of a workflow. No effect on jobs that have ended or are closed.

    Without `force`, a workflow that has started stays open to clean up, and `settle` stops its steps.
    """
    state, jobs = draft.state, [job]
    for one in jobs:  # the list grows during the loop
        if one.closed or job_state(one, state.groups_of(one)) in JOB_TERMINAL or (one.cancel_order and not force):
            continue
        draft.add_event(one.uid, JobEvent("canceling", reason))
        reason = "its parent was canceled"
        steps = state.steps.of(one.uid)
        jobs += filter(None, (state.job_of(step.child_uid) for step in steps.open_steps()))
        if force:  # the child of a canceled future may still be cleaning up
            given_up = (step for step in steps.steps.values() if step.outcome == FUTURE_CANCELED)
            jobs += filter(None, (state.job_of(step.child_uid) for step in given_up))
        if force or not (one.spec.durable and one.started_at_ms):
            close_job(draft, replace(one, cancel_requested=True))
            continue
        draft.jobs[one.id] = replace(
            one,
            cancel_order=steps.order + 1,
            outdated_below=state.next_placement,
            paused=False,
            restore_note="",
            deadline_at_ms=state.now_ms + max(1, one.spec.groups[0].grace_ms),
            queue_deadline_at_ms=0,
        )
        draft.touched[one.uid] = None


def pause_job(draft: Draft, command: PauseJob) -> None:
    """Place no more tasks. Tasks that are placed, even if they have not started, run to their end."""
    job = find_job(draft.state, command.job_id, command.uid)
    if not (job.closed or job.cancel_order) and job_state(job, draft.state.groups_of(job)) not in JOB_TERMINAL:
        _set_paused(draft, job, command.reason, paused=True)


def resume_job(draft: Draft, command: ResumeJob) -> None:
    job = find_job(draft.state, command.job_id, command.uid)
    if not job.closed:
        _set_paused(draft, job, command.reason, paused=False)


def expire_job(draft: Draft, command: ExpireJob) -> str:
    """Fail a job whose deadline has passed. Return the reason; "": no deadline has passed."""
    now_ms, job = draft.state.now_ms, draft.job(command.uid)
    if job is None:
        return ""
    if 0 < job.deadline_at_ms <= now_ms:
        failure = f"timed out after {job.spec.job_timeout_ms} ms (deadline)"
        if job.cancel_order:
            failure = f"timed out after {job.spec.groups[0].grace_ms} ms (grace)"
    elif 0 < job.queue_deadline_at_ms <= now_ms:
        failure = f"timed out after {job.spec.queue_timeout_ms} ms without a placed task (expires)"
    else:
        return ""
    close_job(draft, replace(job, failure=failure))
    return failure


def delete_job(draft: Draft, command: DeleteJob) -> None:
    if command.uid in draft.state.deleted:
        return
    job = find_job(draft.state, command.job_id, command.uid)
    status = job_state(job, draft.state.groups_of(job))
    if status not in JOB_TERMINAL:
        raise FailedPrecondition(f"job {job.id} is {status}; cancel it, then delete it after it has ended")
    check_deletions(draft.state, 1)
    draft.deleted_jobs.append(job)


def check_deletions(state: Tables, count: int) -> None:
    """Raise ResourceExhausted if there is no room for the notes of more deletions."""
    most = state.bounds.deleted_max
    if len(state.deleted) + count > most:
        raise ResourceExhausted(
            f"{most} deletions of jobs are not in the metadata database yet; check that it can be reached "
            "(`tiflow status -o wide`)"
        )


def rerun_lost(draft: Draft, command: RerunLost) -> None:
    state = draft.state
    job = state.job_of(command.uid)
    row = state.results.get((command.uid, command.row))
    if job is None or row is None:
        raise NotFound(f"result row {command.row} of the job with uid {command.uid} not found")
    if row.outcome != "succeeded" or not row.start <= command.index < row.stop:
        raise InvalidArgument(
            f"index: task {command.index} has no successful result in row {command.row} of job {job.id}"
        )
    if not may_rerun(job, command):
        return
    if job.ended_at_ms:
        check_may_run_again(state, job)
    executor = state.executors.get(row.executor)
    bit = 1 << (command.index - row.start)
    rerun = row.rerun_bits
    if rerun & bit:
        return
    kept = _locations(row)[command.index - row.start]
    if kept is None:
        return  # the result is in the row itself
    if kept.is_blob and not command.is_retry:
        return  # a task with a durable result is never rerun automatically
    alive = executor is not None and executor.alive and executor.incarnation == row.incarnation
    if not command.missing and (alive or kept.url or kept.is_blob):
        return  # the result can still be fetched
    _run_again(draft, job, command.row, bit)
    if not command.missing and command.others_from >= 0:
        stop = min(job.result_rows, command.others_from + state.bounds.rerun_rows_max)
        for number in range(command.others_from, stop):
            other = draft.results.get((job.uid, number)) or state.results.get((job.uid, number))
            if other is None or (other.executor, other.incarnation) != (row.executor, row.incarnation):
                continue
            if bits := _lost_bits(other):
                _run_again(draft, job, number, bits)


def may_rerun(job: Job, command: RerunLost) -> bool:
    """Whether a lost result may change the job. Merely reading results never changes the outcome of an ended job."""
    return not job.closed and (command.is_retry or not job.ended_at_ms)


def runs_again(state: Tables, command: RerunLost) -> bool:
    """Whether an earlier command has already handled the loss of this result."""
    row = state.results.get((command.uid, command.row))
    return row is not None and bitsets.has_bit(row.rerun_bits, max(0, command.index - row.start))


def _lost_bits(row: ResultRow) -> int:
    """Return a bit set of the results in a row that were lost with their executor, and are not being recomputed
    yet."""
    if row.outcome != "succeeded" or not row.results:
        return 0
    lost = 0
    for offset, kept in enumerate(_locations(row)):
        if kept is not None and not (kept.url or kept.is_blob):
            lost |= 1 << offset
    return lost & ~row.rerun_bits


def _locations(row: ResultRow) -> list[KeptResult | None]:
    """Return the location of each result of a row, or None for a result that is stored in the row itself.

    Does not use `decode_results`: the leader has checked the results, with limits that may differ between releases.
    """
    return [None if isinstance(one, bytes) else KeptResult(*one[:4]) for one in msgpack.decode(row.results)]


def _run_again(draft: Draft, job: Job, number: int, bits: int) -> None:
    """Rerun the succeeded tasks of a result row that `bits` selects."""
    row = draft.results.get((job.uid, number)) or draft.state.results[job.uid, number]
    key = (job.uid, row.group)
    group = draft.group(key)
    assert group is not None, f"row {number} of job {job.id} has no group"
    ranges, rows = list(runs(bits, row.start)), [(number, row)]
    if draft.state.is_gang(key):  # a member cannot run without its peers
        ranges = [(0, group.count)]
        rows = [(at, one) for at, one in draft.state.results.of_group(*key) if one.attempt == row.attempt]
        bits = bitsets.full(group.count)
    for at, one in rows:
        rerun = (one.rerun_bits | bits) & bitsets.full(one.stop - one.start)
        draft.results[job.uid, at] = replace(one, rerun=rerun.to_bytes((one.stop - one.start + 7) // 8, "little"))
    draft.log_attempts(job.uid, ranges, ("result-lost", row.group, row.attempt, row.executor, "", True))
    for start, stop in ranges:
        for index in range(start, stop):
            unset_succeeded(draft, key, index)
        draft.retries[(*key, start)] = Retry(start, row.attempt + 1, draft.state.now_ms, stop=stop)
    draft.groups[key] = replace(group, succeeded=group.succeeded - bits.bit_count())
    draft.jobs[job.id] = replace(job, ended_at_ms=0)
    if job.ended_at_ms:
        draft.add_event(job.uid, JobEvent("rerun"))


def close_job(draft: Draft, job: Job) -> None:
    """Close a job that was canceled, has failed, or is done: cancel its waiting tasks. Running tasks end later."""
    if job.cancel_order and job.failure:  # a canceled workflow ends as canceled, whatever goes wrong afterwards
        warning = f"the workflow has not finished cleaning up: {job.failure}"
        draft.add_event(job.uid, JobEvent("warning", warning[: draft.state.bounds.error_chars_max]))
        job = replace(job, failure="", cancel_requested=True)
    if job.start_at_ms == AFTER_REPLACED_RUN:
        job = replace(job, start_at_ms=0)
    draft.jobs[job.id] = replace(job, paused=False, deadline_at_ms=0, queue_deadline_at_ms=0)
    if job.failure:
        draft.add_event(job.uid, JobEvent("failing", job.failure))
    for group in draft.groups_of(job):
        key = (job.uid, group.name)
        _log_canceled_tasks(draft, group, job.failure)
        draft.groups[key] = replace(group, closed=True)
        draft.closed.append(key)
    # delete the retries that this command has drafted; `commit` deletes the stored ones
    draft.retries = {key: retry for key, retry in draft.retries.items() if key[0] != job.uid}
    draft.touched[job.uid] = None


def _log_canceled_tasks(draft: Draft, group: Group, why: str) -> None:
    """Log the cancellation of the waiting tasks of a group that is being closed."""
    if group.closed:
        return
    key = (group.uid, group.name)
    draft.log_attempts(group.uid, fresh_runs(draft.state, group), ("canceled", group.name, 0, "", why, False))
    for index in sorted(draft.state.retries.get(key, ())):
        retry = draft.retry(key, index)
        if retry is not None:
            details = ("canceled", group.name, retry.attempt - 1, "", why, False)
            draft.log_attempts(group.uid, [(retry.index, retry.stop)], details)


def _set_paused(draft: Draft, job: Job, reason: str, *, paused: bool) -> None:
    if job.paused is paused:
        return
    draft.jobs[job.id] = replace(job, paused=paused, restore_note="")
    draft.add_event(job.uid, JobEvent("paused" if paused else "resumed", reason))
    for group in draft.state.groups_of(job):
        draft.groups[job.uid, group.name] = group  # `commit` then updates the queues, which depend on `paused`


def find_job(state: Tables, job_id: str, uid: int) -> Job:
    """Return a job. Raises NotFound. If `uid` is 0, any job with this id is returned."""
    job = state.jobs.get(job_id)
    if job is None or uid not in (0, job.uid):
        name = f"{job_id} with uid {uid}" if uid else job_id
        raise NotFound(f"job {name} not found; `tiflow job list` lists the jobs of all your projects")
    return job
