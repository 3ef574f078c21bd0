"""Machines often have a proxy for the internet, which cannot reach the addresses of the cluster."""

from collections.abc import Callable

from tests.support.calls import start_command
from tests.support.cluster import Cluster


def test_a_cluster_forms_although_its_machines_have_a_proxy(new_cluster: Callable[..., Cluster]):
    unreachable = "http://127.0.0.1:1"
    cluster = new_cluster(masters=3, executors=1, env={"https_proxy": unreachable, "no_proxy": ""})

    job = start_command(cluster.client(), ["printenv", "https_proxy"], result="stdout")

    assert list(job.results()) == [f"{unreachable}\n"]
