"""Follows which blobs the archived jobs use, and lowers these uses as the jobs grow older.

A new leader reads the blobs of the archive once, a few pages in each sweep. After that, a blob is looked at only when
one of its jobs is archived or removed, when `data.keep` has passed, or when newer results displace it.
"""

from collections import Counter, defaultdict
from collections.abc import Iterator
from typing import Any

from tiflow.daemon.pacing import in_slices
from tiflow.errors import Unavailable
from tiflow.master.archive.archive import Archive
from tiflow.master.blobs.catalog import BlobId, Catalog, CatalogEntry
from tiflow.master.blobs.uses import UNUSED, Need, UseCounts, counted
from tiflow.master.replica.replica import Replica
from tiflow.meta.archive_blobs import PROMISED_RESULT, BlobChange, BlobFeed
from tiflow.sched.actions.quotas import data_quota
from tiflow.sched.state.sorted_set import SortedSet
from tiflow.spec.data.blobs import Use
from tiflow.spec.model import Millis

#: Added to the time of a failed job's data once that data is spare, so that the quota evicts the data of all
#: succeeded jobs first.
_AFTER_ALL_MS = 1 << 50


class _Results:
    """The archived results of a project, ordered by the end of their jobs.

    The newest results are *recent*, up to what the results of promised jobs leave of half of the quota. Older results
    are kept like the data of failed jobs, because otherwise the history of a busy project would fill its quota.
    """

    def __init__(self) -> None:
        self.all: SortedSet[tuple[Any, ...]] = SortedSet()  #: pairs of a time and a key
        self._bound: tuple[Any, ...] = (_AFTER_ALL_MS,)  #: the results from here on are recent
        self._recent_bytes = 0

    def is_recent(self, result: tuple[Millis, BlobId]) -> bool:
        return result >= self._bound

    def update(self, result: tuple[Millis, BlobId], sign: int) -> None:
        self.all.update(result, sign)
        if self.is_recent(result):
            self._recent_bytes += sign * _size_of(result)

    def fit(self, size_bytes: int) -> Iterator[BlobId]:
        """Mark the newest archived results as recent until they total `size_bytes`, which protects them from
        eviction. Unmark the older results, and yield each blob whose mark changes."""
        while self._recent_bytes < size_bytes and (older := self.all.last_below(self._bound)):
            self._bound = older
            self._recent_bytes += _size_of(older)
            yield older[1]
        while oldest := self.all.starting_at(self._bound, 2):
            if self._recent_bytes - _size_of(oldest[0]) < size_bytes:
                return
            self._bound = oldest[1] if len(oldest) == 2 else (_AFTER_ALL_MS,)
            self._recent_bytes -= _size_of(oldest[0])
            yield oldest[0][1]


def _size_of(result: tuple[Millis, BlobId]) -> int:
    _, (_, (_, size_bytes)) = result
    return size_bytes


class ArchivedBlobs:
    """Keeps `CatalogEntry.archived` up to date, and marks the blobs whose use may have changed for the sweeps."""

    def __init__(self, replica: Replica, archive: Archive, catalog: Catalog) -> None:
        self.is_complete = False  #: whether the last `catch_up` has reached the end of the archive
        self._replica = replica
        self._archive = archive
        self._catalog = catalog
        self._feed = BlobFeed()
        self._is_closed = False
        self._results: defaultdict[str, _Results] = defaultdict(_Results)  #: by project
        self._promised_bytes = Counter[str]()  #: by project
        #: the uses that `data.keep` limits, as tuples of the end of the job, the key and the use
        self._limited: SortedSet[tuple[Any, ...]] = SortedSet()
        self._expired_ms = 0  #: `data.keep` has passed for the jobs that ended up to this time

    def close(self) -> None:
        self._is_closed = self._feed.is_closed = True

    async def catch_up(self, pages: int) -> None:
        """Take in all changes up to the current state or, at first, the next `pages` pages. Raises Unavailable.

        Only one call may run at a time. A canceled call loses nothing.
        """
        self.is_complete = False
        if self._is_closed:
            raise Unavailable("this master is no longer the leader")
        if self._feed.is_closed:
            await self._start_again()
        if self._feed.is_complete or not self._archive.has_jobs:
            pages = 1
        for _ in range(pages):
            has_all_pages = await self._archive.read_blobs(self._feed)
            async for change in in_slices(self._new_changes()):
                self._apply(change)
            if has_all_pages:
                await self._displace_results()
                await self._expire()
                self.is_complete = not self._feed.is_closed
                return

    def need(self, entry: CatalogEntry) -> Need:
        """Return the strongest reason for which archived jobs keep a blob, and when the last such job ended."""
        need = UNUSED
        for count in entry.archived:
            use, ended_at_ms = count.use, count.ended_at_ms
            if use is PROMISED_RESULT:
                use = Use.RESULT
            elif use is Use.RESULT:
                if not self._results[entry.project].is_recent((ended_at_ms, entry.id)):
                    use = Use.RETRY
            elif ended_at_ms <= self._expired_ms:
                if use is not Use.RETRY:
                    continue
                # The job can still be retried, but its old data must not fill a disk that new work needs.
                use, ended_at_ms = Use.SPARE, ended_at_ms + _AFTER_ALL_MS
            need = max(need, (use, ended_at_ms))
        return need

    def _new_changes(self) -> Iterator[BlobChange]:
        changes = self._feed.changes
        while changes:
            yield changes.popleft()

    def _apply(self, change: BlobChange) -> None:
        entry = self._catalog.entry(change.key)
        self._set_counts(entry, counted(entry.archived, change.use, change.ended_at_ms, change.sign))
        if change.sign >= 0 and self._feed.is_complete:  # a higher use must not wait
            self._catalog.dirty.add(entry.id)

    def _set_counts(self, entry: CatalogEntry, counts: UseCounts) -> None:
        self._index(entry, -1)
        entry.archived = counts
        self._index(entry, 1)
        self._catalog.backlog.add(entry.id)

    def _index(self, entry: CatalogEntry, sign: int) -> None:
        for count in entry.archived:
            if count.use is PROMISED_RESULT:
                self._promised_bytes[entry.project] += sign * entry.size_bytes
            elif count.use is Use.RESULT:
                self._results[entry.project].update((count.ended_at_ms, entry.id), sign)
            else:
                self._limited.update((count.ended_at_ms, entry.id, int(count.use)), sign)

    async def _start_again(self) -> None:
        async for entry in in_slices(list(self._catalog.entries.values())):
            if entry.archived:
                self._set_counts(entry, ())
        self._feed = BlobFeed()

    async def _displace_results(self) -> None:
        async for key in in_slices(self._displaced()):
            self._catalog.backlog.add(key)

    def _displaced(self) -> Iterator[BlobId]:
        for project, results in list(self._results.items()):
            if results.all.size:
                half_bytes = data_quota(self._replica.state, project) // 2
                yield from results.fit(half_bytes - self._promised_bytes[project])
            else:
                del self._results[project]

    async def _expire(self) -> None:
        replica, expired_ms = self._replica, 0
        if replica.clocks.is_trusted():  # no data expires while the other masters disagree with this master's clock
            expired_ms = replica.proposer.wall_ms() - replica.config.data.keep.ms
        start_ms, stop_ms = sorted((self._expired_ms, expired_ms))  # the clock may also have gone back
        count = self._limited.count_between((start_ms + 1,), (stop_ms + 1,))
        async for _, key, _ in in_slices(self._limited.starting_at((start_ms + 1,), count)):
            self._catalog.backlog.add(key)
        self._expired_ms = expired_ms
