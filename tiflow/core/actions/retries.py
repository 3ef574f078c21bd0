"""Runs a job again after it has ended, because a user has asked for that. `repairs` has the rules for workflows."""

from collections.abc import Sequence

from msgspec.structs import replace

from tiflow.base import bitsets
from tiflow.core.actions import calls, inputs, jobs, results
from tiflow.core.actions.lookup import find_job, options_of
from tiflow.core.actions.quotas import Level, check_quota
from tiflow.core.actions.repairs import retrying
from tiflow.core.actions.repairs.retrying import PLAIN_RETRY, WorkflowRetry
from tiflow.core.actions.schedules import runs
from tiflow.core.state import sizes
from tiflow.core.state.calls import ENDED, Call, Code, Event, Kind
from tiflow.core.state.parts import Chore, Work
from tiflow.core.state.state import State
from tiflow.errors import FailedPrecondition, InvalidArgument, Unavailable

Ranges = Sequence[tuple[int, int]]  #: items [start, stop)


def retry(
    state: State,
    job_id: str,
    uid: int,
    token: str,
    ranges: Ranges = (),
    by: str = "",
    how: WorkflowRetry = PLAIN_RETRY,
) -> Call:
    """Run a failed or canceled job again, and return it. Items and steps that have succeeded keep their results.

    Args:
        token: Identifies the request, so that a repeat does nothing.
        ranges: The items of a map to retry; by default, all that have not succeeded.
        how: The options that apply only to a workflow.

    Raises:
        FailedPrecondition: The job has not ended, has succeeded, or cannot run now.
    """
    job = find_job(state, job_id, uid)
    if job.retry_token == token:
        return job
    if job.kind is Kind.SUBMISSIONS:
        raise FailedPrecondition(
            f"job {job_id} cannot be retried, because its client is gone; submit the calls again"
        )
    if job.kind is Kind.WORKFLOW and ranges:
        raise InvalidArgument(f"tasks: job {job_id} is a workflow; use --from STEP to choose what it repeats")
    if job.kind is Kind.WORKFLOW:
        return reopen(state, retrying.prepare(state, job, how), token, by, how.path_text)
    if how != PLAIN_RETRY:
        raise InvalidArgument(f"--from and --same-version apply only to workflows, and job {job_id} is not one")
    retrying.check_is_root(state, job, "retry")
    jobs.check_settled(state, job, "retry")
    if job.kind is Kind.MAP:
        _requeue(state, job, _selected(state, job, ranges))
    elif job.outcome is not None and job.outcome.code is Code.SUCCEEDED:
        raise FailedPrecondition(f"job {job_id} has succeeded, so there is nothing to retry")
    return reopen(state, job, token, by)


def recompute(state: State, uid: int, ranges: Ranges, token: str = "", by: str = "") -> None:
    """Run items of a map again although they have succeeded, because their results were lost with an executor.

    A map that has ended runs again only for a user's request, which has a `token`. Merely reading its results never
    changes its outcome.
    """
    job = state.calls.get(uid)
    if job is None or job.kind is not Kind.MAP or job.stop is not None or (token and job.retry_token == token):
        return
    has_ended = job.phase in ENDED
    if has_ended and not token:
        return
    if has_ended:
        jobs.check_settled(state, job, "retry")
    progress = state.maps[uid]
    if progress.unqueued or progress.gang is not None:
        raise Unavailable(f"job {job.request.id} is being retried; try again")

    for start, stop in _selected(state, job, ranges):
        for first, _, succeeded, _ in list(results.marks(state, uid, start, stop)):
            for lost_start, lost_stop in bitsets.runs(succeeded, first):
                _forget_success(state, job, lost_start, lost_stop)
    if not state.maps[uid].unqueued:
        return
    state.chores.put(Chore(uid, Work.REQUEUE_ITEMS))
    if has_ended:
        reopen(state, job, token, by)


def _forget_success(state: State, job: Call, start: int, stop: int) -> None:
    results.mark(state, job, start, stop)
    progress = state.maps[job.uid]
    unqueued = tuple(bitsets.merged([*progress.unqueued, (start, stop)]))
    state.maps.put(replace(progress, succeeded=progress.succeeded - (stop - start), unqueued=unqueued))


def _selected(state: State, job: Call, ranges: Ranges) -> Ranges:
    for start, stop in ranges:
        if not 0 <= start < stop <= job.count:
            raise InvalidArgument(f"tasks = {start} to {stop - 1}: must be between 0 and {job.count - 1}")
    if not ranges or options_of(state, job).gang:
        ranges = [(0, job.count)]
    return [(start, stop) for start, stop in bitsets.merged(ranges) if start < stop]


def _requeue(state: State, job: Call, ranges: Ranges) -> None:
    """Uncount the unsuccessful items in these ranges. A chore then queues them, because they may be scattered."""
    failed = canceled = rows = 0
    for start, stop in ranges:
        for _, items, succeeded, failed_items in results.marks(state, job.uid, start, stop):
            again = items & ~succeeded
            failed += failed_items.bit_count()
            canceled += (again & ~failed_items).bit_count()
            rows += (again & ~(again << 1)).bit_count()  # one row for each run of consecutive items
    if not rows:
        raise FailedPrecondition(f"job {job.request.id}: no task to retry, because all selected tasks have succeeded")
    check_quota(state, job.request.project, Level.ADDED, rows * sizes.CALL_BYTES, items=failed + canceled)
    progress = state.maps[job.uid]
    progress = replace(progress, failed=progress.failed - failed, canceled=progress.canceled - canceled)
    if not progress.failed:
        progress = replace(progress, first_error="")
    state.maps.put(replace(progress, failed_before=progress.failed, unqueued=tuple(ranges)))
    state.chores.put(Chore(job.uid, Work.REQUEUE_ITEMS))


def reopen(state: State, job: Call, token: str, by: str = "", text: str = "") -> Call:
    """Let a job that has ended wait again, with new deadlines and all its retries. Return the job.

    Raises:
        FailedPrecondition: Another job has its `unique` key now, or the job would run before the end of its delay.
        QuotaExceeded: The project has too many unfinished jobs.
    """
    request = job.request
    if request.unique and (request.project, request.unique) in state.index.unique:
        holder = state.calls[state.index.unique[request.project, request.unique]]
        raise FailedPrecondition(
            f"job {request.id} cannot run again now, because job {holder.request.id} has the same key and has not "
            "ended; wait for that job, or cancel it"
        )
    if jobs.end_of_delay(job) > state.clock.wall_ms and not job.started_at_ms:
        raise FailedPrecondition(
            f"job {request.id} was stopped during its delay, and a retry would run it too early; start a new job"
        )
    check_quota(state, request.project, Level.NEW, 0, jobs=1)
    if request.schedule:
        runs.record_retry(state, job)
    job = calls.with_note(state, job, Event.RETRIED, by, text)
    job = replace(
        job,
        outcome=None,
        ended_at_ms=0,
        archive_at_ms=0,
        failures=0,
        lost_on=(),
        is_alone=False,
        cleanup_from=0,
        retry_token=token,
    )
    job = jobs.with_deadlines(job, options_of(state, job), state.clock.now_ms)
    job = jobs.with_inputs(state, job, inputs.relink_failures(state, job))
    return calls.wait(state, job)
