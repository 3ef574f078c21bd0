"""Benchmark of checkpoints: durable writes through the leader, to three masters and to a private MariaDB server."""

import asyncio
import os
import time
from uuid import uuid4

from tests.support.cluster import Cluster
from tests.support.mysql import new_server
from tiflow.rpc import api
from tiflow.security.local_key import LocalKey
from tiflow.security.tls import open_aio_channel

#: size of a value, number of puts, of concurrent callers, and of keys
LOADS = (
    (1 << 10, 1_000, 1, 1_000),
    (1 << 10, 10_000, 64, 5_000),
    (128 << 10, 500, 8, 50),
    (512 << 10, 300, 8, 50),
    (2 << 20, 100, 4, 20),
)


def main() -> None:
    measure("masters", "")
    server = new_server(sync=True)
    try:
        server.start()
        measure("mirrored to MariaDB", server.create_database(f"tiflow_{uuid4().hex[:12]}"))
    finally:
        server.remove()


def measure(place: str, url: str) -> None:
    with Cluster(masters=3, executors=0, metadata_url=url) as cluster:
        job = cluster.client().command(["true"], id="bench")
        address = cluster.addresses[cluster.wait_leader()]
        for size, puts, callers, keys in LOADS:
            took_s, waits_s = asyncio.run(drive(address, job.uid, puts, callers, os.urandom(size), keys))
            waits_s.sort()
            print(
                f"{place}: {size >> 10:>4} KiB, {callers:>2} callers: {puts / took_s:>5,.0f} puts/s, "
                f"{puts * size / took_s / 1e6:>5.1f} MB/s, p50 {waits_s[puts // 2] * 1e3:.1f} ms, "
                f"p99 {waits_s[puts * 99 // 100] * 1e3:.0f} ms"
            )


async def drive(
    address: str, uid: int, puts: int, callers: int, value: bytes, keys: int
) -> tuple[float, list[float]]:
    holder = api.CheckpointOwner(job_id="bench", uid=uid, attempt=1)
    waits_s: list[float] = []
    numbers = iter(range(puts))
    async with open_aio_channel(address, LocalKey.load("master", "bench"), []) as channel:
        put = channel.unary_unary(api.path(api.PutCheckpoint))

        async def caller() -> None:
            for number in numbers:
                began_s = time.perf_counter()
                request = api.PutCheckpoint(holder=holder, key=f"k{number % keys}", value=value)
                await put(api.encode(request), timeout=60)
                waits_s.append(time.perf_counter() - began_s)

        began_s = time.perf_counter()
        await asyncio.gather(*(caller() for _ in range(callers)))
        return time.perf_counter() - began_s, waits_s


if __name__ == "__main__":
    main()
