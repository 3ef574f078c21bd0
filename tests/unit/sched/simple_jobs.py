"""The jobs and tasks of `simple_model`: one object per task, which checks its state changes."""

import re
from dataclasses import dataclass, field

from tests.support.invariants import TASK_TRANSITIONS
from tiflow.sched.state.commands import PutSchedule
from tiflow.sched.state.model import Job, JobState, Placement, TaskState
from tiflow.spec.model import GroupSpec, RetryPolicy, Selector

WAITING, PLACED, RUNNING = TaskState.WAITING, TaskState.PLACED, TaskState.RUNNING


@dataclass
class Task:
    state: TaskState = WAITING
    attempt: int = 1  #: number of the current or next attempt
    failures: int = 0
    lost_on: tuple[str, ...] = ()  #: uids of executors
    due_ms: tuple[int, int] = (0, 0)  #: earliest and latest time at which the next attempt is due
    placement: int = 0  #: id of the placement; 0: none
    placed: bool = False  #: whether it was ever placed
    revoked: bool = False  #: it is being canceled, while its job continues
    blocked: bool = False  #: it waits for another job, and holds no slot
    preempted: bool = False  #: it is being stopped for another task
    ended_on: str = ""  #: the executor of a member of a gang that has ended before its peers

    def move(self, state: TaskState) -> None:
        assert state in TASK_TRANSITIONS[self.state], f"{self.state} to {state}"
        self.state = state
        if state not in (PLACED, RUNNING):
            self.placement = 0
            self.blocked = self.preempted = False
            self.ended_on = ""

    def wait(self, since_ms: int, until_ms: int) -> None:
        if self.revoked:
            self.move(TaskState.CANCELED)
            return
        self.move(WAITING)
        self.attempt += 1
        self.due_ms = (since_ms, until_ms)

    def back_off(self, policy: RetryPolicy, now_ms: int) -> None:
        """Wait as long as the policy says after this number of failures, with up to 10 % jitter."""
        growth = policy.backoff_multiplier ** (self.failures - 1)
        wait_ms = 1_000 * min(policy.backoff_s * growth, policy.backoff_max_s)
        self.wait(now_ms + int(wait_ms * 0.89), now_ms + int(wait_ms * 1.11) + 1)


@dataclass
class Row:
    """A result row."""

    placement: Placement
    start: int
    stop: int
    outcome: str
    kept: bool = False  #: whether the results are stored outside of the log
    rerun: set[int] = field(default_factory=set)
    shared: bool = False  #: whether they are in a shared store, which survives the executor
    dropped: bool = False


@dataclass
class ModelJob:
    job: Job
    tasks: dict[str, list[Task]]  #: by group
    policies: dict[str, RetryPolicy]
    specs: dict[str, GroupSpec]
    submitted_ms: int = 0
    canceled: bool = False
    failed: bool = False  #: failed before all tasks had ended
    paused: bool = False
    ended_once: bool = False  #: deadlines no longer apply, even if a task runs again
    rows: list[Row] = field(default_factory=list)
    sealed: bool = False
    added: list[str] = field(default_factory=list)
    numbers: int = 0  #: number of groups that were added
    dropped: int = 0
    dropped_failed: int = 0
    retried_by: str = ""  #: token of the last retry
    started: bool = False  #: a task was placed since the job was submitted or retried
    attempts: dict[str, int] = field(default_factory=dict)  #: by group: highest attempt number of a placed task
    cursors: dict[str, int] = field(default_factory=dict)  #: by group: first task that was never placed
    failed_before: int = 0  #: failed tasks that the last retry did not include
    followed: JobState | None = None  #: the end for which its follow-up was started

    @property
    def open(self) -> bool:
        return self.job.spec.open and not self.sealed

    def drop(self, name: str) -> None:
        tasks = self.tasks.get(name, [])
        if name not in self.added or any(task.state in (WAITING, PLACED, RUNNING) for task in tasks):
            return
        self.dropped += len(tasks)
        self.cursors.pop(name, None)
        self.dropped_failed += sum(task.state is TaskState.FAILED for task in tasks)
        self.tasks.pop(name, None)
        self.added.remove(name)
        for row in self.rows:
            row.dropped = row.dropped or row.placement.group == name

    def all(self) -> list[Task]:
        return [task for tasks in self.tasks.values() for task in tasks]

    @property
    def closed(self) -> bool:
        return self.canceled or self.failed

    @property
    def fresh(self) -> bool:
        """Whether no task was ever placed."""
        return not self.dropped and not any(task.placed for task in self.all())

    @property
    def alive(self) -> bool:
        active = any(task.state in (WAITING, PLACED, RUNNING) for task in self.all())
        return active or (self.open and not self.closed)

    def can_retry(self, group: str, indexes: range | None) -> bool:
        """Whether a retry would run any task."""
        selected = [self.selected(name, group, indexes) for name in self.tasks]
        return not self.job.spec.open and not self.alive and any(tasks for tasks in selected)

    def selected(self, name: str, group: str, indexes: range | None) -> dict[int, Task]:
        """Return the tasks of the group `name` that a retry runs again."""
        whole = self.specs[name].gang and group in ("", name)
        return {
            i: task
            for i, task in enumerate(self.tasks[name])
            if task.state is not TaskState.SUCCEEDED
            and (whole or (group in ("", name) and (indexes is None or i in indexes)))
        }

    def retry(self, group: str, indexes: range | None, now_ms: int) -> None:
        self.submitted_ms, self.started, self.ended_once = now_ms, False, False
        self.canceled = self.failed = False
        self.followed = None
        for name in self.tasks:
            selected = self.selected(name, group, indexes)
            for i, task in selected.items():
                task.move(WAITING)
                task.revoked, task.failures, task.lost_on = False, 0, ()
                placed = i < self.cursors.get(name, 0)
                task.attempt = self.attempts[name] + 1 if placed else 1
                task.due_ms = (now_ms, now_ms) if placed else (0, 0)
            self._drop_failed_rows(name, set(selected))
        self.failed_before = sum(task.state is TaskState.FAILED for task in self.all())

    def _drop_failed_rows(self, name: str, again: set[int]) -> None:
        for row in list(self.rows):
            tasks = set(range(row.start, row.stop))
            if row.dropped or row.outcome != "failed" or row.placement.group != name or not tasks & again:
                continue
            row.dropped = True
            for i in sorted(tasks - again):
                if i - 1 in tasks - again:
                    self.rows[-1].stop = i + 1
                else:
                    self.rows.append(Row(row.placement, i, i + 1, "failed"))

    def cancel_waiting(self) -> None:
        for task in self.all():
            if task.state is WAITING:
                task.move(TaskState.CANCELED)

    def status(self) -> JobState:
        states = [task.state for task in self.all()]
        running = PLACED in states or RUNNING in states
        if all(state is TaskState.SUCCEEDED for state in states) and not self.open and not self.dropped_failed:
            return JobState.SUCCEEDED
        if self.closed:
            return JobState.CANCELING if running else JobState.CANCELED if self.canceled else JobState.FAILED
        if self.paused and self.alive:
            return JobState.PAUSING if running else JobState.PAUSED
        if self.alive:
            return JobState.WAITING if self.fresh else JobState.RUNNING
        return JobState.FAILED if TaskState.FAILED in states or self.dropped_failed else JobState.SUCCEEDED


@dataclass
class ModelSchedule:
    uid: int
    command: PutSchedule
    next_ms: int
    paused: bool
    runs: list[int] = field(default_factory=list)
    handled: list[tuple[int, int]] = field(default_factory=list)  #: periods [start, stop) that have had their run
    follow_up: int = 0  #: uid of the newest one for a run that could not start

    def unhandled_from(self, at_ms: int) -> int:
        while stops := [stop_ms for start_ms, stop_ms in self.handled if start_ms <= at_ms < stop_ms]:
            at_ms = max(stops)
        return at_ms


def selects(selector: Selector, label: str | None) -> bool:
    match selector.op:
        case "eq" | "in":
            return label in selector.values
        case "neq":
            return label not in selector.values
        case "exists":
            return label is not None
        case _:
            return label is not None and re.fullmatch(selector.values[0], label) is not None
