"""Results that a client receives before the masters have committed them."""

import operator
from pathlib import Path

import pytest

import tiflow
from tests.api.test_small_jobs import HOLD_COMMITS
from tests.support.cluster import eventually


def test_a_result_arrives_before_its_commit_only_on_request(new_cluster, tmp_path: Path):
    hold = tmp_path / "hold"
    cluster = new_cluster(masters=1, executors=2, patches={"m1": HOLD_COMMITS.format(hold=str(hold))})
    client = cluster.client()
    with pytest.raises(tiflow.InvalidArgument, match="durability = 'quick': must be"):
        client.run_command(["true"], durability="quick")

    with client.executor(durability="fast") as fast, client.executor() as safe:
        assert fast.submit(operator.neg, 1).result() == safe.submit(operator.neg, 1).result()
        eventually(lambda: client.get(fast.id).running == 0)
        hold.touch()
        try:
            committed = safe.submit(operator.neg, 2)
            assert fast.submit(operator.neg, 3).result(30) == -3
            assert not committed.done()
        finally:
            hold.unlink()
        assert committed.result() == -2

    job = client.run_python("operator:neg", range(2_000), durability="fast")
    assert [result.value for result in job.results()] == [-number for number in range(2_000)]
    assert sorted(result.index for result in job.results(ordered=False)) == list(range(2_000))
