"""What the steps of a preparation have in common.

A step is a method `prepare`, which returns the assignment with what the step has obtained. It raises CannotRun if a
retry would not help, and otherwise NotYet, OSError or TiflowError. It is canceled if the tasks are revoked.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

#: what the current preparation is doing, with the innermost activity last
current_activities: ContextVar[list[str]] = ContextVar("activities")


class NotYet(Exception):
    """The tasks cannot start for a while, and the leader knows it. They are released, and not counted as failed."""


@contextmanager
def doing(activity: str) -> Iterator[None]:
    """Tell users what a step does meanwhile. They read "executor NAME " and `activity`, such as "fetches 1 GiB"."""
    activities = current_activities.get([])
    activities.append(activity)
    try:
        yield
    finally:
        activities.remove(activity)
