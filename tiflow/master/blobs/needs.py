"""Combines the state, the archive and the running backups into the use of each blob."""

import asyncio
from collections.abc import AsyncIterator, Container, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager

import structlog

from tiflow.daemon.pacing import in_slices
from tiflow.errors import Unavailable
from tiflow.master.archive.archive import Archive
from tiflow.master.blobs import deletion
from tiflow.master.blobs.archived import ArchivedBlobs
from tiflow.master.blobs.catalog import BlobId, Catalog, CatalogEntry, key_of
from tiflow.master.blobs.pace import ListingPace
from tiflow.master.blobs.references import BlobRows
from tiflow.master.blobs.uses import UNUSED, Need
from tiflow.master.replica.replica import Replica
from tiflow.spec.data.blobs import Key, Use

BACKLOG_PER_SWEEP = 10_000

log = structlog.get_logger()


class BlobNeeds:
    """Works out why each blob must be kept. `rows.follow` must receive each log entry of the term."""

    def __init__(self, replica: Replica, archive: Archive, catalog: Catalog, pace: ListingPace) -> None:
        self.rows = BlobRows(replica.machine)
        self.archived = ArchivedBlobs(replica, archive, catalog)
        self.lock = asyncio.Lock()  #: held by a sweep, and while a backup collects its blobs
        #: The blobs that have a higher use than their known references give them, because the leader may not know all
        #: references yet, or because a backup needs them. They are looked at again when these reasons change.
        self.doubtful: set[BlobId] = set()
        self._reasons: object = None
        self._archive = archive
        self._catalog = catalog
        self._pace = pace
        self._backups: list[Mapping[Key, Use]] = []

    @property
    def is_up_to_date(self) -> bool:
        """Whether the leader has read all blob references of the archive, and has no backlog of blobs to update."""
        return self.archived.is_complete and not self._catalog.backlog

    async def update(self, began_s: float, copying: Container[Key], awaited: set[str], *, knows_pins: bool) -> None:
        """Recompute why to keep each blob whose references have changed. The caller holds `lock`.

        Args:
            awaited: The projects whose executors may still report results.
        """
        await self.rows.refresh()
        # The archive is read last, so it has every job that has left the state in the meantime. It also still has a
        # job that has returned to the state.
        try:
            await self.archived.catch_up(self._pace.archive_pages(began_s))
        except Unavailable as error:
            log.warning("blobs_not_removed", throttle="blobs_not_removed", reason=str(error))
        catalog = self._catalog
        catalog.dirty |= self.rows.take_changed()

        # without all pins and all archived jobs, any blob may still be needed
        knows_all = knows_pins and not self._archive.has_lost_jobs
        reasons = knows_all, awaited, self.archived.is_complete
        if reasons != self._reasons:
            self._reasons = reasons
            catalog.backlog |= self.doubtful
            self.doubtful = set()
        if self.archived.is_complete and catalog.backlog:
            self._take_from_backlog()

        async for key in in_slices(list(catalog.dirty)):
            project, _ = key
            may_be_garbage = knows_all and project not in awaited
            if not self._update(key, began_s, copying, may_be_garbage=may_be_garbage):
                catalog.dirty.discard(key)
        catalog.dirty = catalog.dirty.copy()  # a set that was once large stays slow to iterate

    def _update(self, key: BlobId, began_s: float, copying: Container[Key], *, may_be_garbage: bool) -> bool:
        """Recompute why one blob must be kept. Return whether the next sweep must examine it again."""
        self.doubtful.discard(key)
        need = self.rows.need(key)
        if need[0] is not Use.ACTIVE and key not in self._catalog.entries:
            return False
        entry = self._catalog.entry(key)
        need = max(need, self.archived.need(entry))
        least = self._least_need(entry, may_be_garbage=may_be_garbage or need != UNUSED)
        if need < least:
            need = least
            self.doubtful.add(entry.id)
        is_scheduled = self.rows.is_scheduled(key)
        return deletion.update_use(self._catalog, entry, need, began_s, copying, is_scheduled=is_scheduled)

    def _least_need(self, entry: CatalogEntry, *, may_be_garbage: bool) -> Need:
        if entry.pins or not entry.holders:
            return UNUSED
        for uses in self._backups:
            if uses.get(entry.key, Use.NONE) >= Use.RESULT:  # the cluster may still evict the other blobs
                return Use.RESULT, 0
        if may_be_garbage and self.archived.is_complete:
            return UNUSED
        return Use.RETRY, 0

    def _take_from_backlog(self) -> None:
        catalog = self._catalog
        if len(catalog.backlog) > BACKLOG_PER_SWEEP:
            catalog.dirty.update(catalog.backlog.pop() for _ in range(BACKLOG_PER_SWEEP))
        else:
            catalog.dirty |= catalog.backlog
            catalog.backlog = set()

    # ---- backups

    @asynccontextmanager
    async def at_this_state(self) -> AsyncIterator[None]:
        """Within the block, `all_uses` describes the state at the beginning of the block."""
        async with self.lock:
            await self.rows.refresh()
            yield

    async def all_uses(self) -> dict[Key, Use]:
        """Return why each blob of the state and the archive is kept; see `at_this_state`. Raises Unavailable."""
        uses = {key_of(key): self.rows.need(key)[0] async for key in in_slices(self.rows.blobs())}
        await self.archived.catch_up(1)
        while not self.archived.is_complete:
            await self.archived.catch_up(1)
        async for entry in in_slices(list(self._catalog.entries.values())):
            use, _ = self.archived.need(entry)
            key = entry.key
            if use > uses.get(key, Use.NONE):
                uses[key] = use
        return uses

    @contextmanager
    def keeping(self, uses: Mapping[Key, Use]) -> Iterator[None]:
        """Keep the needed blobs among `uses` during the block, even if their jobs are deleted meanwhile."""
        self._backups.append(uses)
        try:
            yield
        finally:
            self._backups = [other for other in self._backups if other is not uses]
            self._reasons = None
