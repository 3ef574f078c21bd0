"""Tasks near their data, quotas of projects, and what operators see of data."""

import os
import re

import pytest

import tiflow
from tests.support import stores
from tests.support.calls import start, start_map
from tests.support.cluster import SLOWDOWN, eventually
from tests.support.metrics import samples

MIB = 1 << 20
LONG_S = 60 * SLOWDOWN
PATCH = """
from tiflow.master.blobs import census
census.OVERDUE_S = 0
"""


@pytest.mark.tier(3)
def test_data_attracts_tasks_is_counted_and_is_reported_when_its_holders_are_down(new_cluster):
    cluster = new_cluster(masters=1, executors=4, slots=1, patches={"m1": PATCH})
    client = cluster.client()
    cluster.cli("project", "set", "default", "--data-max", "5MiB", check=True)
    assert client.projects.set("default", weight=2).data_quota_bytes == 5 * MIB
    with pytest.raises(
        tiflow.errors.ResourceExhausted, match=r"may keep 5 MiB .* `tiflow project set default --data-max"
    ):
        client.put(bytes(6 * MIB))

    # each value is on two of the executors, and no other one has to fetch it
    handles = [client.put(os.urandom(2 * MIB)) for _ in range(2)]
    with client.executor() as pool:
        assert [pool.submit(len, handle).result(LONG_S) for handle in handles * 2] == [2 * MIB] * 4
    assert [start(client, len, handle).result() for handle in handles] == [2 * MIB] * 2
    assert [len(stores.files(cluster, name)) for name in cluster.executors] == [1] * 4

    size = stores.files(cluster, "e1")[0].stat().st_size
    eventually(lambda: client.projects.get("default").data_bytes == 2 * size)
    assert [one.data_bytes for one in client.admin.executors()] == [size] * 4
    assert re.search(r"DATA +MAX DATA +UID\n.* 4 MiB +5 MiB", cluster.cli("project", "list").stdout)
    found = samples(cluster.get("m1"))
    assert (found['data_bytes{project="default"}'], found["data_stored_bytes"]) == (2 * size, 4 * size)
    assert found['data_blobs_at_risk{state="lost"}'] == 0
    # the last sweep may have seen a value before its second copy
    eventually(lambda: samples(cluster.get("m1"))['data_blobs_at_risk{state="degraded"}'] == 0)

    # a leader that has never heard of a blob still misses it
    start_map(client, len, handles[:1], id="waits", selectors=["nowhere"])
    assert client.job("waits").info().data_bytes == size
    client.close()
    for name in ("m1", *cluster.executors):
        cluster.kill(name)
    cluster.restart("m1")
    cluster.wait_leader()
    client = cluster.client()
    line = "data of project default is lost: 2 MiB of data on no executor or master that is running; needed by waits"
    eventually(lambda: line in [alert.text for alert in client.admin.overview().alerts])
    eventually(lambda: samples(cluster.get("m1")).get('data_blobs_at_risk{state="lost"}') == 1)
    assert {one.data_bytes for one in client.admin.executors()} == {None}

    for name in cluster.executors:
        cluster.restart(name)
    eventually(lambda: not [one for one in client.admin.overview().problems if one.kind == "data"])
    assert client.projects.set("default", data_max=0).data_quota_bytes == 8 << 30
