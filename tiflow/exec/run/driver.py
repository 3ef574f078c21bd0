"""The interface between the runner and the kinds of work: commands and Python functions."""

import os
import signal
from abc import ABC, abstractmethod
from collections.abc import Iterable
from contextlib import suppress
from typing import Generic, NamedTuple, Protocol, TypeAlias, TypeVar

import structlog

from tiflow.base.task_variables import HAS_DEFAULT_BROKER, INTERPRETER
from tiflow.exec.agent.actions import Action, Assignment, Perform, Run, Stage
from tiflow.exec.context import ExecutorContext
from tiflow.exec.data import layout
from tiflow.exec.data.results import ResultTooLarge
from tiflow.exec.run.output_collector import OutputCollector
from tiflow.exec.sandboxes.pool import Sandbox
from tiflow.exec.supervisor.protocol import (
    ChildEnded,
    Exited,
    StartFailed,
)
from tiflow.exec.worker.surroundings import task_paths
from tiflow.spec import names
from tiflow.spec.deployed.apps import BROKER_VARIABLE
from tiflow.spec.failures import cut
from tiflow.spec.follow_ups import event_variables
from tiflow.spec.idempotency_keys import item_key
from tiflow.spec.model import THREAD_VARIABLES

#: The number of a batch, the index of its running task, and the time at which that task started (see `procs.now`).
Position: TypeAlias = tuple[int, int, float]

log = structlog.get_logger()


class Process(Protocol):
    """The agent's end of a child of the supervisor."""

    token: str  #: identifies the child in messages to and from the supervisor
    sandbox: Sandbox

    @property
    def run(self) -> Run | None:
        """The current batch."""


class RunningTasks(NamedTuple):
    """The tasks of a batch that are running now. Only calls that share a process run concurrently."""

    run: Run
    indexes: list[int]  #: ascending, and never empty
    process: Process


P = TypeVar("P", bound=Process)


class Driver(ABC, Generic[P]):
    """Runs the batches of one kind of work, as a task driver does in Nomad.

    The runner calls a driver to start and stop batches, and passes on the supervisor's events about its processes.
    The driver tells the agent how tasks have ended. Methods return the agent's resulting actions or, if a task ends
    in the background, pass these actions to `perform`.
    """

    def __init__(self, context: ExecutorContext, perform: Perform) -> None:
        self.busy: dict[int, P] = {}  #: the processes that run a batch, by slot
        self._context = context
        self._agent = context.agent
        self._perform = perform
        self._outputs = OutputCollector(context.supervisor, context.index)

    # ---- actions of the agent

    @abstractmethod
    def start(self, run: Run) -> list[Action]:
        """Start a batch in its slot. Return further actions if the batch cannot be started."""

    def skip(self, slot: int, number: int) -> None:
        """Start no further tasks of batch `number`. By default, a batch has only one task."""

    def terminate(self, slot: int, reason: str) -> None:
        """Ask the task in a slot to stop."""
        self.signal(slot, signal.SIGTERM)

    def signal(self, slot: int, signum: int) -> None:
        """Send a signal to the process in a slot."""
        self._outputs.hurry(slot)
        process = self.busy.get(slot)
        if process is not None:
            self._context.supervisor.signal(process.token, signum)

    # ---- progress of batches

    def poll(self, slot: int, *, blocks: bool = False) -> list[Action]:
        """Report the tasks that have ended in a busy slot whose process still runs. With `blocks`, wait until the
        output files of these tasks are stored. By default, a task ends only with its process."""
        return []

    def count_ended(self, slot: int, number: int) -> int:
        """Return how many tasks of a batch have ended, even if their results or files are still being stored."""
        return 0

    @abstractmethod
    def position(self, slot: int) -> Position | None:
        """Return the running task of a busy slot, or None if no task has started."""

    def stage(self, slot: int) -> Stage:
        """Return the stage of a busy slot. By default, a task begins with its process."""
        return Stage.RUNNING

    def runs_in(self, slot: int) -> Iterable[Run]:
        """Return the batches that have unfinished tasks in a busy slot."""
        run = self.busy[slot].run
        return () if run is None else (run,)

    def running_tasks(self) -> list[RunningTasks]:
        found = []
        for slot, process in self.busy.items():
            position = self.position(slot)
            if position is None:
                continue
            number, index, _ = position
            run = process.run
            # a task may have overwritten its position
            if run is not None and run.number == number and run.start <= index < run.stop:
                found.append(RunningTasks(run, [index], process))
        return found

    # ---- events from the supervisor

    def warm_up(self) -> None:
        """Prepare for the first batch. Called when the supervisor can start processes, because a lease has begun."""

    @abstractmethod
    def owns(self, token: str) -> bool:
        """Return whether this driver waits for the end of a child."""

    @abstractmethod
    def child_ended(self, end: ChildEnded, kill_reason: str) -> None:
        """Handle the end of a child. `kill_reason` is empty unless the child was killed for exceeding a limit."""

    @abstractmethod
    def fail_running(self, error: str) -> None:
        """Report the running tasks as failed after the supervisor and all its children have died."""

    @abstractmethod
    def forget_all(self) -> None:
        """Drop all processes without reporting their tasks, after the supervisor has killed them."""

    # ---- for subclasses

    def _gpu_variables(self, run: Run) -> dict[str, str]:
        """Return the variables that name the devices of a batch. Like `identity_variables`, they replace `env`."""
        return self._context.gpus.variables(run.devices)

    def _describe_exit(self, exited: Exited) -> str:
        text = exited.describe()
        if text.endswith("SIGKILL") and self._context.oom_kills.has_new():
            return f"{text} because memory ran out"
        return text

    def _describe_death(self, end: ChildEnded) -> str:
        if isinstance(end, StartFailed):
            return f"worker could not be started: {end.error}"
        if end.exit_code >= 0:
            return f"worker ended with {self._describe_exit(end)}"
        return f"worker was {self._describe_exit(end)}"

    def _mark_shared(self, run: Run) -> None:
        """Record that a dead process may have left a result in the shared store, to be removed with its job."""
        if self._context.settings.results_url:
            with suppress(OSError):
                layout.mark_shared(self._context.data_dir, run.assignment.job_uid)
            self._context.index.tally(run.assignment)(0)

    def _describe_problem(self, run: Run, problem: Exception) -> str:
        """Return the error of a task whose result or files could not be stored. A task controls what it leaves
        behind, so even an unexpected exception fails only that task. Such an exception is logged."""
        if isinstance(problem, OSError | ResultTooLarge):
            return cut(str(problem))
        log.error("task_outputs_failed", job=run.assignment.job_id, exc_info=problem)
        return cut(f"the executor cannot store the outputs of this task: {type(problem).__name__}: {problem}")

    def _log_failure(self, run: Run, error: str) -> None:
        log.debug("task_failed", job=run.assignment.job_id, error=error)


def batch_variables(context: ExecutorContext, run: Run, env: dict[str, str] | None = None) -> dict[str, str]:
    """Return the environment variables of a batch. `env` has the variables that its job sets."""
    assignment = run.assignment
    variables = context.cluster.variables | assignment.variables
    if assignment.spec.threads:
        unset = [name for name in THREAD_VARIABLES if name not in context.settings.env]
        variables |= dict.fromkeys(unset, str(assignment.spec.threads))
    if assignment.spec.gang:
        variables["RANK"] = str(run.start)
    if assignment.spec.cause:
        variables |= event_variables(assignment.spec.cause, assignment.job_key, assignment.project)
    if assignment.spec.app.broker_url:
        others = assignment.base_env(context.settings.env), assignment.spec.env, assignment.spec.secrets
        if not any(BROKER_VARIABLE in table for table in others):
            variables[BROKER_VARIABLE] = assignment.spec.app.broker_url
            variables[HAS_DEFAULT_BROKER] = "1"
    if env:
        variables |= env
        if INTERPRETER in env:  # it was copied from another task
            variables[INTERPRETER] = assignment.variables.get(INTERPRETER, "")
    return variables | context.gpus.variables(run.devices) | identity_variables(run)


def needs_new_interpreter(assignment: Assignment) -> bool:
    """Whether the worker process of an assignment cannot be a plain fork of the supervisor."""
    return assignment.container is not None or INTERPRETER in assignment.variables


def interpreter_variables(context: ExecutorContext, run: Run, sandbox: Sandbox) -> dict[str, str] | None:
    """Return the variables with which a batch's new interpreter starts, or None if it needs no new interpreter."""
    assignment = run.assignment
    if INTERPRETER not in assignment.variables:
        return None
    variables = batch_variables(context, run, assignment.spec.env) | sandbox.variables | assignment.secrets
    variables |= task_paths.completed(assignment.spec, sandbox.work_dir, variables, assignment.variables)
    variables.pop("PYTHONPATH", None)
    if assignment.variables[INTERPRETER]:
        # Relative entries name files of the app, which are not unpacked yet. The stub is the first entry.
        entries = f"{assignment.variables['PYTHONPATH']}:{assignment.spec.env.get('PYTHONPATH', '')}".split(":")
        variables["PYTHONPATH"] = ":".join(filter(os.path.isabs, entries))
    return variables


def identity_variables(run: Run) -> dict[str, str]:
    """Return the variables that a job's `env` cannot override, because `env` may be copied from another task."""
    assignment = run.assignment
    has_item_key = assignment.spec.keys_by_item and run.items
    scheduled_at = scheduled_zone = ""
    if assignment.spec.scheduled:
        scheduled_at, scheduled_zone = assignment.spec.scheduled.local, assignment.spec.scheduled.timezone
    attempts = assignment.spec.retry.attempts
    is_last_attempt = attempts is None or 0 < attempts <= assignment.failures + 1
    return {
        "TIFLOW_JOB_ID": names.bare(assignment.job_id),
        "TIFLOW_PROJECT": names.project_in(assignment.job_id),
        "TIFLOW_JOB_UID": str(assignment.job_uid),
        "TIFLOW_JOB_KEY": assignment.job_key,
        "TIFLOW_INDEX": str(run.start),
        "TIFLOW_ITEM_KEY": item_key(run.items[0]) if has_item_key else "",
        "TIFLOW_ATTEMPT": str(assignment.attempt),
        "TIFLOW_LAST_ATTEMPT": "1" if is_last_attempt else "",
        "TIFLOW_HEADERS": assignment.headers,
        "TIFLOW_FENCE": str(assignment.fence),
        "TIFLOW_SCHEDULED_AT": scheduled_at,
        "TIFLOW_SCHEDULED_ZONE": scheduled_zone,
    }
