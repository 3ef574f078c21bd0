"""What makes single tasks fast, checked by counts and by order instead of by time."""

import gc

import pytest

import tiflow
from tests.support.calls import start_command, start_map
from tests.support.cluster import Cluster, eventually
from tiflow.base import ids
from tiflow.rpc import api
from tiflow.rpc.channel import Call


@pytest.mark.tier(2)
def test_a_job_of_one_task_needs_two_entries_and_its_client_finds_the_leader(cluster: Cluster):
    leader = cluster.wait_leader()
    status = cluster.status()
    addresses = [status[name].address for name in sorted(status, key=leader.__eq__)]
    with tiflow.connect(addresses) as client:
        for number in range(50):
            assert list(start_map(client, "operator:neg", [number]).results()) == [-number]

        assert cluster.status()[leader].last_index - status[leader].last_index < 50 * 2.5
        eventually(lambda: client._masters.call(api.RaftStatus())[0].role == "leader")


@pytest.mark.tier(2)
def test_streams_that_are_not_read_to_their_end_are_freed(cluster: Cluster):
    def calls() -> int:
        gc.collect()
        return sum(type(one) is Call for one in gc.get_objects())

    job, before = start_map(cluster.client(), "operator:neg", [1]), calls()
    for _ in range(30):
        next(job.results())

    eventually(lambda: calls() - before < 10)


def test_a_generated_id_that_is_taken_is_replaced(cluster: Cluster, monkeypatch: pytest.MonkeyPatch):
    generated = iter(["same", "same", "other"])
    monkeypatch.setattr(ids, "new_id", lambda *_: next(generated))

    assert [start_command(cluster.client(), ["true"]).id for _ in range(2)] == ["same", "other"]
