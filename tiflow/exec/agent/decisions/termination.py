"""Decides when a running task receives SIGTERM (`Terminate`), and when it receives SIGKILL (`Kill`).

A task that is canceled, has timed out, or outlasts a shutdown receives SIGTERM, and SIGKILL after its `grace`. It
receives SIGKILL at once if it has no `grace`, or if the leader may already run it elsewhere.

A stopped task has the outcome of its first stop, whatever it returns or raises afterwards. Only the tasks that had
ended before the decision keep their own outcomes; see `SlotBatch.stopped_from`.

A call in a shared process is canceled instead, because a signal would hit the other calls; see `SharedProcess.stop`.
"""

from collections.abc import Iterable

from tiflow.exec.agent.actions import Action, Kill, Skip, Terminate
from tiflow.exec.agent.batches import SlotBatch
from tiflow.exec.agent.decisions.prefetch import Prefetch
from tiflow.exec.agent.leases import Lease, Leases
from tiflow.exec.agent.local_steps import STEP_GRACE_S
from tiflow.exec.agent.probes import Probes
from tiflow.exec.agent.slots import Slots
from tiflow.spec.causes import Cause


class Termination:
    def __init__(self, leases: Leases, slots: Slots, prefetch: Prefetch, probes: Probes) -> None:
        self._leases = leases
        self._slots = slots
        self._prefetch = prefetch
        self.probes = probes

    # ---- signals

    def stop_batch(self, batch: SlotBatch, reason: str, why: str, grace_s: float, now: float) -> list[Action]:
        """Stop a batch. Every stop passes through here. `reason` decides the outcome, and the task is told `why`.

        No prefetched call may be able to begin after the batch; see `Prefetch.settle`."""
        self._slots.changed.add(batch.slot)
        if not batch.reason:
            batch.reason = reason
            batch.stopped_from = self._first_unended(batch)
        elif grace_s > 0:
            return []  # already being stopped
        skip = Skip(batch.slot, batch.number)
        if grace_s <= 0:
            return [skip, Kill(batch.slot)]
        if batch.lease.assignment.spec.is_workflow and self.probes.read_step(batch.slot) is not None:
            grace_s = min(grace_s, STEP_GRACE_S)  # a step that hangs must not use up the time for the cleanup
        batch.kill_at = now + grace_s
        return [skip, Terminate(batch.slot, why)]

    def kill_after_grace(self, batch: SlotBatch, now: float) -> list[Action]:
        if batch.kill_at is None or now < batch.kill_at:
            return []
        batch.kill_at = None
        return [Kill(batch.slot)]

    def grace_left_s(self, now: float) -> float:
        times = [now]
        for first in filter(None, self._slots.batches):
            times += [batch.kill_at for batch in (first, *first.prefetched) if batch.kill_at is not None]
        for process in self._slots.shared.values():
            times += [call.kill_at for call in process.calls.values() if call.reason]
        return max(times) - now

    # ---- the causes of a stop, apart from `timeouts`

    def cancel(self, fence: int, why: str, now: float) -> list[Action]:
        lease = self._leases.by_fence.get(fence)
        if lease is None:
            return []
        lease.mark_ending("canceled", why)
        self._leases.end_waiting(lease, Cause.CANCELED)
        return self._stop_lease(lease, why, now)

    def cancel_tasks(self, fence: int, indexes: Iterable[int], why: str, now: float) -> list[Action]:
        """Cancel some tasks of a lease. If the next task of the batch runs by the time the signal arrives, that task
        is reported as canceled, too, and the leader places it again."""
        lease = self._leases.by_fence.get(fence)
        if lease is None:
            return []
        lease.revoked |= frozenset(indexes)
        self._leases.cancel_revoked(lease)
        actions: list[Action] = []
        for process in self._slots.processes_of(lease):
            calls = [call for call in process.calls_of(fence) if call.index in lease.revoked]
            actions += process.stop(calls, "canceled", why, now)
            self._slots.changed.add(process.slot)
        for batch in self._prefetch.isolate(lease):
            if lease.revoked.isdisjoint(range(batch.next, batch.stop)):
                continue
            running = max(batch.current, self._first_unended(batch))
            if min(running, batch.stop - 1) in lease.revoked:
                actions += self.stop_batch(batch, "canceled", why, lease.assignment.spec.grace_ms / 1_000, now)
            else:
                actions.append(Skip(batch.slot, batch.number))  # revoked tasks are canceled when the batch has ended
        return actions

    def release_all(self, now: float, *, at_once: bool, only_repeatable: bool) -> list[Action]:
        """Stop the tasks for a shutdown.

        Only calls with equal options share a process, so the stop of a repeatable task hits only other such tasks."""
        actions: list[Action] = []
        for lease in list(self._leases.by_fence.values()):
            assignment = lease.assignment
            if only_repeatable and (assignment.spec.at_most_once or self._leases.has_origin_of(assignment)):
                continue
            lease.mark_ending("released", "shutdown")
            actions += self._stop_lease(lease, "shutdown", now, at_once=at_once)
        return actions

    def kill_unknown(self, fence: int, now: float) -> list[Action]:
        """Kill the tasks of a lease that the leader does not know."""
        lease = self._leases.forget(fence)
        if lease is None:
            return []
        return self._stop_lease(lease, "", now, at_once=True)

    def kill_lost(self, slot: int, now: float) -> list[Action]:
        """Kill a process whose lease has ended."""
        process = self._slots.shared.get(slot)
        if process is not None:
            self._slots.changed.add(slot)
            return process.stop(process.calls.values(), "lost", "", now, at_once=True)
        batch = self._slots.batches[slot] if slot >= 0 else None
        if batch is None:
            return []
        return self.stop_batch(self._prefetch.settle(batch), "lost", "", 0.0, now)

    def _stop_lease(self, lease: Lease, why: str, now: float, *, at_once: bool = False) -> list[Action]:
        """Stop the running tasks of a lease. With `at_once`, even a shared process gets no grace period."""
        actions: list[Action] = []
        for process in self._slots.processes_of(lease):
            calls = process.calls_of(lease.fence)
            actions += process.stop(calls, lease.ending, why, now, at_once=at_once)
            self._slots.changed.add(process.slot)
        grace_s = 0.0 if at_once else lease.assignment.spec.grace_ms / 1_000
        for batch in self._prefetch.isolate(lease):
            actions += self.stop_batch(batch, lease.ending, lease.stop_reason, grace_s, now)
        return actions

    def _first_unended(self, batch: SlotBatch) -> int:
        return max(batch.next, batch.start + self.probes.count_ended(batch.slot, batch.number))
