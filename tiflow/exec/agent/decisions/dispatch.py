"""Decides which waiting tasks get the free slots, in the order of `Leases.lanes`.

Most tasks start in batches. The members of a gang first reserve their slots; see `gangs`. Calls that share a
process all start at once in the process that the leader has named, and that process takes one slot; see
`calls_per_worker`.
"""

from operator import attrgetter

from msgspec import Struct
from msgspec.structs import replace

from tiflow.exec.agent.actions import Action, Assignment, Run
from tiflow.exec.agent.batch_size import TaskSpeeds, speed_key
from tiflow.exec.agent.decisions.backlog import Backlog
from tiflow.exec.agent.decisions.prefetch import Prefetch
from tiflow.exec.agent.decisions.yielding import Yielding
from tiflow.exec.agent.gangs import GangReservations
from tiflow.exec.agent.gpu_choice import choose
from tiflow.exec.agent.lanes import LaneKey
from tiflow.exec.agent.leases import Lease, Leases
from tiflow.exec.agent.probes import Probes
from tiflow.exec.agent.slots import Slots
from tiflow.spec.causes import Cause
from tiflow.spec.model import Command

_is_stopping = attrgetter("is_stopping")


class _Room(Struct):
    """The free capacity that is left during one pass over the waiting leases."""

    free: int
    skipped: set[LaneKey]  #: the lanes in which no further lease can start


class Dispatch:
    def __init__(
        self,
        devices: tuple[str, ...],
        leases: Leases,
        slots: Slots,
        reservations: GangReservations,
        yielding: Yielding,
        prefetch: Prefetch,
        backlog: Backlog,
        speeds: TaskSpeeds,
        probes: Probes,
    ) -> None:
        self._devices = devices
        self._leases = leases
        self._slots = slots
        self._reservations = reservations
        self._yielding = yielding
        self._prefetch = prefetch
        self._backlog = backlog
        self._speeds = speeds
        self.probes = probes

    def fill(self, now: float, *, may_start: bool) -> list[Action]:
        """Give out the free slots. Without `may_start`, only the workflows that have yielded get slots."""
        actions: list[Action] = []
        if self._yielding.answered:
            actions += self._yielding.resume(now)
        if not may_start:
            return actions
        if self._reservations.by_fence:
            actions += self._start_members(now)
        if self._leases.spares:
            actions += self._start_spare(now)
        if not self._leases.in_lanes:
            return actions
        room = _Room(self._slots.free() - self._yielding.excess, set())
        actions += self._start_waiting(room, now)
        if room.free <= 0 and not actions:
            self._release_excess(now)
        return actions

    def _start_waiting(self, room: _Room, now: float) -> list[Run]:
        runs: list[Run] = []
        for lease in self._leases.lanes.in_order(room.skipped):
            if lease.assignment.spec.gang:
                runs += self._reserve(lease, room, now)
            elif lease.assignment.worker:
                runs += self._start_calls(lease, room, now)
                if lease.waiting:
                    room.skipped.add(lease.lane)
            else:
                runs += self._start_batches(lease, room, now)
        return runs

    def _release_excess(self, now: float) -> None:
        for lease in self._leases.in_lanes.values():
            if not (lease.assignment.spec.gang or lease.assignment.worker):
                self._backlog.release_excess(lease, now)
                return

    # ---- batches

    def _start_batches(self, lease: Lease, room: _Room, now: float) -> list[Run]:
        """Start waiting tasks of a lease in free slots. Tasks that share an allocation run one after another."""
        runs = []
        allocation, busy_allocations = lease.assignment.allocation, self._slots.allocations
        while lease.waiting and room.free > 0 and allocation not in busy_allocations:
            devices = self._devices_for(lease.assignment)
            if devices is None:
                break
            run = self._start_batch(lease, devices, now)
            runs.append(self._prefetch.extend(run, now))
            room.free -= 1
        if allocation in busy_allocations:
            self._backlog.close_lane(allocation)
        if allocation in busy_allocations or room.free <= 0:
            room.skipped.add(lease.lane)
        return runs

    def _start_spare(self, now: float) -> list[Run]:
        lease = self._leases.next_spare()
        if lease is None:
            return []
        return [self._start_batch(lease, (), now)]

    def _start_batch(self, lease: Lease, devices: tuple[str, ...], now: float) -> Run:
        first, end = lease.waiting[0]
        most = 1
        if first + 1 < end:
            most = self._batch_tasks(lease.assignment)
        start, stop = self._leases.take_waiting(lease, most)
        return self._slots.occupy(lease, start, stop, devices, now)

    def _batch_tasks(self, assignment: Assignment) -> int:
        if isinstance(assignment.spec.work, Command) or assignment.spec.gang:
            return 1
        return self._speeds.batch_tasks(speed_key(assignment))

    # ---- gangs

    def _reserve(self, lease: Lease, room: _Room, now: float) -> list[Run]:
        """Reserve slots and GPUs for all waiting gang members of a lease, or for none of them."""
        if lease.fence in self._reservations.by_fence:
            return []
        members = len(lease.waiting_indexes)
        devices = self._devices_for(lease.assignment, members)
        if devices is not None and members <= room.free:
            self._reservations.add(lease.fence, members, devices)
        room.free -= members  # even without a reservation, or later tasks would starve the gang
        return self._start_members(now)

    def _start_members(self, now: float) -> list[Run]:
        runs = []
        for lease, reservation in self._reservations.take_ready():
            while lease.waiting:
                runs.append(self._start_batch(lease, reservation.pop(0), now))
        return runs

    # ---- shared processes

    def _start_calls(self, lease: Lease, room: _Room, now: float) -> list[Run]:
        """Start all waiting calls of a lease. They need a free slot unless their process already has one."""
        assignment = lease.assignment
        processes = self._slots.processes_of(lease)
        if any(map(_is_stopping, processes)):  # that can take long, so the leader must find other room
            self._leases.end_waiting(lease, Cause.PROCESS_STOPPING)
            return []
        process = next((one for one in processes if not one.is_closed), None)
        needs_slot = process is None or not self._slots.takes_slot(process)
        if needs_slot and room.free <= 0:
            return []
        if process is None:
            if processes and assignment.spec.resources:
                return []  # a closed process still holds the resources that the leader has reserved for its name
            devices = self._devices_for(assignment)
            if devices is None:
                return []
            process = self._slots.add_process(assignment.worker, devices)
        if needs_slot:
            room.free -= 1
        runs = []
        while lease.waiting:
            start, stop = self._leases.take_waiting(lease, assignment.stop - assignment.start)
            run = self._slots.new_run(process.slot, assignment, start, stop, process.devices)
            if lease.batch_sizes:
                run = replace(run, batch_sizes=lease.batch_sizes)
            process.add(run, now)
            lease.calls += stop - start
            runs.append(run)
        self._slots.changed.add(process.slot)
        return runs

    # ---- devices

    def _devices_for(self, assignment: Assignment, processes: int = 1) -> tuple[str, ...] | None:
        """Return the GPUs for the next processes of an assignment, or None if its tasks must wait.

        The leader has found room for the tasks, so they wait only for tasks whose leases have just ended."""
        need = assignment.spec.resources.get("gpu")
        if not need:
            return ()
        holders = [*self._slots.holders().values(), *self._reservations.holders()]
        warm = self.probes.warm_for(assignment)
        return choose(self._devices, need * processes, assignment.devices, holders, warm) or None
