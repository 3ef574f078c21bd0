"""The room that an executor has for more tasks: slots, backlog and resources.

At most `slots` of the tasks that are placed on an executor run at the same time; the others are its backlog. So the
tasks use at most the sum of the `slots` largest needs, which must not exceed the capacity. A backlog takes no
resources if any `slots` tasks fit together. If only two tasks fit together, no third one is placed.
"""

from collections.abc import Mapping
from typing import TypeAlias

from msgspec import Struct

from tiflow.sched.state.model import Executor, Placement
from tiflow.sched.state.tables import Tables
from tiflow.spec.model import ExecutorGroup

Load: TypeAlias = Mapping[int, int]  #: need of a task → number of tasks with this need
Needs: TypeAlias = tuple[tuple[str, int], ...]  #: (resource, amount) that a task needs

UNLIMITED = 1 << 62
UNLIMITED_UNLESS_GIVEN = ("cpu", "memory")


def room_max(state: Tables, executor: Executor) -> int:
    """Return how many tasks can be placed on an executor: its slots and the largest backlog."""
    return executor.slots * (1 + state.bounds.backlog_per_slot_max)


def blocked_max(state: Tables, executor: Executor) -> int:
    """Return how many processes on an executor can have tasks that wait for other jobs."""
    return executor.slots + state.bounds.blocked_max


def blocked_processes(state: Tables, executor: str) -> int:
    """Return how many processes on an executor have a blocked task."""
    workers = state.workers.get(executor, {}).values()
    return state.tasks_blocked.get(executor, 0) - sum(worker.blocked - 1 for worker in workers if worker.blocked)


def more_blocked(state: Tables, placement: Placement, tasks: int) -> int:
    """Return by how much `blocked_processes` grows if this many more tasks of a placement are blocked."""
    if placement.worker:
        return int(not state.workers[placement.executor][placement.worker].blocked)
    return tasks


def capacity_of(executor: Executor | ExecutorGroup, resource: str) -> int:
    """Return the capacity of an executor for a resource. If it is not set, cpu and memory are unlimited, others 0."""
    unless_given = UNLIMITED if resource in UNLIMITED_UNLESS_GIVEN else 0
    return executor.capacity.get(resource, unless_given)


def room_when_idle(executor: Executor, needs: Needs) -> int:
    """Return how many tasks with these needs an executor can run at the same time."""
    return min([executor.slots, *(capacity_of(executor, resource) // need for resource, need in needs)])


def needed_at_once(load: Load, slots: int) -> int:
    """Return the sum of the `slots` largest needs."""
    needed = 0
    for need in sorted(load, reverse=True):
        count = min(load[need], slots)
        needed += count * need
        slots -= count
    return needed


def addable(load: Load, slots: int, capacity: int, need: int) -> int:
    """Return how many tasks with this need can be added so that the `slots` largest needs stay within `capacity`, or
    UNLIMITED if any number fits. The given load must already be within `capacity`.

    Tasks with larger needs take their slots first. If new tasks can take all other slots, they can also fill the
    backlog. Otherwise tasks with smaller needs take the slots that the new tasks leave.
    """
    if need > capacity:
        return 0
    smaller: dict[int, int] = {}
    for other, count in sorted(load.items(), reverse=True):
        if other >= need:
            running = min(count, slots)
            slots -= running
            capacity -= running * other
        else:
            smaller[other] = count
    if slots * need <= capacity:
        return UNLIMITED
    low, high = 0, capacity // need
    while low < high:  # binary search for the largest number that fits
        count = (low + high + 1) // 2
        if count * need + needed_at_once(smaller, slots - count) <= capacity:
            low = count
        else:
            high = count - 1
    return low


def show_amount(resource: str, amount: int) -> str:
    """Format an amount for display: cpu in cores, gpu in devices, and memory in the largest exact unit."""
    if resource in ("cpu", "gpu"):
        return f"{amount / 1_000:g}"
    if resource == "memory":
        for unit, size in (("TiB", 1 << 40), ("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)):
            if amount % size == 0:
                return f"{amount // size}{unit}"
    return str(amount)


class Room(Struct):
    """The remaining room of an executor while a plan places tasks on it."""

    executor: Executor
    slots: int  #: free slots
    free: int  #: free slots and backlog
    running: int  #: placed tasks that are not blocked
    backlog_slots: int  #: slots that can have a backlog, because no long task occupies them
    loads: dict[str, dict[int, int]]  #: by resource, see `Load`
    own: bool = False  #: whether `loads` is a copy; False: it belongs to the state
    largest: dict[str, int] = {}  #: cache, by resource: largest need of a task that still fits

    @classmethod
    def of(cls, state: Tables, executor: Executor, target: int, ending: int = 0) -> "Room":
        """Return the room of an executor. `target`: how many tasks should be placed on it in total, limited to
        `room_max`. `ending`: how many of its tasks will have ended when the plan is applied."""
        running = state.active(executor.uid) - ending
        free = min(target, room_max(state, executor)) - running
        slots = executor.slots
        return cls(
            executor, max(0, min(free, slots - running)), free, running, slots, state.loads.get(executor.uid, {})
        )

    def free_for(self, depth: int) -> int:
        """Return how many tasks fit if the backlog is limited to `depth` per slot in `backlog_slots`."""
        free = self.executor.slots + self.backlog_slots * depth - self.running
        return free if free < self.free else self.free

    def takes(self, needs: Needs) -> bool:
        """Whether the resources suffice for one more task with these needs."""
        for resource, need in needs:
            largest = self.largest.get(resource)
            if largest is None:
                load, capacity = self.loads.get(resource, _NONE), capacity_of(self.executor, resource)
                largest = self.largest[resource] = capacity - needed_at_once(load, self.executor.slots - 1)
            if need > largest:
                return False
        return True

    def addable(self, needs: Needs) -> int:
        """Return for how many more tasks with these needs the resources suffice."""
        most = UNLIMITED
        for resource, need in needs:
            load, capacity = self.loads.get(resource, _NONE), capacity_of(self.executor, resource)
            most = min(most, addable(load, self.executor.slots, capacity, need))
        return most

    def hold(self, count: int) -> None:
        """Place no backlog behind `count` slots, because long tasks occupy them: a backlog might wait for hours."""
        self.backlog_slots = self.backlog_slots - count if self.backlog_slots > count else 0

    def reserve(self, count: int, needs: Needs) -> None:
        """Keep room for `count` tasks with these needs. A backlog would take this room as soon as it is free."""
        self.take(count, needs)
        self.free = min(self.free, self.slots)

    def take(self, count: int, needs: Needs) -> None:
        """Add `count` tasks with these needs."""
        self.free -= count
        self.running += count
        self.slots = self.slots - count if self.slots > count else 0
        if not needs:
            return
        if not self.own:
            self.loads = {resource: dict(load) for resource, load in self.loads.items()}
            self.own = True
        for resource, need in needs:
            load = self.loads.setdefault(resource, {})
            load[need] = load.get(need, 0) + count
            self.largest.pop(resource, None)


_NONE: Load = {}
