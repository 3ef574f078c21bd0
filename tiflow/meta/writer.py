"""The transactions of the projector, and the statements that they share with the archive. All functions block."""

from collections.abc import Collection, Iterable, Iterator, Sequence
from functools import cache
from itertools import pairwise
from typing import Any

import sqlalchemy as sa
from msgspec.structs import asdict
from sqlalchemy.dialects import mysql, sqlite

from tiflow.base.parts import in_parts
from tiflow.meta import schema
from tiflow.meta.records import Batch, JobVersion, Position
from tiflow.meta.tables import (
    JOB_ARCHIVES,
    JOB_EVENTS,
    JOBS,
    PROJECTION,
    TABLES_OF_A_JOB,
    UNFINISHED,
)
from tiflow.sched.state.model import History

#: maximum number of uids in one statement: SQLite accepts 32,766 variables, and MySQL limits packets
CHUNK_ROWS = 500
PART_BYTES = 4 << 20  #: maximum size of a row of JOB_ARCHIVES


class ForeignWriter(Exception):
    """The database belongs to another cluster or to a newer leader. Nothing is written to it."""


class Store:
    """Writes to the metadata database on behalf of the leader of one term.

    The row in `projection` is the guard. Each transaction first updates this row, on the condition that the row
    contains the expected position and the writer's cluster and term. So a late transaction of a deposed leader fails,
    and so does a transaction on a database that was reverted to a backup.
    """

    def __init__(self, engine: sa.Engine, cluster_id: str, term: int) -> None:
        self._engine = engine
        self._cluster_id = cluster_id
        self._term = term
        self._migrated = False

    def claim(self, histories: Sequence[History] = (), origin: str = "") -> Position:
        """Lock out the leaders of earlier terms, and return the position of the database. The first call creates
        missing tables. Raises ForeignWriter, schema.UnknownSchema, SQLAlchemyError.

        Args:
            histories: `State.histories`. The last history must already have an id.
            origin: `State.origin`.
        """
        histories = histories or (History(self._cluster_id),)
        if not self._migrated:
            schema.ensure(self._engine)
            self._migrated = True
        try:
            row = self._claimed_row(histories, origin)
        except sa.exc.SQLAlchemyError:
            self._migrated = False  # the tables may be gone
            raise
        if row.cluster_id != self._cluster_id:
            raise ForeignWriter(
                f"the database belongs to cluster {row.cluster_id}, but this is {self._cluster_id}; use a separate "
                "database for each cluster ([metadata] url); or, if the other cluster is lost, start all masters "
                "with empty data directories and --restore-from-metadata"
            )
        if not _is_in_past(row, histories):
            raise ForeignWriter(
                f"the database has changes up to revision {row.revision}, but the masters lack some of them: they "
                "were restored from an older state; use a new database, or restore the masters from this one "
                "(--restore-from-metadata)"
            )
        if row.term != self._term:
            raise ForeignWriter(
                f"the leader of term {row.term} has written to the database, but this is term {self._term}; if the "
                "masters were restored from an older state, use a new database"
            )
        return Position(row.revision, row.archived)

    def _claimed_row(self, histories: Sequence[History], origin: str) -> Any:
        own = {"history": histories[-1].id, "term": self._term}
        with self._engine.begin() as connection:
            row = connection.execute(sa.select(PROJECTION)).one_or_none()
            if row is None:
                first = {"id": 1, "cluster_id": self._cluster_id, "origin": origin, "revision": 0, "archived": 0}
                connection.execute(PROJECTION.insert().values(first | own | {"next_fence": 0}))
            elif _is_in_past(row, histories) and (row.term < self._term or row.history != own["history"]):
                unchanged = [PROJECTION.c.history == row.history]
                if row.history != own["history"]:  # the cluster that was backed up may still write
                    unchanged.append(PROJECTION.c.revision == row.revision)
                older = PROJECTION.c.cluster_id == self._cluster_id, PROJECTION.c.term <= self._term
                connection.execute(PROJECTION.update().where(*unchanged, *older).values(own))
            else:
                return row
        with self._engine.connect() as connection:
            return connection.execute(sa.select(PROJECTION)).one()

    def write(self, expected: Position, batch: Batch) -> bool:
        """Move the database from `expected` to `batch.to`. Return False, and change nothing, if the database is at
        another position or has another writer."""
        guard = PROJECTION.update().where(
            PROJECTION.c.cluster_id == self._cluster_id,
            PROJECTION.c.term == self._term,
            PROJECTION.c.revision == expected.revision,
            PROJECTION.c.archived == expected.archived,
        )
        if batch.next_fence:
            guard = guard.values(next_fence=batch.next_fence)
        with self._engine.begin() as connection:
            # this comes first because it locks the row: a second writer waits here and then fails
            if connection.execute(guard.values(asdict(batch.to))).rowcount != 1:
                return False
            _write_jobs(connection, batch.written)
            delete_rows(connection, TABLES_OF_A_JOB, batch.deleted)
        return True

    def unfinished(self) -> list[int]:
        """Return the uids of the jobs that have not ended."""
        return self._uids(JOBS.c.state.in_(UNFINISHED))

    def placeholders(self) -> list[int]:
        """Return the uids of the jobs that the database has rejected."""
        return self._uids(JOBS.c.mod_revision == 0)

    def _uids(self, condition: sa.ColumnElement[bool]) -> list[int]:
        with self._engine.connect() as connection:
            return list(connection.scalars(sa.select(JOBS.c.uid).where(condition)))


def _is_in_past(row: Any, histories: Sequence[History]) -> bool:
    """Whether the masters have seen everything that the database contains.

    A restored cluster keeps the original's id and reuses its revisions and uids, so only the history in the row tells
    the two clusters apart.
    """
    if row.history in ("", histories[-1].id):
        return True
    return any(row.history == old.id and row.revision <= new.after for old, new in pairwise(histories))


def _write_jobs(connection: sa.Connection, versions: Sequence[JobVersion]) -> None:
    rows = {version.uid: asdict(version.job) for version in versions if version.job is not None}
    write_rows(connection, JOBS, list(rows.values()))
    write_rows(connection, JOB_EVENTS, [asdict(event) for version in versions for event in version.events])
    # an unfinished job may still have an archive from before it was rerun
    write_archives(connection, {one.uid: one.archive or b"" for one in versions if one.job is not None})


def read_projection(engine: sa.Engine) -> tuple[str, Position] | None:
    """Return the id of the cluster that owns the database, and the database's position; None if it has no owner
    yet."""
    with engine.connect() as connection:
        row = connection.execute(sa.select(PROJECTION)).one_or_none()
    if row is None:
        return None
    return row.cluster_id, Position(row.revision, row.archived)


def write_archives(connection: sa.Connection, bodies: dict[int, bytes]) -> None:
    """Replace the archives of jobs, by uid. An empty body removes the archive."""
    delete_rows(connection, (JOB_ARCHIVES,), bodies)
    rows = [
        {"uid": uid, "part": part, "body": body[start : start + PART_BYTES]}
        for uid, body in bodies.items()
        for part, start in enumerate(range(0, len(body), PART_BYTES))
    ]
    write_rows(connection, JOB_ARCHIVES, rows)


def read_archives(connection: sa.Connection, uids: Collection[int]) -> dict[int, bytes]:
    """Return the archives of these jobs by uid. Jobs without an archive are omitted."""
    query = sa.select(JOB_ARCHIVES).where(JOB_ARCHIVES.c.uid.in_(uids)).order_by(*JOB_ARCHIVES.primary_key)
    parts: dict[int, list[bytes]] = {}
    for row in connection.execute(query):
        parts.setdefault(row.uid, []).append(row.body)
    return {uid: b"".join(bodies) for uid, bodies in parts.items()}


def write_rows(connection: sa.Connection, table: sa.Table, rows: list[dict[str, Any]]) -> None:
    """Insert rows, or overwrite those that exist."""
    if rows:
        connection.execute(_upsert(connection.dialect.name, table), rows)


def delete_rows(connection: sa.Connection, tables: Collection[sa.Table], uids: Iterable[int]) -> None:
    for part in chunks(uids):
        for table in tables:
            connection.execute(table.delete().where(table.c.uid.in_(part)))


def chunks(values: Iterable[Any]) -> Iterator[list[Any]]:
    """Split values into lists that fit into one statement."""
    return in_parts(values, lambda _: 1, CHUNK_ROWS)


@cache
def _upsert(dialect: str, table: sa.Table) -> sa.Insert:
    names = [column.name for column in table.columns if not column.primary_key]
    keys = [column for column in table.columns if column.primary_key]
    if dialect == "sqlite":
        insert = sqlite.insert(table)
        return insert.on_conflict_do_update(index_elements=keys, set_={name: insert.excluded[name] for name in names})
    insert_mysql = mysql.insert(table)
    return insert_mysql.on_duplicate_key_update({name: insert_mysql.inserted[name] for name in names})
