"""Chooses batch sizes, so that a worker process needs about BATCH_S for each batch of a job's tasks.

The first batch has one task. If that task took a tenth of BATCH_S, later batches grow to ten tasks.
"""

from typing import TypeAlias

from msgspec import Struct

from tiflow.exec.agent.actions import Assignment
from tiflow.spec.model import Python

BATCH_S = 0.025
BATCH_TASKS_MAX = 512
BATCH_GROWTH = 8  #: maximum ratio of a batch to the largest completed one
SPEEDS_MAX = 1_024  #: number of keys to remember

Key: TypeAlias = tuple[int, str | tuple[bytes, ...]]  #: see `speed_key`


def speed_key(assignment: Assignment) -> Key:
    """Return a key for tasks of similar run time: those of one job, or the submitted calls of one function."""
    work = assignment.spec.work
    if not isinstance(work, Python):
        return assignment.job_uid, ""
    if work.attached:
        return assignment.job_uid, work.functions or work.function
    return assignment.job_uid, work.runs_as  # the function of a workflow says nothing about its steps


class _TaskSpeed(Struct):
    task_us: float
    tasks_max: int


class TaskSpeeds:
    def __init__(self) -> None:
        self._speeds: dict[Key, _TaskSpeed] = {}  #: least recently measured first

    def batch_tasks(self, key: Key) -> int:
        """Return how many tasks with this `speed_key` a worker should get at once; 1 without measurements."""
        speed = self._speeds.get(key)
        if speed is None:
            return 1
        return max(1, min(BATCH_TASKS_MAX, speed.tasks_max, int(BATCH_S * 1e6 / max(speed.task_us, 1.0))))

    def task_s(self, key: Key) -> float:
        """Return the recent run time of one task; 0 without measurements."""
        speed = self._speeds.get(key)
        if speed is None:
            return 0.0
        return speed.task_us / 1e6

    def measure(self, key: Key, tasks: int, run_us: int) -> None:
        """Record that a batch of `tasks` took `run_us`."""
        if tasks <= 0:
            return
        speed = self._speeds.pop(key, None)
        if speed is None:
            self._speeds[key] = _TaskSpeed(run_us / tasks, tasks * BATCH_GROWTH)
        else:
            # averaging with the old value adapts within a few batches when tasks become longer
            task_us = (speed.task_us + run_us / tasks) / 2
            self._speeds[key] = _TaskSpeed(task_us, max(tasks * BATCH_GROWTH, speed.tasks_max))
        if len(self._speeds) > SPEEDS_MAX:
            del self._speeds[next(iter(self._speeds))]
