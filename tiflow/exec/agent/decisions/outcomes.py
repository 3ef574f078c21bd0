"""Decides the outcome of each task of a batch, and frees the slot when the batch is over.

A process runs the tasks of a batch in order, so each event is about the task `batch.next`. Usually, the agent reports
what the process says. But once the agent has decided to stop a task, the reason for that stop becomes the outcome.
For example, a canceled task may catch the signal and return half a result, and is still reported as canceled.
`SlotBatch.stopped_from` is the first task to which this applies.
"""

from msgspec.structs import replace

from tiflow.exec.agent.actions import Action, Stage
from tiflow.exec.agent.batch_size import TaskSpeeds, speed_key
from tiflow.exec.agent.batches import SlotBatch
from tiflow.exec.agent.decisions.prefetch import Prefetch
from tiflow.exec.agent.decisions.reporting import Reporting
from tiflow.exec.agent.decisions.requeue import Requeue
from tiflow.exec.agent.decisions.yielding import Yielding
from tiflow.exec.agent.lease_expiry import outcome_of_stop
from tiflow.exec.agent.leases import Leases
from tiflow.exec.agent.slots import Slots
from tiflow.exec.ends import STOPS, TaskEnd
from tiflow.spec.causes import Cause
from tiflow.spec.failures import cut

#: How many worker processes of a lease may die in a row while no task runs. The next task then fails, because a
#: process that always crashes at its start would otherwise be replaced forever.
DEATHS_BETWEEN_TASKS_MAX = 3


class Outcomes:
    """Handles the events of batches, which `Agent` passes on."""

    def __init__(
        self,
        leases: Leases,
        slots: Slots,
        reporting: Reporting,
        requeue: Requeue,
        prefetch: Prefetch,
        yielding: Yielding,
        speeds: TaskSpeeds,
    ) -> None:
        self._leases = leases
        self._slots = slots
        self._reporting = reporting
        self._requeue = requeue
        self._prefetch = prefetch
        self._yielding = yielding
        self._speeds = speeds

    # ---- the process goes on

    def succeeded(self, batch: SlotBatch, end: TaskEnd, now: float) -> list[Action]:
        """Report the tasks that have returned, one for each result."""
        if batch.next + len(end.results) > batch.stopped_from:
            return self._returned_despite_stop(batch, end, now)
        if not end.results:
            return []
        actions = self._reporting.succeeded(batch, end)
        batch.advance(len(end.results), end.run_us, now)
        return actions

    def _returned_despite_stop(self, batch: SlotBatch, end: TaskEnd, now: float) -> list[Action]:
        """Keep the results from before the stop, and report the later tasks as stopped.

        For example, if tasks 3 to 6 have returned and `stopped_from` is 5, only tasks 3 and 4 have succeeded.
        """
        kept = max(0, int(batch.stopped_from) - batch.next)
        actions: list[Action] = []
        results = end.results
        if kept:
            actions = self.succeeded(batch, replace(end, results=results[:kept]), now)
            end = TaskEnd(Cause.STOPPED)  # only the first report includes the usage of all tasks
        for _ in results[kept:]:
            self._stopped(batch, end, now)
            end = TaskEnd(Cause.STOPPED)
        return actions

    def failed(self, batch: SlotBatch, end: TaskEnd, now: float) -> list[Action]:
        """Report a task that has not returned. After a stop, an exception may only be an effect of that stop."""
        if end.cause in STOPS or batch.next >= batch.stopped_from:
            self._stopped(batch, end, now)
            return []
        actions = self._reporting.raised(batch, end)
        batch.advance(1, end.run_us, now)
        return actions

    def _stopped(self, batch: SlotBatch, end: TaskEnd, now: float) -> None:
        """Report a task that was stopped, or that has stopped itself to continue in another attempt."""
        if batch.reason:
            end = end.overruled(*_outcome_of_stopped(batch))
        elif end.cause is Cause.LEFT:
            end = end.overruled(Cause.RELEASED)
        else:  # the signal did not come from the agent
            end = end.overruled(Cause.CRASHED, "stopped")
        self._reporting.ended(batch, replace(end, has_begun=True))
        batch.advance(1, end.run_us, now)

    def not_loaded(self, batch: SlotBatch) -> bool:
        """After a failed or hung import, let a batch's remaining tasks wait for a trial, which shows whether this
        machine is to blame. Return False if there is no trial, so that the task's outcome must be reported."""
        is_stopped = bool(batch.reason) and batch.timeout is None
        has_hung = batch.timeout is not None and batch.stage is Stage.LOADING
        if is_stopped or batch.next >= batch.stop or not self._leases.await_trial(batch.lease, has_hung=has_hung):
            return False
        self._requeue.put_back(batch, batch.next)
        return True

    # ---- the slot becomes free

    def batch_ended(self, batch: SlotBatch) -> None:
        """Free the slot, and remember how fast the tasks were, which decides the size of the next batch."""
        assignment = batch.lease.assignment
        if not assignment.is_whole_job:  # jobs with one batch would only push the measurements of maps out
            ended_tasks = batch.next - batch.start
            self._speeds.measure(speed_key(assignment), ended_tasks, batch.run_us)
        self._free_slot(batch)

    def worker_died(self, batch: SlotBatch, running: int | None, end: TaskEnd, now: float) -> None:
        """Free the slot of a process that has died, and report the task that has died with it, if there is one."""
        blamed = running
        if running is not None or batch.reason:
            self._leases.reset_deaths(batch.lease.fence)
        elif self._leases.count_death(batch.lease.fence) >= DEATHS_BETWEEN_TASKS_MAX:
            blamed = batch.next
            end = replace(end, cause=Cause.NOT_STARTED)

        # The process may have sent the outcome of its task just before it died.
        has_tasks_left = batch.next < batch.stop
        if has_tasks_left and blamed == batch.next:
            self._report_death(batch, end, now)
        self._free_slot(batch)

    def _report_death(self, batch: SlotBatch, end: TaskEnd, now: float) -> None:
        if batch.reason:  # the agent has killed the process, so the death says nothing about a retry
            cause, error = _outcome_of_stopped(batch, Cause.HUNG)
            end = replace(end, cause=cause, error=error, final=False)
        run_us = 0
        is_start_known = batch.seen and batch.current == batch.next
        if is_start_known:
            run_us = max(0, int((now - batch.since) * 1e6))
        self._reporting.ended(batch, replace(end, run_us=run_us, has_begun=True))
        batch.next += 1

    def command_ended(self, batch: SlotBatch, end: TaskEnd, last_line: str) -> list[Action]:
        """Report a command, which is the only task of its batch, and free the slot."""
        is_stopped = batch.next >= batch.stopped_from
        if batch.reason and (is_stopped or end.cause is not Cause.SUCCEEDED):
            cause, error = _outcome_of_stopped(batch)
            if cause is Cause.RELEASED and end.cause is Cause.NOT_STARTED:
                cause = Cause.NOT_LOADED
            end = replace(end, cause=cause, error=error, results=())
        if end.error and last_line:
            end = replace(end, error=cut(f"{end.error}: {last_line}"))

        actions: list[Action] = []
        if end.results:
            actions = self._reporting.succeeded(batch, end)
        else:
            self._reporting.ended(batch, end)
        batch.next += 1
        self._free_slot(batch)
        return actions

    def _free_slot(self, batch: SlotBatch) -> None:
        """Empty the slot. The tasks that have not begun there, including prefetched calls, wait for another slot."""
        self._slots.vacate(batch)
        self._yielding.forget(batch.slot)
        if batch.prefetched:
            self._prefetch.take_back(batch, after=batch.number)
        self._requeue.close(batch)


def _outcome_of_stopped(batch: SlotBatch, timeout_cause: Cause = Cause.TIMED_OUT) -> tuple[Cause, str]:
    """Return the cause and the error for the next task of a batch that the agent has stopped."""
    if batch.timeout is None:
        return outcome_of_stop(batch.reason)
    if batch.next == batch.timeout.index:
        return timeout_cause, batch.timeout.error
    return Cause.RELEASED, ""  # the overdue task ended just in time, so the signal has hit its successor
