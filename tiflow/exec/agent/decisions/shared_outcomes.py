"""Reports the calls that share a process and end in any order. `calls_per_worker` decides who caused a crash."""

from collections.abc import Iterable, Sequence

from tiflow.exec.agent.actions import Action, CallEnd
from tiflow.exec.agent.batches import Batch
from tiflow.exec.agent.calls_per_worker import Death, ForcedOutcome, SentCall, SharedProcess
from tiflow.exec.agent.decisions.reporting import Reporting
from tiflow.exec.agent.decisions.requeue import Requeue
from tiflow.exec.agent.leases import Leases
from tiflow.exec.agent.report_queue import TaskEnd, Used
from tiflow.exec.agent.slots import Slots


class SharedOutcomes:
    """A call leaves its process and `Lease.calls` together, and a process leaves its slot with its last call."""

    def __init__(self, leases: Leases, slots: Slots, reporting: Reporting, requeue: Requeue) -> None:
        self._leases = leases
        self._slots = slots
        self._reporting = reporting
        self._requeue = requeue

    def calls_ended(
        self, process: SharedProcess, ends: Iterable[CallEnd], refused: Sequence[int], *, is_closed: bool
    ) -> list[Action]:
        self._slots.changed.add(process.slot)
        if is_closed or refused:
            process.is_closed = True
        actions: list[Action] = []
        for end in ends:
            call = process.remove(end.call)
            if call is not None:
                actions += self._end(process, call, end, process.verdict_of(call, end))
        for id in reversed(refused):
            call = process.remove(id)
            if call is not None:
                self._put_back(process, call)
        if not process.calls:
            self._slots.remove_process(process)
        return actions

    def worker_died(self, slot: int, death: Death, now: float) -> list[Action]:
        process = self._slots.shared.get(slot)
        if process is None:
            return []
        self._slots.remove_process(process)
        actions: list[Action] = []
        for call in process.calls.values():
            run_us = int((now - call.since) * 1e6)
            end = call.failure or CallEnd(call.id, None, run_us, is_unloaded=not death.has_loaded)
            actions += self._end(process, call, end, process.verdict_after(death, call))
        return actions

    def _end(
        self, process: SharedProcess, call: SentCall, end: CallEnd, verdict: ForcedOutcome | None
    ) -> list[Action]:
        batch = self._take(process, call)
        if batch is None:
            return []
        actions: list[Action] = []
        used = Used(cpu_us=end.cpu_us, memory_bytes=end.memory_bytes)
        if end.is_unloaded and call.reason in ("", "timeout") and self._leases.await_trial(batch.lease):
            self._requeue.put_back(batch, call.index)
        elif verdict is not None:
            forced = TaskEnd(verdict.kind, end.run_us, used, verdict.error, verdict.exit_code)
            if verdict.kind == "canceled" and end.stopped:  # its cleanup may have failed
                forced.error, forced.exception = end.error, end.exception
            self._reporting.ended(batch, forced)
        elif end.result is not None:
            actions = self._reporting.succeeded(batch, [end.result], end.run_us, used)
        else:
            failure = TaskEnd(
                "failed", end.run_us, used, end.error, end.exit_code, end.final, end.exception, end.retry_after_ms
            )
            actions = self._reporting.raised(batch, failure)
        self._leases.drop_if_done(batch.lease.fence)
        return actions

    def _put_back(self, process: SharedProcess, call: SentCall) -> None:
        batch = self._take(process, call)
        if batch is not None:
            self._requeue.put_back(batch, call.index)
            self._leases.drop_if_done(batch.lease.fence)

    def _take(self, process: SharedProcess, call: SentCall) -> Batch | None:
        """Remove a call from its lease. Return it as a batch of one task, or None if the lease was forgotten."""
        lease = self._leases.by_fence.get(call.assignment.fence)
        if lease is None or lease.assignment is not call.assignment:
            return None
        lease.calls -= 1
        return Batch.begin(process.slot, 0, lease, call.index, call.index + 1, process.devices, call.since)
