"""The week of history with which the soak's cluster begins. No fault may lose any part of that history."""

import os
import random
from collections.abc import Iterator
from functools import partial

import tiflow
from tests.support.cluster import Cluster
from tests.support.old_cluster import generate, originals
from tests.support.old_cluster.copies import Copy
from tests.system.chaos.patience import patiently

#: The full amounts would leave two cores no time for work, because the soak restarts a master every few seconds.
AMOUNTS = generate.Amounts().scaled(0.02)
KEEP = "30d"  #: of the old jobs, because the soak's masters keep other jobs for less than a minute
SAMPLE_SIZE = 100  #: the number of jobs of each kind that are read or woken up at the end


class Past:
    def __init__(self, cluster: Cluster) -> None:
        """Make a new cluster old. This closes its clients, and restarts its processes."""
        self._plan = generate.grow_old(cluster, AMOUNTS, keep=KEEP)
        os.sync()  # a power cut would lose the generated files
        generate.start(cluster)
        self._client = cluster.client(timeout=60.0)
        self.job_counts = patiently(self._client.admin.overview).jobs  #: by state
        self.blob_names = {path.name for path in generate.blob_files(cluster, "*")}
        self.last_uid = patiently(partial(self._client.jobs, limit=1))[0].uid

    def check(self) -> list[str]:
        """Read results and logs, and let waiting jobs finish. Return the problems."""
        ended = [*self._sample("send"), *self._sample("render")]
        delayed, sleeping = list(self._sample("delayed")), list(self._sample("sleeping"))
        for _, job in delayed:
            job.run_now()
        for _, job in sleeping:
            job.signal("reply")

        problems = []
        for copy, job in ended + delayed + sleeping:
            result = patiently(partial(job.result, timeout=30))
            if result.rstrip() not in (copy.order, copy.order.encode()):
                problems.append(f"the old job {job.id} has the result {result!r:.100} instead of {copy.order}")
        newest = self._job(max(self._plan.copies(["send"])))
        if originals.read_logs(newest) != self._plan.originals["send"].logs:
            problems.append(f"the old job {newest.id} has lost its log")
        return problems

    def _sample(self, kind: str) -> Iterator[tuple[Copy, tiflow.Job]]:
        for copy in random.sample(list(self._plan.copies([kind])), SAMPLE_SIZE):
            yield copy, self._job(copy)

    def _job(self, copy: Copy) -> tiflow.Job:
        (info,) = self._client.jobs(before_uid=copy.uid + 1, limit=1)
        assert info.uid == copy.uid, f"{copy} is lost"
        return self._client.job(info.id)
