"""The leader does not delete a blob while it is being copied. tests/unit/store tests deletions with lost messages."""

from pathlib import Path

import pytest

from tests.unit.store.support import World


async def test_an_unused_blob_is_deleted_only_after_its_copy_has_ended(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr("tiflow.master.blobs.deletion.LINGER_S", 0)
    world = World(tmp_path)
    copied = await world.put(b"being copied")
    await world.put(b"not being copied")
    world.replicator.transfers.keys.add(copied)

    await world.collect()
    assert world.stored() == {copied}

    world.replicator.transfers.end([copied])
    await world.collect()
    assert world.stored() == set()
