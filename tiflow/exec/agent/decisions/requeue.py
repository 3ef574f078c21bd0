"""Decides whether the tasks that leave a slot without having started wait here again, or go back to the leader.

For example, a process dies in the third of ten tasks. The last seven wait for another slot, unless the executor is
draining.
"""

from tiflow.exec.agent.batches import SlotBatch
from tiflow.exec.agent.decisions.draining import Intake
from tiflow.exec.agent.decisions.reporting import Reporting
from tiflow.exec.agent.gangs import GangReservations
from tiflow.exec.agent.leases import Leases
from tiflow.spec.causes import Cause


class Requeue:
    """Takes unstarted tasks out of batches. Their process must be unable to begin them, or they would run twice."""

    def __init__(self, leases: Leases, reservations: GangReservations, intake: Intake, reporting: Reporting) -> None:
        self._leases = leases
        self._reservations = reservations
        self._intake = intake
        self._reporting = reporting

    def close(self, batch: SlotBatch) -> None:
        """Forget a batch that has left its slot, and requeue or report its unstarted tasks. Call this only once."""
        del batch.lease.batches[batch.number]
        if batch.next < batch.stop:
            self.put_back(batch, batch.next)
        self._leases.drop_if_done(batch.lease.fence)

    def put_back(self, batch: SlotBatch, start: int) -> None:
        """Remove the tasks from `start` on from their batch."""
        lease = batch.lease
        stop, batch.stop = batch.stop, start
        if lease.ending == "canceled":
            self._reporting.not_started(batch, start, stop, Cause.CANCELED)
        elif lease.ending or self._intake.is_closed or lease.is_outdated or batch.is_stalled:
            self._reporting.not_started(batch, start, stop, Cause.RELEASED)
        else:
            self._leases.wait_again(lease, start, stop)
            if lease.assignment.spec.gang:
                self._reservations.restore(lease.fence, batch.devices)
            self._leases.cancel_revoked(lease)
