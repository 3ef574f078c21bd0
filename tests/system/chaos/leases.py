"""Long calls for the fault that aims at leases.

A leader that ends a lease too early does harm only for a second or two, and only if the old attempt is still running
and another executor has a free slot. These calls bring about both.
"""

import os
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import count
from pathlib import Path

from tests.support.cluster import Cluster, eventually
from tests.system.chaos import record
from tests.system.chaos.deployed_app import NAME
from tests.system.chaos.faults import EXECUTORS
from tests.system.chaos.patience import KEEP_S, PATIENCE_S, delete, patiently
from tests.system.chaos.record import LEASE_S, Attempt

CALLS = 4


class LeaseBait:
    def __init__(self, cluster: Cluster) -> None:
        self._client = cluster.client(timeout=60.0)
        self._hosts = {os.readlink(f"/proc/{cluster.pid(name)}/ns/net"): name for name in EXECUTORS}
        self._file = Path(f"{cluster.directory / record.FILE}-bait")
        self._numbers = count()
        self.repeats = 0  #: the calls that have lost their first attempt

    @contextmanager
    def running(self, problems: list[str]) -> Iterator[str]:
        """Yield the executor that runs most of the calls. Afterwards, check that no attempts have overlapped."""
        id = f"bait-{next(self._numbers)}"
        bait = self._client.function(f"{NAME}/bait").options(id=id, keep=KEEP_S)
        job = patiently(lambda: bait.start_map([3 * LEASE_S] * CALLS))
        eventually(lambda: len(self._attempts(id)) >= CALLS, PATIENCE_S, every_s=0.1)
        ((host, _),) = Counter(attempt.host for attempt in self._attempts(id)).most_common(1)
        yield self._hosts[host]
        patiently(lambda: job.result(timeout=30))
        self.repeats += len(self._attempts(id)) - CALLS
        problems += record.overlaps(self._attempts(id))
        delete(job)

    def _attempts(self, id: str) -> Sequence[Attempt]:
        lines = self._file.read_text().splitlines() if self._file.exists() else []
        return record.read_attempts(line for line in lines if f'"{id}"' in line)
