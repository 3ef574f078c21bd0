"""The execution of schedules in a pool of processes."""

import gc
from collections.abc import Mapping
from typing import Any, NamedTuple

import structlog

from tests.sim.raft.planted import PLANTS, planted
from tests.sim.raft.schedule import STEPS, run


class Task(NamedTuple):
    """A schedule to run. `bug` names the planted bug to apply, `weather` the planted bug whose weather is used."""

    seed: int
    steps: int = STEPS
    weather: str | None = None
    bug: str | None = None

    @property
    def changes(self) -> Mapping[str, Any]:
        return (
            {"preallocate_bytes": 0, "long_timeouts": False} | dict(PLANTS[self.weather].changes)
            if self.weather
            else {}
        )


def attempt(task: Task) -> tuple[Task, str | None]:
    """Run a schedule, and return a description of the error that it found, or None."""
    try:
        with planted(task.bug):
            run(task.seed, changes=task.changes, steps=task.steps)
    except Exception as error:  # noqa: BLE001 - every exception is a finding
        return task, f"{type(error).__name__}: {error}"
    return task, None


def disable_logging() -> None:
    """Disable the log of the nodes, and exclude the imported modules from garbage collection."""

    def drop(*_: object) -> None:
        raise structlog.DropEvent

    structlog.configure(processors=[drop])
    gc.freeze()
