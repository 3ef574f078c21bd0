"""`tiflow raft status` is correct while masters are down, and does not hang. `raft transfer` moves the leader."""

import json
import time
from collections.abc import Callable
from functools import partial

import tiflow
from tests.support.calls import start_command
from tests.support.cluster import SLOWDOWN, Cluster, eventually
from tiflow.views.records import MasterInfo


def seen_by(cluster: Cluster, name: str) -> dict[str, MasterInfo]:
    """Return name → status of all masters, as one master reports them."""
    with tiflow.connect(cluster.addresses[name]) as client:
        masters = client.admin.raft_status()
    by_address = {address: name for name, address in cluster.addresses.items()}
    return {by_address[master.address]: master for master in masters}


def shown(cluster: Cluster, name: str) -> tuple[int, dict[str, object]]:
    """Run `tiflow raft status` with one master. Return the exit code and the decoded JSON output."""
    done = cluster.cli("--master-addrs", cluster.addresses[name], "raft", "status", "--json")
    return done.returncode, json.loads(done.stdout)


def test_every_master_shows_the_same_table(cluster: Cluster):
    def shows_the_table(name: str) -> bool:
        leader = cluster.wait_leader()
        code, status = shown(cluster, name)
        assert (code, status["healthy"], status["trouble"]) == (0, True, "")
        assert [one["role"] for one in status["masters"]].count("leader") == 1
        masters = seen_by(cluster, name)
        assert masters[leader].role == "leader"
        assert {peer.name for peer in masters[leader].peers} == set(cluster.addresses.values()) - {
            cluster.addresses[leader]
        }
        assert {one.leader for one in masters.values()} == {cluster.addresses[leader]}
        return True

    for name in cluster.masters:  # a follower may not know the leader yet, and a slow master counts as unreachable
        eventually(partial(shows_the_table, name))


def test_the_leadership_is_transferred_without_an_outage(cluster: Cluster):
    old = cluster.wait_leader()
    to = next(name for name in cluster.masters if name != old)

    done = cluster.cli("raft", "transfer", to, check=True)

    assert cluster.addresses[to] in done.stdout
    assert cluster.wait_leader() == to
    assert start_command(cluster.client(), ["true"]).wait(timeout=60).state == "succeeded"
    unknown = cluster.cli("raft", "transfer", "m9")
    assert unknown.returncode == 2
    assert "m9" in unknown.stderr


def test_a_dead_master_is_shown_as_unreachable_during_an_election(new_cluster: Callable[..., Cluster]):
    cluster = new_cluster(executors=0)
    dead = cluster.wait_leader()
    term = eventually(lambda: cluster.status().get(dead)).term
    survivors = [name for name in cluster.masters if name != dead]
    cluster.kill(dead)

    leaders: dict[int, set[str]] = {}
    deadline_s = time.monotonic() + 20 * SLOWDOWN
    while not leaders:
        assert time.monotonic() < deadline_s
        for asked in survivors:
            masters = seen_by(cluster, asked)
            assert set(masters) == set(cluster.masters)
            assert masters[dead].role == "unreachable"
            assert masters[dead].error
            for name, master in masters.items():
                if master.role == "leader":
                    leaders.setdefault(master.term, set()).add(name)

    assert min(leaders) > term
    assert all(len(names) == 1 for names in leaders.values())
    cluster.wait_leader()
    eventually(lambda: {shown(cluster, name)[0] for name in survivors} == {0})


def test_a_master_that_hangs_is_shown_as_unreachable(new_cluster: Callable[..., Cluster]):
    cluster = new_cluster(executors=0)
    hung = cluster.wait_leader()
    asked = next(name for name in cluster.masters if name != hung)
    cluster.pause(hung)
    try:
        assert seen_by(cluster, asked)[hung].role == "unreachable"
        cluster.wait_leader(other_than=hung)
        eventually(lambda: shown(cluster, asked)[0] == 0)
    finally:
        cluster.resume(hung)


def test_the_last_of_three_masters_reports_that_there_is_no_quorum(new_cluster: Callable[..., Cluster]):
    cluster = new_cluster(executors=0)
    *gone, last = cluster.masters
    for name in gone:
        cluster.kill(name)

    code, status = shown(cluster, last)

    assert (code, status["healthy"]) == (1, False)
    assert "no quorum: 1 of 3 masters respond, 2 are needed" in str(status["trouble"])
    assert [seen_by(cluster, last)[name].role for name in gone] == ["unreachable", "unreachable"]
