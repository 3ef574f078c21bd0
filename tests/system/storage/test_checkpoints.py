"""Checkpoints as job masters and workers use them, through any master of the cluster."""

from collections.abc import Callable

import pytest

from tests.support.checkpoints import checkpoints_of
from tests.support.cluster import Cluster, eventually
from tests.support.mysql import Server
from tiflow.errors import FailedPrecondition, InvalidArgument, NotFound

pytestmark = pytest.mark.mysql


@pytest.mark.tier(1)
def test_checkpoints_survive_the_leader_and_are_deleted_with_the_job(
    new_cluster: Callable[..., Cluster], mysql: Server
):
    url = mysql.create_database("checkpoints")
    cluster = new_cluster(masters=3, executors=1, metadata_url=url)
    client = cluster.client()
    job = client.command(["sleep", "600"], id="j")
    first = checkpoints_of(client.job("j", uid=job.uid), attempt=1)
    first.put("epoch", b"1")
    first.put("shard/0", b"x" * 100_000)
    first.put("shard/1", b"")
    assert first.get("epoch") == b"1"
    assert first.get("no-such-key") is None

    leader = cluster.wait_leader()
    cluster.kill(leader)
    first.put("epoch", b"2")
    second = checkpoints_of(client.job("j"), attempt=2)
    assert second.get("epoch") == b"2"
    with pytest.raises(FailedPrecondition, match="attempt 1 of the job master has been replaced by attempt 2"):
        first.put("epoch", b"late")
    worker = checkpoints_of(client.job("j"), attempt=1, holder="worker-0")
    worker.put("worker-0/offset", b"7")
    second.delete("shard/1")
    read_only = checkpoints_of(client.job("j"))
    assert [(one.key, one.size) for one in read_only.list()] == [
        ("epoch", 1),
        ("shard/0", 100_000),
        ("worker-0/offset", 1),
    ]
    assert [one.key for one in read_only.list("shard/")] == ["shard/0"]
    with pytest.raises(InvalidArgument, match="attempt = 0"):
        read_only.put("epoch", b"3")
    with pytest.raises(NotFound):
        checkpoints_of(client.job("other"), attempt=1).get("k")

    client.job("j").cancel()
    client.job("j").wait(timeout=20)
    client.job("j").delete()
    again = client.command(["true"], id="j")
    eventually(lambda: checkpoints_of(client.job("j", uid=again.uid), attempt=1).get("epoch") is None)
    with pytest.raises(NotFound):
        checkpoints_of(client.job("j", uid=job.uid), attempt=2).put("epoch", b"late")
