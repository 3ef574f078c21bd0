"""Which connections a flood costs, and for how long."""

import asyncio
import select
import socket
from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from tiflow.rpc.floods import BLOCK_S, BYTES_MAX, HANDSHAKE_BYTES, REFUSALS_MAX, STRIKES, WINDOW_S, Floods

LARGE = bytes(BYTES_MAX + HANDSHAKE_BYTES + 1)


class Port:
    def __init__(self, stack: ExitStack) -> None:
        self.floods = Floods()
        self._stack = stack
        self._ends: dict[socket.socket, socket.socket] = {}
        self._listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))

    def connect(self, host: str, timeout_s: float = 30) -> socket.socket:
        client = socket.create_connection(self._listener.getsockname(), timeout_s, (host, 0))
        accepted = self._stack.enter_context(self._listener.accept()[0])
        self._ends[self._stack.enter_context(client)] = accepted
        return client

    def send(self, client: socket.socket) -> None:
        client.sendall(LARGE)
        self._ends[client].recv(len(LARGE), socket.MSG_WAITALL)

    def check(self, now_s: float = 0) -> None:
        asyncio.run(self.floods.check(self._listener.getsockname()[1], now_s))


@pytest.fixture
def port() -> Iterator[Port]:
    with ExitStack() as stack:
        yield Port(stack)


def peer(client: socket.socket) -> str:
    return "ipv4:{}:{}".format(*client.getsockname())


def is_closed(client: socket.socket) -> bool:
    return bool(select.select([client], [], [], 0)[0])


def test_bytes_count_only_for_connections_that_never_had_credentials(port: Port):
    clients = stranger, accepted, revoked, undecided = [port.connect(f"127.0.0.{n}") for n in (2, 2, 3, 4)]
    port.floods.accept(peer(accepted))
    port.floods.accept(peer(revoked))
    port.floods.refuse(peer(revoked))
    port.floods.begin(peer(undecided))
    port.check()

    for _ in range(STRIKES):
        assert not is_closed(stranger)
        for client in clients:
            port.send(client)
        port.check()

    assert stranger.recv(1) == b""
    assert not any(map(is_closed, (accepted, revoked, undecided)))
    port.connect("127.0.0.2")  # a first flood blocks no host


@pytest.mark.parametrize("case", ["the port is busy", "one large request", "rare requests"])
def test_an_honest_client_whose_call_waits_or_is_refused_is_no_flood(port: Port, case: str):
    client = port.connect("127.0.0.2")

    for number in range(3 * STRIKES):
        if case == "the port is busy":
            port.floods.accept("ipv4:127.0.0.3:1")
        if case != "one large request" or number == 0:
            port.send(client)
        port.check(number * WINDOW_S * (case == "rare requests"))

    assert not is_closed(client)


def test_the_host_with_the_most_refusals_is_blocked_for_a_while_at_its_second_flood(port: Port):
    member, other = port.connect("127.0.0.4"), port.connect("127.0.0.3")
    port.floods.accept(peer(member))

    for host in ["127.0.0.2", "127.0.0.4"] * 2:
        stranger = port.connect(host)
        for client in [other, *[stranger] * REFUSALS_MAX]:
            port.floods.refuse(peer(client))
        port.check()
        assert stranger.recv(1) == b""

    with pytest.raises(TimeoutError):
        port.connect("127.0.0.2", timeout_s=0.1)
    assert not any(map(is_closed, (member, other, port.connect("127.0.0.3"), port.connect("127.0.0.4"))))
    port.check(BLOCK_S)
    port.connect("127.0.0.2")
