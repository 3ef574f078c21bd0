"""Gives each task its own version of Celery's global state, in a process whose tasks run in threads."""

import sys
from contextvars import ContextVar
from typing import Any

import celery.result

from tiflow.base.context_variables import SetTo

_is_join_denied: ContextVar[bool] = ContextVar("is_join_denied", default=False)
_output: ContextVar[Any] = ContextVar("output", default=None)


def separate_tasks() -> None:
    """Call this once, before the first task of the process."""
    # Result backends still read the global flag. Without it, they would subscribe to each task that is sent.
    celery.result._set_task_join_will_block(True)
    # Otherwise, a task that leaves `allow_join_result` would end the permission of all other tasks.
    celery.result._set_task_join_will_block = _is_join_denied.set
    celery.result.task_join_will_block = _is_join_denied.get
    sys.stdout = _Stream(sys.stdout)
    sys.stderr = _Stream(sys.stderr)


def redirected_to(output: Any) -> SetTo[Any]:
    """Redirect stdout and stderr of the current task, unless `output` is None."""
    return SetTo(_output, output)


class _Stream:
    def __init__(self, original: Any) -> None:
        self._original = original

    def __getattr__(self, name: str) -> Any:
        return getattr(_output.get() or self._original, name)
