"""Turns the ends of tasks into reports for the leader, and into the executor's own records of attempts.

A task whose result must be durable, such as a step that returns 10 MB, leaves its slot at once, but is reported only
when that result is on two machines. If the leader no longer knows a lease, its tasks are neither reported nor
recorded.
"""

from msgspec.structs import replace

from tiflow.exec.agent.actions import Action, EndedAttempt, Replicate, is_only_here
from tiflow.exec.agent.batches import SlotBatch
from tiflow.exec.agent.leases import Leases
from tiflow.exec.agent.probes import Probes
from tiflow.exec.agent.report_queue import ReportQueue
from tiflow.exec.ends import KINDS, TaskEnd
from tiflow.spec.causes import Cause
from tiflow.spec.failures import CLEARING_STOPS
from tiflow.spec.model import Result


class Reporting:
    """Queues the outcomes of tasks as reports for the leader.

    A method that takes a batch but no range reports from task `batch.next` on, and its caller advances the batch."""

    def __init__(self, queue: ReportQueue, leases: Leases, probes: Probes) -> None:
        self._queue = queue
        self._leases = leases
        self.probes = probes
        self.attempts: list[EndedAttempt] = []  #: for `exec.data.attempts`; see `Agent.take_ended`

    def succeeded(self, batch: SlotBatch, end: TaskEnd) -> list[Action]:
        """Report the next tasks of a batch as succeeded, or first ask for copies of a large durable result."""
        lease, result = batch.lease, end.results[0]
        if lease.ending == "forgotten":
            return []
        self._record(batch, len(end.results), end)
        if is_only_here(result) and lease.assignment.spec.has_durable_result:
            lease.replicating = end
            return [Replicate(lease.assignment, result)]
        self._queue.ended(lease.fence, batch.next, batch.next + len(end.results), end)
        return []

    def raised(self, batch: SlotBatch, end: TaskEnd) -> list[Action]:
        """Report a task that has raised an exception. The exception is as durable as its result would have been."""
        lease = batch.lease
        is_wanted = not lease.ending or (lease.ending != "forgotten" and lease.stop_reason in CLEARING_STOPS)
        if is_only_here(end.exception) and lease.assignment.spec.has_durable_result and is_wanted:
            self._record(batch, 1, end)
            lease.replicating = replace(end, log_ends=self.probes.read_log_end(lease.assignment, batch.next))
            return [Replicate(lease.assignment, end.exception)]
        self.ended(batch, end)
        return []

    def ended(self, batch: SlotBatch, end: TaskEnd) -> None:
        """Report a task that has run, and has nothing to replicate."""
        if batch.timeout is not None and KINDS[end.cause] in ("failed", "snoozed"):
            cause = Cause.HUNG if end.cause is Cause.HUNG else Cause.TIMED_OUT
            end = replace(end, cause=cause, step=batch.timeout.step)
        self._record(batch, 1, end)
        self._report(batch, batch.next, batch.next + 1, end)

    def not_started(self, batch: SlotBatch, start: int, stop: int, cause: Cause) -> None:
        self._report(batch, start, stop, TaskEnd(cause))

    def replicated(self, fence: int, result: Result | None, error: str) -> None:
        lease = self._leases.by_fence.get(fence)
        if lease is None or lease.replicating is None:
            return
        end, lease.replicating = lease.replicating, None
        if end.cause is not Cause.SUCCEEDED:
            is_lost = result is None and end.cause is Cause.RAISED
            end = replace(end, cause=Cause.CRASHED if is_lost else end.cause, exception=result)
        elif result is not None:
            end = replace(end, results=[result])
        elif not error:
            end = end.overruled(Cause.RELEASED)
        elif lease.assignment.spec.at_most_once:  # the task has succeeded, so `retries` must not apply
            end = end.overruled(Cause.EXECUTOR_FAULT, error)
        else:
            end = end.overruled(Cause.CRASHED, error)
        index = lease.assignment.start
        self._queue.ended(fence, index, index + 1, end)
        self._leases.drop_if_done(fence)

    def _report(self, batch: SlotBatch, start: int, stop: int, end: TaskEnd) -> None:
        lease = batch.lease
        if KINDS[end.cause] in ("failed", "canceled"):
            end = replace(end, log_ends=self.probes.read_log_end(lease.assignment, start))
        if lease.ending != "forgotten":
            self._queue.ended(lease.fence, start, stop, end)

    def _record(self, batch: SlotBatch, tasks: int, end: TaskEnd) -> None:
        lease = batch.lease
        if lease.ending != "forgotten":
            attempt = EndedAttempt(lease.assignment, lease.assigned_at, batch.next, tasks, end, batch.devices)
            self.attempts.append(attempt)
