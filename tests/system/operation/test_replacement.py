"""The first runbook: the name of a dead machine is given to a new one, and nothing else is restarted."""

import os
import shutil
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import tiflow
from tests.support.cluster import REPOSITORY, SLOWDOWN, Cluster, eventually
from tests.support.dns import serve_names
from tests.support.network import Network, enter_own_network
from tests.support.work import marks


@pytest.mark.skipif(os.getuid() != 0, reason="network namespaces need root")
def test_a_dead_machine_is_replaced_by_name_while_jobs_run():
    subprocess.run([sys.executable, "-m", "tests.system.operation.test_replacement"], cwd=REPOSITORY, check=True)


def scenario() -> None:
    network = Network(["m1", "m2", "m3", "e1"])
    serve_names(network)
    named: Any = SimpleNamespace(on=network.on, addresses={name: f"{name}.test" for name in network.addresses})
    config = {"keepalive-ttl": f"{8 * SLOWDOWN:g}s"}
    with Cluster(executors=1, slots=2, network=named, master_config=config) as cluster:
        client, gate = cluster.client(timeout_s=30 * SLOWDOWN), cluster.directory / "gate"
        job = client.run_python("marks:gated", [str(gate)], path=Path(marks.__file__).parent)
        name = cluster.wait_leader()
        only_there = tiflow.Client(cluster.addresses[name], timeout_s=30 * SLOWDOWN)
        (before,) = only_there.executors()

        def works() -> bool:
            return client.run_command(["true"]).wait(timeout_s=30 * SLOWDOWN).state == "Finished"

        assert works()
        network.unplug(name)  # first, so that no connection is closed
        cluster.kill(name)
        shutil.rmtree(cluster.data_dir(name))
        network.replace(name)
        cluster.restart(name)
        assert works()

        eventually(lambda: "raft_member_caught_up" in cluster.log(name), within_s=30)
        eventually(lambda: all(one.reachable and not one.learner for one in client.raft_status()), within_s=30)
        assert "may_vote=false" in cluster.log(name), "it joined as a learner"
        eventually(lambda: client.transfer_leadership(name), retry=(tiflow.Unavailable,))
        second = next(other for other in cluster.masters if other != name)
        network.unplug(second)
        cluster.kill(second)

        gate.touch()
        assert only_there.wait(job.id, timeout_s=30 * SLOWDOWN).state == "Finished"
        assert works()
        assert only_there.executors()[0].incarnation == before.incarnation, "no lease was lost"
        only_there.close()


if __name__ == "__main__":
    enter_own_network()
    scenario()
