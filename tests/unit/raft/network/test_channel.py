import asyncio

import grpc
import pytest

from tests.unit.raft.conftest import until
from tiflow.raft.network import channel
from tiflow.security import tls


async def test_a_peer_with_a_slow_handshake_is_reached(make_cluster):
    cluster = make_cluster(names=["m1", "m2"])
    cluster.bind("m2")
    port = cluster.ports["m2"]
    proxies = []

    async def forward(reader, writer):
        try:
            while data := await reader.read(4096):
                writer.write(data)
        finally:
            writer.close()

    async def slow_proxy(reader, writer):
        proxies.append(asyncio.current_task())
        await asyncio.sleep(0.5)
        far_reader, far_writer = await asyncio.open_connection("127.0.0.1", port)
        await asyncio.gather(forward(reader, far_writer), forward(far_reader, writer), return_exceptions=True)

    async with await asyncio.start_server(slow_proxy, "127.0.0.1", 0) as proxy:
        cluster.ports["m2"] = proxy.sockets[0].getsockname()[1]
        await cluster.start()

        await until(lambda: cluster.nodes["m2"].cluster_id, "the cluster is formed")

        await cluster.stop()
        await asyncio.gather(*proxies, return_exceptions=True)


@pytest.mark.parametrize("variable", ["grpc_proxy", "https_proxy", "http_proxy"])
async def test_channels_ignore_the_proxy_of_the_machine(variable: str, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv(variable, "http://127.0.0.1:1")
    monkeypatch.delenv("no_proxy", raising=False)
    server = grpc.aio.server()
    address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    await server.start()

    try:
        async with (
            channel.open_channel(address, None, 20) as to_peer,
            tls.open_aio_channel(address, None, ()) as other,
        ):
            for one in (to_peer, other):
                with pytest.raises(grpc.aio.AioRpcError) as answer:
                    await one.unary_unary("/no/method")(b"")
                assert answer.value.code() == grpc.StatusCode.UNIMPLEMENTED  # so the server has answered
    finally:
        await server.stop(None)
