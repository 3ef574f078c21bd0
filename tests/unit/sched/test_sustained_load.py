"""A steady load of jobs whose results are as large as the log allows, in simulated time."""

import pytest

from tests.unit.sched.support import Cluster
from tiflow.sched.state.cluster import Project
from tiflow.spec.model import DURABLE_INLINE_BYTES_MAX

TICK_MS, JOBS_PER_TICK = 100, 40


@pytest.mark.parametrize(("quota_mib", "seconds"), [(32, 8), pytest.param(512, 600, marks=pytest.mark.tier(3))])
def test_results_move_to_the_archive_before_they_fill_their_project(quota_mib: int, seconds: int) -> None:
    cluster = Cluster(checks=False)
    cluster.run(lambda state: state.projects.put(Project("default", memory_bytes_max=quota_mib << 20)))
    cluster.join(slots=JOBS_PER_TICK)
    cluster.function()
    values = (bytes(DURABLE_INLINE_BYTES_MAX),)
    peak_bytes = 0

    for _ in range(seconds * 1_000 // TICK_MS):
        replies = cluster.commit(*(cluster.starting(arguments=bytes(2_000)) for _ in range(JOBS_PER_TICK)))
        cluster.settle()
        replies += cluster.commit(*(cluster.reporting(call, values=values) for call in cluster.running()))
        assert [reply.error for reply in replies] == [None] * 2 * JOBS_PER_TICK
        peak_bytes = max(peak_bytes, cluster.state.index.usage["default"].memory_bytes)
        cluster.advance(TICK_MS)
        cluster.entries.clear()
        cluster.archive.clear()

    print(f"the project has used at most {peak_bytes >> 20} MiB")
    assert peak_bytes < (quota_mib << 20) * 3 // 4
