"""Finds the command that continues a failed workflow at its failed step, which may be in a child."""

from collections import Counter
from itertools import islice

from tiflow.errors import Rejected
from tiflow.sched.apply.repairs import Move, end_number, path_to, requested_moves, retry_command
from tiflow.sched.apply.step_retry import cleanup_step, repeated_steps
from tiflow.sched.state.model import Job
from tiflow.sched.state.tables import Tables
from tiflow.spec.names import shown
from tiflow.spec.steps import CALL, END, Step

NAMES_MAX = 10  #: names of steps in a warning


def retry_advice(state: Tables, job: Job) -> str:
    """Name the command that continues a failed run or child, and the steps that it repeats. Return "" if the run
    cannot be retried now, or if a job on the way to the failed step is not in this state."""
    run, _ = path_to(state, job)
    if run.parent or run.done or not run.ended_at_ms:
        return ""
    last, failed = _origin(state, job)
    if failed is not None and failed.child_uid and failed.child_uid not in state.job_ids:
        return ""
    if _has_undone_work(state, last):
        return ""
    plain = f"`tiflow job retry {shown(run.id)}`"
    advice = kept_failure_advice(state, job)
    if not advice:
        return f"{plain} repeats only the steps that failed"
    if failed is not None and failed.outcome and failed.outcome.error != _error(state, last):
        return f"if the mistake was in the workflow function, use {plain}; otherwise, {advice}"
    return advice


def kept_failure_advice(state: Tables, job: Job) -> str:
    """Like `retry_advice`, but return "" if a retry without --from reaches the failed step."""
    last, failed = _origin(state, job)
    run, child_steps = path_to(state, last)
    end = from_step = end_number(state, last)
    if _has_undone_work(state, last):  # only the user knows from which step to repeat
        return ""
    if failed is not None and failed not in repeated_steps(state, last.uid):
        from_step = failed.spec.number
    try:
        moves = requested_moves(state, run, child_steps, from_step)
    except Rejected:  # an ancestor has succeeded, or has canceled its child
        return ""
    ancestors = moves[:-1]
    repeated = [f"job {shown(move.job.id)} from step {move.from_step}" for move in ancestors[::-1] if move.from_step]
    if from_step == end and all(_waits_again(state, move) for move in ancestors):
        return ""
    if from_step != end or not repeated:
        repeated.insert(0, f"job {shown(last.id)} from step {from_step}")
    return (
        f"`{retry_command(state, last, from_step)}` repeats the failed step and the steps that followed it "
        f"({', '.join(repeated)}){_successes_warning(state, moves)}; without --from, the failure is kept, because "
        "later steps reacted to it"
    )


def _successes_warning(state: Tables, moves: list[Move]) -> str:
    """Name the successful steps that a retry would repeat, so that no payment is repeated by accident."""
    names: Counter[str] = Counter()
    for move in reversed(moves):
        for step in repeated_steps(state, move.job.uid, move.from_step):
            if (step.spec.kind == CALL or step.child_id) and step.outcome and not step.outcome.error:
                names[step.spec.name] += 1
    if not names:
        return ""
    listed = [name if count == 1 else f"{name} ({count:,} times)" for name, count in islice(names.items(), NAMES_MAX)]
    if len(names) > NAMES_MAX:
        listed.append("others")
    return f", and so runs these successful steps again with new idempotency keys: {', '.join(listed)}"


def _has_undone_work(state: Tables, job: Job) -> bool:
    """Whether a job or one of its ancestors was canceled, and has begun to clean up."""
    current: Job | None = job
    while current is not None:
        if cleanup_step(state, current.uid):
            return True
        current = state.job_of(current.parent[0]) if current.parent else None
    return False


def _waits_again(state: Tables, parent: Move) -> bool:
    """Whether a retry without --from continues the child of this move."""
    return any(step.spec.number == parent.child_step for step in repeated_steps(state, parent.job.uid))


def _origin(state: Tables, job: Job) -> tuple[Job, Step | None]:
    """Follow the failure of a job down through its children. Return the last job, and its failed step if any."""
    while True:
        failed = _failed_step(state, job)
        if failed is None:
            return job, None
        child = state.job_of(failed.child_uid)
        if child is None:
            return job, failed
        job = child


def _failed_step(state: Tables, job: Job) -> Step | None:
    """Return the step that most likely made a job fail. Prefer a step with the job's error, then a step that
    every retry repeats, and then the last one, because earlier failures may have been tolerated."""
    error = _error(state, job)
    repeated = {step.spec.number for step in repeated_steps(state, job.uid)}
    steps = state.steps.of(job.uid).steps
    ranks = []
    for number, step in steps.items():
        if step.spec.kind != END and step.outcome and step.outcome.error and not step.outcome.is_canceled:
            ranks.append((step.outcome.error != error, number not in repeated, -number))
    if not (ranks and error):
        return None
    return steps[-min(ranks)[-1]]


def _error(state: Tables, job: Job) -> str:
    """Return the error that the function of a job raised; "" if it raised none."""
    end = state.steps.of(job.uid).end
    if end is None or end.outcome is None:
        return ""
    return end.outcome.error
