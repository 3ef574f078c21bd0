"""`Cluster`, a state machine with helpers for short tests."""

from typing import Any

from msgspec import msgpack
from msgspec.structs import replace

from tests.support.entries import encode_entry
from tests.support.invariants import check
from tiflow.errors import Internal
from tiflow.sched.apply.admission import admit
from tiflow.sched.apply.machine import Machine, Reply
from tiflow.sched.plan.planner import plan
from tiflow.sched.query.tasks import job_state, task_state
from tiflow.sched.state.commands import (
    AnyCommand,
    Entry,
    ExpireExecutor,
    Place,
    PlaceTasks,
    RegisterExecutor,
    SetBounds,
    SubmitJob,
    TaskEvent,
    TaskEvents,
)
from tiflow.sched.state.commit import State
from tiflow.sched.state.model import Executor, Job, JobState, Placement, TaskState
from tiflow.sched.state.room import room_max
from tiflow.spec.model import Command, GroupSpec, JobSpec, RetryPolicy

THREE_ATTEMPTS = RetryPolicy(3, 1.0, 1.2, 300.0)
START_MS = 1_000_000
POLICY = replace(THREE_ATTEMPTS, backoff_multiplier=2.0)
KEPT = msgpack.encode([[1_000_000, "sha"]])  #: results of a task whose value is stored by the executor


class Cluster:
    """A state machine with a clock. `check` verifies its invariants after each entry."""

    def __init__(self) -> None:
        self.machine = Machine()
        self.now_ms = START_MS
        self.log: list[bytes] = []

    @property
    def state(self) -> State:
        return self.machine.state

    def limit(self, **limits: int) -> None:
        self.apply(SetBounds(replace(self.state.bounds, **limits)))

    def replies(self, *commands: AnyCommand) -> list[Reply]:
        commands = tuple(admit(self.state, command) for command in commands)
        entry = encode_entry(Entry(self.now_ms, self.now_ms, commands))
        self.log.append(entry)
        replies = self.machine.apply(entry)
        check(self.state)
        for reply in replies:
            assert not isinstance(reply.error, Internal), reply.error
        return replies

    def apply(self, command: AnyCommand) -> Any:
        """Apply a command. Returns: the value of the reply. Raises: its error."""
        (reply,) = self.replies(command)
        if reply.error is not None:
            raise reply.error
        return reply.value

    def submit(self, id: str = "j", *, count: int = 1, **fields: Any) -> Job:
        priority = fields.pop("priority", 50)
        group = GroupSpec("g", Command(("true",)), **{"count": count, "retry": POLICY, **fields})
        return self.apply(SubmitJob(JobSpec(id, (group,), priority), f"token of {id}", self.now_ms))

    def register(self, name: str = "e", *, boot_id: str = "b", **fields: Any) -> Executor:
        return self.apply(RegisterExecutor(f"uid-{name}", boot_id, name, f"{name}:1", **{"slots": 2, **fields}))

    def place(self, job: Job, executor: Executor, start: int, stop: int, *, attempt: int = 1) -> Placement:
        place = Place(job.uid, "g", start, stop, attempt, executor.uid, executor.incarnation)
        (placement,) = self.apply(PlaceTasks((place,)))
        return placement

    def schedule(self) -> tuple[Placement, ...]:
        """Place all tasks that can be placed now on the alive executors, without backlogs."""
        targets = {
            executor.uid: room_max(self.state, executor)
            for executor in self.state.executors.values()
            if executor.alive
        }
        return self.apply(PlaceTasks(tuple(plan(self.state, self.now_ms, targets, depth=lambda uid, group: 0))))

    def crash(self, executor: Executor) -> Executor:
        """Expire an executor, and register it again. Returns: its new incarnation."""
        self.apply(ExpireExecutor(executor.uid, executor.incarnation, "its lease expired"))
        return self.register(executor.name, slots=executor.slots, capacity=executor.capacity)

    def event(self, placement: Placement, kind: str, start: int = 0, stop: int = 0, **fields: Any) -> int:
        """Apply an event of tasks [start, stop), or of all tasks of the placement. Returns: 1 if it was ignored."""
        if not stop:
            start, stop = placement.start, placement.stop
        event = TaskEvent(placement.id, start, stop, kind, **fields)
        return self.apply(TaskEvents(placement.executor, placement.incarnation, (event,)))

    def status(self, job: Job) -> JobState:
        return job_state(self.state, self.state.jobs[job.id])

    def task(self, job: Job, index: int = 0) -> tuple[TaskState, int]:
        return task_state(self.state, job, "g", index)[:2]
