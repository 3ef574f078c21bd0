"""A master's own copy of the archive: a SQLite file with the tables of the metadata database. All methods block.

An additional table records which job each change affected. Another master can therefore copy just the jobs that have
changed since its own position, with their current rows. Those rows may include later changes. That is harmless,
because all changes are committed and the other master writes them again in order.

The table of changes would grow forever, so the changes of removed jobs are dropped up to a *horizon*. A master whose
position is before the horizon of its source would miss removals, and must start again with an empty file. The newest
deletions stay beyond the horizon, because the metadata database may need them after a long outage.
"""

import sqlite3
from collections import Counter
from collections.abc import Container, Iterator, Sequence
from contextlib import ExitStack
from heapq import merge
from itertools import chain, islice
from operator import attrgetter
from pathlib import Path
from typing import Any, Final

import sqlalchemy as sa
from msgspec import Struct
from msgspec.structs import astuple, replace
from sqlalchemy.dialects.sqlite import insert

from tiflow.meta import schema
from tiflow.meta.job_records import (
    PAGE_JOBS,
    Written,
    chunks,
    decode_blobs,
    delete_rows,
    read_records,
    write_records,
    write_rows,
)
from tiflow.meta.queries import ARCHIVED_JOB, MirrorReader
from tiflow.meta.records import ArchivedJob, JobRecord
from tiflow.meta.tables import JOB_CODE, JOBS, TERMINAL
from tiflow.spec.data.blobs import Key, Use
from tiflow.spec.model import Blob, Millis

FILE_NAME: Final = "archive.db"
#: The horizon stays at least this many changes behind the position. It moves in steps of this size, so that it rarely
#: moves while another master copies the archive.
HORIZON_STEP = 1_000_000
DELETIONS_KEPT = 1_000_000

OWN_TABLES = sa.MetaData()
#: A single row with the fields of `Extent`. The table is empty before the first write.
EXTENT = sa.Table(
    "extent",
    OWN_TABLES,
    sa.Column("position", sa.BigInteger, nullable=False),
    sa.Column("horizon", sa.BigInteger, nullable=False),
    sa.Column("size_bytes", sa.BigInteger, nullable=False),
    sa.Column("lost_at_ms", sa.BigInteger, nullable=False),
)
#: The size of the jobs and the code of each project.
PROJECT_SIZES = sa.Table(
    "project_sizes",
    OWN_TABLES,
    sa.Column("project", sa.String, primary_key=True),
    sa.Column("size_bytes", sa.BigInteger, nullable=False),
)
#: The blobs of each archived job (`JobRecord.blobs`). Rows are sorted by blob, the order in which the leader reads
#: them.
JOB_BLOBS = sa.Table(
    "job_blobs",
    OWN_TABLES,
    sa.Column("project", sa.String, primary_key=True),
    sa.Column("sha256", sa.String, primary_key=True),
    sa.Column("size_bytes", sa.BigInteger, primary_key=True),
    sa.Column("use", sa.Integer, primary_key=True),
    sa.Column("uid", sa.BigInteger, primary_key=True, index=True),
    sa.Column("ended_at_ms", sa.BigInteger, nullable=False),
    sqlite_with_rowid=False,
)
#: When the last job ended that uses the blobs of some code in a certain way. A row stays until its code is deleted.
CODE_USES = sa.Table(
    "code_uses",
    OWN_TABLES,
    sa.Column("digest", sa.String, primary_key=True),
    sa.Column("use", sa.Integer, primary_key=True),
    sa.Column("ended_at_ms", sa.BigInteger, nullable=False),
)
CHANGES = sa.Table(
    "changes",
    OWN_TABLES,
    sa.Column("number", sa.Integer, primary_key=True, autoincrement=False),
    sa.Column("uid", sa.BigInteger, nullable=False),
    sa.Column("is_deleted", sa.Boolean, nullable=False),
)
_IS_DELETION = sa.text("is_deleted")  #: queries must use exactly the condition of the index
_INDEXES = (
    "jobs_by_expiry ON jobs (kept_until_ms, state, ended_at_ms)",
    "jobs_by_project ON jobs (project, state, ended_at_ms)",
    "deletions ON changes (number, uid) WHERE is_deleted",
)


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
    horizon: int = 0  #: all jobs that were removed up to this change are gone, and their changes are not listed
    size_bytes: int = 0  #: the approximate size of its jobs and their code
    lost_at_ms: Millis = 0  #: jobs that ended up to this time may be missing, because no master had them; 0: none

    def can_take(self, page: ArchivePage) -> bool:
        """Whether the source of the page still lists all removals that this archive needs."""
        if 0 < self.position < self.horizon:  # this archive has begun to copy an archive with this horizon
            return page.horizon == self.horizon
        return self.position == 0 or page.horizon <= self.position


class Keep(Struct, frozen=True):
    """How long jobs stay in the archive after they end, unless they set their own `keep`."""

    succeeded_ms: Millis
    failed_ms: Millis  #: also for canceled jobs, which can be retried, too


class ArchiveFile:
    """The archive in a directory; the first write creates it. Methods raise SQLAlchemyError and OSError. One thread
    may write while others read."""

    def __init__(self, directory: Path) -> None:
        self.path = directory.resolve() / FILE_NAME
        self._engine = sa.create_engine(sa.URL.create("sqlite", database=str(self.path)), hide_parameters=True)
        sa.event.listen(self._engine, "connect", _configure)
        self._has_tables = False
        self.history = MirrorReader(self._engine)

    def extent(self) -> Extent:
        if not self.path.exists():
            return Extent()
        self._create_tables()
        with self._engine.connect() as connection:
            return _extent(connection)

    def write(self, page: ArchivePage) -> Extent:
        """Write a page that begins at the current position, atomically and durably. Return the new extent."""
        self._create_tables()
        records = [record for _, record in page.changes]
        with self._engine.begin() as connection:
            old = _extent(connection)
            written = write_records(connection, records)
            _write_blobs(connection, records, written)
            _write_code_uses(connection, records, written)
            write_rows(connection, CHANGES, [(number, one.uid, one.is_deleted) for number, one in page.changes])
            horizon = max(old.horizon, page.horizon, (page.to // HORIZON_STEP - 1) * HORIZON_STEP)
            if horizon > old.horizon:
                _drop_changes_of_removed_jobs(connection, horizon)
            _add_to_projects(connection, written.growth)
            size_bytes = old.size_bytes + written.growth.total()
            new = Extent(page.to, horizon, size_bytes, max(old.lost_at_ms, page.lost_at_ms))
            connection.execute(EXTENT.delete())
            write_rows(connection, EXTENT, [astuple(new)])
        return new

    def read(self, after: int, until: int) -> ArchivePage:
        """Return the first page of the changes between two positions, both of which this archive has reached."""
        query = sa.select(CHANGES).where(CHANGES.c.number > after, CHANGES.c.number <= until)
        with self._engine.connect() as connection:
            connection.exec_driver_sql("BEGIN")  # all queries see the same version
            rows = connection.execute(query.order_by(CHANGES.c.number).limit(PAGE_JOBS)).all()
            changes = tuple(_read_changes(connection, rows))
            extent = _extent(connection)
        is_last = len(changes) == len(rows) and len(rows) < PAGE_JOBS
        return ArchivePage(after, until if is_last else changes[-1][0], changes, extent.horizon, extent.lost_at_ms)

    def deletions(self, after: int, limit: int) -> list[int]:
        """Return the uids of the jobs that were deleted by changes after a position, the newest first."""
        query = sa.select(CHANGES.c.uid).where(_IS_DELETION, CHANGES.c.number > after)
        with self._engine.connect() as connection:
            return list(connection.scalars(query.order_by(CHANGES.c.number.desc()).limit(limit)))

    def blobs(self, ended_after_ms: Millis) -> list[tuple[Key, Use, Millis]]:
        """Return the blobs of all archived jobs, except the spare blobs of jobs that ended by `ended_after_ms`.

        Each blob is listed once per use, with the end time of the last job that uses it in this way.
        """
        columns = JOB_BLOBS.c.project, JOB_BLOBS.c.sha256, JOB_BLOBS.c.size_bytes, JOB_BLOBS.c.use
        query = sa.select(*columns, sa.func.max(JOB_BLOBS.c.ended_at_ms).label("ended_at_ms")).group_by(*columns)
        query = query.where((JOB_BLOBS.c.use > Use.SPARE) | (JOB_BLOBS.c.ended_at_ms > ended_after_ms))
        of_code = sa.select(JOB_CODE.c.project, JOB_CODE.c.blobs, CODE_USES.c.use, CODE_USES.c.ended_at_ms)
        of_code = of_code.join_from(CODE_USES, JOB_CODE, CODE_USES.c.digest == JOB_CODE.c.digest)
        of_code = of_code.where((CODE_USES.c.use > Use.SPARE) | (CODE_USES.c.ended_at_ms > ended_after_ms))
        ends_ms: dict[tuple[Key, Use], Millis] = {}
        with self._engine.connect() as connection:
            for row in connection.execute(query):
                ends_ms[Key(row.project, Blob(row.sha256, row.size_bytes)), Use(row.use)] = row.ended_at_ms
            for project, encoded_blobs, use, ended_at_ms in connection.execute(of_code):
                for blob in decode_blobs(encoded_blobs):
                    key = Key(project, blob), Use(use)
                    ends_ms[key] = max(ends_ms.get(key, 0), ended_at_ms)
        return [(key, use, ended_at_ms) for (key, use), ended_at_ms in ends_ms.items()]

    def expirable(
        self, now_ms: Millis, keep: Keep, size_bytes_max: int, kept: Container[int], limit: int
    ) -> list[ArchivedJob]:
        """Return up to `limit` jobs that should expire. Jobs in `kept` are skipped.

        Jobs whose retention time has passed come first. Then, while the remaining jobs exceed `size_bytes_max`, the
        largest project loses a job, preferably a succeeded one. So no project can reduce another project's history
        below an equal share. Within each class, the job that ended first expires first.
        """
        with self._engine.connect() as connection, ExitStack() as cursors:
            connection.exec_driver_sql("BEGIN")
            expiry = _Expiry(connection, cursors, kept, limit)
            expiry.add_overdue(now_ms, keep)
            expiry.add_largest(size_bytes_max)
        return [ArchivedJob(*row[: len(ARCHIVED_JOB)]) for row in expiry.rows.values()]

    def set_aside(self) -> None:
        """Rename the file, and begin an empty archive."""
        self.close()
        for suffix in ("-shm", "-wal", ""):
            path = Path(f"{self.path}{suffix}")
            if path.exists():
                path.rename(f"{self.path}.damaged{suffix}")
        self._has_tables = False

    def close(self) -> None:
        self._engine.dispose()

    def _create_tables(self) -> None:
        if not self._has_tables:
            schema.ensure(self._engine)
            OWN_TABLES.create_all(self._engine)
            with self._engine.begin() as connection:
                connection.exec_driver_sql("DROP INDEX IF EXISTS ix_jobs_checksum")  # only the mirror needs it
                for index in _INDEXES:
                    connection.exec_driver_sql(f"CREATE INDEX IF NOT EXISTS {index}")
            self._has_tables = True


def _extent(connection: sa.Connection) -> Extent:
    row = connection.execute(sa.select(EXTENT)).first()
    return Extent() if row is None else Extent(*row)


def _add_to_projects(connection: sa.Connection, growth: Counter[str]) -> None:
    for project, more_bytes in growth.items():
        new = insert(PROJECT_SIZES).values(project=project, size_bytes=more_bytes)
        total = {"size_bytes": PROJECT_SIZES.c.size_bytes + more_bytes}
        connection.execute(new.on_conflict_do_update(index_elements=["project"], set_=total))
    connection.execute(PROJECT_SIZES.delete().where(PROJECT_SIZES.c.size_bytes == 0))


class _Expiry:
    """Chooses the jobs that expire next. Each query reads one range of an index."""

    def __init__(self, connection: sa.Connection, cursors: ExitStack, kept: Container[int], limit: int) -> None:
        self.rows: dict[int, Any] = {}  #: by uid
        self._connection = connection
        self._cursors = cursors
        self._kept = kept
        self._limit = limit
        self._sizes = Counter[str](dict(connection.execute(sa.select(PROJECT_SIZES)).all()))
        self._users: dict[str, int] = {}  #: by the digest of some code, how many of its jobs are not chosen

    def add_overdue(self, now_ms: Millis, keep: Keep) -> None:
        conditions: list[sa.ColumnElement[bool]] = [JOBS.c.kept_until_ms.between(1, now_ms)]
        for state in TERMINAL:
            keep_ms = keep.succeeded_ms if state == "succeeded" else keep.failed_ms
            is_old = JOBS.c.ended_at_ms < now_ms - keep_ms
            conditions.append((JOBS.c.kept_until_ms == 0) & (JOBS.c.state == state) & is_old)
        order = JOBS.c.kept_until_ms, JOBS.c.state, JOBS.c.ended_at_ms
        for row in islice(chain(*(self._jobs(condition, *order) for condition in conditions)), self._limit):
            self._add(row)

    def add_largest(self, size_bytes_max: int) -> None:
        queues: dict[str, Iterator[Any]] = {}
        while self._sizes and len(self.rows) < self._limit and self._sizes.total() > size_bytes_max:
            ((project, _),) = self._sizes.most_common(1)
            if project not in queues:
                queues[project] = self._queue_of(project)
            row = next(queues[project], None)
            if row is None:
                return
            self._add(row)

    def _queue_of(self, project: str) -> Iterator[Any]:
        canceled, failed, succeeded = (
            self._jobs((JOBS.c.project == project) & (JOBS.c.state == state), JOBS.c.ended_at_ms)
            for state in TERMINAL
        )
        return chain(succeeded, merge(canceled, failed, key=attrgetter("ended_at_ms")))

    def _jobs(self, condition: sa.ColumnElement[bool], *order: Any) -> Iterator[Any]:
        columns = *ARCHIVED_JOB, JOBS.c.project, JOBS.c.code, JOBS.c.ended_at_ms, JOBS.c.archived_bytes
        query = sa.select(*columns).where(condition).order_by(*order)
        for row in self._cursors.enter_context(self._connection.execute(query)):
            if row.uid not in self._kept and row.uid not in self.rows:
                yield row

    def _add(self, row: Any) -> None:
        self.rows[row.uid] = row
        self._sizes[row.project] -= row.archived_bytes
        if row.code not in self._users:
            users = sa.select(JOBS.c.uid).where(JOBS.c.code == row.code).limit(self._limit + 1).subquery()
            self._users[row.code] = self._connection.execute(
                sa.select(sa.func.count()).select_from(users)
            ).scalar_one()
        self._users[row.code] -= 1
        if not self._users[row.code]:
            size = sa.select(sa.func.length(JOB_CODE.c.body)).where(JOB_CODE.c.digest == row.code)
            self._sizes[row.project] -= self._connection.scalar(size) or 0


def _write_blobs(connection: sa.Connection, records: Sequence[JobRecord], written: Written) -> None:
    delete_rows(connection, (JOB_BLOBS,), written.replaced)
    rows = []
    for record in {record.uid: record for record in records}.values():
        job = record.job
        if job is not None and record.blobs:
            rows += [(job.project, *blob, int(use), job.uid, job.ended_at_ms) for blob, use in record.blobs]
    write_rows(connection, JOB_BLOBS, rows)


def _write_code_uses(connection: sa.Connection, records: Sequence[JobRecord], written: Written) -> None:
    for part in chunks(written.dropped_code):
        connection.execute(CODE_USES.delete().where(CODE_USES.c.digest.in_(part)))
    with_blobs = {record.code.digest for record in records if record.code is not None and record.code.blobs}
    ends_ms: dict[tuple[str, Use], Millis] = {}
    for record in {record.uid: record for record in records}.values():
        job = record.job
        if job is not None and job.code in with_blobs:
            can_be_retried = job.state != "succeeded" and job.type != "calls"
            key = job.code, Use.RETRY if can_be_retried else Use.SPARE
            ends_ms[key] = max(ends_ms.get(key, 0), job.ended_at_ms)
    if not ends_ms:
        return
    new = insert(CODE_USES)
    latest = {"ended_at_ms": sa.func.max(CODE_USES.c.ended_at_ms, new.excluded.ended_at_ms)}
    rows = [{"digest": digest, "use": use, "ended_at_ms": at_ms} for (digest, use), at_ms in ends_ms.items()]
    connection.execute(new.on_conflict_do_update(index_elements=["digest", "use"], set_=latest), rows)


def _drop_changes_of_removed_jobs(connection: sa.Connection, horizon: int) -> None:
    deletions = sa.select(CHANGES.c.number).where(_IS_DELETION).order_by(CHANGES.c.number.desc())
    last_dropped = connection.scalar(deletions.offset(DELETIONS_KEPT).limit(1)) or 0
    is_kept = sa.exists().where(JOBS.c.uid == CHANGES.c.uid) | (
        CHANGES.c.is_deleted & (CHANGES.c.number > last_dropped)
    )
    connection.execute(CHANGES.delete().where(CHANGES.c.number <= horizon, ~is_kept))


def _read_changes(connection: sa.Connection, rows: Sequence[Any]) -> Iterator[tuple[int, JobRecord]]:
    """Yield the number and the record for each of these rows of CHANGES, until a page is full."""
    records = read_records(connection, [row.uid for row in rows])
    blobs: dict[int, list[tuple[Blob, Use]]] = {}
    for row in connection.execute(sa.select(JOB_BLOBS).where(JOB_BLOBS.c.uid.in_([one.uid for one in records]))):
        blobs.setdefault(row.uid, []).append((Blob(row.sha256, row.size_bytes), Use(row.use)))
    for row, record in zip(rows, records, strict=False):
        yield row.number, replace(record, blobs=tuple(sorted(blobs.get(row.uid, ()))), is_deleted=row.is_deleted)


def is_damage(error: BaseException | None) -> bool:
    """Whether an error means that the file is damaged."""
    code = getattr(getattr(error, "orig", None), "sqlite_errorcode", 0)
    return code & 0xFF in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB)


def _configure(connection: sqlite3.Connection, _record: Any) -> None:
    connection.execute("PRAGMA journal_mode = WAL")  # readers and the writer do not wait for each other
    connection.execute("PRAGMA synchronous = FULL")
