"""Runs a task again when a reader has found that its result is lost. See `RerunLost`."""

from tiflow.errors import FailedPrecondition, InvalidArgument, NotFound
from tiflow.master.translation.outcomes import decode_result
from tiflow.master.views import results
from tiflow.master.views.jobs import early_error
from tiflow.rpc.api.jobs import RerunLost
from tiflow.sched.actions.lookup import find_job, live_executor
from tiflow.sched.actions.repairs import manual_retries
from tiflow.sched.state.calls import Call, Code, Kind
from tiflow.sched.state.parts import ResultRange
from tiflow.sched.state.state import State
from tiflow.spec import names
from tiflow.spec.model import KeptResult


def is_rerunnable(state: State, job: Call, request: RerunLost) -> bool:
    """Whether a task must run again for its lost result. Merely reading never changes an ended job's outcome.

    Raises:
        FailedPrecondition: The job can run no more tasks.
        NotFound, InvalidArgument: The request names no successful result.
    """
    _check_can_run(state, job)
    if is_replaced(state, job, request) or (job.outcome is not None and not request.is_retry):
        return False
    result = _find_result(state, job, request)
    if not result.outcome.values or not result.attempts:
        return False
    kept = decode_result(result.outcome.values[request.index - result.position])
    if not isinstance(kept, KeptResult):
        return False  # the result is in the row itself
    if kept.is_blob and not request.is_retry:
        return False  # a task with a durable result never runs again unless a user asks
    if request.missing:
        return True
    attempt = result.attempts[-1]
    is_alive = live_executor(state, attempt.executor, attempt.incarnation) is not None
    return not (is_alive or kept.url or kept.is_blob)  # otherwise the result can still be fetched


def rerun(state: State, request: RerunLost, by: str) -> None:
    """An action that reruns a task whose result is lost, and the others whose results that executor has lost."""
    job = find_job(state, request.id, request.uid)
    if not is_rerunnable(state, job, request):
        return
    ranges = [(0, 1)]
    if job.kind is Kind.MAP:
        others_from = None if request.missing else request.others_from
        ranges = results.lost_ranges(state, job, request.row, request.index, others_from)
    token = f"rerun/{request.row}/{request.index}" if job.outcome is not None else ""
    manual_retries.recompute(state, job.uid, ranges, token, by)


def is_replaced(state: State, job: Call, request: RerunLost) -> bool:
    """Whether a task whose result was lost is already running again, or has a newer result."""
    if job.kind is not Kind.MAP:
        return job.outcome is None or job.attempt > request.row
    _find_result(state, job, request)
    return not results.lost_ranges(state, job, request.row, request.index, None)


def _check_can_run(state: State, job: Call) -> None:
    name = names.shown(job.request.id)
    if job.kind in (Kind.WORKFLOW, Kind.SUBMISSIONS):
        raise FailedPrecondition(f"job {name} runs no more tasks; submit it again")
    outcome = job.stop or job.outcome
    if outcome is not None and outcome.code not in (Code.SUCCEEDED, Code.ITEMS_FAILED) and job.kind is Kind.MAP:
        raise FailedPrecondition(
            f"job {name} was stopped early ({early_error(state, job) or 'it was canceled'}); continue it with "
            f"`tiflow job retry {name}` and read its results again, or submit it again"
        )


def _find_result(state: State, job: Call, request: RerunLost) -> ResultRange:
    result = None
    if job.kind is Kind.MAP:
        result = results.result_at(state, job.uid, request.row)
    elif job.attempt == request.row:
        result = results.outcome_at(state, job, 0)
    if result is None:
        raise NotFound(f"result row {request.row} of job {job.request.id} not found")
    if result.outcome.code is not Code.SUCCEEDED or not 0 <= request.index - result.position < result.count:
        raise InvalidArgument(
            f"index: task {request.index} has no successful result in row {request.row} of job {job.request.id}"
        )
    return result
