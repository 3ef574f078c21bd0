"""Finds the driver of a batch or a slot, and answers questions about the processes of all drivers."""

from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from tiflow.exec.agent.actions import (
    Action,
    Assignment,
    Perform,
    Run,
)
from tiflow.exec.agent.calls_per_worker import Beats
from tiflow.exec.agent.gpu_choice import Warm
from tiflow.exec.agent.local_steps import TimedStep
from tiflow.exec.agent.probes import Probes
from tiflow.exec.context import ExecutorContext
from tiflow.exec.linux.procs import now
from tiflow.exec.run.commands import CommandDriver
from tiflow.exec.run.driver import Driver, Process, RunningTasks
from tiflow.exec.run.python import PythonDriver
from tiflow.exec.run.shared_driver import SharedDriver
from tiflow.exec.sandboxes.pool import Sandbox
from tiflow.spec.data.logs import LogEnd
from tiflow.spec.model import Command


class DriverSet(Probes):
    def __init__(self, context: ExecutorContext, perform: Perform) -> None:
        self.commands = CommandDriver(context, perform)
        self.python = PythonDriver(context, perform)
        self.shared = SharedDriver(context, perform, self.python.workers)
        #: The order matters: the Python driver owns every process in the pool that the shared driver has not taken.
        self.all: list[Driver[Any]] = [self.commands, self.shared, self.python]
        self.is_warm = False  #: whether the drivers have warmed up since the start, or since all were killed
        self._context = context
        self._by_slot: dict[int, Driver[Any]] = {}  #: the driver of the current or last batch

    def warm_up(self) -> None:
        """Let the drivers prepare processes, unless the executor has no lease."""
        if now() < self._context.agent.executor_lease.until:
            self.is_warm = True
            for driver in self.all:
                driver.warm_up()

    def forget_all(self) -> None:
        self.is_warm = False
        for driver in self.all:
            driver.forget_all()

    def choose(self, run: Run) -> Driver[Any]:
        """Return the driver for a new batch, and remember it for the slot."""
        driver: Driver[Any] = self.python
        if isinstance(run.assignment.spec.work, Command):
            driver = self.commands
        elif run.assignment.worker:
            driver = self.shared
        if run.slot >= 0:
            self._by_slot[run.slot] = driver
        return driver

    def in_slot(self, slot: int) -> Driver[Any]:
        return self._by_slot.get(slot, self.shared)

    def read_ends(self, slots: Iterable[int], *, blocks: bool = False) -> list[Action]:
        actions: list[Action] = []
        for slot, driver in self.of_busy(slots):
            actions += driver.poll(slot, blocks=blocks)
        return actions

    def of_busy(self, slots: Iterable[int]) -> Iterator[tuple[int, Driver[Any]]]:
        """Yield each of these slots with its driver, unless the slot has no process when the loop reaches it."""
        for slot in slots:
            driver = self.in_slot(slot)
            if slot in driver.busy:
                yield slot, driver

    def started_slots(self) -> set[int]:
        return {slot for driver in self.all for slot in driver.busy}

    def processes(self) -> list[Process]:
        """Return the processes that run tasks."""
        return [process for driver in self.all for process in driver.busy.values()]

    def running_tasks(self) -> list[RunningTasks]:
        return [batch for driver in self.all for batch in driver.running_tasks()]

    def sandboxes(self) -> list[tuple[Sandbox, Assignment]]:
        """Return the assignments that have running tasks, each with the sandbox of its process."""
        found = []
        for driver in self.all:
            for slot, process in driver.busy.items():
                found += [(process.sandbox, run.assignment) for run in driver.runs_in(slot)]
        return found

    # ---- the agent's questions, which `Probes` describes

    def count_ended(self, slot: int, number: int) -> int:
        return sum(driver.count_ended(slot, number) for driver in self.all)

    def read_beats(self, slot: int) -> Beats:
        driver = self.in_slot(slot)
        if slot not in driver.busy:
            return {}
        assignments = {run.assignment.fence: run.assignment for run in driver.runs_in(slot)}
        return self._context.progress.beats(driver.busy[slot].sandbox, assignments, now())

    def warm_for(self, assignment: Assignment) -> Warm:
        return self.python.workers.warm_for(assignment)

    def hold_prefetched(self, slot: int) -> int:
        worker = self.python.busy.get(slot)  # a process that has died was read to its end, and begins no call
        return 0 if worker is None else worker.batches.hold_prefetched()

    def read_step(self, slot: int) -> TimedStep | None:
        worker = self.python.busy.get(slot)
        return None if worker is None else worker.memory.timed_step()

    def read_log_end(self, assignment: Assignment, index: int) -> Sequence[LogEnd]:
        return self._context.task_logs.end_of(assignment, index)
