"""Runs the attempts of a call in this process, with the encoding and the retry rules of a worker process."""

import asyncio
import pickle
import sys
from collections.abc import Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from contextvars import Context
from dataclasses import dataclass
from typing import Any, TypeVar

from tiflow.base.task_variables import call_variables
from tiflow.python import calls, running
from tiflow.python.raised import Raised
from tiflow.spec.failures import is_retried
from tiflow.spec.model import GroupSpec, RetryPolicy
from tiflow.spec.steps import Outcome

T = TypeVar("T")

UNLIMITED_ATTEMPTS_MAX = 1_000  #: with unlimited retries, a call that always fails must not hang the test


@dataclass
class EagerCall:
    """A call of a task, or the function of a workflow."""

    function: Callable[..., Any]
    arguments: bytes  #: the pickle of (args, kwargs); each attempt loads its own copy
    attempts: int = 0
    outcome: Outcome | None = None  #: None until the call has ended

    def run(self, job_id: str, job_key: str, index: int, group: GroupSpec) -> None:
        """Run attempts, without any pause between them, until one succeeds or no retry is left."""
        failures, retry = 0, group.retry
        while self.outcome is None:
            self.attempts += 1
            variables = attempt_variables(job_id, job_key, index, self.attempts)
            try:
                self.outcome = Outcome(as_attempt(variables, group, self._attempt))
            except KeyboardInterrupt:
                raise
            except BaseException as error:  # noqa: BLE001  whatever the user raises
                failures += 1
                if not (may_retry(retry, failures) and is_retried(error, retry)):
                    self.outcome = failure(Raised.capture(error))

    def _attempt(self) -> bytes:
        args, kwargs = pickle.loads(self.arguments)
        try:
            value = running.run(self.function, *args, **kwargs)
        except SystemExit as error:
            if error.code:
                raise
            value = None
        return calls.encode(value)


def may_retry(retry: RetryPolicy, failures: int) -> bool:
    if retry.attempts == 0:
        return failures < UNLIMITED_ATTEMPTS_MAX
    return retry.allows_retry(failures)


def failure(raised: Raised) -> Outcome:
    return Outcome(raised.encode(), raised.description)


def attempt_variables(job_id: str, job_key: str, index: int, attempt: int) -> dict[str, str]:
    """Return the variables that `tiflow.current` reads to describe an attempt."""
    return {
        "TIFLOW_JOB_ID": job_id,
        "TIFLOW_JOB_KEY": job_key,
        "TIFLOW_GROUP": "main",
        "TIFLOW_INDEX": str(index),
        "TIFLOW_ATTEMPT": str(attempt),
        "TIFLOW_FENCE": "0",
    }


def as_attempt(variables: dict[str, str], group: GroupSpec, function: Callable[[], T]) -> T:
    """Call a function with new context variables, as a worker process would.

    The function runs in the caller's thread, where it sees the test's database transaction. Another thread is used
    only if the caller's thread is running an event loop, because a task may start its own loop.
    """

    def attempt() -> T:
        call_variables.set(variables)
        running.shared_call.set(_AttemptState(group))
        with running.at_end_of_task():
            return function()

    if not _has_running_loop():
        return Context().run(attempt)
    with ThreadPoolExecutor(1, "tiflow-eager") as thread:
        return thread.submit(Context().run, attempt).result()


async def to_test_thread(function: Callable[[], T]) -> T:
    """Call a function outside the event loop. With Django, use the thread that holds the test's transaction."""
    if "django.db" not in sys.modules:
        return await asyncio.to_thread(function)
    from asgiref.sync import sync_to_async

    return await sync_to_async(function)()


def _has_running_loop() -> bool:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True


@dataclass
class _AttemptState:
    """See `running.SharedCall`."""

    group: GroupSpec
    current: running.CurrentAttempt | None = None
    at_end: ExitStack | None = None

    def run_coroutine(self, function: Coroutine[Any, Any, Any]) -> Any:
        if "django.db" not in sys.modules:
            with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:  # keeps the thread's own loop
                return runner.run(function)
        from asgiref.sync import async_to_sync

        async def wait() -> Any:
            return await function

        return async_to_sync(wait)()  # Django's async queries then use the connection of this thread
