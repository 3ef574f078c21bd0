"""Gets all that the tasks of an assignment need before they start. Meanwhile their slots run other tasks."""

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from itertools import islice
from typing import TypeAlias

import structlog
from msgspec.structs import replace

from tiflow.errors import NoSpace, TiflowError
from tiflow.exec.agent.actions import Assignment
from tiflow.spec.failures import CannotRun, cut
from tiflow.spec.model import GroupSpec

#: Returns the assignment with what the step has got. Raises CannotRun if a retry would not help, else OSError or
#: TiflowError. It is canceled if the tasks are revoked.
Step: TypeAlias = Callable[[Assignment], Awaitable[Assignment]]

ACTIVITIES_MAX = 100  #: per heartbeat, as in `master.session`

_activities: ContextVar[list[str]] = ContextVar("activities")  #: of the current preparation, the innermost last

NO_LEADER_S = 1.0

log = structlog.get_logger()


class NotYet(Exception):
    """The tasks cannot start for a while, and the leader knows it. They are released, and not counted as failed."""


@contextmanager
def doing(activity: str) -> Iterator[None]:
    """Tell users what a step does meanwhile. They read "executor NAME " and `activity`, such as "fetches 1 GiB"."""
    activities = _activities.get([])
    activities.append(activity)
    try:
        yield
    finally:
        activities.remove(activity)


def needs_preparation(spec: GroupSpec) -> bool:
    return bool(spec.attachments) or spec.files is not None or spec.packages is not None


class Preparer:
    """Runs `steps` in order for each assignment, and then calls `on_ready` or `on_error(placement, error, final)`,
    with an empty error if the tasks are to be released. `refuse` tells the leader that a step has raised NoSpace, and
    returns whether another executor may have room."""

    def __init__(
        self,
        steps: Sequence[Step],
        refuse: Callable[[int], Awaitable[bool]],
        on_ready: Callable[[Assignment], None],
        on_error: Callable[[int, str, bool], None],
    ) -> None:
        self._refuse = refuse
        self._steps, self._on_ready, self._on_error = steps, on_ready, on_error
        self._running: dict[int, asyncio.Task[None]] = {}  #: by placement
        self._activities: dict[asyncio.Task[None], tuple[int, list[str]]] = {}  #: job uid, and see `doing`

    def activities(self) -> dict[int, str]:
        """Return what the steps are doing, by job uid."""
        found = {uid: activities[-1] for uid, activities in self._activities.values() if activities}
        return dict(islice(found.items(), ACTIVITIES_MAX))

    def begin(self, assignment: Assignment) -> None:
        if assignment.placement not in self._running:
            activities: list[str] = []
            task = self._running[assignment.placement] = asyncio.create_task(self._prepare(assignment, activities))
            self._activities[task] = assignment.job_uid, activities
            task.add_done_callback(self._activities.pop)

    def cancel_unless(self, is_needed: Callable[[int], bool]) -> None:
        """Stop preparing the placements that are no longer needed."""
        if self._running:
            for placement in [one for one in self._running if not is_needed(one)]:
                self._running.pop(placement).cancel()

    async def _prepare(self, assignment: Assignment, activities: list[str]) -> None:
        _activities.set(activities)
        error: Exception | None = None
        try:
            for step in self._steps:
                assignment = await step(assignment)
        except (CannotRun, NotYet, OSError, TiflowError) as problem:
            error = problem
        except Exception as bug:  # it must not leave the tasks waiting forever
            log.exception("preparation_failed", job=assignment.job_id)
            error = bug
        is_released = isinstance(error, NotYet)
        if isinstance(error, NoSpace):
            is_released = await self._is_better_elsewhere(assignment, error)
        if self._running.get(assignment.placement) is asyncio.current_task():
            del self._running[assignment.placement]
            if error is None:
                self._on_ready(replace(assignment, is_ready=True))
            else:
                text = "" if is_released else cut(str(error) or type(error).__name__)
                self._on_error(assignment.placement, text, isinstance(error, CannotRun))

    async def _is_better_elsewhere(self, assignment: Assignment, error: NoSpace) -> bool:
        log.warning("no_room_for_tasks", throttle="no_room_for_tasks", job=assignment.job_id, reason=str(error))
        try:
            return await self._refuse(assignment.placement)
        except TiflowError:
            await asyncio.sleep(NO_LEADER_S)
            return True  # the tasks may come back, and then the next leader decides
