"""`async for` over the iterator that `Job.results` and `Job.follow` return, against a fake master."""

import asyncio
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

import grpc
import pytest
from msgspec.msgpack import encode

from tests.support.cluster import REPOSITORY, eventually
from tests.support.masters import Methods
from tiflow import Client, Job
from tiflow.client.cluster.large_results import Fetcher
from tiflow.rpc import loop_channel


@pytest.fixture
def job(client: Client, master: Any) -> Job[Any]:
    """A map of five items, whose first result has arrived."""
    master.add_job("a", 5)
    add_results(master, 0)
    return client.job("a")


@pytest.fixture
def watches(master: Any) -> list[Any]:
    """The server's contexts of all watches so far."""
    contexts, watch = [], master.watch_job
    master.watch_job = lambda request, context: contexts.append(context) or watch(request, context)
    return contexts


def add_results(master: Any, *indexes: int) -> None:
    for index in indexes:
        master.add_row("a", index, index + 1, encode([encode(index)]))
    if 4 in indexes:
        master.end("a", succeeded=5)


async def until(condition: Callable[[], object]) -> None:
    await asyncio.to_thread(eventually, condition)


@pytest.mark.parametrize("ending", ["close", "drop", "cancel", "cancel await"])
async def test_an_abandoned_wait_frees_its_stream(job: Job[Any], watches: list[Any], monkeypatch, ending: str):
    monkeypatch.setattr("tiflow.rpc.to_masters._Attempts.stream_s", lambda *_: 600)
    monkeypatch.setattr(loop_channel, "UNREAD_S_MAX", 600)
    monkeypatch.setattr(loop_channel, "LINGER_S", 0 if ending == "cancel" else 600)
    results = job.results()
    if ending != "cancel await":
        assert await anext(results) == 0

    if ending == "drop":
        del results
    else:
        wait = asyncio.ensure_future(job if ending == "cancel await" else anext(results, "end"))
        await until(lambda: watches)
        if ending == "close":
            await results.aclose()
            assert await wait == "end"
        wait.cancel()

    await until(lambda: not watches[0].is_active())
    assert len(watches) == 1


@pytest.mark.parametrize("linger_s", [0, 600])
async def test_canceled_waits_neither_lose_nor_repeat_a_value(
    job: Job[Any], master: Any, watches: list[Any], monkeypatch, linger_s: float
):
    monkeypatch.setattr(loop_channel, "LINGER_S", linger_s)
    results, values = job.results(), []
    while not values:
        with suppress(TimeoutError):
            async with asyncio.timeout(0 if linger_s else None):  # shorter than any round trip
                values.append(await anext(results))
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(anext(results), 0.001)
    await until(lambda: watches[0].is_active() == bool(linger_s))
    add_results(master, 1, 2, 3, 4)

    assert values + [value async for value in results] == [0, 1, 2, 3, 4]


async def test_coroutines_that_share_an_iterator_receive_each_value_once(job: Job[Any], master: Any):
    results = job.results()
    add_results(master, 1, 2, 3, 4)

    assert sorted(await asyncio.gather(*(anext(results, 9) for _ in range(7)))) == [0, 1, 2, 3, 4, 9, 9]


def test_threads_and_loops_take_turns_with_an_iterator(job: Job[Any], master: Any):
    async def read() -> int:
        return await anext(results)

    results = job.results()
    assert asyncio.run(read()) == 0
    assert not [one for one in loop_channel._connections if one.key[1] == master.address], "it ends with its loop"
    with asyncio.Runner() as lasting:
        readers = [results.__next__, lambda: lasting.run(read()), lambda: asyncio.run(read()), results.__next__]
        for index, reader in enumerate(readers, start=1):
            add_results(master, index)
            assert reader() == index


async def test_large_results_are_fetched_and_loaded_outside_the_loop(
    client: Client, master: Any, executor: Any, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr("tiflow.client.jobs.results.calls.decode", lambda *_: threading.current_thread())
    master.add_job("a", 3)
    kept = [executor.keep(index, encode("large")) for index in range(3)]
    master.add_row("a", 0, 3, encode(kept), executor="u", address=executor.address)
    master.end("a")

    assert [thread.name async for thread in client.job("a").results()] == ["tiflow-blocking"] * 3


async def test_an_executor_that_does_not_answer_delays_only_its_own_results(client: Client, master: Any, monkeypatch):
    is_back, asked = threading.Event(), []

    def fetch(_: object, kept: Any, *rest: object) -> bytes:
        asked.append(kept)
        assert kept.row.executor == "well" or is_back.wait(60)
        return encode(kept.row.executor)

    monkeypatch.setattr(Fetcher, "__call__", fetch)
    for name, count in (("away", 20), ("well", 1)):
        master.add_job(name, count)
        master.add_row(name, 0, count, encode([[1_000, "0" * 64]] * count), executor=name)
        master.end(name)
    delayed = asyncio.ensure_future(client.job("away"))
    await until(lambda: asked)

    assert await anext(client.job("well").results()) == "well"
    assert not delayed.done()
    is_back.set()
    await delayed


@pytest.mark.tier(2)
async def test_short_waits_leave_a_silent_master(job: Job[Any], master: Any, monkeypatch):
    monkeypatch.setattr(loop_channel, "LINGER_S", 0)
    with (
        socket.create_server(("127.0.0.1", 0)) as silent,
        Client([f"127.0.0.1:{silent.getsockname()[1]}", master.address]) as client,
    ):
        results, values = client.job("a", uid=job.uid).results(), []
        async with asyncio.timeout(60):
            while not values:
                with suppress(TimeoutError):
                    async with asyncio.timeout(0):
                        values.append(await anext(results))
                await asyncio.sleep(0.1)
        results.close()

    assert values == [0]


FORKING = """
import asyncio, gc, os, stat, sys, tiflow
from tiflow.rpc import loop_channel

async def first():
    return await anext(job.results())

job = tiflow.Client(sys.argv[1]).job("a")
with asyncio.Runner() as runner:
    runner.run(first())
    (connection,) = loop_channel._connections
    descriptor = connection._transport.get_extra_info("socket").fileno()
    if not os.fork():
        gc.collect()
        os._exit(stat.S_ISSOCK(os.fstat(descriptor).st_mode) or asyncio.run(first()))
    assert os.wait()[1] == 0
    runner.run(first())
    assert loop_channel._connections == {connection}
"""


@pytest.mark.tier(2)
def test_a_forked_child_leaves_the_connection_to_its_parent(job: Job[Any], master: Any):
    """The program has a process of its own, because the threads of the fake master do not survive a fork."""
    subprocess.run([sys.executable, "-c", FORKING, master.address], cwd=REPOSITORY, check=True, timeout=120)


@pytest.fixture
def proxy(master: Any) -> Iterator[Client]:
    """A client whose master, like some proxies, has short-lived connections with two streams each."""
    options = [("grpc.max_concurrent_streams", 2), ("grpc.max_connection_age_ms", 200)]
    with ThreadPoolExecutor(16) as threads:
        server = grpc.server(threads, [Methods(master)], options=options)
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        with Client(f"127.0.0.1:{port}", timeout=30.0) as client:
            yield client
        server.stop(0).wait()


@pytest.mark.tier(2)
async def test_readers_outlast_the_limits_of_connections(
    job: Job[Any], master: Any, watches: list[Any], proxy: Client
):
    async def read() -> list[int]:
        return [value async for value in Job(proxy, "a", job.uid).results()]

    readers = asyncio.gather(*(read() for _ in range(5)))
    await until(lambda: len(watches) >= 10)
    add_results(master, 1, 2, 3, 4)

    assert await readers == [[0, 1, 2, 3, 4]] * 5
