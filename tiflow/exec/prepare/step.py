"""What the steps of a preparation have in common.

A step is a method `prepare`, which returns the assignment with what the step has obtained. It raises CannotRun if a
retry would not help, and otherwise OSError or TiflowError. It is canceled if the tasks are revoked.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, TypeVar

import structlog

from tiflow.daemon.tasks import Scope
from tiflow.errors import TiflowError
from tiflow.spec.failures import CannotRun

#: what the current preparation is doing, with the innermost activity last
current_activities: ContextVar[list[str]] = ContextVar("activities")

T = TypeVar("T")

log = structlog.get_logger()

STEP_ERRORS = (CannotRun, OSError, TiflowError)


@contextmanager
def bugs_fail_tasks(job_id: str) -> Iterator[None]:
    """Log an unexpected exception, and turn it into an OSError. Steps work on the input of users, so such an
    exception must fail the tasks of that job, and must neither leave them waiting nor stop the executor."""
    try:
        yield
    except STEP_ERRORS:
        raise
    except Exception as bug:
        log.exception("preparation_failed", job=job_id)
        raise OSError(str(bug) or type(bug).__name__) from bug


class SharedWork:
    """Builds and downloads that several preparations wait for. The last waiter that leaves cancels the work."""

    def __init__(self, tasks: Scope) -> None:
        self._tasks = tasks
        self._running: dict[str, asyncio.Task[Any]] = {}  #: by key
        self._waiters: Counter[str] = Counter()

    async def run(self, key: str, work: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Return the result of the work with this key, and start `work` if none is running."""
        if key not in self._running:
            self._running[key] = self._tasks.spawn(work(), expected=(Exception,))  # the waiters get the exception
        self._waiters[key] += 1
        try:
            result: T = await asyncio.shield(self._running[key])
            return result
        finally:
            self._waiters[key] -= 1
            if not self._waiters[key]:
                del self._waiters[key]
                self._running.pop(key).cancel()


@contextmanager
def doing(activity: str) -> Iterator[None]:
    """Show users what a preparation is doing: "executor NAME " followed by `activity`, such as "fetches 1 GiB"."""
    activities = current_activities.get([])
    activities.append(activity)
    try:
        yield
    finally:
        activities.remove(activity)
