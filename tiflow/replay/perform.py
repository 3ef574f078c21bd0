"""Runs a call as a step, either in the workflow's process or in a separate task."""

from collections.abc import Callable, Sequence
from concurrent.futures import CancelledError
from contextlib import ExitStack
from typing import Any

from tiflow.base.task_variables import task_variables
from tiflow.errors import TaskFailed, TaskStopped
from tiflow.python import calls, progress, running, workflows
from tiflow.python.raised import CallFailed, Raised
from tiflow.python.running import CurrentAttempt, WorkflowAttempt, WorkflowHost
from tiflow.python.scheduled import scheduled_at
from tiflow.replay import data
from tiflow.replay.plain_calls import ChangeCheck
from tiflow.spec.failures import is_retried
from tiflow.spec.keys import derive_key
from tiflow.spec.model import DEFAULT_PROJECT, RetryPolicy
from tiflow.spec.names import key_of
from tiflow.spec.steps import RecordedStep, StepOutcome, outcome_if_skipped


def perform(
    function: Callable[..., Any],
    number: int,
    path: str,
    attempt_number: int,
    pickled: bytes,
    inputs: Sequence[RecordedStep],
    retry: RetryPolicy | None,
    process: WorkflowHost,
    attempt: WorkflowAttempt,
    store: data.WorkerStore,
) -> StepOutcome:
    """Call a function with pickled arguments. If one of its `inputs` has failed, the step is skipped instead.

    Raises:
        CallFailed: The function raised an exception that `retry` covers. `retry` is None in the last attempt.
        TaskStopped: The task was stopped.
    """
    if skipped := outcome_if_skipped(inputs):
        return skipped
    by_number = {step.spec.number: step for step in inputs}

    key = derive_key(attempt.job_key, path)
    outer, variables = running.current(), task_variables()
    job_id, index = variables.get("TIFLOW_JOB_ID", ""), int(variables.get("TIFLOW_INDEX", "0"))
    running.set_current(CurrentAttempt(job_id, attempt_number, key, attempt.fence, number, index, scheduled_at()))
    try:
        args, kwargs, owned = workflows.load(pickled, lambda one: value_of(by_number[one], store))
        check = None if owned is None else ChangeCheck(function, args, kwargs, owned)
        with ExitStack() as stack:
            if outer is not None:
                stack.enter_context(progress.writer.restoring((attempt.fence, index), running.at_end_of_task()))
            stack.enter_context(running.at_end_of_task())  # it is closed before the outcome is recorded
            value = run(process, function, args, kwargs)
            if check is not None and (lost_change := check.error(value)):
                retry = None  # another attempt would only repeat the effects
                raise lost_change
            encoded = calls.encode(value, is_readable=False)
    except TaskStopped:
        raise
    except BaseException as error:  # noqa: BLE001  whatever the user raises
        raised = Raised.capture(error, attempt.mask)
        if retry is not None and is_retried(error, retry):
            raise CallFailed(raised, final=False) from None
        return store.failure(raised)
    finally:
        running.set_current(outer)
    return store.success(encoded)


def run(process: WorkflowHost, function: Callable[..., Any], args: Any, kwargs: Any) -> Any:
    """Call a workflow or a step. `sys.exit(0)` returns None, as in other tasks."""
    try:
        return running.run(function, *args, **kwargs)
    except SystemExit as error:
        if process.is_success(error):
            return None
        raise


def value_of(step: RecordedStep, store: data.WorkerStore) -> Any:
    """Return the value of a step that has ended, or raise its exception."""
    assert step.outcome is not None
    if step.outcome.is_canceled:
        raise CancelledError(step.outcome.error)
    if step.outcome == StepOutcome():  # the outcome of a timer
        return None
    if not step.outcome.data:
        # include the project, because the error may be read from another project
        variables = task_variables()
        own_id = key_of(variables.get("TIFLOW_PROJECT", DEFAULT_PROJECT), variables.get("TIFLOW_JOB_ID", ""))
        job_id = step.child_id or own_id
        raise TaskFailed(step.outcome.error, job_id, step.index, exit_code=step.outcome.exit_code)
    return calls.decode(store.read(step.outcome.data))
