"""Masters of different releases: they need a common protocol version, otherwise both report the reason."""

import asyncio
import contextlib

import grpc
import pytest
from msgspec.structs import replace

from tests.unit.raft.conftest import History, until
from tiflow.master.server.grpc_server import SERVER_OPTIONS
from tiflow.raft.api import Member
from tiflow.raft.network import handshake
from tiflow.raft.network.handshake import PROTOCOL, Greeting, refusal
from tiflow.raft.node import RaftConfig, RaftNode
from tiflow.raft.wire import raft_pb2 as pb
from tiflow.raft.wire import raft_pb2_grpc

OURS = Greeting("c1", "m1", ("m1=h:1", "m2=h:2"), False, 3)
TOO_NEW = {"protocol": PROTOCOL + 2, "protocol_oldest": PROTOCOL + 1}


def hello(**changed):
    usual = {"protocol": PROTOCOL, "cluster_id": "c1", "name": "m2", "members": list(OURS.members)}
    return pb.Hello(**usual | changed)


@pytest.mark.parametrize(
    ("own", "peer", "reason"),
    [
        ((2, 3), (3, 4), None),  # during an upgrade: both support 3
        ((2, 3), (1, 2), None),
        ((2, 3), (3, 3), None),
        ((2, 3), (4, 5), "m2 supports protocol 4 to 5, m1 supports 2 to 3; upgrade m1"),
        ((2, 3), (4, 4), "m2 supports protocol 4, m1 supports 2 to 3; upgrade m1"),
        ((2, 3), (1, 1), "m2 supports protocol 1, m1 supports 2 to 3; upgrade m2"),
        ((3, 3), (1, 2), "m2 supports protocol 1 to 2, m1 supports 3; upgrade m2"),
    ],
)
def test_peers_need_a_common_protocol_version(monkeypatch, own, peer, reason):
    monkeypatch.setattr(handshake, "PROTOCOL_OLDEST", own[0])
    monkeypatch.setattr(handshake, "PROTOCOL", own[1])

    found = refusal(OURS, hello(protocol_oldest=peer[0], protocol=peer[1]))

    assert found is None if reason is None else found is not None and found.startswith(reason)


@pytest.mark.parametrize(
    ("format", "reason"), [(3, "m2 supports only format 3, and m1 has 5; upgrade m2"), (4, None)]
)
def test_a_peer_may_be_only_one_format_behind(format, reason):
    assert refusal(replace(OURS, format=5), hello(format=format)) == reason


class NewerServer(raft_pb2_grpc.RaftServicer):
    """A peer that supports only newer protocol versions, and does not refuse ours."""

    def __init__(self, members):
        self.members = members

    async def Introduce(self, _, context):
        return pb.Introduction()

    async def Stream(self, _, context):
        await context.read()
        await context.write(pb.Batch(hello=hello(**TOO_NEW, members=self.members)))
        while await context.read() is not grpc.aio.EOF:
            pass


@contextlib.asynccontextmanager
async def running(name, members, directory, server):
    config = RaftConfig(name=name, members=members, data_dir=str(directory / name), fsync=False)
    node = RaftNode(config, History())
    node.add_to_server(server)
    await server.start()
    await node.start()
    try:
        yield node
    finally:
        await node.stop()
        await server.stop(0)


async def test_a_caller_with_a_newer_protocol_is_refused_with_a_reason(tmp_path):
    server = grpc.aio.server(options=SERVER_OPTIONS)
    port = server.add_insecure_port("127.0.0.1:0")
    members = (Member("m1", f"127.0.0.1:{port}"), Member("m2", "m2.example:1"))
    async with (
        running("m1", members, tmp_path, server) as node,
        grpc.aio.insecure_channel(f"127.0.0.1:{port}") as peer,
    ):
        call = raft_pb2_grpc.RaftStub(peer).Stream()
        await call.write(pb.Batch(hello=hello(**TOO_NEW)))

        async with asyncio.timeout(20):
            with contextlib.suppress(grpc.aio.AioRpcError):
                await call.read()
            assert await call.code() == grpc.StatusCode.FAILED_PRECONDITION
            assert "upgrade m1" in await call.details()

        assert "upgrade m1" in node._transport.refused["m2"]
        assert not node._transport.greetings()


async def test_a_connection_to_a_peer_with_a_newer_protocol_is_ended(tmp_path):
    servers = [grpc.aio.server(options=SERVER_OPTIONS) for _ in range(2)]
    ports = [server.add_insecure_port("127.0.0.1:0") for server in servers]
    members = tuple(Member(f"m{place}", f"127.0.0.1:{port}") for place, port in enumerate(ports, 1))
    newer = NewerServer([f"{member.name}={member.address}" for member in members])
    raft_pb2_grpc.add_RaftServicer_to_server(newer, servers[1])
    await servers[1].start()
    try:
        async with running("m1", members, tmp_path, servers[0]) as node:
            await until(lambda: "upgrade m1" in node._transport.refused.get("m2", ""), "m1 has the reason", 20)

            assert not node._transport.greetings()
            assert node.status().role == "forming"
    finally:
        await servers[1].stop(0)
