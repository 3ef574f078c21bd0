"""A client that reaches only followers can do everything."""

import io
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import redirect_stdout
from pathlib import Path

import grpc
import pytest

import tiflow
from tests.support.calls import start_command
from tests.support.cluster import REPOSITORY, Cluster, eventually
from tests.support.network import OUTSIDE, Network, enter_own_network
from tests.unit.client.conftest import FakeExecutor
from tiflow.errors import Unavailable
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.rpc.tiflow_pb2_grpc import add_ExecutorServicer_to_server

NUMBERS = "".join(f"{number}\n" for number in range(1, 501))


class Stranger(FakeExecutor):
    """An executor of another cluster, which has no results and other logs."""

    def Identify(self, request, context):
        return pb.IdentifyReply(uid="stranger")

    def Logs(self, request, context):
        yield pb.LogChunk(stream="stdout", data=b"of another cluster", attempt=1)


@pytest.mark.tier(3)
@pytest.mark.skipif(os.getuid() != 0, reason="network namespaces need root")
def test_a_client_that_reaches_neither_executors_nor_the_store_reads_through_masters(tmp_path):
    subprocess.run(
        [sys.executable, "-m", "tests.system.clients.test_access_through_followers", tmp_path],
        cwd=REPOSITORY,
        check=True,
    )


def sh(command: str) -> None:
    subprocess.run(command.split(), check=True)


def scenario(store: Path) -> None:
    network = Network(["m1", "m2", "m3", "e1", "e2"])
    config = {"results": {"store": f"file://{store}"}}
    cluster = Cluster(network=network, master_config={"keepalive-ttl": "60s", **config})
    for name, more in (("e1", f'results.store = "file://{store}"'), ("e2", "")):
        with open(cluster.directory / f"{name}.toml", "a") as file:
            file.write(f'labels.{name} = "yes"\n{more}\n')
    with cluster:
        leader, (_, e2) = cluster.wait_leader(), cluster.client().admin.executors()
        followers = [name for name in cluster.masters if name != leader]
        sh(f"mount -t tmpfs tmpfs {store}")  # hides it only from this process
        for name in ("e1", leader):
            sh(f"ip -n {name} route add blackhole {OUTSIDE}/32")
        Path("/proc/sys/net/ipv4/conf/all/arp_ignore").write_text("1")
        sh(f"ip addr add {network.addresses['e2']}/32 dev lo")
        stranger = grpc.server(ThreadPoolExecutor(2))
        add_ExecutorServicer_to_server(Stranger(), stranger)
        stranger.add_insecure_port(e2.address)
        stranger.start()

        cluster.addresses = {name: cluster.addresses[name] for name in (*followers, leader)}
        client = cluster.client()
        for name in ("e1", "e2"):
            read_everything(client, name)
        assert cluster.cli("job", "logs", "e1", check=True).stdout == NUMBERS
        assert not any(store.iterdir())
        continue_after_the_relay_died(cluster, client)

        sh(f"ip -n {leader} route del blackhole {OUTSIDE}/32")  # saves the time of connection attempts
        cluster.kill_host("e2")  # its lease has not ended, so nothing is known to be lost
        # a map succeeds only after its results have a copy on another machine, but logs have no copy
        assert [result.strip() for result in client.job("e2-batch").results()] == [NUMBERS.strip()] * 2
        with pytest.raises(Unavailable, match=r"cannot reach executor .* directly or through a master"):
            next(client.job("e2").logs(0))
        assert client.job("e2-batch").info().state == "succeeded"
        stranger.stop(0)


def read_everything(client: tiflow.Client, name: str) -> None:
    argv = ["sh", "-c", "seq 500 | tee out"]
    start_command(client, argv, id=name, selectors=[name], outputs=["out"]).wait()
    # the result of a single task would be in the log of the masters
    batch = start_command(client, ["seq", "500"], id=f"{name}-batch", count=2, selectors=[name], result="stdout")
    assert [result.strip() for result in batch.results()] == [NUMBERS.strip()] * 2
    assert b"".join(chunk.data for chunk in client.job(name).logs(0)).decode() == NUMBERS
    assert [b"".join(file.read()).decode() for file in client.job(name).files()] == [NUMBERS]
    with redirect_stdout(io.StringIO()) as shown, client.executor(selectors=[name]) as pool:
        assert pool.submit(bytes, 1 << 20).result() == bytes(1 << 20)
        pool.submit(print, "hello").result()
        eventually(lambda: "hello" in shown.getvalue())
    assert shown.getvalue() == "print[1] hello\n"


def continue_after_the_relay_died(cluster: Cluster, client: tiflow.Client) -> None:
    gate = cluster.directory / "gate"
    os.mkfifo(gate)
    large = start_command(client, ["sh", "-c", "truncate -s 40M out"], outputs=["out"])
    large.wait()
    parts = client.job(large.id).files()[0].read()
    size = len(next(parts))
    chunks = client.job(start_command(client, ["sh", "-c", f"echo before; cat {gate}"]).id).logs(0, follow=True)
    assert next(chunks).data == b"before\n"
    cluster.kill(
        next(name for name, one in cluster.addresses.items() if one == client.services.executors._router.last_relay)
    )
    gate.write_text("after\n")
    assert [chunk.data for chunk in chunks] == [b"after\n"]
    assert size + sum(map(len, parts)) == 40 << 20


if __name__ == "__main__":
    enter_own_network()
    scenario(Path(sys.argv[1]))
