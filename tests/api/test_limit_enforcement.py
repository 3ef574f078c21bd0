"""The leader of a real cluster enforces limits, as the tasks' own records show."""

from itertools import pairwise

import pytest

import tiflow
from tests.support.cluster import Cluster
from tiflow.spec.limits import LimitSpec, LimitUse, Rate
from tiflow.spec.model import Command, JobSpec, TaskSpec

pytestmark = pytest.mark.tier(2)


def test_two_jobs_share_a_concurrency_and_a_rate(cluster: Cluster, tmp_path):
    script = 'mkdir "$0/lock" && date +%s%N >> "$0/starts" && rmdir "$0/lock"'
    use = LimitUse(LimitSpec("shared-by-two-jobs", 1, Rate(1, 200)))
    task = TaskSpec(Command(("sh", "-c", script, str(tmp_path))), 4, limits=(use,))
    client = cluster.client()

    jobs = [client.start(JobSpec("", task)) for _ in range(2)]

    assert [job.wait(60).state for job in jobs] == ["succeeded", "succeeded"]
    starts_ms = [int(line) / 1e6 for line in (tmp_path / "starts").read_text().split()]
    gaps_ms = [later - earlier for earlier, later in pairwise(starts_ms)]
    assert len(gaps_ms) == 7
    assert sum(gaps_ms) > 7 * 100  # a command counts as started a moment before it reads the clock


def test_a_task_cannot_wait_for_a_call_that_needs_its_own_limit(cluster: Cluster):
    limit = tiflow.Limit("held-by-the-caller", concurrency=1)

    @tiflow.task(limit=limit)
    def inner() -> int:
        return 1

    @tiflow.task(limit=limit)
    def outer() -> int:
        return inner.submit().result()

    with cluster.client(), pytest.raises(Exception, match="which its caller holds"):
        outer.start().result(60)
