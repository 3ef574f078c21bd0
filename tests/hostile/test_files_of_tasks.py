"""Odd files that tasks leave in the data directory do not end their executor."""

import pytest

from tests.cluster.harness import Cluster

pytestmark = pytest.mark.cluster


def test_an_executor_survives_odd_names_and_deep_trees():
    deep = "/".join("a" * 1_500)
    with Cluster(masters=1, executors=1) as cluster:
        client, data = cluster.client(), cluster.data_dir("e1")
        odd = f"mkdir -p {deep}; cd {data}; mkdir -p work/{deep} logs/1/{deep} results/{'9' * 30} results/²"
        assert client.run_command(["sh", "-ec", odd], outputs=["**"], retries_max=0).wait(timeout_s=60).ended

        cluster.restart("e1")

        assert client.run_command(["true"]).wait(timeout_s=60).state == "Finished"
        assert not (data / "work" / "a").exists()
        client.run_command(["rm", "-rf", f"{data}/logs/1"]).wait(timeout_s=60)
