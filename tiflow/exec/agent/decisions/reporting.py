"""Turns the ends of tasks into reports for the leader, and into the executor's own records of attempts.

A task whose result must be durable, such as a step that returns 10 MB, leaves its slot at once, but is reported only
when that result is on two machines. If the leader no longer knows a lease, its tasks are neither reported nor
recorded.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from tiflow.exec.agent.actions import Action, EndedAttempt, Replicate, is_only_here
from tiflow.exec.agent.batches import Batch
from tiflow.exec.agent.leases import Leases
from tiflow.exec.agent.probes import Probes
from tiflow.exec.agent.report_queue import ReportQueue, TaskEnd, Used
from tiflow.spec.failures import CLEARING_STOPS
from tiflow.spec.model import EXECUTOR_FAULT, HUNG, SNOOZED, TIMED_OUT, Result


class Reporting:
    """Unless a method takes a range, it is about the task `batch.next`. The caller then advances the batch."""

    def __init__(self, queue: ReportQueue, leases: Leases, probes: Probes) -> None:
        self._queue = queue
        self._leases = leases
        self._probes = probes
        self.attempts: list[EndedAttempt] = []  #: for `exec.data.attempts`; the runner empties it

    def succeeded(
        self, batch: Batch, results: Sequence[Result], run_us: int, used: Used, command_code: int | None = None
    ) -> list[Action]:
        """Report one task for each result."""
        lease = batch.lease
        if lease.ending == "forgotten":
            return []
        end = TaskEnd("succeeded", run_us, used)
        self._record(batch, len(results), end, command_code)
        if is_only_here(results[0]) and lease.assignment.spec.has_durable_result:
            lease.replicating = end
            return [Replicate(lease.assignment, results[0])]
        self._queue.succeeded(lease.fence, batch.next, results, run_us, **used)
        return []

    def raised(self, batch: Batch, end: TaskEnd) -> list[Action]:
        """Report a task that has raised an exception. The exception is as durable as its result would have been."""
        lease = batch.lease
        if end.exit_code == SNOOZED and batch.timeout is None:
            end.kind = "snoozed"
        is_wanted = not lease.ending or (lease.ending != "forgotten" and lease.stop_reason in CLEARING_STOPS)
        if is_only_here(end.exception) and lease.assignment.spec.has_durable_result and is_wanted:
            self._record(batch, 1, end)
            end.log_ends = self._probes.read_log_end(lease.assignment, batch.next)
            lease.replicating = end
            return [Replicate(lease.assignment, end.exception)]
        self.ended(batch, end)
        return []

    def ended(self, batch: Batch, end: TaskEnd, command_code: int | None = None) -> None:
        """Report a task that has run, and has nothing to replicate."""
        self._record(batch, 1, end, command_code)
        if end.kind == "failed" and batch.timeout is not None:
            end.exit_code = HUNG if end.has_died else TIMED_OUT
            end.step = batch.timeout.step
        self._report(batch, batch.next, batch.next + 1, end)

    def not_started(self, batch: Batch, start: int, stop: int, kind: str) -> None:
        self._report(batch, start, stop, TaskEnd(kind, 0, Used()))

    def replicated(self, fence: int, result: Result | None, error: str) -> None:
        lease = self._leases.by_fence.get(fence)
        if lease is None or lease.replicating is None:
            return
        end, lease.replicating = lease.replicating, None
        index = lease.assignment.start
        if end.error:
            self._enqueue(fence, index, index + 1, replace(end, exception=result))
        elif result is not None:
            self._queue.succeeded(fence, index, [result], end.run_us, **end.used)
        else:
            lost = TaskEnd("failed" if error else "released", end.run_us, end.used, error)
            if error and lease.assignment.spec.at_most_once:  # the task has succeeded, so `retries` must not apply
                lost.exit_code = EXECUTOR_FAULT
            self._enqueue(fence, index, index + 1, lost)
        self._leases.drop_if_done(fence)

    def _report(self, batch: Batch, start: int, stop: int, end: TaskEnd) -> None:
        lease = batch.lease
        if end.kind in ("failed", "canceled"):
            end.log_ends = self._probes.read_log_end(lease.assignment, start)
        if lease.ending != "forgotten":
            end.exit_code = lease.code_of(end.kind) or end.exit_code
            self._enqueue(lease.fence, start, stop, end)

    def _enqueue(self, fence: int, start: int, stop: int, end: TaskEnd) -> None:
        self._queue.ended(
            fence,
            start,
            stop,
            end.kind,
            error=end.error,
            exit_code=end.exit_code,
            final=end.final,
            retry_after_ms=end.retry_after_ms,
            exception=end.exception,
            step=end.step,
            run_us=end.run_us,
            log_ends=end.log_ends,
            **end.used,
        )

    def _record(self, batch: Batch, tasks: int, end: TaskEnd, command_code: int | None = None) -> None:
        lease = batch.lease
        if lease.ending == "forgotten":
            return
        attempt = EndedAttempt(
            lease.assignment,
            lease.assigned_at,
            batch.next,
            tasks,
            end.kind,
            end.run_us,
            end.error,
            command_code,
            devices=batch.devices,
            **end.used,
        )
        self.attempts.append(attempt)
