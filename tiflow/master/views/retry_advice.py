"""Finds the command that continues a failed workflow at its failed step, which may be in a child.

A retry that is refused after its check names that command too.
"""

from collections import Counter
from itertools import islice

from tiflow.errors import FailedPrecondition, Rejected
from tiflow.master.work import steps
from tiflow.master.work.repairs import Plan, path_to, preview_of, require_fit, retry_command
from tiflow.sched.actions.lookup import newest_step
from tiflow.sched.actions.repairs import retrying, selection
from tiflow.sched.actions.repairs.retrying import Move
from tiflow.sched.state.calls import Call, Code, Kind, Phase
from tiflow.sched.state.parts import Rewind, Step
from tiflow.sched.state.state import State
from tiflow.spec.names import shown
from tiflow.spec.steps import AWAIT, CALL, END, JOB, SEND, Verdict

NAMES_MAX = 10  #: names of steps in a warning


def retry_advice(state: State, job: Call) -> str:
    """Name the command that continues a failed run or child, and the steps that it repeats. Return "" if the run
    cannot be retried now, or if a job on the way to the failed step is not in this state."""
    run, _ = path_to(state, job)
    if run.owner or run.outcome is None or run.phase is Phase.SUCCEEDED or job.uid not in state.workflows:
        return ""
    last, failed = _origin(state, job)
    if failed is not None and failed.spec.kind == JOB and failed.call and failed.call not in state.calls:
        return ""
    if _has_undone_work(state, last):
        return ""
    plain = f"`tiflow job retry {shown(run.request.id)}`"
    advice = kept_failure_advice(state, job)
    if not advice:
        return f"{plain} repeats only the steps that failed"
    if failed is not None and _error_of(failed) != _error(state, last):
        return f"if the mistake was in the workflow function, use {plain}; otherwise, {advice}"
    return advice


def judge_retry(state: State, plan: Plan, verdicts: list[Verdict]) -> None:
    """Raise FailedPrecondition unless the retry may happen."""
    differing = (change for change, verdict in zip(plan, verdicts, strict=True) if verdict.difference)
    command = retry_command(state, next(differing, plan[0]).move.job, "STEP")
    remedy = f"nothing has changed; repeat the step that differs and all later steps with `{command}`"
    if any(change.is_new_code for change in plan):
        remedy += ", or keep the old code with --same-version"
    require_fit(plan, verdicts, remedy)

    continued = (row for change in plan if change.preview for row in change.preview.continued)
    restarts_child = any(row.call not in state.calls for row in continued)
    if restarts_child or not all(verdict.error for verdict in verdicts):
        return
    job, error = plan[0].move.job, verdicts[0].error
    remedy = kept_failure_advice(state, job) or "fix the workflow, or repeat earlier steps with --from STEP"
    raise FailedPrecondition(f"a retry of job {job.request.id} would run no step, and fail with {error}; {remedy}")


def kept_failure_advice(state: State, job: Call) -> str:
    """Like `retry_advice`, but return "" if a retry without --from reaches the failed step."""
    last, failed = _origin(state, job)
    if _has_undone_work(state, last):  # only the user knows from which step to repeat
        return ""
    run, path = path_to(state, last)
    end = from_step = _end_number(state, last)
    if failed is not None and failed.number not in _repeated_numbers(state, last):
        from_step = failed.number
    try:
        moves = retrying.moves_on_path(state, run, run.version, (*path, from_step))
        warning = _successes_warning(state, moves)
    except Rejected:  # an ancestor has succeeded, or has canceled its child
        return ""

    ancestors = moves[:-1]
    if from_step == end and all(move.rewind.child_step in _repeated_numbers(state, move.job) for move in ancestors):
        return ""
    reacting = [move for move in reversed(ancestors) if move.rewind.from_step]
    repeated = [f"job {shown(move.job.request.id)} from step {move.rewind.from_step}" for move in reacting]
    if from_step != end or not repeated:
        repeated.insert(0, f"job {shown(last.request.id)} from step {from_step}")
    return (
        f"`{retry_command(state, last, from_step)}` repeats the failed step and the steps that followed it "
        f"({', '.join(repeated)}){warning}; without --from, the failure is kept, because later steps reacted to it"
    )


def _successes_warning(state: State, moves: list[Move]) -> str:
    """Name the successful steps that a retry would repeat, so that no payment is repeated by accident."""
    names: Counter[str] = Counter()
    for move in reversed(moves):
        for row in preview_of(state, move.job, move.rewind).repeated:
            has_succeeded = row.outcome is not None and row.outcome.code is Code.SUCCEEDED
            if has_succeeded and (row.spec.kind in (CALL, SEND) or row.job_id) and row.spec.kind != AWAIT:
                names[row.spec.name] += 1
    if not names:
        return ""
    listed = [name if count == 1 else f"{name} ({count:,} times)" for name, count in islice(names.items(), NAMES_MAX)]
    if len(names) > NAMES_MAX:
        listed.append("others")
    return f", and so runs these successful steps again with new idempotency keys: {', '.join(listed)}"


def _has_undone_work(state: State, job: Call) -> bool:
    """Whether a job or one of its ancestors was canceled, and has begun to clean up."""
    current: Call | None = job
    while current is not None:
        if selection.cleanup_step(selection.last_steps(state, current.uid)) is not None:
            return True
        current = state.calls.get(current.owner)
    return False


def _repeated_numbers(state: State, job: Call) -> set[int]:
    """Return the numbers of the steps that a retry without --from repeats."""
    return {row.number for row in preview_of(state, job, Rewind()).repeated}


def _end_number(state: State, job: Call) -> int:
    """Return the number that the END step of a job has, or would have."""
    newest = newest_step(state, job.uid)
    if newest is None:
        return 1
    if newest.spec.kind == END:
        return newest.number
    return newest.number + 1


def _origin(state: State, job: Call) -> tuple[Call, Step | None]:
    """Follow the failure of a job down through its children. Return the last job, and its failed step if any."""
    while True:
        failed = _failed_step(state, job)
        if failed is None:
            return job, None
        child = state.calls.get(failed.call)
        if child is None or child.kind is not Kind.WORKFLOW:
            return job, failed
        job = child


def _failed_step(state: State, job: Call) -> Step | None:
    """Return the step that most likely made a job fail. Prefer a step with the job's error, then a step that
    every retry repeats, and then the last one, because earlier failures may have been tolerated."""
    error = _error(state, job)
    if not error:
        return None
    repeated = _repeated_numbers(state, job)
    failed = [row for row in steps.rows_of(state, job.uid) if row.spec.kind != END and _error_of(row)]
    return max(failed, key=lambda row: (_error_of(row) == error, row.number in repeated, row.number), default=None)


def _error_of(row: Step) -> str:
    """Return why a step has failed; "" if it has not ended, has succeeded, or was canceled."""
    if row.outcome is None or row.outcome.code is Code.SUCCEEDED:
        return ""
    outcome = steps.outcome_of(row)
    if outcome is None or outcome.is_canceled:
        return ""
    return outcome.error


def _error(state: State, job: Call) -> str:
    """Return the error that the function of a job has raised; "" if it has raised none."""
    newest = newest_step(state, job.uid)
    if newest is None or newest.spec.kind != END:
        return ""
    return _error_of(newest)
