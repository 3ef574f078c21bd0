"""Base classes for long-running jobs.

Most job types extend `Partitioned`. This one counts to 60 in four partitions, and continues after any crash::

    class Count(Partitioned):
        def partitions(self):
            return ["a", "b", "c", "d"]

        def step(self, partition, cursor):
            count = (cursor or 0) + 1
            return count if count < 60 else Done(count)

Job types that coordinate their workers themselves extend `JobMaster` and `Worker`. Test both with `tiflow.testing`.

A job has one job master, which declares the job's workers. Both are called members, and each member is a process on
an executor. Only the names in `__all__` are public. Inside the package, the parts work together as follows:

- `member` and `partitioned` define the base classes, and `types` finds a job type by its name. `config` helps a job
  type to check its settings, and `updates` decides whether a running job accepts new settings.
- `runtime` runs one attempt of a member. It calls the member's hooks and implements its methods, with `mailbox` for
  messages, `endpoints` for metrics and HTTP requests, and `promise` for the detection of hangs.
- A job master describes its workers with the records in `workers`. `declarations` turns these records into task
  groups, and `team` starts and stops workers until they match.
- `port` is the runtime's only link to the outside. The executor implements it in a cluster, and `tiflow.testing`
  implements it in tests, on the clock of `simulated_loop`.
"""

from tiflow.framework.config import check_selectors, parse_config
from tiflow.framework.member import Final, JobMaster, Member, Worker
from tiflow.framework.partitioned import Done, Partitioned, ranges
from tiflow.framework.port import (
    CANCELED,
    DRAINED,
    MOVED,
    PAUSED,
    RESTARTED,
    STATUS_BYTES_MAX,
    TIMEOUT,
    UPDATED,
    Request,
    Response,
)
from tiflow.framework.workers import WorkerSpec, WorkerView

__all__ = [
    "CANCELED",
    "DRAINED",
    "MOVED",
    "PAUSED",
    "RESTARTED",
    "STATUS_BYTES_MAX",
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
    "check_selectors",
    "parse_config",
    "ranges",
]
