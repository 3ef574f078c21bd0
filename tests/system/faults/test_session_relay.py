"""Work continues when executors cannot reach the leader, but the other masters can."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.calls import start_command, start_map
from tests.support.cluster import REPOSITORY, SLOWDOWN, Cluster, eventually
from tests.support.network import Network, enter_own_network
from tests.support.work import marks


@pytest.mark.skipif(os.getuid() != 0, reason="network namespaces need root")
def test_a_follower_relays_the_session_while_the_leader_cannot_be_reached():
    subprocess.run([sys.executable, "-m", "tests.system.faults.test_session_relay"], cwd=REPOSITORY, check=True)


def scenario() -> None:
    network = Network(["m1", "m2", "m3", "e1"])
    config = {"keepalive-ttl": f"{5 * SLOWDOWN:g}s"}
    with Cluster(executors=1, slots=2, network=network, tls=True, master_config=config) as cluster:
        client, gate = cluster.client(), cluster.directory / "gate"
        job = start_map(client, "marks:gated", [str(gate)], path=Path(marks.__file__).parent)
        (before,) = client.admin.executors()

        def relayed() -> str:
            leader = cluster.wait_leader()  # a busy machine may elect another one
            if leader not in cut:
                network.heal()
                network.isolate(leader, ["e1"])
                cut[:] = [leader]
            return client.admin.executors()[0].relay

        cut: list[str] = []
        relay = eventually(relayed)
        assert start_command(client, ["true"], count=5).wait(timeout=30).state == "succeeded"
        assert f"caller=e1 relay={relay}" in cluster.log(cut[0]), "the leader learns the name in the certificate"

        cluster.kill(relay)
        eventually(lambda: client.admin.executors()[0].relay not in ("", relay))

        network.heal()
        eventually(lambda: [(one.connected, one.relay) for one in client.admin.executors()] == [(True, "")])
        gate.touch()
        assert job.wait(timeout=30).state == "succeeded"
        assert client.admin.executors()[0].incarnation == before.incarnation, "no lease was lost"


if __name__ == "__main__":
    enter_own_network()
    scenario()
