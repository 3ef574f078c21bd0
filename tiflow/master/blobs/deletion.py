"""Decides which blobs are deleted. No I/O; times are arguments.

A blob is deleted for one of four reasons: nothing refers to it any more (`update_use`), it belongs to an ended job
and its project exceeds its quota (`discard_over_quota`), the disk of its holder is full (`take_removals`), or its
holder is dedicated to other projects (`take_handed_over`). The sweeps of `replicator` only mark blobs. A holder
learns what to delete from the reply to its next report.
"""

import heapq
from collections.abc import Callable, Container, Iterator
from itertools import groupby, islice
from operator import attrgetter

from tiflow.daemon.pacing import in_slices
from tiflow.master.blobs.catalog import BlobGroup, Catalog, CatalogEntry, key_of
from tiflow.master.blobs.uses import Need
from tiflow.sched.actions.quotas import data_quota
from tiflow.sched.state.state import State
from tiflow.spec.data.blobs import BLOBS_PER_REQUEST, Key, Use

EVICTED_PER_SWEEP = 10_000  #: for each project
LINGER_S = 1.0  #: how long a blob is kept after its last use, because a submission may still be on its way to the log


def update_use(
    catalog: Catalog, entry: CatalogEntry, need: Need, began_s: float, copying: Container[Key], *, is_scheduled: bool
) -> bool:
    """Record why a blob is kept, or discard it. Return whether the next sweep must examine it again.

    Garbage is discarded only by the second sweep that finds no use for it, because a sweep misses a job that was
    added while it ran.
    """
    use, ended_at_ms = need
    if entry.pins or use is Use.ACTIVE:
        catalog.set_use(entry, Use.ACTIVE, is_scheduled=is_scheduled)
        return False
    if entry.touched_s >= began_s:  # a job that is newer than the sweep may refer to it
        return True
    if not entry.holders:
        catalog.discard(entry)
        return False
    was_garbage = entry.use is Use.NONE
    if entry.use is Use.ACTIVE:
        entry.touched_s = max(entry.touched_s, began_s - LINGER_S / 2)  # the use has ended since the last sweep
    catalog.set_use(entry, use, ended_at_ms, is_scheduled=is_scheduled)
    if use is not Use.NONE:
        return False
    if was_garbage and began_s > entry.touched_s + LINGER_S and entry.id not in copying:
        catalog.discard(entry)
        return False
    return True


async def discard_over_quota(catalog: Catalog, state: State, began_s: float) -> None:
    """Discard blobs of ended jobs where they push a project over its quota. Spare blobs go first, and older blobs
    go before newer ones."""
    async for project in in_slices(list(catalog.evictable)):
        excess_bytes = catalog.needed_bytes[project] + catalog.evictable_bytes[project] - data_quota(state, project)
        if excess_bytes <= 0 or project not in catalog.evictable:
            continue
        async for rank in in_slices(list(islice(catalog.evictable[project], EVICTED_PER_SWEEP))):
            entry = catalog.entries.get(rank[2])
            if entry is None:
                continue
            if entry.rank is rank and began_s >= entry.touched_s + LINGER_S:
                catalog.discard(entry)
            excess_bytes -= entry.size_bytes  # no better blob must go in place of one that only lingers
            if excess_bytes <= 0:
                break


def take_removals(
    catalog: Catalog, holder: str, lacks_bytes: int, is_surplus: Callable[[BlobGroup], bool]
) -> list[Key]:
    """Return the blobs that a holder must remove, and stop counting them as copies. Garbage comes first. To free
    `lacks_bytes`, spare blobs follow (oldest first), and then surplus copies."""
    inventory, keys = catalog.inventories[holder], list[Key]()
    while inventory.to_remove and len(keys) < BLOBS_PER_REQUEST:
        entry = catalog.entries.get(inventory.to_remove.pop())
        if entry is not None and holder in entry.holders and entry.use is Use.NONE:
            keys.append(entry.key)
            lacks_bytes -= entry.size_bytes
            catalog.remove_copy(holder, entry.id)
    if lacks_bytes <= 0:
        return keys

    evicted = []
    for entry in islice(_dispensable(catalog, holder, is_surplus), BLOBS_PER_REQUEST - len(keys)):
        evicted.append(entry)
        lacks_bytes -= entry.size_bytes
        if lacks_bytes <= 0:
            break
    for entry in evicted:
        keys.append(entry.key)
        if entry.use is Use.SPARE:
            catalog.note_eviction(entry)
        catalog.remove_copy(holder, entry.id)
    return keys


def take_handed_over(
    catalog: Catalog, holder: str, projects: Container[str], is_safe: Callable[[BlobGroup], bool], count: int
) -> list[Key]:
    """Return up to `count` blobs that an executor must remove because it is dedicated to `projects`, and stop
    counting them as copies. They are other projects' blobs that are safe elsewhere, or were evicted before."""
    groups = catalog.groups_of(holder)
    catalog.inventories[holder].projects = {group.project for group in groups}
    foreign = (group for group in groups if group.project not in projects and group.use is not Use.NONE)
    ids = (id for group in foreign if not group.wants_copies or is_safe(group) for id in group.keys)
    keys = list(map(key_of, islice(ids, count)))
    for key in keys:
        catalog.remove_copy(holder, key)
    return keys


def _dispensable(catalog: Catalog, holder: str, is_surplus: Callable[[BlobGroup], bool]) -> Iterator[CatalogEntry]:
    """Yield the blobs that a holder may delete to free space. The order within a group approximates their age."""
    groups = [group for group in catalog.groups_of(holder) if group.use <= Use.SPARE or is_surplus(group)]
    groups.sort(key=attrgetter("use"))
    for _, alike in groupby(groups, attrgetter("use")):
        entries = [map(catalog.entries.__getitem__, group.keys) for group in alike]
        yield from heapq.merge(*entries, key=attrgetter("touched_s"))
