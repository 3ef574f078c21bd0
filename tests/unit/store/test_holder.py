"""A holder with real files, and the leader's catalog, when messages are repeated, late or lost."""

import asyncio
import math
import threading
import time
from contextlib import nullcontext
from pathlib import Path
from unittest.mock import Mock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from tests.support.replica import lone_replica
from tests.unit.sched.support import Cluster
from tests.unit.store.support import KEEP_MS, NOW_MS, World, key_of, set_lineage
from tiflow.config.master import MasterConfig
from tiflow.errors import FailedPrecondition, NoSpace, ResourceExhausted, Unavailable
from tiflow.master.api.blobs import BlobService
from tiflow.master.blobs.catalog import Catalog
from tiflow.master.blobs.copies import CopyTarget, Places
from tiflow.master.blobs.deletion import take_removals
from tiflow.master.blobs.replicator import BlobReplicator
from tiflow.rpc.api.blobs import CopyBlobs, KeepBlobs
from tiflow.sched.state.calls import Call, CallRequest, Kind
from tiflow.sched.state.cluster import History
from tiflow.spec.data.blobs import BlobPart, ResultFile, Use
from tiflow.spec.model import Blob
from tiflow.store.files import BlobFiles, Incoming, histories_in
from tiflow.store.local import DamagedBlob, Store


async def test_a_late_order_does_not_remove_a_blob_that_was_promised_again(tmp_path: Path):
    world = World(tmp_path)
    wanted, garbage = await world.put(b"wanted"), await world.put(b"garbage")
    for key in (wanted, garbage):
        world.discard(key)
    world.on_reply.clear()
    reporting = asyncio.create_task(world.holder._report())
    await world.has_ordered.wait()

    assert await world.holder.expect("p", [wanted.blob]) == []
    world.on_reply.set()
    await reporting
    await world.holder._report()

    assert (world.has(wanted), world.has(garbage)) == ((True, True), (False, False))


async def test_after_a_lost_order_the_leader_learns_of_the_blob_again(tmp_path: Path):
    world = World(tmp_path)
    world.discard(key := await world.put(b"data"))
    world.loses_reply = True
    with pytest.raises(Unavailable):
        await world.holder._report()
    await world.holder._report()

    assert world.has(key) == (True, True)


@pytest.mark.parametrize(
    ("is_leader_new", "was_just_used", "stays"), [(True, False, True), (False, True, True), (False, False, False)]
)
async def test_a_blob_without_a_pin_stays_while_a_client_may_still_claim_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_leader_new: bool, was_just_used: bool, stays: bool
):
    monkeypatch.setattr("tiflow.master.blobs.deletion.LINGER_S", math.inf if was_just_used else 0)
    world = World(tmp_path)
    world.replicator._settled_s = math.inf if is_leader_new else 0
    key = await world.put(b"data")

    await world.collect()

    assert (key in world.stored()) == stays


@pytest.fixture
def no_linger(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tiflow.master.blobs.deletion.LINGER_S", 0)


@pytest.mark.usefixtures("no_linger")
@pytest.mark.parametrize("returns", [False, True])
async def test_a_new_leader_keeps_a_result_until_its_executor_can_have_reported_it(tmp_path: Path, returns: bool):
    cluster, world, sessions = Cluster(), World(tmp_path), {}
    executor = cluster.join()
    cluster.start(cluster.function())
    cluster.run(lambda state: state.cluster.put(replace(state.cluster_row, histories=(History("a"),))))
    config = MasterConfig(advertise_addr="m:1")
    replica = lone_replica(cluster.machine, proposer=world.replica.proposer, config=config)
    world.replicator = BlobReplicator(replica, sessions, world.archive)
    world.replicator._settled_s = 0
    result, garbage = await world.put(b"result", "default"), await world.put(b"of another project")

    await world.collect()
    assert (result in world.stored(), garbage in world.stored()) == (True, False)

    if returns:
        sessions[executor.uid] = Mock(machine="other")
        world.replicator._note_returns(time.monotonic() - config.data.lease.seconds)
    else:
        cluster.lose()
    await world.collect()
    assert result not in world.stored()


@pytest.mark.parametrize("is_leader_new", [False, True])
async def test_released_blobs_are_pinned_again_only_within_the_quota(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_leader_new: bool
):
    monkeypatch.setattr("tiflow.master.blobs.catalog.data_quota", lambda state, project: 10)
    world = World(tmp_path)
    context = Mock(state=world.replica.state, config=world.replica.config, leader=Mock(blobs=world.replicator))
    service, catalog = BlobService(context, world.holder, Mock()), world.replicator.catalog
    released = await world.put(b"released", "default")
    await world.replicator.sweep()
    catalog.pin("a" * 32, "default", [await world.put(b"the next", "default")], math.inf, 0)
    world.replicator._settled_s = math.inf if is_leader_new else 0

    with nullcontext() if is_leader_new else pytest.raises(ResourceExhausted):
        await service.keep_blobs(KeepBlobs("b" * 32, "default", (released.blob,), only_pin=True), Mock())

    assert catalog.needed_bytes["default"] == (16 if is_leader_new else 8)


@pytest.mark.usefixtures("no_linger")
@pytest.mark.parametrize(("other", "inherits"), [("e", False), ("ab", True), ("abc", True)])
async def test_another_history_removes_only_its_own_blobs(tmp_path: Path, other: str, inherits: bool):
    first = World(tmp_path)
    keys = {await first.put(b"both"), await first.put(b"only the first")}

    second = World(tmp_path, other)
    await second.holder.open()
    assert second.stored() == (keys if inherits else set())
    await second.put(b"both")
    second.files.room_bytes = lambda: -1_000
    await second.collect()
    assert second.stored() == set()
    assert histories_in(second.files.root) == {"a"}
    with pytest.raises(NoSpace, match="has data that is set aside"):
        await second.put(b"more")

    again = World(tmp_path)
    await again.holder.open()
    assert await again.holder.store.missing(keys) == []


async def test_the_leader_gives_no_orders_for_the_blobs_of_another_history(tmp_path: Path):
    world = World(tmp_path)
    key = await world.put(b"data")
    world.discard(key)
    set_lineage(world.replica.state, "ab")
    with pytest.raises(Unavailable, match="history"):
        await world.holder._report()

    world.holder.store.join(["a", "b"])
    await world.holder.open()
    await world.holder._report()
    assert world.has(key) == (True, True)


def test_the_blobs_of_a_restore_belong_to_the_first_history_that_opens_the_store(tmp_path: Path):
    files, key = BlobFiles(str(tmp_path / "blobs"), 0), key_of(b"data")
    files.make_directory("p")
    Incoming(key.blob, files.path(key)).append(b"data")

    files.open(["a", "b"])
    assert list(files.scan()) == [key]
    files.open(["e"])
    assert not list(files.scan())
    assert histories_in(files.root) == {"b"}
    assert [(found, path.read_bytes()) for found, path in files.intact_files(["b"])] == [(key, b"data")]
    assert not list(files.intact_files(["e"]))


@pytest.mark.usefixtures("no_linger")
@pytest.mark.parametrize(
    ("use", "age_ms", "trouble", "stays"),
    [
        (Use.SPARE, KEEP_MS - 1, "", True),
        (Use.SPARE, KEEP_MS, "", False),
        (Use.RETRY, KEEP_MS - 1, "", True),
        (Use.RETRY, 4 * KEEP_MS, "", True),
        (Use.RESULT, 2 * KEEP_MS, "", True),
        (Use.SPARE, KEEP_MS, "wrong clock", True),
        (Use.SPARE, KEEP_MS, "archive is copying", True),
        (Use.SPARE, KEEP_MS, "archive is lost", True),
        (Use.SPARE, KEEP_MS, "leader was stopped", True),
    ],
)
async def test_how_long_the_blob_of_an_archived_job_stays(
    tmp_path: Path, use: Use, age_ms: int, trouble: str, stays: bool
):
    world = World(tmp_path)
    key = await world.put(b"data")
    world.archive.add(key, use, NOW_MS - age_ms)
    world.replica.clocks.is_trusted = lambda: trouble != "wrong clock"
    world.archive.has_lost_jobs = trouble == "archive is lost"
    world.archive.is_readable = trouble != "archive is copying"
    if trouble == "leader was stopped":
        world.replicator._due_s = time.monotonic() - 60

    await world.collect()

    assert (key in world.stored()) == stays


@pytest.mark.usefixtures("no_linger")
async def test_the_data_of_an_old_failure_outlasts_spare_data_but_gives_way_to_new_work(tmp_path: Path, monkeypatch):
    world = World(tmp_path)
    older, old, spare = [await world.put(letter * 10) for letter in (b"a", b"b", b"c")]
    world.archive.add(older, Use.RETRY, NOW_MS - 3 * KEEP_MS)
    world.archive.add(old, Use.RETRY, NOW_MS - 2 * KEEP_MS)
    world.archive.add(spare, Use.SPARE, NOW_MS - 1)
    monkeypatch.setattr("tiflow.master.blobs.deletion.data_quota", lambda state, project: 15)

    await world.collect()

    assert list(world.stored()) == [old]
    assert world.replicator.catalog.needed_bytes["p"] == 0
    assert take_removals(world.replicator.catalog, "m:1", 1, lambda key: False) == [old]  # the disk is full


@pytest.mark.parametrize("use", [Use.RETRY, Use.RESULT, None])
async def test_a_full_disk_gives_up_only_spare_blobs(tmp_path: Path, use: Use | None):
    """None: a holder has just reported the blob, and no sweep has seen it."""
    world = World(tmp_path)
    world.files.room_bytes = lambda: 25 - sum(key.blob.size_bytes for key in world.stored())
    needed, spare = key_of(b"n" * 10), await world.put(b"s" * 10)
    world.archive.add(spare, Use.SPARE)
    world.archive.add(needed, use or Use.SPARE)
    await world.replicator.sweep()
    await world.put(b"n" * 10)
    if use:
        await world.replicator.sweep()

    await world.put(b"x" * 10)
    assert (world.has(needed), world.has(spare)) == ((True, True), (False, False))
    with pytest.raises(NoSpace, match="master m has no room for 20 B: its disk lacks 15 B"):
        await world.put(b"y" * 20)


async def test_a_full_disk_keeps_a_result_that_a_sweep_has_seen_without_holders(tmp_path: Path):
    """A holder reports all its blobs again after a lost reply, in several requests."""
    world = World(tmp_path)
    key, catalog = await world.put(b"result"), world.replicator.catalog
    world.archive.add(key, Use.RESULT)
    catalog.begin_inventory("m:1", "again", "machine", time.monotonic())
    await world.replicator.sweep()
    catalog.add_copy("m:1", key, time.monotonic())

    assert take_removals(catalog, "m:1", 1, lambda key: False) == []


async def test_a_retry_is_refused_if_the_value_of_a_step_is_gone(tmp_path: Path):
    world, job = World(tmp_path), Call(1, CallRequest("f", id="order", project="p"), 0)
    world.replicator._began_s = -math.inf
    state, kept = world.replica.state, await world.put(b"kept")

    world.replicator.check_stored(state, job, [kept.blob])
    with pytest.raises(FailedPrecondition, match="4 B of the data of job order"):
        world.replicator.check_stored(state, job, [kept.blob, key_of(b"gone").blob])
    with pytest.raises(FailedPrecondition, match=r"--from STEP.* would repeat all its finished steps"):
        world.replicator.check_stored(state, replace(job, kind=Kind.WORKFLOW), [key_of(b"gone").blob])


async def test_a_write_with_a_wrong_size_leaves_the_real_blob_alone(tmp_path: Path):
    world = World(tmp_path)
    real = await world.put(b"data")
    forged = Blob(real.blob.sha256, 1)
    await world.holder.expect("p", [forged])
    with pytest.raises(DamagedBlob):
        await world.holder.store.write("p", [BlobPart(forged, 0, b"d")])

    assert await world.holder.store.missing([real]) == []


async def test_blobs_that_never_arrive_take_neither_room_nor_memory(tmp_path: Path):
    world, catalog = World(tmp_path), Catalog()
    world.files.room_bytes = lambda: 15
    for number in range(10):
        key = key_of(b"%10d" % number)
        await world.holder.expect("p", [key.blob])
        catalog.pin("pin", "p", [key], 1e9, 0)
        catalog.end_pin("pin", 0)

    assert world.has(await world.put(b"real data")) == (True, True)
    assert (catalog.entries, catalog.needed_bytes["p"]) == ({}, 0)


@settings(max_examples=50, deadline=None)
@given(st.lists(st.tuples(st.integers(0, 30), st.integers(0, 30)), max_size=12))
def test_parts_may_overlap_and_come_in_any_order(tmp_path_factory: pytest.TempPathFactory, parts):
    data = bytes(range(30))

    async def write() -> None:
        files = BlobFiles(str(tmp_path_factory.mktemp("store") / "blobs"), 0)
        store, key = Store("s", files), key_of(data)
        store.join(["a"])
        await store.open()
        await store.expect("p", [key.blob])
        await asyncio.gather(
            *(store.write("p", [BlobPart(key.blob, at, data[at : at + size])]) for at, size in parts)
        )
        if not store.has(key):
            assert not files.stamp(key)
            await store.write("p", [BlobPart(key.blob, store.offset(key), data[store.offset(key) :])])
        assert files.read(key, 0, 30) == data
        assert list(files.scan()) == [key]

    asyncio.run(write())


async def test_writers_finish_even_if_they_are_more_than_the_limit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("tiflow.store.local.ARRIVALS_MAX", 2)
    world = World(tmp_path)
    store, contents = world.holder.store, {key_of(data): data for data in (b"aaa", b"bbb", b"ccc", b"ddd", b"eee")}
    await world.holder.expect("p", [key.blob for key in contents])

    for _ in range(sum(map(len, contents.values()))):  # at least one byte of progress in each turn
        for key, data in contents.items():
            offset = store.offset(key)
            await store.write("p", [BlobPart(key.blob, offset, data[offset : offset + 1])])
            assert len(store._arrivals) <= 3

    assert all(map(store.has, contents))


async def test_the_uploads_of_a_hundred_killed_clients_do_not_delay_others(tmp_path: Path):
    world, contents = World(tmp_path), {key_of(data): data for data in (b"aaa", b"bbb")}
    store, abandoned = world.holder.store, [key_of(b"%d bytes" % number).blob for number in range(100)]
    await world.holder.expect("p", abandoned + [key.blob for key in contents])
    await store.write("p", [BlobPart(blob, 0, b"x") for blob in abandoned])

    for offset in range(3):
        for key, data in contents.items():
            await store.write("p", [BlobPart(key.blob, offset, data[offset : offset + 1])])

    assert all(map(store.has, contents))


async def test_two_tasks_can_keep_the_same_result_at_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """The second copy begins when the first copy has written all bytes, but still waits for the disk."""
    world, key, loop = World(tmp_path), key_of(b"result"), asyncio.get_running_loop()
    store, is_syncing, may_finish = world.holder.store, asyncio.Event(), threading.Event()
    request = CopyBlobs("m:1", "p", (key.blob,), result=ResultFile("m:1", 1, 0, 1))
    (tmp_path / "result").write_bytes(b"result")
    monkeypatch.setattr(world.holder, "_open_result", lambda *_: (tmp_path / "result").open("rb"))

    def sync_slowly(_: str) -> None:
        loop.call_soon_threadsafe(is_syncing.set)
        may_finish.wait()

    def write_after_the_first(project: str, parts: list[BlobPart]):
        may_finish.set()
        return Store.write(store, project, parts)

    monkeypatch.setattr("tiflow.store.local.sync_directory", sync_slowly)
    first = asyncio.create_task(world.holder.copy_blobs(request))
    await is_syncing.wait()
    monkeypatch.setattr(store, "write", write_after_the_first)
    try:
        await world.holder.copy_blobs(request)
    finally:
        may_finish.set()
        await first

    assert world.files.read(key, 0, 6) == b"result"


@given(st.lists(st.tuples(st.sampled_from("abc"), st.booleans()), min_size=1, max_size=6), st.booleans())
def test_few_copies_make_a_blob_survive_the_loss_of_any_machine(holders: list[tuple[str, bool]], is_scheduled: bool):
    found = {str(at): CopyTarget(str(at), *holder, at) for at, holder in enumerate([("a", True), *holders])}
    places, entry = Places(found, set(found)), Mock(holders=set(), is_scheduled=is_scheduled)
    while not places.is_safe(entry):
        entry.holders.add(places.candidates(entry)[0].holder)

    copies = [found[holder] for holder in entry.holders]
    assert len(copies) == 2
    assert len({one.machine for one in copies}) == min(2, len({one.machine for one in found.values()}))
    if not is_scheduled and len({one.machine for one in found.values() if not one.is_master}) > 1:
        assert not any(one.is_master for one in copies)


async def test_a_result_is_kept_although_the_cluster_moves_while_it_is_copied(tmp_path: Path, monkeypatch):
    world, key = World(tmp_path), key_of(b"result")
    (tmp_path / "result").write_bytes(b"result")
    world.holder._open_result = lambda *_: (tmp_path / "result").open("rb")
    write = world.holder.store.write

    async def write_after_a_move(*args: object) -> None:
        monkeypatch.undo()
        world.holder.store.join(list("ab"))
        await world.holder.open()
        await write(*args)

    monkeypatch.setattr(world.holder.store, "write", write_after_a_move)
    await world.holder.copy_blobs(CopyBlobs("m:1", "p", (key.blob,), result=ResultFile("m:1", 1, 0, 1)))

    assert world.stored() == {key}
