"""Decides which blobs are deleted. No I/O; times are arguments.

A blob is deleted for one of three reasons: nothing refers to it any more (`update_use`), it belongs to an ended job
and its project exceeds its quota (`discard_over_quota`), or the disk of its holder is full (`take_removals`). The
sweeps of `replicator` only mark blobs. A holder learns what to delete from the reply to its next report.
"""

from collections import Counter
from collections.abc import Callable, Container
from functools import partial

from tiflow.daemon.pacing import in_slices
from tiflow.master.blobs.catalog import Catalog
from tiflow.master.blobs.references import References
from tiflow.sched.actions.quotas import data_quota
from tiflow.sched.state.state import State
from tiflow.spec.data.blobs import BLOBS_PER_REQUEST, Key, Use

LINGER_S = 1.0  #: how long a blob is kept after its last use, because a submission may still be on its way to the log


def update_use(
    catalog: Catalog, key: Key, found: References, unknown: Use, began_s: float, copying: Container[Key]
) -> None:
    """Set the use of a blob. Garbage is discarded only by the second sweep that finds no use for it, because a
    sweep misses a job that was added while it ran. `unknown` is the use of a blob without references."""
    entry = catalog.entries[key]
    use, _ = found.uses.get(key, (unknown, 0))
    if entry.pins or use == Use.ACTIVE:
        use, entry.touched_s, entry.was_evicted = Use.ACTIVE, began_s, False
    elif entry.touched_s >= began_s:  # a job that is newer than `found` may refer to it
        return
    elif not entry.holders:  # forget the blob, so that a returning holder does not find it marked as garbage
        catalog.discard(key, entry)
        return
    was_garbage = entry.use == Use.NONE
    entry.is_scheduled = key in found.scheduled
    catalog.set_use(key, entry, use)
    if use == Use.NONE and was_garbage and began_s > entry.touched_s + LINGER_S and key not in copying:
        catalog.discard(key, entry)


async def discard_over_quota(catalog: Catalog, state: State, found: References, began_s: float) -> None:
    """Discard blobs of ended jobs where they push a project over its quota. Spare blobs go first, and older blobs
    go before newer ones."""
    entries, size_bytes = catalog.entries, Counter(catalog.needed_bytes)
    kept = [key async for key, entry in in_slices(list(entries.items())) if Use.NONE < entry.use < Use.RESULT]
    kept.sort(key=lambda key: found.uses.get(key, (Use.RETRY, 0)), reverse=True)
    async for key in in_slices(kept):
        entry = entries.get(key)
        if entry is None or entry.is_needed or began_s < entry.touched_s + LINGER_S:
            continue
        size_bytes[key.project] += key.blob.size_bytes
        if size_bytes[key.project] > data_quota(state, key.project):
            catalog.discard(key, entry)


def take_removals(catalog: Catalog, holder: str, lacks_bytes: int, is_surplus: Callable[[Key], bool]) -> list[Key]:
    """Return the blobs that a holder must remove, and stop counting them as copies. Garbage comes first. To free
    `lacks_bytes`, spare blobs follow (oldest first), and then surplus copies."""
    inventory, keys = catalog.inventories[holder], list[Key]()
    while inventory.to_remove and len(keys) < BLOBS_PER_REQUEST:
        key = inventory.to_remove.pop()
        if key in inventory.keys and catalog.entries[key].use == Use.NONE:
            keys.append(key)
            lacks_bytes -= key.blob.size_bytes
            catalog.remove_copy(holder, key)
    if lacks_bytes <= 0:
        return keys
    for key in sorted(inventory.keys, key=partial(_worth, catalog)):
        if lacks_bytes <= 0 or len(keys) == BLOBS_PER_REQUEST:
            break
        entry = catalog.entries[key]
        if entry.use <= Use.SPARE or is_surplus(key):
            entry.was_evicted = entry.use <= Use.SPARE
            keys.append(key)
            lacks_bytes -= key.blob.size_bytes
            catalog.remove_copy(holder, key)
    return keys


def _worth(catalog: Catalog, key: Key) -> tuple[Use, float]:
    return catalog.entries[key].use, catalog.entries[key].touched_s
