"""Runs a call as a step, in the process of its job or in a task of its own."""

import os
from collections.abc import Callable, Sequence
from typing import Any

from tiflow.errors import TaskFailed, TaskStopped
from tiflow.python import calls, running
from tiflow.python.running import Attempt, CurrentAttempt, run
from tiflow.replay import data
from tiflow.spec.failures import TryAgain, describe
from tiflow.spec.keys import derive_key
from tiflow.spec.model import DEFAULT_PROJECT
from tiflow.spec.names import key_of
from tiflow.spec.steps import SIGNAL, Outcome, Step


def perform(
    function: Callable[..., Any],
    number: int,
    path: str,
    attempt_number: int,
    pickled: bytes,
    inputs: Sequence[Step],
    retry_on: Any,
    attempt: Attempt,
    store: data.Store,
) -> Outcome:
    """Call a function with pickled arguments, unless one of its `inputs` has failed: then that is the outcome.

    Raises:
        TryAgain: It has raised an exception in `retry_on`.
        TaskStopped: The task was stopped.
    """
    if failure := first_failure(inputs):
        return failure
    by_number = {step.spec.number: step for step in inputs}

    def call() -> Any:
        args, kwargs = data.load(pickled, lambda one: value_of(by_number[one], store))
        try:
            return run(function, *args, **kwargs)
        except BaseException as error:
            if calls.is_retried(error, retry_on):
                raise TryAgain(describe(error)) from None
            _drop_unpicklable(error)
            raise

    key = derive_key(attempt.job_key, path)
    outer = running.current
    running.current = CurrentAttempt(os.environ.get("TIFLOW_JOB_ID", ""), attempt_number, key, attempt.fence, number)
    try:
        encoded = calls.call(call, (), {}, TaskStopped, attempt.mask)
    finally:
        running.current = outer
    return store.outcome(encoded)


def _drop_unpicklable(error: BaseException) -> None:
    """Let the function catch an exception by its class although it has, for example, a connection."""
    for name, value in vars(error).items():
        try:
            calls.dumps(value)
        except Exception:  # noqa: BLE001  whatever a __reduce__ raises
            vars(error)[name] = None


def first_failure(steps: Sequence[Step]) -> Outcome | None:
    return next((step.outcome for step in steps if step.outcome and step.outcome.error), None)


def value_of(step: Step, store: data.Store) -> Any:
    """Return the value of a call or a job that has ended, or raise its exception."""
    assert step.outcome is not None
    if not step.outcome.data:
        # with its project, because the error may be read in another one
        own_id = key_of(os.environ.get("TIFLOW_PROJECT", DEFAULT_PROJECT), os.environ.get("TIFLOW_JOB_ID", ""))
        job_id = step.child_id or own_id
        raise TaskFailed(step.outcome.error, job_id, step.group or "master", step.index)
    if step.spec.kind == SIGNAL:
        return calls.decode(store.read(step.outcome.data))
    return calls.value_of(store.read(step.outcome.data))
