"""Idempotency keys on a cluster that changes between a request and its repeat."""

from pathlib import Path

import pytest

from tests.support.apps import write_app
from tests.support.cluster import eventually, leader_overview
from tests.support.rest import Http

pytestmark = pytest.mark.tier(2)


def test_a_key_stays_tied_to_its_call_across_archiving_and_deploys(new_cluster, tmp_path: Path):
    cluster = new_cluster(masters=1, executors=1, master_config={"metadata": {"retention": "0s"}})
    client, http, path = cluster.client(), Http.of(cluster), "apps/shop/functions/pay/start?wait=30s"
    client.apps.deploy(write_app(tmp_path, "@tiflow.task\ndef pay(a, b): return a + b"))
    body = {"kwargs": {"a": 1, "b": 2}}
    job = http("POST", path, body, idempotency_key="k")
    eventually(lambda: leader_overview(client).archived == 1)
    for change in ({"kwargs": {"a": 999, "b": 2}}, {"options": {"id": "x"}}, {"options": {"retries": 1}}):
        status, error = http.send("POST", path, body | change, idempotency_key="k")
        assert (status, f"job {job['id']} with a different request" in error["message"]) == (409, True)

    client.apps.deploy(write_app(tmp_path, "@tiflow.task\ndef pay(amount): ..."))
    cluster.restart("m1")
    cluster.wait_leader()

    again = http("POST", path, {"args": [], "kwargs": {"b": 2, "a": 1}}, idempotency_key="k")
    assert (again["uid"], again["result"]) == (job["uid"], 3)
    assert http.send("POST", path, {"args": [5]}, idempotency_key="k")[0] == 409
