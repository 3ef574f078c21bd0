import asyncio
import shutil
import threading
from functools import partial

import pytest

from tests.unit.raft.conftest import NO_TIMEOUTS, SHORT_TIMEOUTS, until
from tiflow.errors import (
    FailedPrecondition,
    InvalidArgument,
    NotLeader,
    OutcomeUnknown,
    ResourceExhausted,
    Unavailable,
)
from tiflow.raft.api import Member
from tiflow.raft.consensus.library import Fatal, now_s
from tiflow.raft.network.transport import PeerTransport
from tiflow.raft.node import SETTLED_S
from tiflow.raft.storage.identity import Identity, save_identity
from tiflow.raft.storage.wal import ENTRY_BYTES_MAX, WalDamaged


async def propose(node, *entries):
    return await asyncio.gather(*(node.propose(entry.encode()) for entry in entries))


def numbered(count, prefix="e"):
    return [f"{prefix}{number}" for number in range(count)]


@pytest.fixture
def make_patient_cluster(make_cluster, monkeypatch):
    """Many proposals block the event loop of all members. That must not look like a dead leader or a stalled disk."""
    monkeypatch.setattr("tiflow.raft.network.transport.PEER_TIMEOUT_S", 600)
    monkeypatch.setattr("tiflow.raft.consensus.election.DISK_STALL_S", 600)
    return partial(make_cluster, **NO_TIMEOUTS)


# --- normal operation


async def test_three_empty_members_form_a_cluster_and_elect_a_leader(cluster):
    leader = await cluster.leader()

    assert len({node.cluster_id for node in cluster.nodes.values()}) == 1
    assert leader.cluster_id
    assert leader.status().role == "leader"


async def test_every_member_applies_a_thousand_concurrent_proposals_in_one_order(cluster):
    leader = await cluster.leader()

    replies = await propose(leader, *numbered(1000))

    assert sorted(replies) == list(range(1, 1001))
    await cluster.agree(1000)


async def test_a_follower_names_the_leader(cluster):
    leader = await cluster.leader()
    (follower, _) = await cluster.followers()

    with pytest.raises(NotLeader) as caught:
        await cluster.nodes[follower].propose(b"x")

    assert caught.value.leader == leader.status().address
    with pytest.raises(NotLeader):
        await cluster.nodes[follower].barrier()


async def test_the_leader_knows_its_followers(cluster):
    leader = await cluster.leader()
    await propose(leader, "a")
    await until(lambda: all(peer.lag == 0 for peer in leader.status().peers), "the followers have all entries")

    status = leader.status()

    assert [peer.connected for peer in status.peers] == [True, True]
    assert status.applied_index == status.commit_index == status.durable_index == status.last_index


async def test_a_connected_follower_is_silent_after_a_long_time_without_a_reply(cluster, monkeypatch):
    leader = await cluster.leader()
    await propose(leader, "a")
    await until(lambda: all(peer.lag == 0 for peer in leader.status().peers), "the followers have all entries")
    hung = leader.status().peers[0].name

    with monkeypatch.context() as patch:
        patch.setattr(leader._core, "last_contact", lambda peer: now_s() - (1e6 if peer.id == hung else 0))
        peers = leader.status().peers

    assert [(peer.connected, peer.silent) for peer in peers] == [(True, True), (True, False)]


async def test_the_largest_entry_passes_and_a_larger_one_is_refused(cluster):
    leader = await cluster.leader()

    assert await leader.propose(b"x" * ENTRY_BYTES_MAX) == 1
    with pytest.raises(ResourceExhausted, match="must have at most"):
        await leader.propose(b"x" * (ENTRY_BYTES_MAX + 1))

    await cluster.agree(1)


@pytest.mark.tier(2)
async def test_proposals_are_rejected_when_too_many_are_pending(make_patient_cluster):
    cluster = make_patient_cluster()
    await cluster.start()
    leader = await cluster.leader()

    results = await asyncio.gather(
        *(leader.propose(b"%d" % number) for number in range(10_100)), return_exceptions=True
    )

    refused = [result for result in results if isinstance(result, ResourceExhausted)]
    assert len(refused) == 100
    await cluster.agree(10_000)


async def test_role_callbacks_report_the_leader_when_its_state_is_complete(cluster):
    leader = await cluster.leader()

    roles = cluster.roles[cluster.name_of(leader)]

    assert roles[-1] == ("leader", leader.term)
    assert [role for role, _ in roles].count("leader") == 1


async def test_a_callback_that_raises_does_not_affect_others(cluster):
    leader = await cluster.leader()
    called = []
    leader.on_role(lambda *_: 1 / 0)
    leader.on_role(lambda role, _term: called.append(role))

    await leader.transfer(next(name for name in cluster.roles if name != cluster.name_of(leader)))

    await until(lambda: "follower" in called, "the second callback is called")
    await propose(await cluster.leader(), "a")


async def test_a_leader_does_not_hand_over_to_a_peer_that_has_just_started(cluster):
    leader = await cluster.leader()
    settled = min(await cluster.followers())  # the last name wins a tie
    leader._core.connected_at[settled] -= SETTLED_S
    await propose(leader, "a")

    assert (await leader.transfer()).name == settled


# --- reads


async def test_a_barrier_waits_for_all_entries_committed_before_it(cluster):
    leader = await cluster.leader()
    await propose(leader, *numbered(10))

    indices = await asyncio.gather(*(leader.barrier() for _ in range(50)))

    assert min(indices) >= leader.status().commit_index
    assert len(cluster.machines[cluster.name_of(leader)].entries) == 10


async def test_barriers_fail_without_a_majority_and_the_leader_steps_down(make_cluster):
    cluster = make_cluster(**SHORT_TIMEOUTS)
    await cluster.start()
    leader = await cluster.leader()
    await cluster.stop(*await cluster.followers())

    with pytest.raises(NotLeader):
        await leader.barrier()
    assert not leader.is_leader


# --- failures


async def test_a_restarted_member_catches_up(cluster):
    leader = await cluster.leader()
    await propose(leader, *numbered(20, "a"))
    (victim, _) = await cluster.followers()
    await cluster.stop(victim)
    await propose(leader, *numbered(20, "b"))

    await cluster.start(victim)

    await cluster.agree(40)


async def test_another_member_becomes_the_leader_when_the_leader_stops(cluster):
    old = await cluster.leader()
    await propose(old, *numbered(50))
    name, term = cluster.name_of(old), old.term
    await cluster.stop(name)

    new = await cluster.leader()
    await propose(new, "after")

    assert new.term > term
    await cluster.start(name)
    await cluster.agree(51)


async def test_pending_proposals_have_an_unknown_outcome_when_the_majority_is_lost(make_cluster):
    cluster = make_cluster(**SHORT_TIMEOUTS)
    await cluster.start()
    leader = await cluster.leader()
    released, write = threading.Event(), leader._disk._file.write
    leader._disk._file.write = lambda ops: (released.wait(30), write(ops))  # no commit before the followers stop
    first = asyncio.ensure_future(leader.propose(b"perhaps"))
    await asyncio.sleep(0)
    await cluster.stop(*(name for name, node in cluster.nodes.items() if node is not leader))

    with pytest.raises(OutcomeUnknown):
        await first
    with pytest.raises(NotLeader):
        await leader.propose(b"too late")
    released.set()


async def test_all_entries_survive_a_restart_of_all_members(cluster):
    await propose(await cluster.leader(), *numbered(100))
    identity = cluster.nodes["m1"].cluster_id
    await cluster.stop()

    await cluster.start()

    await propose(await cluster.leader(), "after")
    await cluster.agree(101)
    assert cluster.nodes["m2"].cluster_id == identity


async def test_leadership_can_be_transferred(cluster):
    leader = await cluster.leader()
    (target, _) = await cluster.followers()

    new = await leader.transfer(target)

    assert new.name == target
    await until(lambda: cluster.nodes[target].is_leader, "the target is the leader")
    assert not leader.is_leader


async def test_leadership_is_transferred_only_to_a_connected_peer(cluster):
    leader = await cluster.leader()

    with pytest.raises(InvalidArgument, match="m9 is not a peer"):
        await leader.transfer("m9")

    (target, _) = await cluster.followers()
    await cluster.stop(target)
    await until(lambda: not all(peer.connected for peer in leader.status().peers), "the peer is disconnected")
    with pytest.raises(Unavailable, match="not connected"):
        await leader.transfer(target)


async def test_an_exception_of_the_state_machine_stops_the_node(make_cluster):
    cluster = make_cluster(["m1"])
    await cluster.start()
    node = await cluster.leader()

    with pytest.raises((OutcomeUnknown, NotLeader)):
        await node.propose(b"poison")

    with pytest.raises(Fatal, match="cannot apply this"):
        async with asyncio.timeout(30):
            await node.fatal
    assert not node.is_leader


async def test_a_disk_error_stops_the_node_and_fails_pending_proposals(make_cluster):
    cluster = make_cluster(["m1"])
    await cluster.start()
    node = await cluster.leader()

    def fail(ops):
        raise OSError(28, "No space left on device")

    node._disk._file.write = fail

    with pytest.raises(OutcomeUnknown):
        await node.propose(b"lost")
    with pytest.raises(OSError, match="No space left"):
        async with asyncio.timeout(30):
            await node.fatal


async def test_a_returning_member_does_not_depose_the_leader(cluster):
    leader = await cluster.leader()
    (victim, _) = await cluster.followers()
    await cluster.stop(victim)
    term = leader.term
    await cluster.start(victim)
    await until(lambda: cluster.nodes[victim].leader is not None, "the member knows the leader")
    await propose(leader, "a")

    assert leader.is_leader
    assert leader.term == term


# --- snapshots


async def test_a_lagging_follower_receives_a_snapshot(make_patient_cluster):
    cluster = make_patient_cluster(snapshot_entries=2000)
    await cluster.start()
    leader = await cluster.leader()
    (victim, _) = await cluster.followers()
    await cluster.stop(victim)
    await propose(leader, *numbered(5000))
    await leader.snapshot()
    assert leader.status().first_index > 2

    await cluster.start(victim)
    await cluster.agree(5000)
    await propose(leader, "after")

    await cluster.agree(5001)
    assert cluster.machines[victim].restored == 1
    assert cluster.nodes[victim].status().snapshot_index > 0


async def test_a_forced_snapshot_shortens_the_log_and_survives_a_restart(make_cluster):
    cluster = make_cluster(["m1"])
    await cluster.start()
    await propose(await cluster.leader(), *numbered(3000))

    index = await cluster.nodes["m1"].snapshot()

    assert index == cluster.nodes["m1"].status().snapshot_index
    await propose(cluster.nodes["m1"], "after")
    await cluster.stop()
    await cluster.start()
    await cluster.leader()
    await cluster.agree(3001)
    assert cluster.machines["m1"].restored == 1


async def test_a_damaged_snapshot_prevents_the_start(make_cluster):
    cluster = make_cluster(["m1"])
    await cluster.start()
    await propose(await cluster.leader(), *numbered(10))
    await cluster.nodes["m1"].snapshot()
    await cluster.stop()
    path = cluster.directory / "m1" / "snapshot"
    path.write_bytes(path.read_bytes()[:-1] + b"?")

    with pytest.raises(FailedPrecondition, match="checksum"):
        await cluster.start()


# --- membership


async def test_a_single_master_commits_and_reads_without_waiting_for_a_timer(make_cluster, monkeypatch):
    cluster = make_cluster(["m1"])
    await cluster.start()
    leader = await cluster.leader()
    monkeypatch.setattr(leader._ticker, "request_after", lambda pause: None)

    async with asyncio.timeout(10):
        for entry in numbered(5):
            await propose(leader, entry)
            await leader.barrier()


async def test_a_single_master_keeps_its_entries_after_a_restart(make_cluster):
    cluster = make_cluster(["m1"])
    await cluster.start()
    await propose(await cluster.leader(), *numbered(100))
    await cluster.stop()

    await cluster.start()

    await cluster.leader()
    await cluster.agree(100)


async def test_two_of_three_empty_members_do_not_form_a_cluster(make_cluster):
    cluster = make_cluster()
    for name in cluster.names:
        cluster.bind(name)
    await cluster.start("m1", "m2")
    await until(lambda: cluster.nodes["m1"]._transport.greetings(), "m1 and m2 are connected")

    assert {node.status().role for node in cluster.nodes.values()} == {"forming"}
    assert cluster.nodes["m1"].cluster_id == ""

    await cluster.start("m3")
    assert (await cluster.leader()).cluster_id


async def test_a_member_that_lost_its_disk_joins_again_and_votes_when_it_has_caught_up(cluster):
    leader = await cluster.leader()
    await propose(leader, *numbered(100))
    (victim, _) = await cluster.followers()
    await cluster.stop(victim)
    shutil.rmtree(cluster.directory / victim)

    await cluster.start(victim)

    await cluster.agree(100)
    await until(lambda: cluster.nodes[victim].membership.identity.may_vote, "the member may vote again")
    assert cluster.nodes[victim].cluster_id == leader.cluster_id


async def test_the_directory_of_a_single_master_cannot_be_used_with_peers(make_cluster):
    lone = make_cluster(["m1"])
    await lone.start()
    await lone.stop()

    three = make_cluster()
    for name in three.names:
        three.bind(name)

    with pytest.raises(
        FailedPrecondition, match=r"created for the members m1, but the configuration has m1=.*, m2=.*, m3="
    ):
        await three.start("m1")


async def test_a_directory_can_be_used_by_one_process_only(make_cluster):
    cluster = make_cluster(["m1"])
    await cluster.start()

    with pytest.raises(FailedPrecondition, match="in use"):
        await cluster.make("m1").start()


async def test_a_directory_without_its_wal_is_refused(make_cluster):
    cluster = make_cluster(["m1"])
    await cluster.start()
    await cluster.stop()
    for path in (cluster.directory / "m1").glob("journal-*"):
        path.unlink()

    with pytest.raises(
        FailedPrecondition, match="its write-ahead log, which holds the votes of this master, is missing"
    ):
        await cluster.start()


async def test_a_log_without_an_identity_is_refused(make_cluster):
    """Its cluster is unknown, so its entries could get into the log of another cluster."""
    cluster = make_cluster(["m1"])
    await cluster.start()
    await propose(await cluster.leader(), "a")
    await cluster.stop()
    (cluster.directory / "m1" / "identity.json").unlink()

    with pytest.raises(FailedPrecondition, match=r"not its identity\.json"):
        await cluster.start()


async def test_a_damaged_wal_prevents_the_start(make_cluster):
    cluster = make_cluster(["m1"])
    await cluster.start()
    await propose(await cluster.leader(), *numbered(10))
    await cluster.stop()
    (path,) = (cluster.directory / "m1").glob("journal-*")
    data = bytearray(path.read_bytes())
    data[60] ^= 1
    path.write_bytes(data)

    with pytest.raises(WalDamaged, match=path.name):
        await cluster.start()


async def test_a_member_of_another_cluster_is_refused(make_cluster):
    cluster = make_cluster()
    await cluster.start()
    await cluster.leader()
    await cluster.stop("m3")
    entries = tuple(member.entry for member in cluster.members)
    save_identity(cluster.directory / "m3", Identity(cluster_id="0123456789abcdef", name=entries[2], members=entries))

    await cluster.start("m3")
    await until(lambda: "0123456789abcdef" in cluster.nodes["m1"]._transport.refused.get("m3", ""), "m1 refuses m3")

    assert cluster.nodes["m3"].leader is None
    await until(lambda: len(cluster.leaders) == 1, "the other two have a leader")


async def test_a_member_with_other_peers_is_refused(make_cluster):
    cluster = make_cluster()
    for name in cluster.names:
        cluster.bind(name)
    await cluster.start("m1", "m2")
    others = cluster.members[:2]
    await cluster.start("m3", members=(*others, Member("m3", "127.0.0.1:1")))

    await until(lambda: "has the peers" in cluster.nodes["m1"]._transport.refused.get("m3", ""), "m1 refuses m3")
    assert cluster.nodes["m1"].status().role == "forming"


async def test_connecting_to_a_peer_is_retried_after_any_error(make_cluster, monkeypatch):
    dial_once, failed = PeerTransport._dial_once, []

    async def fails_once(transport, link):
        if link.member.name not in failed:
            failed.append(link.member.name)
            raise ValueError("unexpected")
        await dial_once(transport, link)

    monkeypatch.setattr(PeerTransport, "_dial_once", fails_once)
    cluster = make_cluster()
    await cluster.start()

    assert (await cluster.leader()).cluster_id
    assert set(failed) == {"m2", "m3"}


async def test_settings_are_checked(make_cluster):
    cluster = make_cluster(["m1"])
    cluster.bind("m1")

    with pytest.raises(InvalidArgument, match="three heartbeats"):
        cluster.make("m1", heartbeat_ms=100, election_timeout_ms=(200, 400))
    with pytest.raises(InvalidArgument, match="not in its own list of members"):
        cluster.make("m1", members=cluster.members * 0)


async def test_a_failover_takes_less_than_an_election_timeout_when_the_stream_breaks(make_cluster):
    cluster = make_cluster(**NO_TIMEOUTS)
    await cluster.start()
    leader = await cluster.leader()
    name = cluster.name_of(leader)
    node = cluster.nodes.pop(name)
    await node._transport.close()

    assert await cluster.leader() is not node

    await node.stop()
