"""Converts between the rows of a workflow's steps and the records that replays and clients exchange."""

from collections import Counter
from contextlib import suppress

from msgspec import Struct, ValidationError, msgpack
from msgspec.structs import replace

from tiflow.master.translation import outcomes, payloads
from tiflow.sched.actions.lookup import call_with_old_code
from tiflow.sched.actions.workflows.signals import unclaimed_steps
from tiflow.sched.actions.workflows.steps import needs_blobs
from tiflow.sched.state import calls, parts
from tiflow.sched.state.calls import CANCELLATIONS, Call, Code
from tiflow.sched.state.state import State
from tiflow.spec.model import Attachment, Blob, KeptResult, Python, TaskSpec
from tiflow.spec.steps import AWAIT, FUTURE_CANCELED, JOB_CANCELED, RecordedStep, StepOutcome, workflow_warnings

WARNED_SIGNALS_MAX = 8  #: names of signals in the warning of a job

#: Like `outcomes.decode_result`, but a step keeps larger values in the log than a call does.
_decode_value = msgpack.Decoder(bytes | KeptResult).decode
_NO_VALUE = StepOutcome(error="its result was not stored in the cluster, so a replay could not read it")


class _StepItem(Struct):
    """Decodes only the attempt offset of a `WorkflowItem`, which a step must keep when it is sent again with new
    code."""

    earlier: int = 0


def is_step(state: State, call: Call) -> bool:
    """Whether a call runs a step of a workflow. A child workflow does not count."""
    return call.owner in state.workflows and not call.request.id


def task_spec_of_step(state: State, call: Call, task: TaskSpec) -> TaskSpec:
    """Complete the task spec of a step's call for its executor.

    The template of a step has no code, because each closure has a template of its own, and all of them would repeat
    the code of the workflow. The executor also fetches the large values that the step takes as inputs.
    """
    if not isinstance(task.work, Python):
        return replace(task, is_replayed=True)
    workflow = payloads.task_spec_of(state, state.calls[call.owner]).work
    assert isinstance(workflow, Python)
    blobs: dict[Blob, None] = {}
    for row in inputs_of(state, call):
        assert row.outcome is not None
        blobs.update(dict.fromkeys(row.outcome.blobs))
    work = replace(task.work, code=workflow.code, deployed=workflow.deployed)
    attachments = (*task.attachments, *map(Attachment, blobs))
    return replace(task, work=work, attachments=attachments, is_replayed=needs_blobs(state, call.owner))


def inputs_of(state: State, call: Call, start: int = 0, stop: int | None = None) -> list[parts.Step]:
    """Return the steps whose futures are among the arguments of a step's call."""
    own = state.steps[call.owner, call.position]
    return [state.steps[call.owner, number] for number in own.spec.needs[start:stop]]


def rows_of(state: State, uid: int) -> list[parts.Step]:
    """Return all steps of a workflow, by number. The rows are frozen, so a thread can then examine them."""
    return [state.steps[key] for key in state.index.steps.with_prefix((uid,))]


# ---- from rows to records


def step_of(state: State, row: parts.Step) -> RecordedStep:
    """Return a step as a replay receives it."""
    step = record_of(row)
    signal = state.signals.get((row.uid, row.signal))
    if signal is not None:
        return replace(step, arrival=signal.arrival)
    return step


def step_after_move(state: State, row: parts.Step) -> RecordedStep:
    """Return a recorded step for the replay of a workflow that has moved to another app version. If the step's call
    still waits with old code, the step is marked so that the workflow sends the call again."""
    step, call = step_of(state, row), call_with_old_code(state, row.uid, row.number)
    if call is None:
        return step
    with suppress(ValidationError):  # the item of a command can be any value
        (item,) = msgpack.decode(payloads.arguments_of(state, call).items[0], type=list[_StepItem])
        step = replace(step, earlier=item.earlier)
    return replace(step, has_old_code=True)


def record_of(row: parts.Step) -> RecordedStep:
    """Convert the row of a step to a `RecordedStep`, without the attempts, which `views.step_pages` adds."""
    step = RecordedStep(
        row.spec, row.order, row.began_at_ms, 0, outcome_of(row), row.ended_at_ms, child_id=row.job_id
    )
    if step.outcome is not None and row.outcome is not None and row.outcome.caused_by is not None:
        step = replace(step, outcome=replace(step.outcome, is_failed_cleanup=row.outcome.is_failed_cleanup))
    if row.is_abandoned:
        step = replace(step, is_abandoned=True, was_attempted=bool(row.attempts))
    if row.outcome == parts.JOINED:
        return replace(step, has_joined=True)
    if row.call and not row.job_id:
        return replace(step, index=row.number)
    return step


def outcome_of(row: parts.Step) -> StepOutcome | None:
    """Return the outcome of a step. It depends only on the row, because every replay must see the same error."""
    outcome = row.outcome
    if outcome is None:
        return None
    code = outcome.code
    if code is Code.SUCCEEDED and not outcome.values:
        return StepOutcome()
    if row.cause:
        return StepOutcome(error=f"step {row.cause} has failed", cause=row.cause)
    if code in CANCELLATIONS and row.spec.kind == AWAIT:
        return StepOutcome.of_error(f"job {row.job_id} was canceled")
    if code is Code.OWNER_CANCELED:
        return JOB_CANCELED
    if code in CANCELLATIONS and row.job_id and not row.canceled_by:
        return StepOutcome.of_error(f"job {row.job_id} was canceled")
    if code in CANCELLATIONS:
        return FUTURE_CANCELED
    if code is Code.DEADLINE_PASSED and outcome.is_failed_cleanup:
        return StepOutcome.of_error(f"job {row.job_id} has not finished cleaning up; give it a longer `grace`")

    error = ""
    if code is not Code.SUCCEEDED:
        error = outcomes.code_text(outcome)
    if outcome.values:
        return _with_value(StepOutcome.of_error(error), outcome.values[0])
    if row.spec.kind == AWAIT and code is Code.CANNOT_RUN:
        error = f"job {row.job_id} has no result: {error}"
    elif row.job_id:
        error = f"job {row.job_id} has failed: {error}"
    return replace(StepOutcome.of_error(error), exit_code=outcome.exit_code)


def _with_value(outcome: StepOutcome, encoded: bytes) -> StepOutcome:
    value = _decode_value(encoded)
    if isinstance(value, bytes):
        return replace(outcome, data=value)
    if value.is_blob:
        return replace(outcome, data=value.blob, text=value.text)
    return outcome if outcome.error else _NO_VALUE  # only an executor has the value, so a replay cannot rely on it


# ---- from records to rows


def stored(outcome: StepOutcome) -> calls.Outcome:
    """Return an outcome that a process has sent, as the scheduler stores it."""
    if outcome.cause:
        return calls.Outcome(Code.INPUT_FAILED)
    if outcome.is_failed_cleanup:
        return replace(stored(replace(outcome, is_failed_cleanup=False)), caused_by=Code.CANCELED)
    if outcome.error and outcome.is_canceled:
        return calls.Outcome(Code.OWNER_CANCELED if outcome == JOB_CANCELED else Code.FUTURE_CANCELED)
    code, data = Code.RAISED if outcome.error else Code.SUCCEEDED, outcome.data
    if isinstance(data, Blob):
        kept = KeptResult(data.size_bytes, data.sha256, is_blob=True, text=outcome.text)
        return calls.Outcome(code, (outcomes.encode_result(kept),), (data,), outcome.error)
    if data:
        return calls.Outcome(code, (outcomes.encode_result(data),), message=outcome.error)
    return calls.Outcome(code, message=outcome.error)


def signal_value(data: bytes) -> bytes:
    """Return the value of a signal as the scheduler stores it. It becomes the value of a step."""
    return outcomes.encode_result(data)


# ---- warnings


def warnings_of(state: State, job: Call) -> tuple[str, ...]:
    """Return the warnings of a workflow: steps that replays cannot compare, unread signals, a failed cleanup."""
    progress = state.workflows.get(job.uid)
    if progress is None:
        return ()
    signals: list[tuple[str, int]] = []
    if progress.signals and job.outcome is not None:
        signals = unreceived_signals(state, job).most_common(WARNED_SIGNALS_MAX)
    warnings = workflow_warnings(progress.uncompared, signals)
    failed = progress.failed_cleanup
    if failed is not None:
        warnings += (f"step {failed.number} ({failed.describe()}) was canceled, and has failed in its cleanup",)
    return warnings


def unreceived_signals(state: State, job: Call) -> Counter[str]:
    """Count by name the signals that the function of a workflow has not received."""
    names = Counter(name for _, name, _, _ in state.index.inbox.with_prefix((job.uid,)))
    names.update(row.spec.name for row in unclaimed_steps(state, job) if row.signal)
    return names
