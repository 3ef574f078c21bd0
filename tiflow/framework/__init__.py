"""Base classes for long-running jobs.

Most job types extend `Partitioned`. This one counts to 60 in four partitions, and continues after any crash::

    class Count(Partitioned):
        def partitions(self):
            return ["a", "b", "c", "d"]

        def step(self, partition, cursor):
            count = (cursor or 0) + 1
            return count if count < 60 else Done(count)

Job types that coordinate their workers themselves extend `JobMaster` and `Worker`. Test both with `tiflow.testing`.
"""

from tiflow.framework.member import Final, JobMaster, Member, Worker, WorkerSpec, WorkerView
from tiflow.framework.partitioned import Done, Partitioned, ranges
from tiflow.framework.port import CANCELED, DRAINED, MOVED, PAUSED, RESTARTED, TIMEOUT, UPDATED, Request, Response

__all__ = [
    "CANCELED",
    "DRAINED",
    "MOVED",
    "PAUSED",
    "RESTARTED",
    "TIMEOUT",
    "UPDATED",
    "Done",
    "Final",
    "JobMaster",
    "Member",
    "Partitioned",
    "Request",
    "Response",
    "Worker",
    "WorkerSpec",
    "WorkerView",
    "ranges",
]
