"""The handler that runs an ended job again, except for the tasks that have succeeded."""

from bisect import bisect_right
from collections.abc import Sequence

from msgspec.structs import replace

from tiflow.base import bitsets
from tiflow.base.bitsets import runs
from tiflow.errors import FailedPrecondition, InvalidArgument, ResourceExhausted
from tiflow.sched.apply.jobs import check_may_run_again, find_job, with_deadlines
from tiflow.sched.apply.projects import check_rows_fit
from tiflow.sched.apply.repairs import retry_durable
from tiflow.sched.apply.schedules import resume_run
from tiflow.sched.apply.tasks import failed_bits
from tiflow.sched.state.commands import RetryTasks
from tiflow.sched.state.draft import Draft
from tiflow.sched.state.events import JobEvent
from tiflow.sched.state.model import (
    CHUNK_TASKS,
    JOB_TERMINAL,
    Ended,
    Group,
    Job,
    Retry,
    group_spec,
    job_state,
)


def retry_tasks(draft: Draft, command: RetryTasks) -> Job:
    """Run the selected tasks of an ended job again. Return the job."""
    state = draft.state
    job = find_job(state, command.job_id, command.uid)
    if job.retry_token == command.token:
        return job
    if job.ended_at_ms:
        resume_run(draft, job)
    if job.spec.durable:
        return retry_durable(draft, job, command)
    groups = state.groups_of(job)
    _check_ended(job, groups, command, state.bounds.retried_failures_max)
    check_may_run_again(state, job)
    job = replace(job, cancel_requested=False, failure="", ended_at_ms=0)
    if job.follow_up:
        job = replace(job, follow_up=replace(job.follow_up, cause=""))
    if job.spec.is_notification:
        job = replace(job, failed_revision=0)
    job = with_deadlines(job, state.now_ms)
    again = 0
    is_partial = command.tasks or any(one.failed and command.group not in ("", one.name) for one in groups)
    draft.retried = 0 if is_partial else job.uid
    for group in groups:
        named = command.group in ("", group.name)
        ranges = command.tasks if named else ()
        if named and (not command.tasks or group_spec(job, group).gang):
            ranges = ((0, group.count),)
        changed = _run_again(draft, group, ranges)
        again += changed.waiting
        draft.groups[job.uid, group.name] = changed
        if changed.failed != group.failed and not draft.retried:
            job = _drop_failed_rows(draft, job, group)
    if not again:
        raise FailedPrecondition(f"job {job.id}: no task to retry, because all selected tasks have succeeded")
    check_rows_fit(draft, job)
    failed = sum(draft.groups[job.uid, group.name].failed for group in groups)
    draft.jobs[job.id] = replace(job, retry_token=command.token, failed_before=failed)
    draft.add_event(job.uid, JobEvent("retried"))
    draft.touched[job.uid] = None
    return draft.jobs[job.id]


def _check_selection(job: Job, groups: Sequence[Group], command: RetryTasks) -> None:
    """Raise InvalidArgument if the job has no such tasks."""
    found = [group for group in groups if command.group in ("", group.name)]
    names = ", ".join(group.name for group in groups[:20])
    if not found:
        raise InvalidArgument(f"group {command.group[:140]} of job {job.id} not found; its groups are {names}")
    if command.tasks and len(found) > 1:
        raise InvalidArgument(f"group: is required; specify which group the tasks belong to: {names}")
    for start, stop in command.tasks:
        if not 0 <= start < stop <= found[0].count:
            shown = f"task = {start}" if stop == start + 1 else f"tasks = {start} to {stop - 1}"
            raise InvalidArgument(f"{shown}: must be between 0 and {found[0].count - 1} in group {found[0].name}")


def _check_ended(job: Job, groups: Sequence[Group], command: RetryTasks, failed_max: int) -> None:
    """Raise an error that names the remedy if the job has not ended or cannot run again."""
    if job.spec.is_pool:
        raise FailedPrecondition(
            f"job {job.id} cannot be retried, because the client that controls its tasks is gone; submit it again"
        )
    status = job_state(job, groups)
    if status not in JOB_TERMINAL:
        raise FailedPrecondition(f"job {job.id} is {status}; retry it after it has ended")
    _check_selection(job, groups, command)
    failed = sum(group.failed for group in groups)
    if failed > failed_max:
        raise ResourceExhausted(
            f"job {job.id}: {failed} tasks have failed, and at most {failed_max} can be retried; submit the job again"
        )


def _run_again(draft: Draft, group: Group, ranges: Sequence[tuple[int, int]]) -> Group:
    """Requeue the tasks in `ranges` that have not succeeded. Canceled tasks outside `ranges` remain canceled.

    All requeued tasks get the same attempt number, which is higher than any in the group so far, and thus fences the
    older attempts.
    """
    key, now_ms = (group.uid, group.name), draft.state.now_ms
    failed = canceled = 0
    ranges = bitsets.merged(ranges)  # so that each chunk only reads its own ranges
    for chunk in range((group.count - 1) // CHUNK_TASKS + 1):
        first = chunk * CHUNK_TASKS
        ended = draft.chunk((*key, chunk))
        rest = _bits(((0, group.count),), first) & ~ended.succeeded
        again = rest & _bits(ranges, first)
        left = Ended(ended.succeeded, ended.failed & ~again, rest & ~again & ~ended.failed)
        if left != ended:
            draft.ended[(*key, chunk)] = left
        failed, canceled = failed + left.failed.bit_count(), canceled + left.revoked.bit_count()
        for start, stop in runs(again & _bits(((0, group.cursor),), first), first):
            draft.retries[(*key, start)] = Retry(start, group.attempts + 1, now_ms, stop=stop)
    return replace(group, closed=False, failed=failed, revoked=canceled)


def _bits(ranges: Sequence[tuple[int, int]], first: int) -> int:
    """Return which tasks of the chunk that starts with task `first` are in the merged ranges, as a bit set."""
    bits = 0
    begin = max(bisect_right(ranges, (first,)) - 1, 0)
    for start, stop in ranges[begin : bisect_right(ranges, (first + CHUNK_TASKS,))]:
        low, high = max(start - first, 0), min(stop - first, CHUNK_TASKS)
        if low < high:
            bits |= bitsets.mask(low, high)
    return bits


def _drop_failed_rows(draft: Draft, job: Job, group: Group) -> Job:
    """Remove the result rows of failed tasks that will run again, so that readers see only the newest outcome of a
    task. Return the updated job, which the caller must write to the draft."""
    key, state = (job.uid, group.name), draft.state
    for number, row in state.results.of_group(*key, failed_only=True):
        left, tasks = failed_bits(draft.chunk, key, row.start, row.stop), row.stop - row.start
        if left.bit_count() == tasks:
            continue
        draft.results[job.uid, number] = None
        for start, stop in runs(left, row.start):
            cpu_us = row.cpu_us * (stop - start) // tasks
            draft.results[job.uid, job.result_rows] = replace(row, start=start, stop=stop, cpu_us=cpu_us)
            job = replace(job, result_rows=job.result_rows + 1)
    return job
