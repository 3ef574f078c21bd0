"""Values that travel with their first request, and the bounds on transfers."""

import asyncio
import math
import time
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from tests.unit.store.support import World, add_executor, key_of, report
from tiflow.errors import FailedPrecondition, InvalidArgument, NoSpace, ResourceExhausted
from tiflow.master.api.blobs import BlobService
from tiflow.master.blobs.copies import CopyTarget, Places
from tiflow.master.blobs.transfers import COPIES_PER_HOLDER, PUSHES_MAX, Transfers
from tiflow.rpc.api.blobs import CopyBlobs, KeepBlobs, PutBlobs
from tiflow.spec.data.blobs import STALLED_S, BlobPart, BlobPinStatus, Key, Route


async def spin() -> None:
    """Let the other tasks run until they have nothing new to do."""
    for _ in range(50):
        await asyncio.sleep(0)


def default_key(data: bytes) -> Key:
    return Key("default", key_of(data).blob)


class Leader:
    """A master that is its own holder, and executors whose requests wait in `calls` until the test answers them."""

    def __init__(self, directory: Path, *executors: str) -> None:
        self.world = world = World(directory)
        self.replicator, self.catalog = world.replicator, world.replicator.catalog
        self.calls: list[tuple[Any, asyncio.Future[None]]] = []
        self.replicator._began_s = -math.inf
        self.replicator._channels = Mock(ask_holder=self._ask)
        self.replicator.is_down = lambda holder: False
        self.replicator.route = lambda holder, ticket=None: Route(holder, "address")
        self.replicator.name = str
        for uid in executors:
            add_executor(world, uid)
        context = Mock(state=world.replica.state, config=world.replica.config, leader=Mock(blobs=self.replicator))
        self._service = BlobService(context, world.holder, Mock())

    async def _ask(self, route: Route, request: Any, timeout_s: float) -> None:
        self.calls.append((request, asyncio.get_running_loop().create_future()))
        await self.calls[-1][1]

    def keep(self, *values: bytes, content: bytes = b"") -> asyncio.Task[BlobPinStatus]:
        blobs = tuple(default_key(data).blob for data in values)
        request = KeepBlobs(blobs[0].sha256, "default", blobs, content=content or b"".join(values))
        return asyncio.create_task(self._service.keep_blobs(request, Mock()))

    async def answer(self, *errors: Exception | None) -> list[Any]:
        """Answer the oldest requests, and return them."""
        await spin()
        calls, self.calls = self.calls[: len(errors)], self.calls[len(errors) :]
        for (_, reply), error in zip(calls, errors, strict=True):
            reply.set_exception(error) if error else reply.set_result(None)
        await spin()
        return [request for request, _ in calls]


@pytest.fixture(autouse=True)
def patient_leader(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tiflow.master.api.blobs.WAIT_S_MAX", 60)
    monkeypatch.setattr("tiflow.master.blobs.replicator.SILENT_S", math.inf)


async def test_values_are_safe_only_when_both_holders_have_answered(tmp_path: Path):
    leader = Leader(tmp_path, "e1", "e2")
    kept = leader.keep(b"first", b"second")

    (put,) = await leader.answer(None)
    assert [part.data for part in put.parts] == [b"first", b"second"]
    assert not kept.done()
    await leader.answer(None)

    assert (await kept).is_safe
    assert leader.catalog.holders(*default_key(b"second")) == {"e1", "e2"}
    assert (await leader.keep(b"second")).is_safe
    assert not leader.calls, "a value that the cluster has is not passed on"


@pytest.mark.parametrize(("error", "next_holder"), [(FailedPrecondition("refused"), "e2"), (NoSpace("full"), "m:1")])
async def test_a_failed_push_is_repaired_by_a_copy(tmp_path: Path, error: Exception, next_holder: str):
    leader = Leader(tmp_path, "e1", "e2")
    kept = leader.keep(b"value")
    await leader.answer(None, error)

    ((copy, reply),) = leader.calls
    assert (type(copy), copy.holder, copy.source.holder) == (CopyBlobs, next_holder, "e1")
    assert not kept.done()
    report(leader.world, next_holder, default_key(b"value"), is_first=next_holder == "m:1")
    reply.set_result(None)
    assert (await kept).is_safe


async def test_a_holder_that_answers_no_pushes_is_replaced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    now_s = time.monotonic()
    monkeypatch.setattr("tiflow.master.blobs.replicator.WATCH_S", 0)
    monkeypatch.setattr("tiflow.master.blobs.replicator.monotonic", lambda: now_s)
    leader = Leader(tmp_path, "e1", "e2", "e3")
    first, second = leader.keep(b"first"), leader.keep(b"second")
    await leader.answer(None)
    now_s += STALLED_S / 2
    await leader.answer(None, None)
    assert (await first).is_safe

    now_s += 0.75 * STALLED_S
    await spin()
    assert len(leader.calls) == 1, "e2 is only slow"
    now_s += STALLED_S
    await spin()

    assert [(type(request), request.holder) for request, _ in leader.calls] == [(PutBlobs, "e2"), (CopyBlobs, "e3")]
    second.cancel()
    await leader.replicator._calls.close()


@pytest.mark.parametrize("news", [{"removed": (default_key(b"value"),)}, {"is_first": True}])
async def test_a_reply_does_not_count_if_it_may_be_older_than_a_report(tmp_path: Path, news: dict[str, Any]):
    leader = Leader(tmp_path, "e1", "e2")
    kept = leader.keep(b"value")
    await spin()
    report(leader.world, "e2", **news)

    await leader.answer(None, None)

    assert leader.catalog.holders(*default_key(b"value")) == {"e1"}
    assert not kept.cancel() or [type(request) for request, _ in leader.calls] == [CopyBlobs]
    await leader.replicator._calls.close()


@pytest.mark.parametrize("content", [b"wrong", b"too long"])
async def test_damaged_content_reaches_no_holder(tmp_path: Path, content: bytes):
    leader = Leader(tmp_path, "e1", "e2")

    with pytest.raises(InvalidArgument, match="content"):
        await leader.keep(b"value", content=content)

    assert not leader.calls


async def test_content_needs_room_in_the_quota(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("tiflow.master.blobs.catalog.data_quota", lambda state, project: 4)
    leader, key = Leader(tmp_path, "e1", "e2"), default_key(b"value")
    leader.catalog.pin(key.blob.sha256, "default", [key], math.inf, 0)  # as a new leader does without a check

    with pytest.raises(ResourceExhausted):
        await leader.keep(b"value")


async def test_pushes_and_copies_take_turns(tmp_path: Path):
    leader = Leader(tmp_path, "e1", "e2")
    large = [default_key(b"large %d" % number) for number in range(COPIES_PER_HOLDER + 1)]
    report(leader.world, "e1", *large)
    for key in large:
        leader.replicator.replicate(leader.replicator.places(), [key])
    kept = [leader.keep(b"%d" % number) for number in range(PUSHES_MAX + 1)]
    await spin()

    kinds = [type(request) for request, _ in leader.calls]
    assert (kinds.count(CopyBlobs), kinds.count(PutBlobs)) == (COPIES_PER_HOLDER, 2 * PUSHES_MAX)
    await leader.answer(*[None] * len(kinds))
    assert sorted(type(request).__name__ for request in await leader.answer(None, None, None)) == [
        *("CopyBlobs", "PutBlobs", "PutBlobs")
    ]
    assert all(status.is_safe for status in await asyncio.gather(*kept))


def test_small_copies_do_not_wait_for_large_ones():
    turns = Transfers().copy_turns

    assert turns("e1", 600_000) is turns("e1", 1) is not turns("e1", 1 << 30)


async def test_a_copy_wakes_only_the_requests_that_wait_for_it():
    transfers, first, second = Transfers(), key_of(b"1"), key_of(b"2")
    waits = [asyncio.create_task(transfers.wait(keys, 60)) for keys in ([first], [second], [first, second, first])]
    await spin()

    transfers.note_report("e1", [first], [])
    await spin()
    assert [wait.done() for wait in waits] == [True, False, True]

    transfers.end([second])
    await asyncio.gather(*waits)
    assert not transfers._waiters


def test_the_first_holders_are_on_two_machines_and_masters_come_last():
    targets = [("m", "a", True, 0), ("e1", "a", False, 1), ("e2", "b", False, 2), ("e3", "b", False, 3)]
    places = Places({target[0]: CopyTarget(*target) for target in targets}, ())

    assert places.first_holders("p", bool) == ["e1", "e2"]
    assert places.first_holders("p", bool, preferred="e3") == ["e3", "e1"]
    assert places.first_holders("p", lambda holder: holder != "e1") == ["e2", "m"]


def put_of(data: bytes) -> PutBlobs:
    return PutBlobs("m:1", "p", (BlobPart(key_of(data).blob, 0, data),))


async def test_a_holder_reports_a_put_at_once_only_if_it_makes_no_regular_reports(tmp_path: Path):
    world = World(tmp_path)

    await world.holder.put_blobs(put_of(b"first"))
    await world.holder.put_blobs(put_of(b"second"))

    assert (world.has(key_of(b"first")), world.has(key_of(b"second"))) == ((True, True), (True, False))
    await world.holder._report()
    assert world.has(key_of(b"second")) == (True, True)


@pytest.mark.parametrize("is_remembered", [False, True])
async def test_a_late_order_does_not_remove_a_blob_that_was_put_again(tmp_path: Path, is_remembered: bool):
    world = World(tmp_path)
    world.discard(key := await world.put(b"value"))
    if not is_remembered:
        world.holder.store._checked.clear()
    world.on_reply.clear()
    reporting = asyncio.create_task(world.holder._report())
    await world.has_ordered.wait()

    await world.holder.put_blobs(put_of(b"value"))
    world.on_reply.set()
    await reporting
    await world.holder._report()

    assert world.has(key) == (True, True)


async def test_a_put_needs_room_for_the_whole_blob(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    world = World(tmp_path)
    first = await world.put(b"first")
    monkeypatch.setattr(world.files, "room_bytes", lambda: 5)

    with pytest.raises(NoSpace, match="lacks 1 B"):
        await world.holder.put_blobs(put_of(b"second"))

    assert world.stored() == {first}
