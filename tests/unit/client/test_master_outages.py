"""How long requests wait for masters that refuse connections, are silent, or have no leader."""

import asyncio
import math
import os
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any
from unittest.mock import Mock

import pytest

import tiflow
from tests.support.calls import start_command
from tests.support.cluster import eventually
from tiflow.client.client import Client
from tiflow.client.futures.future import CallFuture
from tiflow.client.shipping.blobs import ClientBlobs
from tiflow.client.shipping.refs import of_outcome
from tiflow.errors import NotLeader, OutcomeUnknown, Unavailable
from tiflow.python import calls
from tiflow.python.future import JobFuture
from tiflow.rpc import outage_probes
from tiflow.rpc.api.blobs import FindBlobs
from tiflow.rpc.api.cluster import HOLD_MS_MAX
from tiflow.rpc.channel import Channel, ReplyStream
from tiflow.rpc.loop_channel import LoopCall
from tiflow.rpc.pending import Pause, Pending, finish
from tiflow.rpc.request_timeouts import UNREACHED_S_MAX
from tiflow.rpc.status import UNSENT, CallError, StatusCode, no_answer, trailing_metadata
from tiflow.sched.state.cluster import Bounds
from tiflow.spec.data.blobs import Route, Sources
from tiflow.spec.model import Blob

HOUR_S = 3_600
FAILURES = {
    "refused": partial(CallError, StatusCode.UNAVAILABLE, f"{UNSENT}: Connection refused"),
    "silent": no_answer,
    "no quorum": partial(CallError, StatusCode.UNAVAILABLE, "", trailing_metadata(NotLeader())),
}


class Network:
    """Fails the requests to one master for a while. It replaces the module `time`, and each failure takes 10 s."""

    def __init__(self, address: str, failure: Callable[[], CallError]) -> None:
        self.passed_s = self.down_s = 0.0
        self.starts = 0
        self._address, self._failure = address, failure
        self._began_s = time.monotonic()
        self._own = threading.local()  # the clients of earlier tests may still be retrying, and must really sleep

    def monotonic(self) -> float:
        return self._began_s + self.passed_s

    def sleep(self, seconds: float) -> None:
        if not hasattr(self._own, "has_failed"):
            time.sleep(seconds)

    def check(self, channel: Channel) -> None:
        if channel.address == self._address and self.passed_s < self.down_s:
            self._own.has_failed = True
            self.passed_s += 10
            raise self._failure()


@pytest.fixture(params=FAILURES)
def network(request: pytest.FixtureRequest, master: Any, monkeypatch: pytest.MonkeyPatch) -> Network:
    network, real_send, real_duplex = (
        Network(master.address, FAILURES[request.param]),
        ReplyStream._send,
        Channel.duplex,
    )

    def send(call: ReplyStream) -> None:
        network.check(call._channel)
        real_send(call)

    def duplex(channel: Channel, *args: Any) -> Any:
        network.starts += channel.address == master.address
        network.check(channel)
        return real_duplex(channel, *args)

    def receive(call: LoopCall, real_receive: Any = LoopCall.__next__) -> Any:
        network.check(call.channel)
        return real_receive(call)

    monkeypatch.setattr(ReplyStream, "_send", send)
    monkeypatch.setattr(LoopCall, "__next__", receive)
    monkeypatch.setattr(Pause, "ready", Pending.ready)
    monkeypatch.setattr(Channel, "duplex", duplex)
    monkeypatch.setattr(outage_probes, "PROBE_WAIT_S", 60)
    for module in ("rpc.to_masters", "client.jobs.job"):
        monkeypatch.setattr(f"tiflow.{module}.time", network)
    monkeypatch.setattr(outage_probes, "RECHECK_S", 60)  # each probe would advance the time
    master.get_result_store = lambda *_: ""
    master.add_job("a", 1)
    master.end("a", succeeded=1)
    return network


async def awaited(job: Any) -> None:
    await job


def test_waits_outlast_an_outage_with_one_warning(client: Client, network: Network):
    job, warnings = client.job("a"), []
    client.services.masters.warn = warnings.append
    waits = [job.result, job.wait, lambda: job.result("2h"), lambda: asyncio.run(awaited(job))]

    for count, wait in enumerate(waits, start=1):
        network.down_s += 600
        wait()
        assert len(warnings) == count


def test_reading_a_large_value_outlasts_an_outage(client: Client, master: Any, network: Network, monkeypatch):
    monkeypatch.setattr("tiflow.client.futures.future.time", network)
    master.find_blobs = lambda *_: Sources((Route("e", "e:1"),), ((0,),), False)
    client.services.blobs._read = lambda route, project, blob, data: data.extend(calls.encode(7))
    client.job("a")
    ref = of_outcome(Blob(sha256="0" * 64, size_bytes=1), client.services.new_upload("p"))
    plain, for_await, with_callback = (CallFuture(Mock(), Mock(), "f") for _ in range(3))
    plain.resolve(ref)
    for_await.resolve(ref)
    with_callback.add_done_callback(Mock())

    network.down_s = 600
    with pytest.raises(Unavailable):
        plain.result(100)
    for read in (ref.get, plain.result, lambda: asyncio.run(awaited(for_await)), lambda: with_callback.resolve(ref)):
        network.down_s += 600
        read()

    assert plain.result() == for_await.result() == with_callback.result() == 7


def test_a_wait_ends_at_its_own_timeout(client: Client, network: Network):
    job = client.job("a")
    network.down_s = HOUR_S

    with pytest.raises(TimeoutError):
        job.result(100)

    assert network.passed_s == 110


def test_a_wait_fails_if_the_client_has_never_connected_or_is_closed(client: Client, network: Network):
    job = tiflow.Job(client, "a", 7)
    network.down_s = HOUR_S
    with pytest.raises(Unavailable):
        job.result()

    client.services.masters.patience.has_answered = True
    client.services.masters.warn = lambda _: client.close()
    with pytest.raises(Unavailable):
        job.result()


def test_a_timeout_ends_the_wait_for_a_result_that_cannot_be_read(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(f"{tiflow.as_completed.__module__}.ANSWER_S", 0)
    future = JobFuture(is_in_outage=lambda: True)
    future.set_running_or_notify_cancel()

    with pytest.raises(TimeoutError):
        list(tiflow.as_completed([future], timeout=0))


def test_a_task_waits_only_for_its_own_cluster(master: Any, network: Network, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("TIFLOW_CLUSTER_ID", "own")
    monkeypatch.setenv("TIFLOW_MASTER_ADDRS", "127.0.0.1:1")
    network.down_s = HOUR_S
    with Client(master.address) as other, pytest.raises(Unavailable):
        other.jobs()

    monkeypatch.setenv("TIFLOW_MASTER_ADDRS", master.address)
    with Client() as own:
        assert [start_command(own, ["true"]).id] == list(master.specs)

    network.down_s += 2 * HOUR_S
    with Client() as behind_firewall, pytest.raises(Unavailable):
        behind_firewall.jobs()


def test_the_masters_remember_a_start_for_longer_than_a_task_outlasts_them():
    assert HOLD_MS_MAX < 1_000 * UNREACHED_S_MAX < Bounds().repeat_window_ms


def test_no_request_is_sent_during_a_known_outage(client: Client, master: Any, network: Network):
    start = partial(start_command, client, ["true"])
    network.down_s = math.inf
    with pytest.raises((Unavailable, OutcomeUnknown)):
        start()
    network.starts = 0

    by_name = client.function("shop/send")
    starts = [start, by_name.start, partial(by_name.start_many, range(99)), partial(tiflow.task(abs).start, 1)]
    starts += [partial(client.put, bytes(1 << 20)), partial(client.start, from_job="a")]
    job = tiflow.Job(client, "a", 7)
    others = [job.info, job.cancel, partial(job.signal, "go"), client.jobs]
    for later in (*starts, *others):
        with pytest.raises(Unavailable, match="was not sent"):
            later()
    assert network.starts == 0

    network.down_s = network.passed_s
    assert [start().id] == list(master.specs)
    client.services.starts.close()
    network.down_s += 10  # an election
    start()


def test_an_idle_client_forgets_an_outage(client: Client, network: Network, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(outage_probes, "RECHECK_S", 0.001)
    network.down_s = math.inf
    with pytest.raises(Unavailable):
        client.jobs()

    network.down_s = 0

    eventually(lambda: client.services.masters.outage is None)


@pytest.mark.parametrize("method", ["read", "confirm"])
def test_a_value_is_not_lost_because_a_new_leader_does_not_know_it_yet(monkeypatch: pytest.MonkeyPatch, method: str):
    clock = Mock(monotonic=lambda: 0)
    monkeypatch.setattr("tiflow.client.shipping.blobs.time", clock)
    holders = [(), (0,)]

    def answer_after_outage(request: object, wait: object = None) -> Sources | None:
        clock.monotonic = lambda: 600
        return Sources((Route("e", "e:1"),), (holders.pop(0),), False) if isinstance(request, FindBlobs) else None

    blobs = ClientBlobs(Mock(addresses=(), timeout_s=15, call=answer_after_outage), Mock())
    blobs.pins = blobs._read = Mock()

    if method == "read":
        assert blobs.read("p", Mock(size_bytes=0)) == b""
    else:
        assert blobs.confirm(Mock()) == ""


@pytest.fixture
def silence(monkeypatch: pytest.MonkeyPatch) -> Iterator[threading.Event]:
    monkeypatch.setattr(outage_probes, "PROBE_WAIT_S", 0.01)
    ended = threading.Event()
    yield ended
    ended.set()


def test_threads_share_a_probe_whose_late_answer_ends_the_outage(silence: threading.Event):
    known, probed = outage_probes.Outage(""), []

    def probe(address: str) -> bool:
        probed.append(address)
        return silence.wait()

    with ThreadPoolExecutor(16) as threads:
        assert not any(threads.map(lambda _: finish(known.is_over(["m1"], probe)), range(100)))
    silence.set()

    eventually(lambda: finish(known.is_over([], probe)))
    assert probed == ["m1"]


def test_a_silent_master_does_not_hide_the_recovery(silence: threading.Event):
    known = outage_probes.Outage("")

    eventually(lambda: finish(known.is_over(["m1", "m2"], lambda address: address == "m2" or silence.wait())))


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_child_does_not_rely_on_the_probe_of_its_parent(silence: threading.Event):
    known = outage_probes.Outage("")
    assert not finish(known.is_over(["m1"], lambda _: silence.wait()))

    pid = os.fork()
    if not pid:
        outage_probes.PROBE_WAIT_S = 30
        os._exit(not finish(known.is_over(["m1"], lambda _: True)))

    assert os.waitpid(pid, 0)[1] == 0
