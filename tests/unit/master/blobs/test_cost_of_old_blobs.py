"""Old blobs cost nothing: holders list them in the background, and the leader visits only the blobs that change."""

import asyncio
import math
import random
import sys
import time
from collections import Counter
from pathlib import Path
from unittest.mock import Mock

import pytest

from tests.unit.store.support import KEEP_MS, NOW_MS, World, add_executor, key_of, old_store, path_of, report
from tiflow.errors import NotFound
from tiflow.master.blobs.catalog import Catalog
from tiflow.rpc.api.blobs import CopyBlobs, ReadBlobs
from tiflow.spec.data.blobs import Key, Use

PAGE = 4


@pytest.fixture(autouse=True)
def no_linger(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tiflow.master.blobs.deletion.LINGER_S", 0)


@pytest.fixture(autouse=True)
def no_wait_for_holders(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tiflow.master.blobs.replicator.START_S", -math.inf)


@pytest.fixture
def small_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tiflow.store.holder.BLOBS_PER_REQUEST", PAGE)
    monkeypatch.setattr("tiflow.master.blobs.replicator.BLOBS_PER_REQUEST", PAGE)
    monkeypatch.setattr("tiflow.master.blobs.pace.EARLY_BLOBS", PAGE)
    monkeypatch.setattr("tiflow.master.blobs.pace.PAGE_S", 0)


# ---- holders


@pytest.mark.usefixtures("small_pages")
async def test_new_and_wanted_blobs_do_not_wait_for_the_listing_of_old_ones(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    world, keys = old_store(tmp_path, 5 * PAGE)
    replicator, catalog = world.replicator, world.replicator.catalog
    leftover = path_of(world, min(keys)).with_suffix(".1234.tmp")
    leftover.touch()

    new = await world.put(b"new")
    assert world.has(new) == (True, True)
    wanted = min(keys - catalog.entries.keys())
    assert replicator.sources(wanted, {"m:1"}) == []
    await world.holder._report()
    assert replicator.sources(wanted, {"m:1"}) == ["m:1"]
    assert len(catalog.entries) <= PAGE + 2
    assert (replicator.knows_holders, replicator.awaited_copies("m:1")) == (False, 1)

    monkeypatch.setattr("tiflow.master.blobs.pace.EARLY_BLOBS", math.inf)
    while world.holder.store.listing:
        await world.holder._report()
    assert (replicator.knows_holders, set(catalog.entries)) == (True, {*keys, new})
    assert world.holder.store.size_bytes == catalog.inventories["m:1"].size_bytes == 10 * len(keys) + 3
    assert not leftover.exists()


@pytest.mark.usefixtures("small_pages")
async def test_a_holder_lists_without_pauses_unless_the_leader_asks_for_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    world, keys = old_store(tmp_path, 3 * PAGE)
    monkeypatch.setattr("tiflow.master.blobs.pace.EARLY_BLOBS", math.inf)
    await world.holder.open()

    for _ in range(4):
        assert not (world.reports and world.replicator.knows_holders)
        await world.holder._report()

    assert (world.replicator.knows_holders, set(world.replicator.catalog.entries)) == (True, keys)
    assert not any(one.has_paused_listing for one in world.reports)


async def test_a_holder_serves_old_blobs_and_remembers_only_a_few(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("tiflow.store.local.CHECKED_MIN", 2)
    world, keys = old_store(tmp_path, 10)
    world.files.scan = Mock(side_effect=AssertionError)

    for key in keys:
        (part,) = await world.holder.read_blobs(ReadBlobs("m:1", "p", (key.blob,)))
        assert key_of(part.data) == key

    assert sum(map(world.holder.store.has, keys)) <= 4


@pytest.mark.parametrize("content", [None, b"short", b"0123456789"])
async def test_the_leader_learns_that_an_old_blob_is_gone_or_damaged(tmp_path: Path, content: bytes | None):
    world, (key,) = old_store(tmp_path, 1)
    await world.holder.open()
    await world.holder._report()
    path_of(world, key).unlink()
    if content is not None:
        path_of(world, key).write_bytes(content)

    with pytest.raises(NotFound):
        await world.holder.read_blobs(ReadBlobs("m:1", "p", (key.blob,)))
    await world.holder._report()

    assert not world.replicator.catalog.holders(*key)


@pytest.mark.parametrize("is_removal_first", [False, True])
async def test_a_blob_is_never_both_promised_and_removed(tmp_path: Path, is_removal_first: bool):
    world, (key,) = old_store(tmp_path, 1)
    await world.holder.open()
    store = world.holder.store
    promise, removal = store.expect("p", [key.blob]), store._remove("p", [key], store.changed.__contains__)

    if is_removal_first:
        _, missing = await asyncio.gather(removal, promise)
    else:
        missing, _ = await asyncio.gather(promise, removal)

    assert bool(missing) == is_removal_first
    assert store.changed[key] == world.files.has(key) == (not is_removal_first)


def test_a_restored_history_inherits_blobs_only_once(tmp_path: Path):
    world, (key,) = old_store(tmp_path, 1)
    world.files.open(["a", "b"])
    assert world.files.remove(key) == 10

    world.files.open(["a", "b"])

    assert world.files.is_empty()


# ---- the leader


async def calls_for_a_new_result(directory: Path, old_results: int) -> int:
    """Count the calls with which the leader takes in one result, evicts one blob and answers a drain."""
    world = World(directory)
    replicator = world.replicator
    keys = [key_of(b"%10d" % number) for number in range(old_results + 1)]
    for number, key in enumerate(keys[1:]):
        world.archive.add(key, Use.RESULT if number % 2 else Use.SPARE, NOW_MS - number)
    for holder in ("e1", "e2"):
        add_executor(world, holder)
        report(world, holder, *keys[1:])
    await replicator.sweep()

    calls = []
    sys.setprofile(lambda frame, event, argument: calls.append(frame.f_code.co_filename))
    try:
        world.archive.add(keys[0], Use.RESULT)
        report(world, "e1", keys[0])
        report(world, "e2", keys[0], lacks_bytes=1, awaits_copies=True)
        await replicator.sweep()
        await replicator.sweep()
    finally:
        sys.setprofile(None)
    return sum("tiflow/master/blobs/" in name for name in calls)


async def test_a_new_result_costs_the_same_however_many_results_are_archived(tmp_path: Path):
    few, many = [await calls_for_a_new_result(tmp_path, count) for count in (4, 400)]

    assert 0 < many < 1.1 * few


def test_the_catalog_names_blobs_by_plain_tuples_which_the_garbage_collector_stops_visiting():
    entry = Catalog().entry(key_of(b"old"))

    assert (type(entry.id), type(entry.id[1]), entry.key) == (tuple, tuple, key_of(b"old"))


async def test_the_old_blobs_of_a_lost_holder_are_copied_again(tmp_path: Path):
    world, keys = World(tmp_path), [key_of(b"a"), key_of(b"b")]
    replicator = world.replicator
    requests: asyncio.Queue[CopyBlobs] = asyncio.Queue()
    world.replica.channels.ask_holder = lambda route, request, timeout_s: requests.put(request)
    replicator.route = Mock()  # the executors have no rows in the state
    for holder in ("e1", "e2"):
        add_executor(world, holder)
        report(world, holder, *keys)
    for key in keys:
        world.archive.add(key, Use.RESULT)
    await replicator.sweep()
    assert not any(map(replicator.is_copying, keys))

    del world.sessions["e1"]
    await replicator.sweep()

    request = await asyncio.wait_for(requests.get(), 5)
    assert (request.holder, set(request.blobs)) == ("m:1", {key.blob for key in keys})


async def test_a_backup_keeps_its_blobs_until_it_ends(tmp_path: Path):
    world = World(tmp_path)
    key, needs = await world.put(b"result"), world.replicator.needs
    world.archive.add(key, Use.RESULT)
    async with needs.at_this_state():
        uses = await needs.all_uses()

    with needs.keeping(uses):
        world.archive.remove(key, Use.RESULT)
        await world.collect()
        assert world.stored() == {key}
    await world.collect()

    assert not world.stored()


def expected_uses(jobs: dict[Key, list[tuple[Use, int]]], now_ms: int, quota_bytes: int) -> dict[Key, Use]:
    """Apply the rules to all archived jobs at once."""
    uses, result_bytes = dict.fromkeys(jobs, Use.NONE), 0
    rows = [(ended_at_ms, key, use) for key, own in jobs.items() for use, ended_at_ms in set(own)]
    for ended_at_ms, key, use in sorted(rows, reverse=True):
        if use is Use.RESULT:
            use = Use.RESULT if result_bytes < quota_bytes // 2 else Use.RETRY
            result_bytes += key.blob.size_bytes
        elif ended_at_ms <= now_ms - KEEP_MS:
            use = Use(use - 1)
        uses[key] = max(uses[key], use)
    return uses


@pytest.mark.parametrize("seed", range(10))
@pytest.mark.tier(2)
async def test_following_the_changes_gives_the_same_uses_as_reading_everything(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
):
    world, draw = World(tmp_path), random.Random(seed)
    replicator, catalog = world.replicator, world.replicator.catalog
    keys = [key_of(bytes(size)) for size in range(1, 9)]
    jobs: dict[Key, list[tuple[Use, int]]] = {key: [] for key in keys}
    now_ms, quota_bytes = NOW_MS, 20
    world.replica.proposer.wall_ms = lambda: now_ms
    monkeypatch.setattr("tiflow.master.blobs.archived.data_quota", lambda state, project: quota_bytes)

    for step in range(100):
        key, use, holder = draw.choice(keys), draw.choice([Use.SPARE, Use.RETRY, Use.RESULT]), draw.choice("xy")
        action = draw.choice(["archive", "archive", "remove", "copy", "copy", "lose", "restart", "wait", "pin"])
        if action == "restart" or holder not in catalog.inventories:
            report(world, holder, is_first=True)
        elif action == "archive":
            jobs[key] = [(one, now_ms if one is use else at_ms) for one, at_ms in jobs[key]] + [(use, now_ms)]
            world.archive.add(key, use, now_ms)
        elif action == "remove" and jobs[key]:
            world.archive.remove(key, jobs[key].pop()[0])
        elif action == "copy":
            for one in draw.sample(keys, 4):
                catalog.add_copy(holder, one, time.monotonic())
        elif action == "lose":
            catalog.remove_copy(holder, key)
        elif action == "wait":
            quota_bytes = draw.randrange(40)
            now_ms += KEEP_MS // 2
        elif action == "pin":
            catalog.pin(str(step), "p", [key], 0, time.monotonic())
        now_ms += 1
        await replicator.sweep()
        await replicator.sweep()

        expected = expected_uses(jobs, now_ms, quota_bytes)
        stored = {entry.key: entry.use for entry in catalog.entries.values() if entry.holders}
        assert stored == {key: expected[key] for key in stored}
        assert set(catalog.entries) == {key for key in keys if jobs[key] or key in stored}
        sizes = Counter()
        for key, use in stored.items():
            sizes[use] += key.blob.size_bytes
        assert catalog.needed_bytes["p"] == sizes[Use.RESULT]
        assert catalog.evictable_bytes["p"] == sizes[Use.SPARE] + sizes[Use.RETRY]
        assert sum(len(group.keys) for group in catalog.groups.values()) == len(catalog.entries)
