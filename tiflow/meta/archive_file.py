"""A master's own copy of the archive: a SQLite file with the tables of the metadata database. All methods block.

One more table lists the job that each change has concerned. So another master gets only the jobs that have changed
since its own position, with their current rows. These may include later changes, which does no harm: all are
committed, and it writes them again in order. A job that runs for years has any number of changes that only add
events; for these, only their own events are read.
"""

import sqlite3
from collections.abc import Iterator, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any, Final

import sqlalchemy as sa
from msgspec import Struct

from tiflow.meta import schema
from tiflow.meta.job_records import PAGE_JOBS, JobRecord, read_records, write_records
from tiflow.meta.queries import History
from tiflow.meta.records import EventRow
from tiflow.meta.tables import JOB_EVENTS, PROJECTION
from tiflow.meta.writer import read_projection, upsert
from tiflow.sched.apply.archive import ALL_JOBS
from tiflow.sched.state.model import MASTERS

FILE_NAME: Final = "archive.db"
CHANGES = sa.Table(
    "changes",
    sa.MetaData(),
    sa.Column("number", sa.Integer, primary_key=True, autoincrement=False),
    sa.Column("uid", sa.BigInteger, nullable=False),
    # the revisions of the events, if the change has nothing else
    sa.Column("first", sa.BigInteger),
    sa.Column("last", sa.BigInteger),
)


class Page(Struct, frozen=True):
    """The changes that bring an archive from position `after` to position `to`."""

    after: int
    to: int
    changes: tuple[tuple[int, JobRecord], ...] = ()  #: with their numbers, ascending


class ArchiveFile:
    """The archive in a directory; the first write creates it. Methods raise SQLAlchemyError and OSError. One thread
    may write while others read."""

    def __init__(self, directory: Path) -> None:
        self.path = directory.resolve() / FILE_NAME
        self._engine = sa.create_engine(sa.URL.create("sqlite", database=str(self.path)), hide_parameters=True)
        sa.event.listen(self._engine, "connect", _configure)
        self._has_tables = False
        self.history = History(self._engine, MASTERS)

    def position(self) -> int:
        """Return the number of the last change on disk."""
        if not self.path.exists():
            return 0
        self._create_tables()
        found = read_projection(self._engine)
        return 0 if found is None else found[1].revision

    def write(self, page: Page) -> None:
        """Write a page that begins at the current position, atomically and durably."""
        self._create_tables()
        with self._engine.begin() as connection:
            position = {"id": 1, "cluster_id": MASTERS, "revision": page.to, "pruned": 0}
            connection.execute(upsert("sqlite", PROJECTION), position)
            write_records(connection, (record for _, record in page.changes))
            if page.changes:
                connection.execute(CHANGES.insert(), [_change_row(*change) for change in page.changes])
            for number, record in page.changes:
                if record.uid == ALL_JOBS:
                    connection.execute(CHANGES.delete().where(CHANGES.c.number < number))

    def read(self, after: int, until: int) -> Page:
        """Return the first page of the changes between two positions, both of which this archive has reached."""
        query = sa.select(CHANGES).where(CHANGES.c.number > after, CHANGES.c.number <= until)
        with self._engine.connect() as connection:
            connection.exec_driver_sql("BEGIN")  # all queries see the same version
            rows = connection.execute(query.order_by(CHANGES.c.number).limit(PAGE_JOBS)).all()
            # each change gives the whole job, and a large one is imported in many: only the last is needed
            needed = [row for row, later in pairwise(rows) if not (row.first is None and row[1:] == later[1:])]
            changes = tuple(_read_changes(connection, [*needed, *rows[-1:]]))
        is_last = not rows or (changes[-1][0] == rows[-1].number and len(rows) < PAGE_JOBS)
        return Page(after, until if is_last else changes[-1][0], changes)

    def set_aside(self) -> None:
        """Rename the file, and begin an empty archive."""
        self.close()
        for suffix in ("-shm", "-wal", ""):
            if (path := Path(f"{self.path}{suffix}")).exists():
                path.rename(f"{self.path}.damaged{suffix}")
        self._has_tables = False

    def close(self) -> None:
        self._engine.dispose()

    def _create_tables(self) -> None:
        if not self._has_tables:
            schema.ensure(self._engine)
            CHANGES.create(self._engine, checkfirst=True)
            with self._engine.begin() as connection:  # in MySQL, every index ends with the primary key anyway
                connection.exec_driver_sql("CREATE INDEX IF NOT EXISTS jobs_by_state_and_uid ON jobs (state, uid)")
            self._has_tables = True


def _change_row(number: int, record: JobRecord) -> dict[str, int | None]:
    first = last = None
    if record == JobRecord(record.uid, events=record.events):
        first, last = (record.events[0].revision, record.events[-1].revision) if record.events else (0, 0)
    return {"number": number, "uid": record.uid, "first": first, "last": last}


def _read_changes(connection: sa.Connection, rows: Sequence[Any]) -> Iterator[tuple[int, JobRecord]]:
    """Yield number and record of the first of these rows of CHANGES, as many as make a page."""
    jobs = iter(read_records(connection, [row.uid for row in rows if row.first is None], checkpoints=True))
    events = sa.select(JOB_EVENTS).order_by(*JOB_EVENTS.primary_key)
    for row in rows:
        if row.first is not None:
            query = events.where(JOB_EVENTS.c.uid == row.uid, JOB_EVENTS.c.revision.between(row.first, row.last))
            yield row.number, JobRecord(row.uid, events=tuple(EventRow(*one) for one in connection.execute(query)))
        elif (record := next(jobs, None)) is not None:
            yield row.number, record
        else:
            return


def is_damage(error: BaseException | None) -> bool:
    """Whether an error means that the file is damaged."""
    code = getattr(getattr(error, "orig", None), "sqlite_errorcode", 0)
    return code & 0xFF in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB)


def _configure(connection: sqlite3.Connection, _record: Any) -> None:
    connection.execute("PRAGMA journal_mode = WAL")  # readers and the writer do not wait for each other
    connection.execute("PRAGMA synchronous = FULL")
