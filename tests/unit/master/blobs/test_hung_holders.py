"""Calls to a holder that accepts them and never answers, as when its disk hangs."""

import asyncio
from concurrent.futures import Future
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from tests.support.replica import lone_replica
from tests.unit.sched.support import Cluster
from tiflow.errors import Unavailable
from tiflow.exec.agent.contact import Contact
from tiflow.exec.prepare.blobs import ExecutorBlobs
from tiflow.master.api.blobs import BlobService
from tiflow.master.blobs.replicator import BlobReplicator
from tiflow.master.replica.replica import Replica
from tiflow.raft.api import Member, PeerStatus
from tiflow.rpc.api import codec
from tiflow.rpc.api.blobs import CopyBlobs, IsHolderDown, WriteBlobs
from tiflow.rpc.to_executors import ExecutorChannels
from tiflow.spec.data.blobs import BlobPart, Key, Route, Sources
from tiflow.spec.model import Blob

KEY = Key("p", Blob("a" * 64, 4))


@pytest.fixture(autouse=True)
def no_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tiflow.master.blobs.replicator.WATCH_S", 0)
    monkeypatch.setattr("tiflow.exec.prepare.blobs.STALLED_S", 0)
    monkeypatch.setattr("tiflow.rpc.to_executors.STALLED_S", 0)


async def spin() -> None:
    """Let the other tasks run until they have nothing new to do."""
    for _ in range(50):
        await asyncio.sleep(0)


class Leader:
    """Three masters and an executor, each on its own machine. All report, and none answers a call."""

    def __init__(self) -> None:
        self.cluster = Cluster()
        self.executor = self.cluster.join()
        self.holders = {"executor": self.executor.uid, "long lease": self.executor.uid, "follower": "m2:1"}
        self.sessions = {self.executor.uid: Mock(machine="e", draining=False)}
        self.calls: list[Any] = []  #: the requests in flight
        lone = lone_replica(self.cluster.machine)
        members = tuple(Member(name, f"{name}:1") for name in ("m1", "m2", "m3"))
        self.peers = [
            PeerStatus(name=name, match_index=1, lag=0, connected=True, last_contact_ms=1, silent=False)
            for name in ("m2", "m3")
        ]
        raft, channels = Mock(status=lambda: Mock(peers=self.peers)), Mock(ask_holder=self._hang)
        self.replica = Replica(lone.config, "m1", members, raft, lone.machine, Mock(), Mock(), channels)
        self.silent: set[str] = set()
        self.replicator = BlobReplicator(self.replica, self.sessions, Mock(), self.silent)
        self.replicator._ticket = lambda executor, project: b""
        for holder in (self.executor.uid, *self.replicator.masters):
            self.replicator.catalog.begin_inventory(holder, "s", holder, float("inf"))

    async def _hang(self, route: Route, request: Any, timeout_s: float) -> None:
        self.calls.append(request)
        try:
            await asyncio.Event().wait()
        finally:
            self.calls.remove(request)

    def lose(self, kind: str) -> None:
        if kind == "follower":
            self.peers[0] = replace(self.peers[0], silent=True)
        elif kind == "long lease":
            self.silent.add(self.executor.uid)
        else:
            self.cluster.lose()
            self.sessions.clear()


@pytest.mark.parametrize("kind", ["follower", "executor", "long lease"])
@pytest.mark.parametrize("side", ["source", "target"])
async def test_a_copy_continues_until_one_of_its_holders_is_down(kind: str, side: str):
    leader = Leader()
    replicator, holder = leader.replicator, leader.holders[kind]
    source, target = (holder, "m3:1") if side == "source" else ("m3:1", holder)
    replicator._begin_copy(CopyBlobs(target, "p", (KEY.blob,), replicator.route(source)))
    await spin()
    assert len(leader.calls) == 1

    leader.lose(kind)
    await spin()

    assert not leader.calls
    assert not replicator.is_copying(KEY)
    assert "m3:1" not in replicator._failures


def test_a_silent_follower_that_still_reports_is_neither_a_source_nor_a_target():
    leader = Leader()
    leader.lose("follower")

    places = leader.replicator.places()

    assert set(places.all) == set(places.live) == {"m1:1", "m3:1", leader.executor.uid}


async def test_the_leader_stops_reading_a_result_from_a_holder_that_is_down():
    leader = Leader()
    leader.replicator.catalog.add_copy("m2:1", KEY, 0)
    context = Mock(replica=leader.replica, channels=leader.replica.channels, leader=Mock(blobs=leader.replicator))
    service = BlobService(context, Mock(), Mock())
    reading = asyncio.create_task(service.read_part(KEY))
    await spin()
    assert not await service.is_holder_down(IsHolderDown("p", "m2:1"), Mock())

    leader.lose("follower")
    await spin()

    assert await service.is_holder_down(IsHolderDown("p", "m2:1"), Mock())
    assert isinstance(reading.exception(), Unavailable)


async def test_an_executor_fetches_from_the_next_source_once_the_first_is_down(tmp_path: Path):
    sources = Sources((Route("hung", "a:1"), Route("well", "b:1")), ((0, 1),), False)
    call = AsyncMock(side_effect=[sources, False, Unavailable("no leader"), True, False])
    blobs = ExecutorBlobs(Mock(data_dir=str(tmp_path), masters=Mock(call=call)))

    async def fetch(keys: list[Key], source: Route) -> None:
        if source.holder == "hung":
            await asyncio.Event().wait()
        blobs.store._checked |= dict.fromkeys(keys, 1)

    blobs.holder = Mock(expect=AsyncMock(return_value=[KEY]), fetch=fetch)
    fetching = asyncio.create_task(blobs._fetch_once([KEY]))
    await spin()

    assert fetching.done()
    assert blobs.store.has(KEY)
    assert call.await_count >= 4


async def test_an_executor_does_not_give_up_a_fetch_during_an_outage(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("tiflow.exec.prepare.blobs.WAIT_S_MAX", -1)
    contact, call = Contact(), AsyncMock(side_effect=Unavailable("no leader"))
    contact.note_grant(0, interval_s=1)
    blobs = ExecutorBlobs(Mock(data_dir=str(tmp_path), masters=Mock(call=call), agent=Mock(contact=contact)))

    fetching = asyncio.create_task(blobs._fetch_in_time([KEY]))
    await spin()
    assert not fetching.done()

    contact.note_grant(float("inf"), interval_s=1)
    with pytest.raises(Unavailable, match="cannot be fetched"):
        await fetching


@pytest.mark.parametrize("is_down", [False, True])
def test_a_client_waits_for_a_holder_until_the_leader_says_that_it_is_down(is_down: bool):
    reply: Future[bytes] = Future()
    answers = [False, Unavailable("no leader"), is_down]

    def ask_leader(request: IsHolderDown, timeout_s: float) -> bool:
        answer = answers.pop(0)
        if isinstance(answer, Unavailable):
            raise answer
        if not answers and not is_down:
            reply.set_result(codec.encode(4))
        return answer

    masters = Mock(call=ask_leader, addresses=("m1:1", "m2:1"))
    masters.channel().unary_unary().future.return_value = reply
    channels, route = ExecutorChannels(masters), Route("m2:1", "m2:1")
    request = WriteBlobs("m2:1", "p", (BlobPart(KEY.blob, 0, b"data"),))

    if is_down:
        with pytest.raises(Unavailable, match="m2:1 does not answer"):
            channels.ask_holder(route, request)
    else:
        assert channels.ask_holder(route, request) == 4

    assert reply.cancelled() == is_down
    assert not answers
