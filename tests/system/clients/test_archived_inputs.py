"""Jobs among the arguments that are no longer in the memory of the masters."""

from pathlib import Path

import pytest

import tiflow
from tests.support.apps import write_app
from tests.support.cluster import SLOWDOWN, eventually, leader_overview

pytestmark = pytest.mark.tier(2)

LONG_S = 60 * SLOWDOWN


def test_an_archived_job_passes_on_its_result_or_its_exception(new_cluster, tmp_path: Path):
    cluster = new_cluster(masters=1, executors=1, master_config={"metadata": {"retention": "0s"}})
    with tiflow.connect(cluster.master_addrs) as client:
        client.apps.deploy(write_app(tmp_path, "@tiflow.task\ndef size(data): return len(data)"))
        zeros, size, by_name = tiflow.task(lambda n: bytes(n)), tiflow.task(len), client.function("shop/size")
        inputs = [zeros.start(3), zeros.start(1 << 20), zeros.start_map([1, 2]), zeros.start(-1)]
        eventually(lambda: leader_overview(client).archived == len(inputs), within_s=LONG_S)

        for call in (size.start, size.submit, by_name.start):
            *sizes, error = tiflow.gather([call(job) for job in inputs], LONG_S, return_exceptions=True)
            assert (sizes, repr(error)) == ([3, 1 << 20, 2], "ValueError('negative count')")

        # A retry sees that its input has been repaired, although that input is back in the archive.
        file = tmp_path / "data"
        first = tiflow.task(lambda: file.read_bytes()).start()
        flow = tiflow.workflow(lambda data: len(data))
        dependents = [size.start(first), size.start_map([first]), flow.start(first)]
        assert [job.wait(timeout=LONG_S).state for job in dependents] == ["failed"] * 3
        file.write_bytes(b"abcd")
        first.retry()
        assert first.result(LONG_S) == b"abcd"
        # The job of the submitted calls may still be open.
        eventually(lambda: leader_overview(client).archived >= len(client.jobs()) - 1, within_s=LONG_S)
        for job in dependents:
            job.retry()
        assert tiflow.gather(dependents, LONG_S) == [4, [4], 4]
