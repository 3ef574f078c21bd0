"""Watches the running tasks: reports their starts, and enforces `timeout`, `heartbeat` and the timeouts of steps.

A task that takes longer than expected ends its batch. The tasks behind it wait again, for another slot or executor.
"""

from collections.abc import Mapping
from typing import TypeAlias

from tiflow.exec.agent import loading
from tiflow.exec.agent.actions import Action, Stage
from tiflow.exec.agent.batches import SlotBatch, Timeout
from tiflow.exec.agent.calls_per_worker import silence_error
from tiflow.exec.agent.contact import Contact
from tiflow.exec.agent.decisions.backlog import Backlog
from tiflow.exec.agent.decisions.prefetch import Prefetch
from tiflow.exec.agent.decisions.requeue import Requeue
from tiflow.exec.agent.decisions.termination import Termination
from tiflow.exec.agent.local_steps import STEP_CHECK_S, STEP_GRACE_S
from tiflow.exec.agent.probes import Probes
from tiflow.exec.agent.report_queue import ReportQueue
from tiflow.exec.agent.slots import Slots

#: By slot, the number of the batch, its current task, and when that task entered its stage.
Positions: TypeAlias = Mapping[int, tuple[int, int, float]]


class Timeouts:
    """Enforces time limits. A deadline gets a tick only if `SlotBatch.due_at` includes it."""

    def __init__(
        self,
        slots: Slots,
        queue: ReportQueue,
        requeue: Requeue,
        prefetch: Prefetch,
        backlog: Backlog,
        termination: Termination,
        probes: Probes,
    ) -> None:
        self._slots = slots
        self._queue = queue
        self._requeue = requeue
        self._prefetch = prefetch
        self._backlog = backlog
        self._termination = termination
        self.probes = probes
        self.contact = Contact()
        self._step_round_at = 0.0  #: when to look at the steps of all workflows next, so that they share one tick

    def check(self, positions: Positions, stages: Mapping[int, Stage], now: float) -> list[Action]:
        """Report starts and enforce time limits in the slots that are due or that appear in `positions`."""
        slots = sorted({*self._slots.due(now), *positions})
        self._observe(positions, stages, now)
        actions: list[Action] = []
        for slot in slots:
            actions += self._check_slot(slot, stages.get(slot, Stage.RUNNING), now)
        self._slots.changed.update(slots)
        for allocation in self._backlog.deadlines.take_due(now):
            self._backlog.release_stuck(allocation, now)
        return actions

    def _check_slot(self, slot: int, stage: Stage, now: float) -> list[Action]:
        if slot < 0:
            process, is_loading = self._slots.shared[slot], stage is not Stage.RUNNING
            return process.tick(self._queue, now, self.probes.read_beats, self.contact, is_loading=is_loading)
        batch = self._slots.batches[slot]
        if batch is None:
            return []
        actions = self._termination.kill_after_grace(batch, now)
        if not batch.reason:
            actions += self._check_batch(batch, now)
        self._backlog.release_stuck(batch.lease.assignment.allocation, now)
        return actions

    def restart(self, slot: int, at: float) -> None:
        self._slots.changed.add(slot)
        if slot in self._slots.shared:
            self._slots.shared[slot].restart_time_limits(at)
        elif slot >= 0 and (batch := self._slots.batches[slot]) is not None:
            batch.resumed_at = max(batch.resumed_at, at)

    def mark_transfer(self, slot: int, id: int, *, is_active: bool) -> None:
        process = self._slots.shared.get(slot)
        if process is not None and id in process.calls:
            process.calls[id].is_transferring = is_active

    def lift(self, slot: int, number: int) -> None:
        batch = self._slots.edit(slot, number)
        if batch is not None and batch.lease.assignment.spec.has_durable_result:
            batch.has_time_limit = False

    def _observe(self, positions: Positions, stages: Mapping[int, Stage], now: float) -> None:
        for slot, (number, current, since) in positions.items():
            batch = self._slots.find(slot, number)
            if batch is None or not batch.next <= current < batch.stop:
                continue
            batch.observe(current, since, stages.get(slot, Stage.RUNNING), now)
            if batch.truncate_at is not None and now >= batch.truncate_at and current + 1 < batch.stop:
                self._requeue.put_back(batch, current + 1)

    def _check_batch(self, batch: SlotBatch, now: float) -> list[Action]:
        spec = batch.lease.assignment.spec
        if batch.check_start(now, self._slots.yielded.get(batch.slot)):
            self._queue.started(batch.lease.fence, batch.current, batch.current + 1)
        error = self._exceeded_limit(batch, now)
        if (error or batch.is_slow) and self._prefetch.settle(batch) is not batch:
            return []  # it has just ended
        if error:
            return self._stop(batch, Timeout(batch.current, error), spec.grace_ms / 1_000, now)
        if batch.is_slow and batch.current + 1 < batch.stop:
            return batch.truncate(now)
        if spec.is_workflow:
            return self._check_step(batch, now)
        return []

    def _exceeded_limit(self, batch: SlotBatch, now: float) -> str:
        """Return the error of a task that has exceeded its `timeout` or its `heartbeat`, or an empty string."""
        spec = batch.lease.assignment.spec
        is_silent = spec.heartbeat_ms and self._is_silent(batch, now)
        # the time limit counts from the start of the task, not of its worker process
        if batch.seen and batch.timeout_s and now >= batch.timeout_at:
            if batch.stage is Stage.LOADING:
                return loading.error(batch.timeout_s)
            return f"timed out after {batch.timeout_s:g} s"
        if is_silent:
            return silence_error(spec)
        return ""

    def _is_silent(self, batch: SlotBatch, now: float) -> bool:
        if now >= batch.silent_at:
            beat_at = self.probes.read_beats(batch.slot).get((batch.lease.fence, batch.current), 0.0)
            batch.beat_at = max(beat_at, self.contact.missed_at(now))
        return now >= batch.silent_at

    def _check_step(self, batch: SlotBatch, now: float) -> list[Action]:
        """Stop a workflow whose step has exceeded its time limit; see `local_steps`."""
        if now >= self._step_round_at:
            self._step_round_at = now + STEP_CHECK_S
        batch.step_check_at = self._step_round_at
        step = self.probes.read_step(batch.slot)
        if step is None:
            return []
        timeout_at = step.timeout_at(batch.resumed_at)
        if now < timeout_at:
            batch.step_check_at = min(batch.step_check_at, timeout_at)
            return []
        timeout = Timeout(batch.current, f"timed out after {step.timeout_s:g} s", step.number)
        return self._stop(batch, timeout, STEP_GRACE_S, now)

    def _stop(self, batch: SlotBatch, timeout: Timeout, grace_s: float, now: float) -> list[Action]:
        batch.timeout = timeout
        return self._termination.stop_batch(batch, "timeout", "timeout", grace_s, now)
