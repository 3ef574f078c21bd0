"""The execution of schedules in a pool of processes."""

import gc
from collections.abc import Mapping
from importlib import import_module
from typing import Any, NamedTuple

import structlog

from tests.sim.raft.planted import Plant, planted
from tests.sim.raft.schedule import STEPS
from tests.sim.raft.world import Trace

SEARCHED_SEEDS = 200  #: the rarest planted bugs appear in about one of 30 schedules


class Task(NamedTuple):
    """A schedule to run. `bug` names the planted bug to apply, `weather` the planted bug whose weather is used."""

    seed: int
    steps: int = STEPS
    weather: str | None = None
    bug: str | None = None
    simulation: str = "raft"  #: a package in tests/sim

    @property
    def changes(self) -> Mapping[str, Any]:
        return (
            {"preallocate_bytes": 0, "long_timeouts": False} | dict(plants_of(self.simulation)[self.weather].changes)
            if self.weather
            else {}
        )

    def run(self, trace: Trace = None) -> object:
        schedule = import_module(f"tests.sim.{self.simulation}.schedule")
        with planted(self.bug, plants_of(self.simulation)):
            return schedule.run(self.seed, changes=self.changes, steps=self.steps, trace=trace)


def plants_of(simulation: str) -> Mapping[str, Plant]:
    return import_module(f"tests.sim.{simulation}.planted").PLANTS


def find_planted_bug(simulation: str, name: str, steps: int, symptom: type[Exception]) -> Task:
    """Return a schedule in which a planted bug raises `symptom`.

    The seeds of the plant only save time. Any change to the size or the order of log entries turns a seed into a
    different schedule, so the search goes on with other seeds, always in the same order.
    """
    seeds = dict.fromkeys((*plants_of(simulation)[name].seeds, *range(SEARCHED_SEEDS)))
    for seed in seeds:
        task = Task(seed, steps, name, name, simulation)
        try:
            task.run()
        except symptom:
            print(f"seed {seed} finds {name}")
            return task
    raise AssertionError(f"none of {len(seeds)} schedules finds the planted bug {name}")


def attempt(task: Task) -> tuple[Task, str | None]:
    """Run a schedule, and return a description of the error that it found, or None."""
    try:
        task.run()
    except Exception as error:  # noqa: BLE001 - every exception is a finding
        return task, f"{type(error).__name__}: {error}"
    return task, None


def disable_logging() -> None:
    """Disable the log of the nodes, and exclude the imported modules from garbage collection."""

    def drop(*_: object) -> None:
        raise structlog.DropEvent

    structlog.configure(processors=[drop])
    gc.freeze()
