"""A master's own copy of the archive: a SQLite file with the tables of `archive_schema`. All methods block.

The table `changes` records which job each change affected. Another master can therefore copy just the jobs that have
changed since its own position, with their current rows. Those rows may include later changes. That is harmless,
because all changes are committed and the other master writes them again in order.

The table of changes would grow forever, so the changes of removed jobs are dropped up to a *horizon*. A master whose
position is before the horizon of its source would miss removals, and must start again with an empty file. The newest
deletions stay beyond the horizon, because the metadata database may need them after a long outage.
"""

import sqlite3
from collections import Counter
from collections.abc import Container, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final

from msgspec import Struct
from msgspec.structs import astuple, replace

from tiflow.errors import Unavailable
from tiflow.meta import archive_ranks, archive_schema, job_terms
from tiflow.meta.archive_blobs import BlobFeed, BlobFeeds
from tiflow.meta.archive_expiry import Expiry, Keep
from tiflow.meta.archive_schema import ArchiveConnection
from tiflow.meta.job_records import PAGE_JOBS, Written, read_records, write_records
from tiflow.meta.queries import MirrorReader
from tiflow.meta.records import JobRecord
from tiflow.meta.sql import SqlConnection, delete_in, names, reason, scalar, select_in, write_rows
from tiflow.spec.data.blobs import Use
from tiflow.spec.model import Blob, Millis

FILE_NAME: Final = "archive.db"
#: The horizon stays at least this many changes behind the position. It moves in steps of this size, so that it rarely
#: moves while another master copies the archive.
HORIZON_STEP = 1_000_000
DELETIONS_KEPT = 1_000_000
#: After the horizon has moved, each write examines this many older changes, or more if the write is large. One pass
#: over ten million changes would keep the archive from answering for many seconds.
SWEPT_MIN, SWEPT_PER_CHANGE = 2_000, 50


class ArchivePage(Struct, frozen=True):
    """The changes that advance an archive from position `after` to position `to`."""

    after: int
    to: int
    changes: tuple[tuple[int, JobRecord], ...] = ()  #: (number, record) pairs in ascending order
    horizon: int = 0  #: `Extent.horizon` of the archive from which the page was read
    lost_at_ms: Millis = 0  #: `Extent.lost_at_ms` of that archive

    def for_sending(self) -> "ArchivePage":
        """Return the page with only one copy of each `SharedCode`."""
        changes, digests = [], set()
        for number, record in self.changes:
            if record.code is not None and record.code.digest in digests:
                record = replace(record, code=None)
            elif record.code is not None:
                digests.add(record.code.digest)
            changes.append((number, record))
        return replace(self, changes=tuple(changes))


class Extent(Struct, frozen=True):
    """How much an archive contains."""

    position: int = 0  #: the number of its last change
    horizon: int = 0  #: all jobs that were removed up to this change are gone; their changes may not be listed
    size_bytes: int = 0  #: the approximate size of its jobs and their code
    lost_at_ms: Millis = 0  #: jobs that ended up to this time may be missing, because no master had them; 0: none

    def can_take(self, page: ArchivePage) -> bool:
        """Whether the source of the page still lists all removals that this archive needs."""
        if 0 < self.position < self.horizon:  # this archive has begun to copy an archive with this horizon
            return page.horizon == self.horizon
        return self.position == 0 or page.horizon <= self.position


class _Sweep(Struct, frozen=True):
    """The changes up to the horizon that may still belong to removed jobs."""

    after: int
    horizon: int
    last_dropped_deletion: int


class ArchiveFile:
    """The archive in a directory; the first write creates it. Methods raise sqlite3.Error and OSError. One thread
    may write while others read."""

    def __init__(self, directory: Path) -> None:
        self.path = directory.resolve() / FILE_NAME
        self._idle: list[ArchiveConnection] = []  #: open connections that no thread is using
        self._has_tables = False
        self.is_ranked = False  #: whether the last write has left `archive_ranks` complete
        self._sweep: _Sweep | None = None  #: a restart leaves the rest to the next move of the horizon
        self._feeds = BlobFeeds()
        self.history = MirrorReader(self._reading)

    def extent(self) -> Extent:
        if not self.path.exists():
            return Extent()
        self._create_tables()
        with self._transaction() as connection:
            return _extent(connection)

    def write(self, page: ArchivePage) -> Extent:
        """Write a page that begins at the current position, atomically and durably. Return the new extent."""
        self._create_tables()
        records = [record for _, record in page.changes]
        changes = [(number, record.uid, record.is_deleted) for number, record in page.changes]
        with self._feeds.transaction(), self._transaction("BEGIN IMMEDIATE") as connection:
            old = _extent(connection)
            unindexed = _last_unindexed(connection, old.position)
            old_blobs = self._feeds.rows_of(connection, {record.uid for record in records})
            written = write_records(connection, records)
            _write_blobs(connection, records, written)
            _write_code_uses(connection, records, written)
            self._feeds.note_write(connection, records, written, old_blobs)
            write_rows(connection, "changes", ("number", "uid", "is_deleted"), changes)
            horizon = max(old.horizon, page.horizon, (page.to // HORIZON_STEP - 1) * HORIZON_STEP)
            if horizon > old.horizon:
                self._sweep = _Sweep(0, horizon, _last_dropped_deletion(connection))
                _drop_empty_periods(connection)
            if self._sweep is not None:
                self._sweep = _sweep_changes(connection, self._sweep, max(SWEPT_MIN, SWEPT_PER_CHANGE * len(changes)))
            _add_to_projects(connection, written.growth)
            size_bytes = old.size_bytes + written.growth.total()
            new = Extent(page.to, horizon, size_bytes, max(old.lost_at_ms, page.lost_at_ms))
            connection.execute("DELETE FROM extent")
            write_rows(connection, "extent", Extent.__struct_fields__, [astuple(new)])
            job_terms.note_progress(connection, new.position, unindexed)
            is_ranked = archive_ranks.catch_up(connection, new.position, len(changes))
        self.history.is_indexed, self.is_ranked = not unindexed, is_ranked
        return new

    def index_old_jobs(self) -> bool:
        """Add a few of the jobs that the search index or the ranks lack. Return whether both are complete."""
        with self._transaction("BEGIN IMMEDIATE") as connection:
            position = _extent(connection).position
            unindexed = _last_unindexed(connection, position)
            if unindexed:
                unindexed = job_terms.index_old_jobs(connection, unindexed)
                job_terms.note_progress(connection, position, unindexed)
            is_ranked = archive_ranks.catch_up(connection, position)
        self.history.is_indexed, self.is_ranked = not unindexed, is_ranked
        return is_ranked and not unindexed

    def read(self, after: int, until: int) -> ArchivePage:
        """Return the first page of the changes between two positions, both of which this archive has reached."""
        query = "SELECT number, uid, is_deleted FROM changes WHERE number > ? AND number <= ? ORDER BY number LIMIT ?"
        with self._transaction() as connection:
            rows = connection.execute(query, [after, until, PAGE_JOBS]).fetchall()
            changes = tuple(_read_changes(connection, rows))
            extent = _extent(connection)
        is_last = len(changes) == len(rows) and len(rows) < PAGE_JOBS
        return ArchivePage(after, until if is_last else changes[-1][0], changes, extent.horizon, extent.lost_at_ms)

    def deletions(self, after: int, limit: int) -> list[int]:
        """Return the uids of the jobs that were deleted by changes after a position, the newest first."""
        query = "SELECT uid FROM changes WHERE is_deleted AND number > ? ORDER BY number DESC LIMIT ?"
        with self._transaction() as connection:
            return [uid for (uid,) in connection.execute(query, [after, limit])]

    def uids_submitted(self, after_ms: Millis, before_ms: Millis) -> tuple[int, int]:
        """Return a lowest and a highest uid that enclose the jobs that were submitted between two times, and some
        others; (0, 0) if there are no such jobs. A time of 0 sets no limit."""
        query = "SELECT min(lowest_uid), max(highest_uid) FROM periods WHERE number BETWEEN ? AND ?"
        numbers = [at_ms // archive_schema.PERIOD_MS for at_ms in (after_ms, before_ms or 1 << 53)]
        with self._transaction() as connection:
            lowest, highest = connection.execute(query, numbers).fetchone()
        return lowest or 0, highest or 0

    def read_blobs(self, feed: BlobFeed) -> None:
        """Add the next page to a feed, unless the feed is complete. From now on, writes add their changes, too."""
        if not feed.is_complete:
            with self._feeds.transaction(feed), self._transaction() as connection:
                feed.read_page(connection)

    def promised(self) -> dict[str, tuple[int, int]]:
        with self._transaction() as connection:
            return archive_ranks.promised(connection)

    def expirable(self, now_ms: Millis, keep: Keep, size_bytes_max: int, kept: Container[int], limit: int) -> Expiry:
        """Choose up to `limit` jobs that should expire. Jobs in `kept` are skipped.

        Jobs whose retention time has passed come first. Then, while the remaining jobs exceed `size_bytes_max`, the
        largest project loses its oldest job of the lowest rank. So no project can reduce another project's history
        below an equal share of the room that the promised jobs leave.
        """
        with self._transaction() as connection, ExitStack() as cursors:
            expiry = Expiry(connection, cursors, kept, limit)
            expiry.add_overdue(now_ms, keep)
            if archive_ranks.position(connection) == _extent(connection).position:
                expiry.add_largest(size_bytes_max)
        return expiry

    def set_aside(self) -> None:
        """Rename the file, and begin an empty archive."""
        self._feeds.close()
        self.close()
        for suffix in ("-shm", "-wal", ""):
            path = Path(f"{self.path}{suffix}")
            if path.exists():
                path.rename(f"{self.path}.damaged{suffix}")
        self._has_tables = self.history.is_indexed = False

    def close(self) -> None:
        """Close all connections. One that a thread is using is closed when its transaction ends."""
        idle, self._idle = self._idle, []
        with suppress(IndexError):  # another thread may take the last one
            while True:
                idle.pop().close()

    def _create_tables(self) -> None:
        if not self._has_tables:
            with self._transaction() as connection:
                archive_schema.ensure(connection)
            self._has_tables = True

    @contextmanager
    def _reading(self) -> Iterator[SqlConnection]:
        try:
            with self._transaction() as connection:
                yield connection
        except sqlite3.Error as error:
            raise Unavailable(f"the database does not answer: {reason(error)}") from error

    @contextmanager
    def _transaction(self, begin: str = "BEGIN") -> Iterator[ArchiveConnection]:
        """Lend a connection to this thread. All its queries see the same version of the file."""
        idle = self._idle
        try:
            connection = idle.pop()
        except IndexError:
            connection = self._connect()
        try:
            with connection:  # commits, or rolls back after an error
                connection.execute(begin)
                yield connection
        finally:
            # It stays open after an error, because a full disk may have no room for the files of a new connection.
            if idle is self._idle and not connection.in_transaction:
                idle.append(connection)
            else:
                connection.close()

    def _connect(self) -> ArchiveConnection:
        connection = ArchiveConnection(self.path, isolation_level=None, check_same_thread=False)
        try:
            connection.execute("PRAGMA journal_mode = WAL")  # readers and the writer do not wait for each other
            connection.execute("PRAGMA synchronous = FULL")
        except sqlite3.Error:
            connection.close()
            raise
        return connection


def _extent(connection: ArchiveConnection) -> Extent:
    row = connection.execute(f"SELECT {names(Extent.__struct_fields__)} FROM extent").fetchone()
    return Extent() if row is None else Extent(*row)


def _last_unindexed(connection: ArchiveConnection, position: int) -> int:
    job_terms.create_tables(connection)  # not when the file is opened, because a full disk must still be readable
    return job_terms.last_unindexed(connection, position)


def _drop_empty_periods(connection: ArchiveConnection) -> None:
    connection.execute("DELETE FROM periods WHERE highest_uid < (SELECT min(uid) FROM jobs)")


def _add_to_projects(connection: ArchiveConnection, growth: Counter[str]) -> None:
    add = "ON CONFLICT (project) DO UPDATE SET size_bytes = size_bytes + excluded.size_bytes"
    connection.executemany(f"INSERT INTO project_sizes VALUES (?, ?) {add}", growth.items())
    connection.execute("DELETE FROM project_sizes WHERE size_bytes = 0")


def _write_blobs(connection: ArchiveConnection, records: Sequence[JobRecord], written: Written) -> None:
    delete_in(connection, "job_blobs", "uid", written.replaced)
    rows = []
    for record in {record.uid: record for record in records}.values():
        job = record.job
        if job is not None and record.blobs:
            rows += [(job.project, *blob, int(use), job.uid, job.ended_at_ms) for blob, use in record.blobs]
    write_rows(connection, "job_blobs", ("project", "sha256", "size_bytes", "use", "uid", "ended_at_ms"), rows)


def _write_code_uses(connection: ArchiveConnection, records: Sequence[JobRecord], written: Written) -> None:
    delete_in(connection, "code_uses", "digest", written.dropped_code)
    with_blobs = {record.code.digest for record in records if record.code is not None and record.code.blobs}
    ends_ms: dict[tuple[str, Use], Millis] = {}
    for record in {record.uid: record for record in records}.values():
        job = record.job
        if job is not None and job.code in with_blobs:
            key = job.code, job.use_of_code
            ends_ms[key] = max(ends_ms.get(key, 0), job.ended_at_ms)
    rows = [(digest, int(use), at_ms) for (digest, use), at_ms in ends_ms.items()]
    keep_latest = "ON CONFLICT (digest, use) DO UPDATE SET ended_at_ms = max(ended_at_ms, excluded.ended_at_ms)"
    connection.executemany(f"INSERT INTO code_uses VALUES (?, ?, ?) {keep_latest}", rows)


def _last_dropped_deletion(connection: ArchiveConnection) -> int:
    query = "SELECT number FROM changes WHERE is_deleted ORDER BY number DESC LIMIT 1 OFFSET ?"
    return scalar(connection, query, DELETIONS_KEPT) or 0


def _sweep_changes(connection: ArchiveConnection, sweep: _Sweep, count: int) -> _Sweep | None:
    """Examine `count` changes, and drop a change if its job was removed. Return the rest of the sweep, if any."""
    query = "SELECT number FROM changes WHERE number > ? ORDER BY number LIMIT 1 OFFSET ?"
    until = min(scalar(connection, query, sweep.after, count - 1) or sweep.horizon, sweep.horizon)
    is_kept = "EXISTS (SELECT 1 FROM jobs WHERE jobs.uid = changes.uid) OR (is_deleted AND number > ?)"
    connection.execute(
        f"DELETE FROM changes WHERE number > ? AND number <= ? AND NOT ({is_kept})",
        [sweep.after, until, sweep.last_dropped_deletion],
    )
    if until == sweep.horizon:
        return None
    return _Sweep(until, sweep.horizon, sweep.last_dropped_deletion)


def _read_changes(
    connection: ArchiveConnection, rows: Sequence[tuple[int, int, int]]
) -> Iterator[tuple[int, JobRecord]]:
    """Yield the number and the record for each of these rows of `changes`, until a page is full."""
    records = read_records(connection, [uid for _, uid, _ in rows])
    query = "SELECT uid, sha256, size_bytes, use FROM job_blobs WHERE uid IN {keys}"
    blobs: dict[int, list[tuple[Blob, Use]]] = {}
    for uid, sha256, size_bytes, use in select_in(connection, query, {record.uid for record in records}):
        blobs.setdefault(uid, []).append((Blob(sha256, size_bytes), Use(use)))
    for (number, uid, is_deleted), record in zip(rows, records, strict=False):
        yield number, replace(record, blobs=tuple(sorted(blobs.get(uid, ()))), is_deleted=bool(is_deleted))


def is_damage(error: BaseException | None) -> bool:
    """Whether an error means that the file is damaged."""
    code = getattr(error, "sqlite_errorcode", 0)
    return code & 0xFF in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB)
