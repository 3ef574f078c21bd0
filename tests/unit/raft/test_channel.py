import asyncio

from tests.unit.raft.conftest import until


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
