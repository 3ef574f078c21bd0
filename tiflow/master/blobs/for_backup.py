"""Reads the blobs for a backup of a running cluster from their holders."""

import asyncio
from collections.abc import AsyncGenerator, Callable, Mapping
from contextlib import aclosing

from tiflow.daemon.pacing import in_slices
from tiflow.errors import NotFound, TiflowError
from tiflow.master.backups.backup_blobs import Download
from tiflow.master.blobs.catalog import Catalog
from tiflow.master.blobs.replicator import BlobReplicator
from tiflow.rpc.to_peers import Channels
from tiflow.spec.data.blobs import Key, Use

HOLDERS_WAIT_S = 0.1


def is_owed(catalog: Catalog, key: Key, use: Use) -> bool:
    """Whether a backup is incomplete without a blob.

    The cluster may evict the blobs below `Use.RESULT`, so a backup owes them only while a holder still has them.
    """
    return use >= Use.RESULT or bool(catalog.holders(*key))


def describe_missing(key: Key) -> str:
    return f"no running executor or master has the data {key.blob.sha256} of project {key.project}"


async def first_lost(replicator: BlobReplicator, uses: Mapping[Key, Use], channels: Channels) -> Key | None:
    """Return a needed blob that no holder has. Return None if there is none, or if the leader does not know yet."""
    async for key, use in in_slices(uses.items()):
        if use >= Use.RESULT and not replicator.catalog.holders(*key):
            if not replicator.locate(key):
                return None
            try:
                async with aclosing(from_cluster(key, lambda: replicator, channels)) as parts:
                    await anext(parts)
            except NotFound:
                return key
    return None


async def from_cluster(
    key: Key, replicator: Callable[[], BlobReplicator], channels: Channels
) -> AsyncGenerator[bytes, None]:
    """Yield the parts of a blob. Raises NotFound if no holder has it; `replicator` may raise NotLeader."""
    download, failed = Download(key, channels), set[str]()
    while not download.is_complete:
        blobs = replicator()
        holders = set(blobs.sources(key, blobs.places().live)) - failed
        if not holders and blobs.locate(key):
            holders = blobs.unconfirmed_sources(key) - failed
            if not holders:
                raise NotFound(describe_missing(key))
        if not holders:
            await asyncio.sleep(HOLDERS_WAIT_S)
            continue
        route = blobs.route(min(holders))
        try:
            while not download.is_complete:
                yield await download.next_part(route)
        except TiflowError:
            failed.add(route.holder)
