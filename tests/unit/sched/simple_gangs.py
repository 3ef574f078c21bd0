"""The gangs of `simple_model`: which end decides a round, and how the other members follow it."""

from dataclasses import dataclass

from tests.unit.sched.simple_jobs import RUNNING, WAITING, Task
from tiflow.sched.state.commands import TaskEvent
from tiflow.sched.state.model import Placement
from tiflow.spec.model import EXECUTOR_FAULT, NOT_STARTED, STOPPED_WITH_GANG


@dataclass
class End:
    """The end of adjacent members. It has no effect until all members have ended."""

    placement: Placement
    tasks: dict[int, Task]
    event: TaskEvent


def hold(ends: list[End], placement: Placement, tasks: dict[int, Task], event: TaskEvent) -> None:
    """Add the end of some members to the ends of their round."""
    for index, task in tasks.items():
        task.state, task.placement, task.blocked, task.ended_on = RUNNING, 0, False, placement.executor
        if index - 1 not in tasks:
            ends.append(End(placement, {}, event))
        ends[-1].tasks[index] = task


def cause_of(ends: list[End]) -> End | None:
    """Return the end that decides a round; None if all members have succeeded."""
    bad = [end for end in ends if end.event.kind != "succeeded"]
    own = [end for end in bad if end.event.exit_code != STOPPED_WITH_GANG]
    lost = [end for end in own if end.event.kind == "lost"]
    stopped = [end for end in own if end.event.kind in ("canceled", "released")]
    faults = [end for end in own if end.event.exit_code in (NOT_STARTED, EXECUTOR_FAULT)]
    return next(iter(lost or stopped or faults or own or bad), None)


def follow(task: Task, cause: Task) -> None:
    """Give a member the outcome of the member that has decided the round."""
    task.move(cause.state)
    if cause.state is WAITING:
        task.attempt, task.due_ms = cause.attempt, cause.due_ms
        task.failures, task.lost_on = cause.failures, cause.lost_on
