"""What runs in each slot, and how many slots are free.

A slot runs one batch, or one process whose calls share it (`calls_per_worker`), or is reserved for a member of a
gang. Three kinds of batches take no slot, so an executor with 4 slots may run more than 4 processes:

- A *blocked* task, which waits for other jobs; see `decisions.blocking`.
- A workflow that has *yielded* while the leader records its step; see `decisions.yielding`.
- The one workflow in the *spare* process, where it can react to a signal or a timeout although all slots are busy.
"""

import math
from collections.abc import Collection, Iterable
from heapq import heappop, heappush

from tiflow.exec.agent.actions import Assignment, Run
from tiflow.exec.agent.batches import SlotBatch
from tiflow.exec.agent.calls_per_worker import SharedProcess
from tiflow.exec.agent.deadlines import Deadlines
from tiflow.exec.agent.gangs import GangReservations
from tiflow.exec.agent.gpu_choice import DeviceHolder, Share
from tiflow.exec.agent.leases import Lease, Leases


class Slots:
    """Tracks what runs in each slot. There may be hundreds, so indexes spare events from visiting all of them.

    Whoever changes a batch or a shared process adds its slot to `changed`. The indexes catch up with those slots when
    they are next used.
    """

    def __init__(self, count: int, leases: Leases, reservations: GangReservations) -> None:
        self._leases = leases
        self._reservations = reservations
        self.count = count
        self.batches: list[SlotBatch | None] = [None] * count  #: by slot; it grows for the batches that take no slot
        self.shared: dict[int, SharedProcess] = {}  #: by slot, which is negative; each process has a call
        self.yielded: dict[int, float] = {}  #: by slot, when its workflow has yielded; only `yielding` writes it
        self.allocations: dict[int, SlotBatch] = {}  #: the batches that have an allocation, by that allocation
        self.busy = 0  #: the number of processes that run tasks, including the processes that take no slot
        self.changed: set[int] = set()
        self.unreviewed: set[int] = set()  #: the slots that have changed since `ProcessLeases` emptied this set
        self._empty = list(range(count))  #: a heap of the slots that have no batch
        self._named: dict[str, list[SharedProcess]] = {}  #: the shared processes by name
        self._blocked: dict[int, set[int]] = {}  #: by fence, the tasks that wait for other jobs
        self._number = 0  #: of the newest batch. No number is used twice, so that stale events can be recognized

        # The indexes that `_catch_up` writes
        self._deadlines = Deadlines()  #: by slot
        self._blocked_slots: set[int] = set()  #: the slots in which all running tasks are blocked
        self._quick_slots: set[int] = set()  #: the slots of the batches that may end soon
        self._memory_bytes: dict[int, int] = {}  #: the option `memory` by slot
        self._total_memory_bytes = 0

    # ---- changes

    def occupy(self, lease: Lease, start: int, stop: int, devices: tuple[str, ...], now: float) -> Run:
        """Put a new batch in the first empty slot."""
        if not self._empty:
            self._empty.append(len(self.batches))
            self.batches.append(None)
        slot = heappop(self._empty)
        run = self.new_run(slot, lease.assignment, start, stop, devices)
        lease.batches[run.number] = slot
        self.busy += 1
        self.put(SlotBatch.begin(slot, run.number, lease, start, stop, devices, now))
        return run

    def put(self, batch: SlotBatch) -> None:
        """Give a batch its slot. A prefetched call replaces the batch before it, which has the same allocation."""
        self.batches[batch.slot] = batch
        self.changed.add(batch.slot)
        if batch.lease.assignment.allocation:
            self.allocations[batch.lease.assignment.allocation] = batch

    def vacate(self, batch: SlotBatch) -> None:
        self.batches[batch.slot] = None
        self.changed.add(batch.slot)
        self.busy -= 1
        heappush(self._empty, batch.slot)
        allocation, lanes = batch.lease.assignment.allocation, self._leases.lanes
        if self.allocations.get(allocation) is batch:
            del self.allocations[allocation]
            if allocation in lanes.by_key:
                lanes.open.add(allocation)

    def new_run(self, slot: int, assignment: Assignment, start: int, stop: int, devices: tuple[str, ...]) -> Run:
        self._number += 1
        items = assignment.items[start - assignment.start : stop - assignment.start]
        return Run(slot, self._number, assignment, start, stop, items, devices)

    def add_process(self, name: str, devices: tuple[str, ...]) -> SharedProcess:
        process = SharedProcess(-self._number - 1, name, devices)
        self.shared[process.slot] = process
        self._named.setdefault(name, []).append(process)
        self.busy += 1
        return process

    def remove_process(self, process: SharedProcess) -> None:
        del self.shared[process.slot]
        self.changed.add(process.slot)
        self.busy -= 1
        self._named[process.name].remove(process)
        if not self._named[process.name]:
            del self._named[process.name]

    def edit(self, slot: int, number: int) -> SlotBatch | None:
        """Return a batch that the caller will change, and mark its slot as changed; None if the batch has left."""
        self.changed.add(slot)
        return self.find(slot, number)

    def edit_process(self, slot: int) -> SharedProcess | None:
        """Like `edit`, for a shared process."""
        self.changed.add(slot)
        return self.shared.get(slot)

    def set_blocked(self, tasks: Iterable[tuple[int, int]]) -> set[int]:
        """Set which tasks are waiting for other jobs. Return the slots whose state may have changed."""
        fences = set(self._blocked)
        self._blocked.clear()
        for fence, index in tasks:
            self._blocked.setdefault(fence, set()).add(index)
        slots = self.slots_of(fences | self._blocked.keys())
        slots |= self._blocked_slots  # their leases may have been forgotten
        self.changed |= slots
        return slots

    def clear(self) -> None:
        for batch in filter(None, self.batches):
            self.vacate(batch)
        for process in list(self.shared.values()):
            self.remove_process(process)
        self._blocked.clear()

    # ---- indexes

    def _catch_up(self) -> None:
        for slot in self.changed:
            self._blocked_slots.discard(slot)
            self._quick_slots.discard(slot)
            self._total_memory_bytes -= self._memory_bytes.pop(slot, 0)
            if slot in self.shared:
                self._index_process(self.shared[slot])
            elif slot >= 0 and (batch := self.batches[slot]) is not None:
                self._index_batch(batch)
            else:
                self._deadlines.times.pop(slot, None)
        self.unreviewed |= self.changed
        self.changed.clear()

    def _index_batch(self, batch: SlotBatch) -> None:
        assignment = batch.lease.assignment
        self._deadlines.set(batch.slot, batch.due_at)
        if self._blocked and self.is_blocked(batch):
            self._blocked_slots.add(batch.slot)
        if not (batch.is_slow or assignment.is_spare):
            self._quick_slots.add(batch.slot)
        if assignment.spec.resources:
            self._index_memory(batch.slot, assignment)

    def _index_process(self, process: SharedProcess) -> None:
        self._deadlines.set(process.slot, process.tick_at)
        if not self.takes_slot(process):
            self._blocked_slots.add(process.slot)
        self._index_memory(process.slot, next(iter(process.calls.values())).assignment)

    def _index_memory(self, slot: int, assignment: Assignment) -> None:
        self._memory_bytes[slot] = assignment.spec.resources.get("memory", 0)
        self._total_memory_bytes += self._memory_bytes[slot]

    def next_due_at(self) -> float:
        """Return the earliest deadline of any slot; infinite if there is none."""
        if self.changed:
            self._catch_up()
        return self._deadlines.next_at if self.busy else math.inf

    def due(self, now: float) -> list[int]:
        """Return the slots with a deadline that has come."""
        self._catch_up()
        slots = self._deadlines.take_due(now)
        self.changed.update(slots)  # so that they get their next deadlines
        return slots

    def may_free_soon(self) -> bool:
        """Whether a slot may become free soon, as its batch is not known to be slow. The spare process is no slot."""
        self._catch_up()
        return bool(self._quick_slots)

    def reserved_bytes(self) -> int:
        """Return the sum of the option `memory` over the busy slots."""
        self._catch_up()
        return self._total_memory_bytes

    # ---- capacity

    def free(self) -> int:
        """Return how many more batches may start. The number can be negative after blocked tasks have continued."""
        taken = self.busy - len(self.yielded)
        if self._blocked:
            self._catch_up()
            taken -= len(self._blocked_slots) - len(self._blocked_slots.intersection(self.yielded))
        spares = self._leases.spares
        if spares and not self._blocked.get(spares[0].fence):
            taken -= len(spares[0].batches)
        reservations = sum(map(len, self._reservations.by_fence.values()))
        return self.count - taken - reservations

    def is_blocked(self, batch: SlotBatch) -> bool:
        """Whether the running task waits for other jobs. Blocked tasks that have ended meanwhile do not count."""
        tasks = self._blocked.get(batch.lease.fence)
        return tasks is not None and any(batch.next <= index < batch.stop for index in tasks)

    def takes_slot(self, process: SharedProcess) -> bool:
        """Whether a shared process occupies a slot, which it does unless all its calls wait for other jobs."""
        calls = process.calls.values()
        return any(call.index not in self._blocked.get(call.assignment.fence, ()) for call in calls)

    # ---- queries

    def find(self, slot: int, number: int) -> SlotBatch | None:
        """Return the batch that an event is about, or None if that batch has left its slot."""
        batch = self.batches[slot]
        if batch is None or batch.number != number:
            return None
        return batch

    def goes_on(self, slot: int, number: int) -> bool:
        """Whether a batch is still in its slot, and is not being stopped."""
        batch = self.find(slot, number)
        return batch is not None and not batch.reason

    def processes_of(self, lease: Lease) -> list[SharedProcess]:
        return self._named.get(lease.assignment.worker, [])

    def slots_of(self, fences: Iterable[int]) -> set[int]:
        """Return the slots in which tasks of these leases run or are prefetched."""
        slots: set[int] = set()
        for lease in filter(None, map(self._leases.by_fence.get, fences)):
            slots.update(lease.batches.values())
            slots.update(process.slot for process in self.processes_of(lease) if lease.fence in process.by_fence)
        return slots

    def assignments(self) -> list[Assignment]:
        """Return the assignment of each busy slot."""
        shared = [next(iter(process.calls.values())).assignment for process in self.shared.values()]
        return [batch.lease.assignment for batch in filter(None, self.batches)] + shared

    def fences_in(self, slot: int) -> Collection[int]:
        """Return the fences whose leases may keep a slot's process alive after the executor's lease has ended.

        There are none if the process has prefetched calls, which must not run under the lease of another call."""
        if slot in self.shared:
            return self.shared[slot].by_fence
        batch = self.batches[slot] if slot >= 0 else None
        if batch is None or batch.prefetched:
            return ()
        return (batch.lease.fence,)

    def holders(self) -> dict[int, DeviceHolder]:
        """Return the tasks that hold GPUs, by slot. A shared process is represented by one of its calls."""
        holders = {}
        for batch in filter(None, self.batches):
            if batch.devices:
                task = batch.lease.assignment
                holders[batch.slot] = DeviceHolder(Share.of(task, batch.devices), task.devices)
        for slot, process in self.shared.items():
            if process.devices and process.calls:
                task = next(iter(process.calls.values())).assignment
                holders[slot] = DeviceHolder(Share.of(task, process.devices), task.devices)
        return holders

    def runs(self, job_uid: int, index: int, attempt: int) -> bool:
        """Whether an attempt still runs on this executor, and so may write to its log."""
        tasks = [batch.lease.assignment for batch in filter(None, self.batches) if batch.next <= index < batch.stop]
        for process in self.shared.values():
            tasks += [call.assignment for call in process.calls.values() if call.index == index]
        return any(task.job_uid == job_uid and task.attempt == attempt for task in tasks)
