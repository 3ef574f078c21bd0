"""Members that run on a copy of a data directory: beside the original, or in its place."""

import shutil

import pytest

from tests.unit.raft.conftest import until
from tiflow.errors import FailedPrecondition
from tiflow.raft import address_watch
from tiflow.raft.storage.identity import read_identity


async def formed(cluster):
    leader = await cluster.leader()
    await leader.propose(b"first")
    await cluster.agree(1)
    await until(lambda: all(not node.status().learner for node in cluster.nodes.values()), "all may vote")
    return leader


@pytest.mark.parametrize("direct_address", ["127.0.0.1:0", ""], ids=["direct", "grpc"])
async def test_peers_refuse_a_copy_whatever_the_state_of_the_original(make_cluster, direct_address, monkeypatch):
    cluster = make_cluster(direct_address=direct_address)
    await cluster.start()
    await formed(cluster)
    shutil.copytree(cluster.directory / "m2", cluster.directory / "copy")
    copy = cluster.make("m2", data_dir=str(cluster.directory / "copy"), listen_address="elsewhere:1")
    original = f"127.0.0.1:{cluster.ports['m2']}"

    async def is_refused(reason):
        refused = copy._transport.refused
        refused.clear()
        await until(lambda: reason in refused.get("m3", ""), reason)
        assert "the process at elsewhere:1" in refused["m3"]
        assert copy._transport._links["m3"].number == 0  # it has never had a stream

    await copy.start()
    try:
        await is_refused(f"already running at {original}")

        cluster.nodes["m2"]._transport.end_sessions()
        await cluster.stop("m3")
        await cluster.start("m3")  # it has never seen the original
        await is_refused(f"already running at {original}")

        monkeypatch.setattr(address_watch, "ADDRESS_CHECK_S", 0.01)
        with pytest.raises(FailedPrecondition, match="already running"):
            await copy.watch_address()

        await cluster.stop("m2")
        await is_refused(f"does not answer at {original}")

        await cluster.start("m2")
        await until(lambda: cluster.nodes["m2"]._transport.connected("m3"), "the original is accepted again")
    finally:
        await copy.stop()


async def test_a_member_with_an_old_image_is_a_learner_until_it_has_caught_up(cluster):
    leader = await formed(cluster)
    restored, behind = await cluster.followers()
    directory = cluster.directory / restored
    image = shutil.copytree(directory, cluster.directory / "image")
    await cluster.stop(behind)
    await leader.propose(b"acknowledged")
    await cluster.stop(restored)
    leader._core.resign()  # as after leader-fallback
    shutil.rmtree(directory)
    image.rename(directory)

    await cluster.start(restored)

    await until(lambda: not read_identity(directory).may_vote, "it is a learner")
    assert cluster.nodes[restored].status().learner
    await cluster.start(behind)
    await cluster.agree(2)
    await until(lambda: read_identity(directory).may_vote, "it may vote again")
