"""While a holder lists its store, the leader asks it about single blobs, and neither waits nor guesses."""

import asyncio
import math
from pathlib import Path
from time import monotonic
from unittest.mock import AsyncMock, Mock

import pytest

from tests.unit.store.support import World, add_executor, key_of, old_store, report
from tiflow.errors import NotFound
from tiflow.master.api.blobs import BlobService
from tiflow.master.blobs import for_backup
from tiflow.master.blobs.catalog import RESTARTS_MAX
from tiflow.master.blobs.replicator import START_S
from tiflow.spec.data.blobs import BlobPart, Key, Use

KEY = key_of(b"data")


@pytest.fixture
def world(tmp_path: Path) -> World:
    """Return a leader with the executors a, b and c. Its copies are recorded, but not made."""
    world = World(tmp_path)
    replicator = world.replicator
    replicator._began_s, replicator._begin_copy, replicator.route = -math.inf, Mock(), Mock()
    for executor in "abc":
        add_executor(world, executor)
    return world


def begin_listing(world: World, holder: str) -> None:
    report(world, holder, is_first=True, has_paused_listing=True)


def copied(world: World) -> set[Key]:
    requests = [call.args[0] for call in world.replicator._begin_copy.call_args_list]
    return {Key(request.project, blob) for request in requests for blob in request.blobs}


async def test_results_are_handed_over_while_another_holder_lists(world: World):
    world.archive.add(KEY, Use.RESULT)
    begin_listing(world, "c")
    for holder in "ab":
        report(world, holder, KEY, is_leaving=True)

    await world.replicator.sweep()

    assert copied(world) == {KEY}


async def test_a_drained_holder_causes_no_copies_while_another_holder_has_the_blob(world: World):
    world.archive.add(KEY, Use.RESULT)
    begin_listing(world, "c")
    for holder in "ab":
        report(world, holder, KEY)
    world.replicator._sessions["a"].draining = True

    await world.replicator.sweep()

    assert not copied(world)


@pytest.mark.parametrize("is_leaving", [False, True])
def test_the_listing_of_a_holder_that_leaves_is_not_paused(world: World, is_leaving: bool):
    world.replicator._pace.take_page = lambda now_s: False

    orders = report(world, "c", is_first=True, has_paused_listing=True, is_leaving=is_leaving)

    assert orders.pauses_listing != is_leaving


@pytest.mark.parametrize("use", [Use.ACTIVE, Use.RESULT])
@pytest.mark.parametrize("answer", ["added", "removed"])
async def test_a_blob_is_copied_only_if_the_listing_holder_does_not_have_it(world: World, use: Use, answer: str):
    report(world, "a", KEY)
    world.archive.add(KEY, Use.RESULT)
    if use is Use.ACTIVE:
        world.replicator.catalog.pin("pin", "p", [KEY], math.inf, 0)
    begin_listing(world, "c")
    await world.replicator.sweep()
    assert not copied(world)

    wanted = report(world, "c", has_paused_listing=True).wanted
    if answer == "added":
        report(world, "c", *wanted, has_paused_listing=True)
    else:
        report(world, "c", removed=wanted, has_paused_listing=True)
    await world.replicator.sweep()

    assert copied(world) == (set() if answer == "added" else {KEY})


@pytest.mark.parametrize("is_leader_new", [False, True])
async def test_a_loss_is_counted_while_another_holder_lists(world: World, is_leader_new: bool):
    replicator = world.replicator
    replicator.catalog.pin("pin", "p", [KEY], math.inf, 0)
    for holder in "ab":
        report(world, holder, KEY)
    if not is_leader_new:
        await replicator.sweep()
    begin_listing(world, "c")
    del replicator._sessions["a"], replicator._sessions["b"]

    await replicator.sweep()
    assert replicator.census.counts["lost"] == (0 if is_leader_new else 1)

    wanted = report(world, "c", has_paused_listing=True).wanted
    report(world, "c", removed=wanted, has_paused_listing=True)
    for _ in range(2):
        await replicator.sweep()
        assert replicator.census.counts["lost"] == 1
        begin_listing(world, "c")


async def test_a_backup_omits_a_blob_only_when_a_slow_listing_has_denied_it(world: World):
    begin_listing(world, "c")
    world.replicator.catalog.inventories["c"].listing_since_s = -math.inf
    reading = asyncio.ensure_future(anext(for_backup.from_cluster(KEY, lambda: world.replicator, Mock())))
    await asyncio.sleep(0)
    assert not reading.done()

    wanted = report(world, "c", has_paused_listing=True).wanted
    report(world, "c", removed=wanted, has_paused_listing=True)

    with pytest.raises(NotFound):
        await reading


async def test_the_leader_gives_up_on_a_listing_that_keeps_beginning_again(world: World):
    world.archive.add(KEY, Use.RESULT)
    report(world, "a", KEY)
    for _ in range(RESTARTS_MAX + 1):
        begin_listing(world, "c")
    await world.replicator.sweep()
    assert copied(world) == {KEY}
    assert not world.replicator.locate(KEY)

    world.replicator.catalog.inventories["c"].listing_since_s = -math.inf

    assert world.replicator.locate(KEY)


async def test_the_first_read_of_an_unlisted_blob_waits_for_the_answer(world: World):
    service = BlobService(Mock(leader=Mock(blobs=world.replicator)), world.holder, Mock())
    service._relay = AsyncMock(return_value=[BlobPart(KEY.blob, 0, b"data")])
    begin_listing(world, "c")
    reading = asyncio.create_task(service.read_part(KEY))
    await asyncio.sleep(0)

    report(world, "c", *report(world, "c", has_paused_listing=True).wanted, has_paused_listing=True)

    assert await reading == b"data"


async def test_a_holder_also_answers_for_the_blobs_that_it_does_not_have(tmp_path: Path):
    world, (key,) = old_store(tmp_path, 1)
    await world.holder.open()

    await world.holder.store.announce([key, KEY])

    assert world.holder.store.take_changes(2) == {key: True, KEY: False}


async def test_the_backup_of_a_new_leader_asks_a_holder_that_has_not_reported(world: World):
    replicator = world.replicator
    replicator._began_s = monotonic() - 2 * START_S
    replicator._replica.state.index.executors["late"] = "late"
    replicator.is_down = lambda holder: holder != "late"
    channels = Mock(ask_holder=AsyncMock(return_value=[Mock(data=b"data")]))

    assert await for_backup.first_lost(replicator, {KEY: Use.RESULT}, channels) is None
    assert await anext(for_backup.from_cluster(KEY, lambda: replicator, channels)) == b"data"
    replicator.route.assert_called_with("late")
