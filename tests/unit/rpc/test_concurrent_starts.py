"""Many threads that start jobs at the same time starve neither each other nor other callers."""

import asyncio
import os
import sys
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, asynccontextmanager, suppress
from threading import Semaphore
from typing import Any
from unittest import mock

import grpc
import pytest

from tests.support.cluster import eventually
from tiflow.client.cluster.start_streams import PERMITS, StartStreams
from tiflow.errors import PermissionDenied, Unavailable
from tiflow.exec.net.stream import PATH as SESSION
from tiflow.master.server.grpc_server import ClientServer, ServerCounts, SessionServer
from tiflow.rpc.api import codec
from tiflow.rpc.api.request import Request
from tiflow.rpc.api.starts import StartAnswer, StartCall, StartJobs, StartNews
from tiflow.rpc.api.status import GetStatus
from tiflow.rpc.channel import Channel
from tiflow.rpc.duplex import Duplex
from tiflow.rpc.request_timeouts import Patience
from tiflow.rpc.server import GuardedServer, SpareStreams, Uploads


class Crowd:
    """Threads that start numbered jobs, and masters that answer only when `answers` is released."""

    def __init__(self, threads: ThreadPoolExecutor) -> None:
        self.sent: list[str] = []
        self.answers = Semaphore(0)
        self.masters = mock.Mock(timeout_s=60, patience=Patience(), open_duplex=self._answer)
        self.streams = StartStreams(self.masters, is_on_executor=False)
        self._threads = threads

    def _answer(self, message: StartJobs, **_: object) -> tuple[Any, str, StartNews]:
        (start,) = message.starts
        self.sent.append(start.new_id)
        assert self.answers.acquire(timeout=60)
        return mock.Mock(is_reusable=lambda: False), "", StartNews((StartAnswer(id=start.new_id),))

    def start(self, name: str) -> str:
        message = StartJobs((StartCall("app/f", mock.Mock(), name, name, 0),))
        return self.streams.start(message, mock.Mock())[0].id

    def join(self, name: str) -> Future[str]:
        """Start a job in a new thread, and wait until that thread has sent its request or waits for its permit."""
        waiters = self.streams._permits.waiters
        before = len(self.sent) + len(waiters)
        future = self._threads.submit(self.start, name)
        eventually(lambda: len(self.sent) + len(waiters) > before)
        return future


@pytest.fixture
def crowd() -> Iterator[Crowd]:
    """A crowd whose threads have taken all permits."""
    with ThreadPoolExecutor(2 * PERMITS) as threads:
        crowd = Crowd(threads)
        for number in range(PERMITS):
            threads.submit(crowd.start, f"early-{number}")
        eventually(lambda: len(crowd.sent) == PERMITS)
        yield crowd
        crowd.answers.release(2 * PERMITS)
    assert len(crowd.streams._permits.free) == PERMITS + crowd.sent.count("greenlet")


def test_further_threads_send_their_starts_in_the_order_of_their_arrival(crowd: Crowd):
    names = ["first", "second", "third"]
    for name in names:
        crowd.join(name)
    assert len(crowd.sent) == PERMITS

    for count in range(1, len(names) + 1):
        crowd.answers.release()
        eventually(lambda count=count: crowd.sent[PERMITS:] == names[:count])


def test_a_start_whose_permit_does_not_come_is_known_not_to_have_happened(crowd: Crowd):
    crowd.masters.timeout_s = 0.01

    with pytest.raises(Unavailable, match="was not started"):
        crowd.start("late")

    assert "late" not in crowd.sent


def test_a_start_waits_for_its_permit_for_as_long_as_earlier_starts_succeed(crowd: Crowd, monkeypatch):
    clock = mock.Mock(monotonic=lambda: 0)
    monkeypatch.setattr("tiflow.client.cluster.start_streams.time", clock)
    crowd.masters.timeout_s = 0.01
    crowd.join("first")
    last = crowd.join("last")

    clock.monotonic = lambda: 0.008
    crowd.answers.release()
    eventually(lambda: "first" in crowd.sent)
    clock.monotonic = mock.Mock(return_value=0.016)
    eventually(lambda: clock.monotonic.call_count > 3)
    assert not last.done()

    clock.monotonic = lambda: 0.02
    assert isinstance(last.exception(60), Unavailable)


def test_a_start_in_a_task_waits_for_its_permit_beyond_the_timeout(crowd: Crowd):
    crowd.masters.timeout_s, crowd.masters.patience = 0, Patience(is_in_task=True, has_answered=True)

    crowd.join("late")
    crowd.answers.release()

    eventually(lambda: "late" in crowd.sent)


def test_a_greenlet_does_not_wait_for_a_lock_that_would_block_the_other_greenlets(crowd: Crowd):
    monkey = mock.Mock(is_module_patched=lambda name: name == "socket")

    with mock.patch.dict(sys.modules, {"gevent.monkey": monkey}):
        crowd.join("greenlet")

    assert "greenlet" in crowd.sent


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_child_does_not_wait_for_the_threads_of_its_parent(crowd: Crowd):
    crowd.masters.timeout_s = 0.01

    pid = os.fork()
    if not pid:
        with suppress(BaseException):
            crowd.answers = Semaphore(1)
            crowd.start("child")
            os._exit(0)
        os._exit(1)

    assert os.waitpid(pid, 0)[1] == 0


def test_a_crowd_with_one_token_borrows_the_spare_streams_but_not_those_of_other_tokens():
    spare = SpareStreams()
    with ExitStack() as streams:
        for uploads, expected in ((Uploads(), 160), (Uploads(), 32)):
            assert sum(streams.enter_context(uploads.open_stream(spare)) for _ in range(200)) == expected

    assert spare.count == 0


def _deliver(channel: Channel, path: str) -> Duplex:
    """Open a call, and return when gRPC has received it. This needs no event loop on the server."""
    stream = channel.duplex(path, 60, ())
    stream.ping()
    while not stream.answered_pings:
        stream.receive(0.001)
    return stream


@pytest.mark.parametrize(
    ("crowd", "other"), [(StartJobs, codec.path(GetStatus)), (StartJobs, SESSION), (GetStatus, SESSION)]
)
async def test_a_master_accepts_other_calls_before_a_backlog(crowd: type[Request[Any]], other: str):
    accepted: list[str] = []

    async def refuse(method: str, context: Any) -> None:
        accepted.append(method)
        raise PermissionDenied("only the order matters")

    @asynccontextmanager
    async def admit(method: str, context: Any) -> AsyncIterator[None]:
        yield await refuse(method, context)

    server = grpc.aio.server()
    ClientServer(mock.Mock(), mock.Mock(), mock.Mock(caller=refuse), ServerCounts()).add_to(server)
    SessionServer(mock.Mock(), mock.Mock(), mock.Mock(), ServerCounts()).add_to(GuardedServer(server, admit))
    channel = Channel(f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}", None)
    await server.start()

    # The event loop is blocked meanwhile, like that of a busy leader.
    streams = [_deliver(channel, path) for path in [*[codec.path(crowd)] * 40, other]]
    async with asyncio.timeout(60):
        while len(accepted) < len(streams):  # noqa: ASYNC110
            await asyncio.sleep(0.001)
    channel.close()
    await server.stop(None)

    assert accepted[:20] != [crowd.__name__] * 20
