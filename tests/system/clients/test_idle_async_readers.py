"""Idle async readers need no thread and no connection each."""

import asyncio
import os
import socket
import threading
from collections.abc import Callable
from contextlib import suppress

import pytest

import tiflow
from tests.support.cluster import SLOWDOWN, Cluster

pytestmark = pytest.mark.production

FOLLOWERS = 1_000
WAIT_S = 120 * SLOWDOWN


@tiflow.workflow
def relay():
    tiflow.publish("words", "begin")
    while word := tiflow.signal("word").result():
        tiflow.publish("words", word)
    return "end"


def connections_to(ports: set[int]) -> int:
    count = 0
    for name in os.listdir("/proc/self/fd"):
        with suppress(OSError), socket.fromfd(int(name), socket.AF_INET, socket.SOCK_STREAM) as copy:
            count += copy.getpeername()[1:2] in [(port,) for port in ports]
    return count


def test_a_thousand_followers_share_a_connection_and_survive_the_leader(new_cluster: Callable[..., Cluster]):
    cluster = new_cluster(masters=3, executors=1, tls=True)
    leader, ports = cluster.wait_leader(), set(cluster.ports)
    addresses = sorted(cluster.addresses.values(), key=cluster.addresses[leader].__ne__)
    token = cluster.client().tokens.create("web", "submitter")

    async def serve(job: tiflow.Job[str]) -> None:
        async def follow() -> list[str]:
            words = []
            async for word in job.follow("words"):
                words.append(word)
                arrived.release()
            return words

        async def wait_for_all() -> None:
            for _ in range(FOLLOWERS):
                await arrived.acquire()
            assert threading.active_count() - threads <= 9
            assert connections_to(ports) - connections <= 10

        arrived = asyncio.Semaphore(0)
        threads, connections = threading.active_count(), connections_to(ports)
        followers = asyncio.gather(*(follow() for _ in range(FOLLOWERS)))
        results = asyncio.gather(*(asyncio.ensure_future(job) for _ in range(50)))
        await wait_for_all()

        cluster.kill(leader)
        await job.asignal("word", "after")
        await wait_for_all()

        await job.asignal("word", "")
        assert await followers == [["begin", "after"]] * FOLLOWERS
        assert await results == ["end"] * 50

    with tiflow.connect(addresses, token=token, timeout=WAIT_S):
        asyncio.run(asyncio.wait_for(serve(relay.start()), WAIT_S))
