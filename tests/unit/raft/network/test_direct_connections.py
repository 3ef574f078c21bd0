"""Direct connections between masters: when they are used, and how they handle unknown clients."""

import asyncio
import socket

import pytest
from msgspec import structs

from tests.unit.raft.conftest import until
from tiflow.errors import Unavailable
from tiflow.raft.network import direct, transport
from tiflow.raft.network.direct import TICKET_BYTES, DirectConnection, Listener, connect
from tiflow.raft.wire import raft_pb2 as pb

HELLO = pb.Batch(hello=pb.Hello(name="m1"))


@pytest.fixture
async def listener():
    listener = Listener("127.0.0.1:0", None, answer)
    task = asyncio.create_task(listener.run())
    yield listener
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)


async def answer(ticket: bytes, connection: DirectConnection) -> None:
    """Echo batches if the ticket is valid."""
    if ticket == b"k" * TICKET_BYTES:
        await connection.run(connection.send)


async def echoed(port: int, batches: list[pb.Batch], ticket: bytes = b"k" * TICKET_BYTES) -> list[pb.Batch]:
    """Send batches, and return the answers until there are as many or the connection ends."""
    connection, received = await connect("127.0.0.1:1", port, ticket, None), []

    def on_batch(batch: pb.Batch) -> None:
        received.append(batch)
        if len(received) == len(batches):
            connection.close()

    for batch in batches:
        connection.send(batch)
    await connection.run(on_batch)
    return received


async def test_batches_of_any_size_are_sent_and_received(listener):
    large = pb.Batch(messages=[pb.Message(term=7, snapshot_chunk=pb.SnapshotChunk(data=bytes(5_000_000)))])

    batches = [HELLO, pb.Batch(), large, *[HELLO] * 1_000]
    assert await echoed(listener.port, batches) == batches


async def test_connections_without_a_valid_ticket_are_closed_and_do_not_block_others(listener, monkeypatch):
    monkeypatch.setattr(direct, "TIMEOUT_S", 0.3)
    silent = [await asyncio.open_connection("127.0.0.1", listener.port) for _ in range(direct.WAITING_MAX + 5)]

    assert await echoed(listener.port, [HELLO], b"x" * TICKET_BYTES) == []
    for reader, writer in silent:
        assert await reader.read() == b""  # closed after the timeout, or not accepted
        writer.close()
    monkeypatch.setattr(direct, "TIMEOUT_S", 30)
    assert await echoed(listener.port, [HELLO]) == [HELLO]


@pytest.mark.parametrize("frame", [(direct.MESSAGE_BYTES_MAX + 1).to_bytes(4, "little"), b"\1\0\0\0\xff"])
async def test_an_oversized_or_invalid_frame_ends_the_connection(listener, frame):
    reader, writer = await asyncio.open_connection("127.0.0.1", listener.port)
    writer.write(b"k" * TICKET_BYTES + frame)

    assert await reader.read() == b""
    writer.close()


def test_the_error_for_a_used_port_names_the_port():
    with socket.create_server(("127.0.0.1", 0)) as other:
        port = other.getsockname()[1]
        with pytest.raises(Unavailable, match=rf"raft.port = {port}: .*use another port"):
            Listener(f"127.0.0.1:{port}", None, answer)


@pytest.mark.parametrize("reachable", [True, False])
async def test_masters_use_grpc_only_if_a_direct_connection_fails(make_cluster, monkeypatch, reachable):
    served, streams = transport.PeerTransport.serve, []

    async def recorded(self, context):
        streams.append(self)
        await served(self, context)

    async def blocked(*_):
        raise ConnectionRefusedError("a firewall")

    monkeypatch.setattr(transport.PeerTransport, "serve", recorded)
    if not reachable:
        monkeypatch.setattr(transport, "connect", blocked)
    cluster = make_cluster()
    await cluster.start()

    await (await cluster.leader()).propose(b"x")
    await cluster.agree(1)
    assert bool(streams) is not reachable


async def test_a_direct_connection_sends_the_current_hello(make_cluster, monkeypatch):
    connects = transport.PeerTransport._connect_directly

    async def changed(self, link, introduction):
        node = cluster.nodes[self._name]
        node.membership.config = structs.replace(node.config, format=2)
        return await connects(self, link, introduction)

    monkeypatch.setattr(transport.PeerTransport, "_connect_directly", changed)
    cluster = make_cluster()
    for name in cluster.names:
        cluster.bind(name)
    await cluster.start("m1", "m2")  # without m3 no cluster forms, which would send a new Hello, too

    await until(lambda: "m1" in cluster.nodes["m2"]._transport.greetings(), "m2 has received m1's Hello")
    await until(lambda: cluster.nodes["m2"]._transport.greetings()["m1"].format == 2, "m2 has the new Hello")
