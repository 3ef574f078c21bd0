"""The runbooks for a dead master: a new machine takes over its DNS name, or joins at another address."""

import os
import shutil
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import tiflow
from tests.support.calls import start_command, start_map
from tests.support.cluster import REPOSITORY, SLOWDOWN, Cluster, Process, eventually
from tests.support.dns import serve_names
from tests.support.network import Network, enter_own_network
from tests.support.ports import free_port
from tests.support.work import marks
from tiflow.exec.net import known_masters
from tiflow.views.health import can_vote


def restart(cluster: Cluster, name: str, **options: str) -> None:
    """Start a master with other values of some options."""
    process = cluster._processes[name]
    process.argv = argv = list(process.argv)
    for option, value in options.items():
        argv[argv.index(f"--{option.replace('_', '-')}") + 1] = value
    if cluster.running(name):
        cluster.kill(name, signal.SIGTERM)
    cluster.restart(name)


@pytest.mark.parametrize("entry", ["{name}={address}", "{address}"])
def test_a_dead_master_is_replaced_at_another_address_while_a_task_runs(entry):
    cluster = Cluster(executors=1, slots=2, tls=True)

    def peers() -> str:
        return ",".join(entry.format(name=name, address=address) for name, address in cluster.addresses.items())

    def accepts(token: str) -> bool:
        with tiflow.connect(cluster.addresses["m1"], ca_path=cluster.tls.ca_path, token=token) as caller:
            with suppress(tiflow.errors.Unauthenticated):
                return caller.admin.whoami().role == "admin"
            return False

    for name in cluster.masters:
        argv = cluster._processes[name].argv
        argv[argv.index("--peers") + 1] = peers()
    with cluster:
        client, gate = cluster.client(timeout=30 * SLOWDOWN), cluster.directory / "gate"
        job = start_map(client, "marks:gated", [str(gate)], path=Path(marks.__file__).parent)
        old_token, old_peers, old_address = cluster.admin_token("m3"), peers(), cluster.addresses["m3"]
        eventually(lambda: accepts(old_token) and client.job(job.id).info().state == "running")
        (before,) = client.admin.executors()
        cluster.kill("m3")
        old_disk = cluster.data_dir("m3").rename(cluster.directory / "old")

        cluster.cli("cluster", "hold", "5m", check=True)
        cluster.addresses["m3"] = new_address = f"127.0.0.1:{free_port()}"
        restart(cluster, "m3", addr=new_address, advertise_addr=new_address, peers=peers())
        for name in ("m1", "m2"):
            eventually(lambda name=name: f"{cluster.addresses[name]}" in cluster.log("m3").partition("differ")[2])
            assert accepts(old_token), "nothing is final yet"
            restart(cluster, name, peers=peers())
            cluster.wait_leader()
            assert start_command(client, ["true"]).wait(timeout=30 * SLOWDOWN).state == "succeeded"
        eventually(lambda: all(can_vote(one) and not one.missing for one in client.admin.raft_status()), within_s=30)
        eventually(lambda: accepts(cluster.admin_token("m3")) and not accepts(old_token))

        # The old machine comes back, and m2 gets its old settings again. They would be a majority of the old list.
        restart(cluster, "m2", peers=old_peers)
        old = Process("old", cluster._processes["m3"].argv, cluster.directory / "old.log", cluster._env)
        cluster._processes["old"] = old
        http_address = f"127.0.0.1:{free_port()}"
        settings = {"addr": old_address, "advertise_addr": old_address, "http_addr": http_address}
        restart(cluster, "old", peers=old_peers, data_dir=str(old_disk), **settings)
        assert cluster.wait_exit("old") == 5
        assert "was replaced" in cluster.log("old")
        assert "raft_peer_connected" not in cluster.log("old")
        del cluster._processes["old"]

        restart(cluster, "m2", peers=peers())
        cluster.wait_leader()
        cluster.kill("m1")
        gate.touch()
        assert client.job(job.id).wait(timeout=30 * SLOWDOWN).state == "succeeded", (
            "the new master is half of a majority"
        )
        assert client.job(job.id).tasks()[0].attempt == 1
        assert client.admin.executors()[0].incarnation == before.incarnation, "no lease was lost"

        cluster.kill(before.name)
        join = [cluster.addresses["m1"], cluster.addresses["m2"], old_address]
        assert new_address in known_masters.recall(str(cluster.data_dir(before.name)), join)
        assert known_masters.recall(str(cluster.data_dir(before.name)), ["other:1"]) == ["other:1"]


@pytest.mark.skipif(os.getuid() != 0, reason="network namespaces need root")
def test_a_dead_machine_is_replaced_by_name_while_jobs_run():
    subprocess.run(
        [sys.executable, "-m", "tests.system.operation.test_master_replacement"], cwd=REPOSITORY, check=True
    )


def scenario() -> None:
    network = Network(["m1", "m2", "m3", "e1"])
    serve_names(network)
    named: Any = SimpleNamespace(on=network.on, addresses={name: f"{name}.test" for name in network.addresses})
    config = {"keepalive-ttl": f"{8 * SLOWDOWN:g}s"}
    with Cluster(executors=1, slots=2, network=named, master_config=config) as cluster:
        client, gate = cluster.client(timeout=30 * SLOWDOWN), cluster.directory / "gate"
        job = start_map(client, "marks:gated", [str(gate)], path=Path(marks.__file__).parent)
        name = cluster.wait_leader()
        only_there = tiflow.connect(cluster.addresses[name], timeout=30 * SLOWDOWN)
        (before,) = only_there.admin.executors()

        def works() -> bool:
            return start_command(client, ["true"]).wait(timeout=30 * SLOWDOWN).state == "succeeded"

        assert works()
        network.unplug(name)  # first, so that no connection is closed
        cluster.kill(name)
        shutil.rmtree(cluster.data_dir(name))
        network.replace(name)
        cluster.restart(name)
        assert works()

        eventually(lambda: "raft_member_caught_up" in cluster.log(name), within_s=30)
        eventually(lambda: all(one.reachable and not one.learner for one in client.admin.raft_status()), within_s=30)
        assert "may_vote=false" in cluster.log(name), "it joined as a learner"
        eventually(lambda: client.admin.transfer_leadership(name), retry=(tiflow.errors.Unavailable,))
        second = next(other for other in cluster.masters if other != name)
        network.unplug(second)
        cluster.kill(second)

        gate.touch()
        assert only_there.job(job.id).wait(timeout=30 * SLOWDOWN).state == "succeeded"
        assert works()
        assert only_there.admin.executors()[0].incarnation == before.incarnation, "no lease was lost"
        only_there.close()


if __name__ == "__main__":
    enter_own_network()
    scenario()
