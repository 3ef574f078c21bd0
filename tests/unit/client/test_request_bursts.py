"""Time in the queue of an event loop's connection is no sign of an outage, but the queue hides no outage either."""

import asyncio
import socket
import threading
import time
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Any

import pytest

from tiflow import Client
from tiflow.errors import NotFound, NotLeader, Throttled, Unavailable
from tiflow.rpc import loop_channel, wire
from tiflow.rpc.api.jobs import GetJob, WatchJob
from tiflow.rpc.pending import Pause, Pending, finish_in_loop, take
from tiflow.rpc.request_timeouts import UNLIMITED, Wait
from tiflow.rpc.to_masters import TIMEOUT_S

COUNT = 100  #: requests in a burst; the master takes a second for each


class Clock:
    """Replaces the module `time` and the clock of the event loop. Only the master and the test advance it."""

    def __init__(self) -> None:
        self.passed_s = 0
        self._began_s = time.monotonic()
        self._thread = threading.current_thread()

    def monotonic(self) -> float:
        return self._began_s + self.passed_s

    def sleep(self, seconds: float) -> None:
        if threading.current_thread() is not self._thread:  # the clients of earlier tests may still be retrying
            time.sleep(seconds)


@pytest.fixture
async def clock(client: Client, master: Any) -> AsyncIterator[Clock]:
    clock, enter = Clock(), master.enter

    def enter_slowly(*args: object) -> None:
        clock.passed_s += 1
        enter(*args)

    client.services.masters.timeout_s = client.services.masters.refused_s = TIMEOUT_S
    master.enter = enter_slowly
    master.add_job("a", 1)
    master.end("a")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(asyncio.get_running_loop(), "time", clock.monotonic)
        patch.setattr("tiflow.rpc.to_masters.time", clock)
        patch.setattr("tiflow.rpc.pending.time", clock)
        patch.setattr("tiflow.rpc.to_masters.keep_probing", lambda _: None)
        patch.setattr(Pause, "ready", Pending.ready)
        patch.setattr(loop_channel, "OPENING_MAX", 1)
        yield clock


async def ask(client: Client, id: str = "a", wait: Wait | None = None) -> str:
    job = await finish_in_loop(client.services.masters.calling(GetJob(id), wait=wait))
    return job.id


async def watch(client: Client, id: str = "a", wait: Wait | None = None) -> str:
    with closing(client.services.masters.streaming(lambda: WatchJob(id), wait=wait)) as updates:
        update = await finish_in_loop(take(updates))
    return update.job.id


@pytest.mark.parametrize("send", [ask, watch])
@pytest.mark.parametrize("id", ["a", "missing"])
async def test_a_burst_may_outlast_the_timeout(client: Client, master: Any, clock: Clock, send: Any, id: str):
    master.errors = [lambda _: None] * (COUNT - 1) + [NotLeader()]  # the last request still has time for a retry

    answers = await asyncio.gather(*(send(client, id) for _ in range(COUNT)), return_exceptions=True)

    assert all(answer == "a" or isinstance(answer, NotFound) for answer in answers), answers
    assert len(master.calls) == COUNT + 1


@pytest.mark.parametrize("send", [ask, watch])
async def test_a_wait_ends_in_the_queue_and_does_not_blame_the_cluster(client: Client, clock: Clock, send: Any):
    burst = asyncio.gather(*(ask(client) for _ in range(COUNT)))
    await asyncio.sleep(0)

    with pytest.raises(Throttled, match="still queued"):
        await send(client, wait=Wait(clock.monotonic() + 30))

    assert 30 <= clock.passed_s < 35
    assert client.services.masters.outage is None
    await burst


async def test_a_busy_loop_does_not_make_the_handshake_time_out(client: Client, clock: Clock, monkeypatch):
    monkeypatch.delattr("tiflow.rpc.to_masters._Attempts.failed")
    request = asyncio.create_task(ask(client))

    for _ in range(4):  # as if thousands of other coroutines ran in each turn of the loop
        await asyncio.sleep(0)
        clock.passed_s += 3

    assert await request == "a"


async def test_a_burst_does_not_hide_the_loss_of_the_leader(client: Client, master: Any, clock: Clock):
    masters, noticed_s = client.services.masters, []
    masters.warn = lambda _: noticed_s.append(clock.passed_s)
    master.errors = [lambda _: None] * 20 + [NotLeader()] * 40

    await asyncio.gather(*(ask(client, wait=UNLIMITED) for _ in range(COUNT)))

    assert noticed_s == [pytest.approx(20 + TIMEOUT_S, abs=2)]


async def test_a_burst_does_not_hide_a_silent_master(client: Client, master: Any, clock: Clock):
    is_silent, is_over = threading.Event(), threading.Event()
    master.errors = [lambda _: None] * 20 + [lambda _: is_silent.set() or is_over.wait()] * 100
    requests = [asyncio.create_task(ask(client)) for _ in range(COUNT)]
    try:
        await asyncio.to_thread(is_silent.wait)
        while not all(request.done() for request in requests):
            assert clock.passed_s < 20 + 3 * TIMEOUT_S
            clock.passed_s += 1
            for _ in range(10):
                await asyncio.sleep(0)
    finally:
        is_over.set()

    assert sum(isinstance(request.exception(), Unavailable) for request in requests) == COUNT - 20
    assert client.services.masters.outage is not None


async def test_a_request_that_fails_among_answered_ones_is_no_outage(client: Client, master: Any, clock: Clock):
    master.errors = [Unavailable("only this request"), lambda _: None] * COUNT
    failing = asyncio.create_task(ask(client))
    await asyncio.sleep(0)
    noted: list[str] = []
    client.services.masters.note_outage = noted.append

    while not failing.done():
        await ask(client)

    assert isinstance(failing.exception(), Unavailable)
    assert not noted


async def test_a_host_name_is_resolved_while_the_threads_of_the_loop_are_busy():
    loop, is_over = asyncio.get_running_loop(), threading.Event()
    loop.set_default_executor(ThreadPoolExecutor(1))
    busy = loop.run_in_executor(None, is_over.wait)  # like a burst of `astart`

    class HangUp(asyncio.Protocol):
        def connection_made(self, transport: asyncio.BaseTransport) -> None:
            transport.close()

    try:
        with socket.create_server(("127.0.0.1", 0)) as server:
            await asyncio.wait_for(wire.attach(HangUp(), f"localhost:{server.getsockname()[1]}", None, ""), 30)
    finally:
        is_over.set()
        await busy
