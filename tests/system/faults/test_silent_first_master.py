"""New clients and executors do not wait for a first master that is frozen or switched off."""

import asyncio
import socket
import time
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from threading import Thread

import pytest

from tests.support.calls import start_command
from tests.support.cluster import Cluster
from tiflow.base.addresses import parse_address
from tiflow.client.client import Client
from tiflow.rpc import channel, loop_channel, to_masters
from tiflow.rpc.api.cluster import GetResultStore
from tiflow.rpc.pending import finish, finish_in_loop
from tiflow.security import certificates, tls

LONG_S = 3_600


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(masters=1, executors=0, tls=True) as cluster:
        yield cluster


@pytest.fixture(params=["frozen", "off"])
def silent(request: pytest.FixtureRequest) -> Iterator[str]:
    """An address that never answers. With a full backlog, the kernel drops the packets of new connections."""
    with ExitStack() as stack:
        server = stack.enter_context(
            socket.create_server(("127.0.0.1", 0), backlog=0 if request.param == "off" else 99)
        )
        stack.enter_context(socket.create_connection(server.getsockname()))
        yield f"127.0.0.1:{server.getsockname()[1]}"


@pytest.fixture(autouse=True)
def endless_attempts(monkeypatch: pytest.MonkeyPatch) -> None:
    """A client that waits for the time limit of an attempt hangs."""
    for module, name in (channel, "CONNECT_S"), (loop_channel, "CONNECT_S"), (to_masters, "FIRST_ATTEMPT_S_MAX"):
        monkeypatch.setattr(module, name, LONG_S)
    monkeypatch.setattr(tls, "FETCH_S_MAX", LONG_S)


def use(cluster: Cluster, addresses: str, way: str) -> None:
    with Client(addresses, timeout=LONG_S, **cluster._tls_paths()) as client:
        if way == "thread":
            client.services.masters.call(GetResultStore())
        elif way == "loop":
            asyncio.run(finish_in_loop(client.services.masters.calling(GetResultStore())))
        else:
            before = len(list(cluster.client().jobs()))
            start_command(client, ["true"])
            assert len(list(client.jobs())) == before + 1


@pytest.mark.parametrize("way", ["thread", "loop", "start"])
def test_a_client_passes_over_silent_masters(cluster: Cluster, silent: str, way: str):
    use(cluster, f"{silent},{silent.replace('127.0.0.1', 'localhost')},{cluster.master_addrs}", way)


def test_if_no_master_connects_the_silent_one_is_not_tried_first_again(cluster, silent: str, tmp_path, monkeypatch):
    """It would use up a short timeout, and hide that the other master has a certificate of another CA."""
    monkeypatch.setattr(to_masters, "FIRST_ATTEMPT_S_MAX", 0.5)
    certificates.create_authority(tmp_path, days=1)

    with Client(f"{silent},{cluster.master_addrs}", ca_path=tmp_path / "ca.pem") as client:
        attempts = to_masters._Attempts(client.services.masters, GetResultStore(), None)
        finish(attempts.choose_master())

    assert attempts.address == cluster.master_addrs


def test_the_ca_is_fetched_from_the_master_that_answers(cluster: Cluster, silent: str):
    assert tls.trust_on_first_use([silent, cluster.master_addrs]).ca_pem


def test_an_executor_passes_over_a_silent_master(new_cluster, silent: str):
    patch = f"""
from tiflow.exec.net import known_masters, timing
timing.CONNECT_S_MAX = {LONG_S}
known_masters.recall = lambda directory, join: ["{silent}", *join]
"""
    new_cluster(masters=1, executors=1, patches={"e1": patch}).wait_executors(1)


@pytest.fixture
def distant(cluster: Cluster) -> Iterator[str]:
    """The address of a link to the master, on which a round trip takes 300 ms."""

    def pump(source: socket.socket, target: socket.socket) -> None:
        with suppress(OSError), source:
            while data := source.recv(1 << 16):
                time.sleep(0.15)
                target.sendall(data)
            target.shutdown(socket.SHUT_RDWR)

    def serve() -> None:
        with suppress(OSError):
            while True:
                ends = server.accept()[0], socket.create_connection(parse_address(cluster.master_addrs, "address"))
                for pair in ends, ends[::-1]:
                    Thread(target=pump, args=pair, daemon=True).start()

    with socket.create_server(("127.0.0.1", 0)) as server:
        Thread(target=serve, daemon=True).start()
        yield f"127.0.0.1:{server.getsockname()[1]}"
        server.shutdown(socket.SHUT_RDWR)


@pytest.mark.parametrize("way", ["loop", "start"])
def test_slow_links_connect_and_a_start_happens_once(cluster: Cluster, distant: str, way: str):
    use(cluster, f"{distant},{distant.replace('127.0.0.1', 'localhost')}", way)
