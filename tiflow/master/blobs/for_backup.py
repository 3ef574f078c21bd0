"""Chooses the blobs for a backup of a running cluster, protects them from removal, and reads them from holders."""

import asyncio
import math
import os
from collections.abc import AsyncGenerator, Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from time import monotonic

from tiflow.errors import NotFound, ResourceExhausted, TiflowError
from tiflow.master.archive.backup_blobs import Download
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


@contextmanager
def pinned(catalog: Catalog, keys: Iterable[Key]) -> Iterator[None]:
    """Keep blobs during the block, even if their jobs are deleted meanwhile."""
    by_project: dict[str, list[Key]] = {}
    for key in keys:
        by_project.setdefault(key.project, []).append(key)
    prefix = f"backup-{os.urandom(16).hex()}"
    for project, own in by_project.items():
        with suppress(ResourceExhausted):  # a blob that disappears is then reported as missing
            catalog.pin(f"{prefix}-{project}", project, own, math.inf, monotonic())
    try:
        yield
    finally:
        for project in by_project:
            catalog.end_pin(f"{prefix}-{project}", monotonic())


async def from_cluster(
    key: Key, replicator: Callable[[], BlobReplicator], channels: Channels
) -> AsyncGenerator[bytes, None]:
    """Yield the parts of a blob. Raises NotFound if no holder has it; `replicator` may raise NotLeader."""
    download, failed = Download(key, channels), set[str]()
    while not download.is_complete:
        blobs = replicator()
        holders = set(blobs.catalog.holders(*key)).intersection(blobs.places().live) - failed
        if not holders and blobs.knows_holders:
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
