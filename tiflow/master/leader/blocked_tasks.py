"""Tracks tasks that wait for other jobs or for room. The leader keeps this in memory and uses monotonic time.

A client that runs in a task sends the identity of the task when it follows a job or adds calls to a pool. While it
does so and the job has unfinished tasks, the waiting task is blocked: it holds no slot, so that the tasks it waits
for can run. Only the result is logged (BlockTasks). A new leader keeps tasks blocked until clients have had time to
contact it.

A task is *stalled* while it holds a value for which there is no room. It is blocked, too, so that other projects can
use its slot.
"""

import asyncio
from collections.abc import Callable, Iterator
from typing import TypeAlias

from msgspec import Struct
from msgspec.structs import replace

from tiflow.errors import ResourceExhausted
from tiflow.rpc.api import Task
from tiflow.sched.apply.limits import check_not_held, held_by_workflow
from tiflow.sched.apply.tasks import blocked_tasks
from tiflow.sched.plan.explain import explain_no_room
from tiflow.sched.state.commands import BlockTasks
from tiflow.sched.state.commit import State
from tiflow.sched.state.model import Bucket, Placement
from tiflow.sched.state.room import blocked_max, blocked_processes, more_blocked
from tiflow.spec.model import GroupSpec, JobSpec
from tiflow.views.records import Explanation

#: a client that is silent for this time no longer waits, in seconds; while it waits, it sends something every 5 s
WAIT_TTL_S = 7.0
STALL_TTL_S = 15.0  #: the same for a stalled task, from the end of its pause
STALL_PAUSE_S_MIN, STALL_PAUSE_S_MAX = 1.0, 10.0  #: the pause between two tries of a stalled task
BLOCK_DELAY_S = 0.05  #: a task must wait this long before it is blocked, in seconds

#: job uid, group, index and attempt of the waiting task; uid of the job that it waits for
_Key: TypeAlias = tuple[int, str, int, int, int]


class _Wait(Struct):
    placement: int
    index: int
    job_uid: int  #: uid of the job that the task waits for
    until_s: float
    idle_s: float  #: when that job was last seen without unfinished tasks
    refused: bool = False


class _Stall(Struct):
    uid: int  #: the uid of the task's job
    reason: str
    since_s: float
    until_s: float
    frees_slot: bool


class Waits:
    """The tasks that wait for other jobs. `clock` returns monotonic seconds."""

    def __init__(self, cluster_id: str, clock: Callable[[], float]) -> None:
        self._cluster_id = cluster_id
        self._clock = clock
        self._began_s = clock()
        self._waits: dict[_Key, _Wait] = {}
        self._stalls: dict[tuple[int, int], _Stall] = {}  #: by placement and index
        self.added = asyncio.Event()  #: is set when a task begins to wait

    def __bool__(self) -> bool:
        return bool(self._waits or self._stalls)

    def record_stall(self, placement: Placement, index: int, reason: str, *, frees_slot: bool = True) -> float:
        """Record that a task waits for room. Return the seconds until its next try, which grow with its wait."""
        now_s, known = self._clock(), self._stalls.get((placement.id, index))
        since_s = known.since_s if known else now_s
        pause_s = min(max(STALL_PAUSE_S_MIN, (now_s - since_s) / 4), STALL_PAUSE_S_MAX)
        until_s = now_s + pause_s + STALL_TTL_S
        self._stalls[placement.id, index] = _Stall(placement.uid, reason, since_s, until_s, frees_slot)
        self.added.set()
        return pause_s

    def end_stall(self, placement: int, index: int) -> None:
        self._stalls.pop((placement, index), None)

    def stalled_jobs(self) -> set[int]:
        """Return the uids of the jobs that have a stalled task."""
        return {stall.uid for stall in self._stalls.values()}

    def explain(self, state: State, uid: int) -> Iterator[Explanation]:
        """Yield why the first stalled task of a job waits."""
        for (id, _), stall in self._stalls.items():
            if stall.uid == uid and id in state.placements:
                yield explain_no_room(state.groups[uid, state.placements[id].group], stall.reason)
                return

    def record_wait(self, state: State, task: Task, job_uid: int) -> None:
        """Record that a client in `task` follows a job.

        Raises:
            ResourceExhausted: Too many tasks already wait.
            FailedPrecondition: The job waits for a limit that the task holds.
        """
        if task.cluster_id != self._cluster_id:
            return
        key = (task.job_uid, task.group, task.index, task.attempt, job_uid)
        now_s = self._clock()
        wait = self._waits.get(key)
        if wait is None:
            self.added.set()
            for placement in state.placements_of(task.job_uid):
                same = (placement.group, placement.attempt) == (task.group, task.attempt)
                if same and placement.start <= task.index < placement.stop:
                    self._waits[key] = _Wait(placement.id, task.index, job_uid, now_s + WAIT_TTL_S, now_s)
            return
        wait.until_s = now_s + WAIT_TTL_S
        _check_limits(state, wait)
        if wait.refused:
            raise ResourceExhausted(
                f"task {task.index} of group {task.group} cannot wait for other tasks: the limit of waiting tasks on "
                "its executor (100 plus one per slot) is reached, and no slot is free; let fewer tasks wait at a time"
            )

    def waiter(self, task: Task, job_uid: int) -> tuple[int, int] | None:
        """Return the placement and the index of a task, if it waits for this job."""
        wait = self._waits.get((task.job_uid, task.group, task.index, task.attempt, job_uid))
        if wait is None:
            return None
        return wait.placement, wait.index

    def awaited(self) -> dict[tuple[int, int], set[int]]:
        """Return the uids of the jobs that tasks wait for, by placement and index."""
        found: dict[tuple[int, int], set[int]] = {}
        for wait in self._waits.values():
            found.setdefault((wait.placement, wait.index), set()).add(wait.job_uid)
        return found

    def check_calls(self, state: State, task: Task, job_uid: int, group: GroupSpec) -> None:
        """Raise FailedPrecondition if calls that a task submits need a limit that the task holds. The task cannot
        end before its calls. Call `record_wait` first."""
        wait = self._waits.get((task.job_uid, task.group, task.index, task.attempt, job_uid))
        job = state.job_of(job_uid)
        if wait is not None and job is not None and wait.placement in state.placements:
            check_not_held(state, job.spec.project, group, _held_by(state, state.placements[wait.placement]))

    def inherit_priority(self, state: State, task: Task, spec: JobSpec) -> JobSpec:
        """Return the spec with at least the priority of the job whose task submits it. Otherwise more tasks of the
        submitting job would start first, and wait as well."""
        job = state.job_of(task.job_uid) if task.cluster_id == self._cluster_id else None
        if job is not None:
            return replace(spec, priority=max(spec.priority, job.spec.priority))
        return spec

    def changes(self, state: State) -> list[BlockTasks]:
        """Return the commands that block exactly the tasks that wait. O(waits + running tasks on executors with
        blocked tasks)."""
        now_s = self._clock()
        rows = (row for executor in state.tasks_blocked for row in state.placements_on(executor) if row.blocked)
        blocked = {row.id: set(blocked_tasks(row)) for row in rows}
        new: dict[str, set[object]] = {}  #: by executor: the processes that will have their first blocked task now
        starting = now_s < self._began_s + WAIT_TTL_S
        wanted = {id: set(tasks) if starting else set[int]() for id, tasks in blocked.items()}
        was_stalled = {id for id in blocked if state.placements[id].stalled}
        stalled = set(was_stalled) if starting else set[int]()

        def block(placement: Placement, index: int) -> bool:
            """Return False if the executor has too many blocked tasks."""
            tasks, executor = wanted.setdefault(placement.id, set()), placement.executor
            if index not in blocked.get(placement.id, ()) and more_blocked(state, placement, 1):
                processes = new.get(executor, set()) | {placement.worker or (placement.id, index)}
                if blocked_processes(state, executor) + len(processes) > blocked_max(
                    state, state.executors[executor]
                ):
                    return False
                new[executor] = processes
            tasks.add(index)
            return True

        for (id, index), stall in list(self._stalls.items()):
            placement = state.placements.get(id)
            if placement is None or not placement.has(index) or now_s >= stall.until_s:
                del self._stalls[id, index]
            elif stall.frees_slot and block(placement, index):
                stalled.add(id)
        for key, wait in list(self._waits.items()):
            placement = state.placements.get(wait.placement)
            if placement is None or not placement.has(wait.index) or now_s >= wait.until_s:
                del self._waits[key]
            elif not _has_unfinished_tasks(state, wait.job_uid):
                wait.idle_s = now_s
            elif now_s >= wait.idle_s + BLOCK_DELAY_S and not block(placement, wait.index):
                # a job whose tasks have all been placed will end anyway
                wait.refused = wait.job_uid in state.deferred or bool(state.queued_groups(wait.job_uid))
        return [
            BlockTasks(id, tuple(sorted(tasks)), id in stalled)
            for id, tasks in sorted(wanted.items())
            if tasks != blocked.get(id, set()) or (id in stalled) != (id in was_stalled)
        ]


def _held_by(state: State, placement: Placement) -> list[Bucket]:
    return [*placement.buckets, *held_by_workflow(state, state.jobs[placement.job_id])]


def _check_limits(state: State, wait: _Wait) -> None:
    placement, job = state.placements.get(wait.placement), state.job_of(wait.job_uid)
    if placement is None or job is None or job.uid == placement.uid:
        return
    held = _held_by(state, placement)
    if not held:
        return
    for group in state.groups_of(job):
        if job.uid in state.deferred or (job.uid, group.name) in state.limit_index.queued:
            check_not_held(state, job.spec.project, state.spec_of(group), held)


def _has_unfinished_tasks(state: State, uid: int) -> bool:
    """Whether the job has unfinished tasks. An open pool may temporarily be empty."""
    job = state.job_of(uid)
    if job is None or job.ended_at_ms:
        return False
    return bool(
        not job.spec.open or job.spec.durable or job.paused or uid in state.of_job or state.queued_groups(uid)
    )
