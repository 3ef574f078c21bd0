"""Reports the calls that share a process and end in any order. `calls_per_worker` decides who caused a crash."""

from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from tiflow.exec.agent.actions import Action
from tiflow.exec.agent.batches import SlotBatch
from tiflow.exec.agent.calls_per_worker import Death, SentCall, SharedProcess
from tiflow.exec.agent.decisions.reporting import Reporting
from tiflow.exec.agent.decisions.requeue import Requeue
from tiflow.exec.agent.leases import Leases
from tiflow.exec.agent.slots import Slots
from tiflow.exec.ends import STOPS, TaskEnd
from tiflow.spec.causes import Cause

#: The leader then avoids the process for a moment. The call has had a process, so it no longer `expires`.
_BUSY = TaskEnd(Cause.PROCESS_STOPPING, run_us=1)


class SharedOutcomes:
    """Reports the calls of shared processes, and frees the slot of a process when its last call has ended."""

    def __init__(self, leases: Leases, slots: Slots, reporting: Reporting, requeue: Requeue) -> None:
        self._leases = leases
        self._slots = slots
        self._reporting = reporting
        self._requeue = requeue

    def calls_ended(
        self, process: SharedProcess, ends: Iterable[tuple[int, TaskEnd]], refused: Sequence[int], *, is_closed: bool
    ) -> list[Action]:
        self._slots.changed.add(process.slot)
        process.is_closed |= is_closed
        actions: list[Action] = []
        for id, end in ends:
            call = process.remove(id)
            if call is not None:
                actions += self._end(process, call, end, process.verdict_of(call, end))
        for id in reversed(refused):
            call = process.remove(id)
            if call is not None:
                self._take_back(process, call)
        if not process.calls:
            self._slots.remove_process(process)
        return actions

    def worker_died(self, slot: int, death: Death, now: float) -> list[Action]:
        process = self._slots.shared.get(slot)
        if process is None:
            return []
        self._slots.remove_process(process)
        actions: list[Action] = []
        repeated = []
        for call in process.calls.values():
            if (batch_size := process.batch_size_after(call)) is not None:
                repeated.append((call, batch_size))
                continue
            run_us = int((now - call.since) * 1e6)
            end = call.failure or TaskEnd(Cause.CRASHED, run_us, is_unloaded=not death.has_loaded)
            actions += self._end(process, call, end, process.verdict_after(death, call, end))
        for call, batch_size in reversed(repeated):
            self._put_back(process, call, batch_size)
        return actions

    def _end(self, process: SharedProcess, call: SentCall, end: TaskEnd, verdict: TaskEnd | None) -> list[Action]:
        batch = self._take(process, call)
        if batch is None:
            return []
        actions: list[Action] = []
        needs_trial = end.is_unloaded and call.reason in ("", "timeout")
        if needs_trial and self._leases.await_trial(batch.lease, has_hung=bool(call.reason)):
            self._requeue.put_back(batch, call.index)
        elif verdict is not None:
            self._reporting.ended(batch, verdict)
        elif end.cause is Cause.SUCCEEDED:
            actions = self._reporting.succeeded(batch, end)
        elif end.cause in STOPS:  # the worker has announced this end as a failure
            cause = Cause.CRASHED if end.exception is None else Cause.RAISED
            actions = self._reporting.raised(batch, replace(end, cause=cause))
        else:
            actions = self._reporting.raised(batch, end)
        self._leases.drop_if_done(batch.lease.fence)
        return actions

    def _take_back(self, process: SharedProcess, call: SentCall) -> None:
        """Handle a call that was recalled, that cannot wait for a running batch, or that needs a new process."""
        lease = self._leases.by_fence.get(call.assignment.fence)
        if lease is not None and lease.is_outdated:
            self._put_back(process, call)
        elif call.is_collected and not call.reason:
            self._end(process, call, _BUSY, _BUSY)
        else:
            process.is_closed = True
            self._put_back(process, call)

    def _put_back(self, process: SharedProcess, call: SentCall, batch_size: int = 0) -> None:
        batch = self._take(process, call)
        if batch is not None:
            if batch_size:
                batch.lease.batch_sizes[call.index] = batch_size
            self._requeue.put_back(batch, call.index)
            self._leases.drop_if_done(batch.lease.fence)

    def _take(self, process: SharedProcess, call: SentCall) -> SlotBatch | None:
        """Remove a call from its lease. Return it as a batch of one task, or None if the lease was forgotten."""
        lease = self._leases.by_fence.get(call.assignment.fence)
        if lease is None or lease.assignment is not call.assignment:
            return None
        lease.calls -= 1
        return SlotBatch.begin(process.slot, 0, lease, call.index, call.index + 1, process.devices, call.since)
