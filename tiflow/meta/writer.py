"""The transactions of the projector. All functions block: call them in a thread."""

from collections.abc import Collection, Iterable
from functools import cache, partial
from typing import Any

import sqlalchemy as sa
from msgspec import Struct
from msgspec.structs import asdict, replace
from sqlalchemy.dialects import mysql, sqlite

from tiflow.base.parts import in_parts
from tiflow.meta import schema
from tiflow.meta.records import Batch, JobVersion, Refused, archive_parts
from tiflow.meta.tables import (
    JOB_ARCHIVE_PARTS,
    JOB_ARCHIVES,
    JOB_EVENTS,
    JOBS,
    PROJECTION,
    TABLES_OF_A_JOB,
    UNFINISHED,
)

#: maximum number of uids in one statement: SQLite accepts 32,766 variables, and MySQL limits packets
CHUNK_ROWS = 500
PART_BYTES = 4 << 20  #: maximum size of the bodies in memory at a time, unless a single version is larger

_UIDS: sa.BindParameter[Any] = sa.bindparam("uids", expanding=True)
_ARCHIVES = sa.union_all(  # one statement, so that all parts are of the same version
    sa.select(JOB_ARCHIVES.c.uid, sa.literal(0), JOB_ARCHIVES.c.body).where(JOB_ARCHIVES.c.uid.in_(_UIDS)),
    sa.select(JOB_ARCHIVE_PARTS).where(JOB_ARCHIVE_PARTS.c.uid.in_(_UIDS)),
)


class ForeignCluster(Exception):
    """The database belongs to another cluster. Nothing is written to it."""


class Position(Struct, frozen=True):
    """The position of a database relative to the replicated state."""

    revision: int
    pruned: int  #: number of jobs that the masters had pruned at this revision


class Store:
    """The metadata database of one cluster. The row in `projection` is the guard: a writer moves it from the revision
    that it has read to a higher one, and writes the changes between the two in the same transaction. So there may be
    several writers, and a late transaction of a deposed leader fails."""

    def __init__(self, engine: sa.Engine, cluster_id: str) -> None:
        self._engine = engine
        self._cluster_id = cluster_id
        self._upsert = partial(upsert, engine.dialect.name)
        self._migrated = False

    def close(self) -> None:
        self._engine.dispose()

    def position(self) -> Position:
        """Return the position of the database. The first call creates missing tables and the row in `projection`.
        Raises ForeignCluster, schema.NewerSchema, SQLAlchemyError."""
        if not self._migrated:
            schema.ensure(self._engine)
            self._migrated = True
        try:
            found = read_projection(self._engine)
        except sa.exc.SQLAlchemyError:
            self._migrated = False  # the tables may be gone
            raise
        if found is None:
            try:
                with self._engine.begin() as connection:
                    first = {"id": 1, "cluster_id": self._cluster_id, "revision": 0, "pruned": 0}
                    connection.execute(PROJECTION.insert().values(first))
            except sa.exc.IntegrityError:  # another writer was faster
                pass
            found = read_projection(self._engine)
            assert found is not None, "the row was just inserted"
        cluster_id, position = found
        if cluster_id != self._cluster_id:
            raise ForeignCluster(
                f"the database belongs to cluster {cluster_id}, but this is {self._cluster_id}; give each "
                "cluster its own database ([metadata] url); or, if the other cluster is lost, start all masters "
                "with empty data directories and --restore-from-metadata"
            )
        return position

    def advance(self, expected: int, batch: Batch, *, without_bodies: int = 0) -> list[Refused] | None:
        """Move the database from revision `expected` to `batch.to`. Return the jobs that were written without their
        bodies; None if the database is not at `expected`, in which case nothing has changed.

        Args:
            without_bodies: Number of versions, the largest first, that are written without their bodies because the
                database may reject these.
        """
        assert batch.to > expected, (expected, batch.to)
        with self._engine.begin() as connection:
            # this comes first because it locks the row: a second writer waits here and then fails
            moved = connection.execute(
                PROJECTION.update().where(*self._at(expected)).values(revision=batch.to, pruned=batch.pruned)
            )
            if moved.rowcount != 1:
                return None
            refused = self._write_versions(connection, batch.written, without_bodies=without_bodies)
            delete_rows(connection, TABLES_OF_A_JOB, batch.deleted)
        return refused

    def rewrite(self, expected: int, written: Iterable[JobVersion]) -> bool:
        """Write versions that are missing or outdated in the database. Return False if it is not at `expected`."""
        with self._engine.begin() as connection:
            if not self._lock(connection, expected):
                return False
            self._write_versions(connection, written)
        return True

    def differing(
        self, expected: int, living: Iterable[tuple[int, int]], *, drop: bool
    ) -> tuple[list[str], list[int]]:
        """Compare the unfinished jobs in the database with all jobs of the masters (`living`: uid and
        `mod_revision`). Return the ids of jobs that the masters do not have, which are deleted if `drop` is set, and
        the uids of jobs that should be in the database in another version."""
        query = sa.select(JOBS.c.uid, JOBS.c.id, JOBS.c.mod_revision).where(JOBS.c.state.in_(UNFINISHED))
        known = dict(living)
        with self._engine.begin() as connection:
            if not self._lock(connection, expected):
                return [], []
            rows = connection.execute(query).all()
            if drop:
                delete_rows(connection, TABLES_OF_A_JOB, [row.uid for row in rows if row.uid not in known])
        lost = [row.id for row in rows if row.uid not in known]
        differ = [row for row in rows if row.uid in known and row.mod_revision != known[row.uid] <= expected]
        return lost, [row.uid for row in differ]

    def packet_max(self) -> int:
        return packet_max(self._engine)

    def _at(self, expected: int) -> tuple[sa.ColumnElement[bool], ...]:
        return PROJECTION.c.revision == expected, PROJECTION.c.cluster_id == self._cluster_id

    def _lock(self, connection: sa.Connection, expected: int) -> bool:
        """Lock the position of the database until the transaction ends. Return whether it is at `expected`."""
        same = PROJECTION.update().where(*self._at(expected)).values(revision=PROJECTION.c.revision)
        return connection.execute(same).rowcount == 1

    def _write_versions(
        self, connection: sa.Connection, written: Iterable[JobVersion], *, without_bodies: int = 0
    ) -> list[Refused]:
        """Write versions of jobs with all their events: an earlier batch may have passed the revision of an event
        without containing its job."""
        refused: list[Refused] = []
        if without_bodies:
            written = sorted(written, key=lambda one: -one.size)
            refused = [Refused(one.job.uid, one.job.id, one.packet) for one in written[:without_bodies]]
            written = [*map(_without_bodies, written[:without_bodies]), *written[without_bodies:]]
        for part in in_parts(written, lambda one: one.size, PART_BYTES, CHUNK_ROWS):
            events = [asdict(event) for one in part for event in one.events]
            self._write(connection, JOBS, [asdict(one.job) for one in part])
            self._write(connection, JOB_EVENTS, events)
            # a job without an archive may have had one, before it ran again
            delete_rows(connection, (JOB_ARCHIVES,), [one.job.uid for one in part if one.archive is None])
            bodies = {
                one.job.uid: archive_parts(one.archive, split=bool(one.job.info)) for one in part if one.archive
            }
            write_archives(connection, bodies)
        return refused

    def _write(self, connection: sa.Connection, table: sa.Table, rows: list[dict[str, Any]]) -> None:
        if rows:
            connection.execute(self._upsert(table), rows)


def packet_max(engine: sa.Engine) -> int:
    """Return the largest packet that the server accepts, in bytes."""
    if engine.dialect.name == "sqlite":
        return 1_000_000_000
    with engine.connect() as connection:
        return int(connection.exec_driver_sql("SELECT @@max_allowed_packet").scalar_one())


def read_projection(engine: sa.Engine) -> tuple[str, Position] | None:
    """Return the id of the cluster that owns the database, and the database's position; None if it has no owner
    yet."""
    with engine.connect() as connection:
        columns = (PROJECTION.c.cluster_id, PROJECTION.c.revision, PROJECTION.c.pruned)
        row = connection.execute(sa.select(*columns)).one_or_none()
    return None if row is None else (row.cluster_id, Position(row.revision, row.pruned))


def _without_bodies(version: JobVersion) -> JobVersion:
    """Return the version without its bodies. Its revision is 0, so that it differs from the masters' version."""
    return JobVersion(replace(version.job, spec=b"", mod_revision=0, info=None), version.events)


def write_archives(connection: sa.Connection, parts: dict[int, list[bytes]]) -> None:
    """Replace archives. `parts` are by uid; see `archive_parts`."""
    if not parts:
        return
    first = [{"uid": uid, "body": bodies[0]} for uid, bodies in parts.items()]
    connection.execute(upsert(connection.dialect.name, JOB_ARCHIVES), first)
    delete_rows(connection, (JOB_ARCHIVE_PARTS,), parts)
    for uid, bodies in parts.items():
        for part, body in enumerate(bodies[1:], 1):
            connection.execute(JOB_ARCHIVE_PARTS.insert(), {"uid": uid, "part": part, "body": body})


def read_archives(connection: sa.Connection, uids: Collection[int]) -> dict[int, bytes]:
    """Return the archives of those jobs that have one, by uid."""
    parts: dict[int, dict[int, bytes]] = {}
    for uid, part, body in connection.execute(_ARCHIVES, {"uids": list(uids)}):
        parts.setdefault(uid, {})[part] = body
    return {uid: b"".join([found[part] for part in sorted(found)]) for uid, found in parts.items() if 0 in found}


def delete_rows(connection: sa.Connection, tables: Collection[sa.Table], uids: Collection[int]) -> None:
    uids = list(uids)
    for first in range(0, len(uids), CHUNK_ROWS):
        for table in tables:
            connection.execute(table.delete().where(table.c.uid.in_(uids[first : first + CHUNK_ROWS])))


@cache
def upsert(dialect: str, table: sa.Table) -> sa.Insert:
    """Return a statement that inserts rows, or overwrites all columns except the key."""
    names = [column.name for column in table.columns if not column.primary_key]
    keys = [column for column in table.columns if column.primary_key]
    if dialect == "sqlite":
        insert = sqlite.insert(table)
        return insert.on_conflict_do_update(index_elements=keys, set_={name: insert.excluded[name] for name in names})
    insert_mysql = mysql.insert(table)
    return insert_mysql.on_duplicate_key_update({name: insert_mysql.inserted[name] for name in names})
