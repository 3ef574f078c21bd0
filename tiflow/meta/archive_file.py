"""A master's own copy of the archive: a SQLite file with the tables of the metadata database. All methods block.

An additional table records which job each change affected. Another master can therefore copy just the jobs that have
changed since its own position, with their current rows. Those rows may include later changes. That is harmless,
because all changes are committed and the other master writes them again in order. A job that runs for years can have
any number of changes that only add events. For such a change, only the added events are read.

The table of changes would grow forever, so the changes of removed jobs are dropped up to a *horizon*. A master whose
position is before the horizon of its source would miss removals, and must start again with an empty file.
"""

import sqlite3
from collections import Counter
from collections.abc import Container, Generator, Iterator, Sequence
from contextlib import ExitStack, closing
from itertools import islice
from pathlib import Path
from typing import Any, Final

import sqlalchemy as sa
from msgspec import Struct
from msgspec.structs import asdict, replace
from sqlalchemy.dialects.sqlite import insert

from tiflow.meta import schema
from tiflow.meta.job_records import PAGE_JOBS, JobRecord, read_records, write_records
from tiflow.meta.queries import History
from tiflow.meta.records import EventRow
from tiflow.meta.tables import JOB_EVENTS, JOBS, TERMINAL
from tiflow.meta.writer import chunks, delete_rows
from tiflow.sched.query.blobs import Use
from tiflow.sched.state.model import ArchivedJob, JobState
from tiflow.spec.data.blobs import Key
from tiflow.spec.model import NOTIFICATION, Blob, Millis

FILE_NAME: Final = "archive.db"
#: The horizon stays at least this many changes behind the position. It moves in steps of this size, so that it rarely
#: moves while another master copies the archive.
HORIZON_STEP = 1_000_000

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
#: The sum of `JobRow.archived_bytes` for each project, which is named as in `_PROJECT`.
PROJECT_SIZES = sa.Table(
    "project_sizes",
    OWN_TABLES,
    sa.Column("project", sa.String, primary_key=True),
    sa.Column("size_bytes", sa.BigInteger, nullable=False),
)
#: The project of a job, from its key; "" for the default project. Queries must use exactly the same expression as the
#: indexes.
_PROJECT = sa.literal_column("substr(id, 1, instr(id, ':') - 1)", sa.String)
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
CHANGES = sa.Table(
    "changes",
    OWN_TABLES,
    sa.Column("number", sa.Integer, primary_key=True, autoincrement=False),
    sa.Column("uid", sa.BigInteger, nullable=False),
    # the range of event revisions, if the change only adds events
    sa.Column("first", sa.BigInteger),
    sa.Column("last", sa.BigInteger),
)


class Page(Struct, frozen=True):
    """The changes that advance an archive from position `after` to position `to`."""

    after: int
    to: int
    changes: tuple[tuple[int, JobRecord], ...] = ()  #: (number, record) pairs in ascending order
    horizon: int = 0  #: `Extent.horizon` of the archive from which the page was read
    lost_at_ms: Millis = 0  #: `Extent.lost_at_ms` of that archive


class Extent(Struct, frozen=True):
    """How much an archive contains."""

    position: int = 0  #: the number of its last change
    horizon: int = 0  #: all jobs that were removed up to this change are gone, and their changes are not listed
    size_bytes: int = 0  #: the sum of `JobRow.archived_bytes`
    lost_at_ms: Millis = 0  #: jobs that ended up to this time may be missing, because no master had them; 0: none

    def can_take(self, page: Page) -> bool:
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
        self.history = History(self._engine)

    def extent(self) -> Extent:
        if not self.path.exists():
            return Extent()
        self._create_tables()
        with self._engine.connect() as connection:
            return _extent(connection)

    def write(self, page: Page) -> Extent:
        """Write a page that begins at the current position, atomically and durably. Return the new extent."""
        self._create_tables()
        uids = {record.uid for _, record in page.changes}
        with self._engine.begin() as connection:
            old = _extent(connection)
            replaced = _sizes_of(connection, uids)
            write_records(connection, (record for _, record in page.changes))
            _write_blobs(connection, [record for _, record in page.changes])
            if page.changes:
                connection.execute(CHANGES.insert(), [_change_row(*change) for change in page.changes])
            horizon = max(old.horizon, page.horizon, (page.to // HORIZON_STEP - 1) * HORIZON_STEP)
            if horizon > old.horizon:
                _drop_changes_of_removed_jobs(connection, horizon)
            growth = _sizes_of(connection, uids)
            growth.subtract(replaced)
            _add_to_projects(connection, growth)
            size_bytes = old.size_bytes + growth.total()
            new = Extent(page.to, horizon, size_bytes, max(old.lost_at_ms, page.lost_at_ms))
            connection.execute(EXTENT.delete())
            connection.execute(EXTENT.insert(), asdict(new))
        return new

    def read(self, after: int, until: int) -> Page:
        """Return the first page of the changes between two positions, both of which this archive has reached."""
        query = sa.select(CHANGES).where(CHANGES.c.number > after, CHANGES.c.number <= until)
        with self._engine.connect() as connection:
            connection.exec_driver_sql("BEGIN")  # all queries see the same version
            rows = connection.execute(query.order_by(CHANGES.c.number).limit(PAGE_JOBS)).all()
            changes = tuple(_read_changes(connection, rows))
            extent = _extent(connection)
        is_last = len(changes) == len(rows) and len(rows) < PAGE_JOBS
        return Page(after, until if is_last else changes[-1][0], changes, extent.horizon, extent.lost_at_ms)

    def records(self, uids: Sequence[int]) -> list[JobRecord]:
        """Return the records of these jobs, in order, until a page is full."""
        with self._engine.connect() as connection:
            connection.exec_driver_sql("BEGIN")
            return read_records(connection, uids)

    def blobs(self, ended_after_ms: Millis) -> list[tuple[Key, Use, Millis]]:
        """Return the blobs of all archived jobs, except the spare blobs of jobs that ended by `ended_after_ms`.

        Each blob is listed once per use, with the end time of the last job that uses it in this way.
        """
        columns = JOB_BLOBS.c.project, JOB_BLOBS.c.sha256, JOB_BLOBS.c.size_bytes, JOB_BLOBS.c.use
        query = sa.select(*columns, sa.func.max(JOB_BLOBS.c.ended_at_ms).label("ended_at_ms")).group_by(*columns)
        query = query.where((JOB_BLOBS.c.use > Use.SPARE) | (JOB_BLOBS.c.ended_at_ms > ended_after_ms))
        with self._engine.connect() as connection:
            return [(_key_of(row), Use(row.use), row.ended_at_ms) for row in connection.execute(query)]

    def expirable(
        self, now_ms: Millis, keep: Keep, size_bytes_max: int, kept: Container[int], limit: int
    ) -> dict[ArchivedJob, int]:
        """Return up to `limit` jobs that should expire, with their `mod_revision`. Jobs in `kept` are skipped.

        Jobs whose retention time has passed come first. Then, while the remaining jobs exceed `size_bytes_max`, the
        largest project loses a job, preferably a succeeded one. So no project can reduce another project's history
        below an equal share. Within each class, the job that ended first expires first.
        """
        has_succeeded = JOBS.c.state == str(JobState.SUCCEEDED)
        with self._engine.connect() as connection, ExitStack() as stack:
            connection.exec_driver_sql("BEGIN")
            rows = _overdue(connection, now_ms, keep, kept, limit)
            overdue = {row.uid for row in rows}
            sizes = Counter[str](dict(connection.execute(sa.select(PROJECT_SIZES)).all()))
            for row in rows:
                sizes[row.project] -= row.archived_bytes
            queues: dict[str, Iterator[Any]] = {}
            while sizes and len(rows) < limit and sizes.total() > size_bytes_max:
                ((project, _),) = sizes.most_common(1)
                if project not in queues:
                    is_own = JOBS.c.uid.not_in(overdue) & (project == _PROJECT)
                    by_end = [JOBS.c.ended_at_ms]
                    queue = _in_order(connection, kept, by_end, is_own & has_succeeded, is_own & ~has_succeeded)
                    queues[project] = stack.enter_context(closing(queue))
                row = next(queues[project], None)
                if row is None:
                    break
                rows.append(row)
                sizes[project] -= row.archived_bytes
        return {
            ArchivedJob(
                row.id,
                row.uid,
                row.state,
                row.submitted_at_ms,
                row.ended_at_ms,
                is_notification=row.type == NOTIFICATION,
            ): row.mod_revision
            for row in rows
        }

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
                for name, columns in (
                    ("state", "state, uid"),
                    ("expiry", "kept_until_ms, state, ended_at_ms"),
                    ("project", f"{_PROJECT}, ended_at_ms"),
                    ("project_and_state", f"{_PROJECT}, state, ended_at_ms"),
                ):
                    connection.exec_driver_sql(f"CREATE INDEX IF NOT EXISTS jobs_by_{name} ON jobs ({columns})")
            self._has_tables = True


def _extent(connection: sa.Connection) -> Extent:
    row = connection.execute(sa.select(EXTENT)).first()
    return Extent() if row is None else Extent(*row)


def _sizes_of(connection: sa.Connection, uids: set[int]) -> Counter[str]:
    """Return the total size of these jobs in bytes, by project."""
    sizes = Counter[str]()
    for part in chunks(uids):
        for project, size in connection.execute(
            sa.select(_PROJECT, JOBS.c.archived_bytes).where(JOBS.c.uid.in_(part))
        ):
            sizes[project] += size
    return sizes


def _add_to_projects(connection: sa.Connection, growth: Counter[str]) -> None:
    for project, more_bytes in growth.items():
        new = insert(PROJECT_SIZES).values(project=project, size_bytes=more_bytes)
        total = {"size_bytes": PROJECT_SIZES.c.size_bytes + more_bytes}
        connection.execute(new.on_conflict_do_update(index_elements=["project"], set_=total))
    connection.execute(PROJECT_SIZES.delete().where(PROJECT_SIZES.c.size_bytes == 0))


def _overdue(connection: sa.Connection, now_ms: Millis, keep: Keep, kept: Container[int], limit: int) -> list[Any]:
    """Return up to `limit` jobs that are past their retention. Each query reads one range of `jobs_by_expiry`."""
    conditions: list[sa.ColumnElement[bool]] = [JOBS.c.kept_until_ms.between(1, now_ms)]
    for state in TERMINAL:
        keep_ms = keep.failed_ms
        if state == JobState.SUCCEEDED:
            keep_ms = keep.succeeded_ms
        conditions.append(
            (JOBS.c.kept_until_ms == 0) & (JOBS.c.state == state) & (JOBS.c.ended_at_ms < now_ms - keep_ms)
        )
    order = JOBS.c.kept_until_ms, JOBS.c.state, JOBS.c.ended_at_ms
    with closing(_in_order(connection, kept, order, *conditions)) as rows:
        return list(islice(rows, limit))


def _in_order(
    connection: sa.Connection, kept: Container[int], order: Sequence[Any], *conditions: Any
) -> Generator[Any, None, None]:
    """Yield the jobs that meet the first condition, sorted, then those that meet the next condition, and so on."""
    names = ("id", "uid", "state", "type", "submitted_at_ms", "ended_at_ms", "mod_revision", "archived_bytes")
    query = sa.select(_PROJECT.label("project"), *(JOBS.c[name] for name in names)).order_by(*order)
    for condition in conditions:
        with connection.execute(query.where(condition)) as rows:
            yield from (row for row in rows if row.uid not in kept)


def _write_blobs(connection: sa.Connection, records: Sequence[JobRecord]) -> None:
    newest = {record.uid: record for record in records if record.job is not None or record.deleted}
    delete_rows(connection, (JOB_BLOBS,), newest)
    rows = []
    for uid, record in newest.items():
        if record.job is not None and record.blobs:
            job = {"uid": uid, "ended_at_ms": record.job.ended_at_ms}
            rows += [job | key.blob._asdict() | {"project": key.project, "use": use} for key, use in record.blobs]
    if rows:
        connection.execute(JOB_BLOBS.insert(), rows)


def _key_of(row: Any) -> Key:
    return Key(row.project, Blob(row.sha256, row.size_bytes))


def _drop_changes_of_removed_jobs(connection: sa.Connection, horizon: int) -> None:
    has_no_rows = [~sa.exists().where(table.c.uid == CHANGES.c.uid) for table in (JOBS, JOB_EVENTS)]
    connection.execute(CHANGES.delete().where(CHANGES.c.number <= horizon, *has_no_rows))


def _change_row(number: int, record: JobRecord) -> dict[str, int | None]:
    first = last = None
    if record == JobRecord(record.uid, events=record.events):
        first, last = (record.events[0].revision, record.events[-1].revision) if record.events else (0, 0)
    return {"number": number, "uid": record.uid, "first": first, "last": last}


def _read_changes(connection: sa.Connection, rows: Sequence[Any]) -> Iterator[tuple[int, JobRecord]]:
    """Yield the number and the record for each of these rows of CHANGES, until a page is full."""
    records = read_records(connection, [row.uid for row in rows if row.first is None])
    jobs = iter(records)
    blobs: dict[int, list[tuple[Key, Use]]] = {record.uid: [] for record in records}
    for row in connection.execute(sa.select(JOB_BLOBS).where(JOB_BLOBS.c.uid.in_(list(blobs)))):
        blobs[row.uid].append((_key_of(row), Use(row.use)))
    events = sa.select(JOB_EVENTS).order_by(*JOB_EVENTS.primary_key)
    for row in rows:
        if row.first is not None:
            query = events.where(JOB_EVENTS.c.uid == row.uid, JOB_EVENTS.c.revision.between(row.first, row.last))
            yield row.number, JobRecord(row.uid, events=tuple(EventRow(*one) for one in connection.execute(query)))
        elif (record := next(jobs, None)) is not None:
            yield row.number, replace(record, blobs=tuple(sorted(blobs[record.uid])))
        else:
            return


def is_damage(error: BaseException | None) -> bool:
    """Whether an error means that the file is damaged."""
    code = getattr(getattr(error, "orig", None), "sqlite_errorcode", 0)
    return code & 0xFF in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB)


def _configure(connection: sqlite3.Connection, _record: Any) -> None:
    connection.execute("PRAGMA journal_mode = WAL")  # readers and the writer do not wait for each other
    connection.execute("PRAGMA synchronous = FULL")
