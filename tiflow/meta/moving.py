"""A database while the metadata moves to it or from it. All methods block, and raise SQLAlchemyError.

During a move to it, its owner is "<cluster id>/<random>". Each transaction checks that, so a former leader's move
fails as soon as another one has begun, and an incomplete database is never used.
"""

import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager

import sqlalchemy as sa
from msgspec import msgpack
from msgspec.structs import replace

from tiflow.base.parts import in_parts
from tiflow.errors import FailedPrecondition
from tiflow.meta import schema
from tiflow.meta.job_records import PAGE_BYTES, PAGE_JOBS, JobRecord, read_records, saved_of, write_records
from tiflow.meta.queries import unpack_archive
from tiflow.meta.tables import JOB_CHECKPOINTS, JOB_FENCES, JOBS, PROJECTION, TABLES_OF_A_JOB
from tiflow.meta.writer import Position, Store, delete_rows, read_projection
from tiflow.sched.state.model import Saved


def is_abandoned(owner: str) -> bool:
    """Whether the metadata has moved away from a database with this owner, or has not arrived there."""
    return "/" in owner


class Target:
    """The database to which the metadata of a cluster moves."""

    def __init__(self, engine: sa.Engine, cluster_id: str) -> None:
        self._engine = engine
        self._cluster_id = cluster_id
        self._owner = f"{cluster_id}/{os.urandom(8).hex()}"
        self._found: tuple[str, Position] | None = None
        self.store = Store(engine, self._owner)  #: writes the jobs that are not archived

    def inspect(self) -> None:
        """Create the tables. Raises FailedPrecondition if another cluster uses the database."""
        has_tables = sa.inspect(self._engine).has_table
        if has_tables(PROJECTION.name):
            with self._engine.connect() as connection:
                owner = connection.scalar(sa.select(PROJECTION.c.cluster_id))
            if owner and owner.partition("/")[0] != self._cluster_id:
                raise FailedPrecondition(f"the database belongs to cluster {owner}; use an empty one")
        elif taken := [table.name for table in TABLES_OF_A_JOB if has_tables(table.name)]:
            raise FailedPrecondition(f"the database has a table {taken[0]} of another program; use an empty one")
        schema.ensure(self._engine)
        self._found = read_projection(self._engine)

    def claim(self) -> None:
        """Take the database, and delete what this cluster has left there earlier. The caller must have checked since
        `inspect` that the cluster does not use it."""
        row = {"id": 1, "cluster_id": self._owner, "revision": 0, "pruned": 0}
        with self._engine.begin() as connection:
            if self._found is None:
                connection.execute(PROJECTION.insert().values(row))
            elif self._found[0].partition("/")[0] == self._cluster_id:
                same = PROJECTION.c.cluster_id == self._found[0], PROJECTION.c.revision == self._found[1].revision
                connection.execute(PROJECTION.update().where(*same).values(row))
        for table in TABLES_OF_A_JOB:
            uids = [0]
            while uids:  # in parts, because statements have a time limit
                with self._transaction() as connection:
                    uids = list(connection.scalars(sa.select(table.c.uid).limit(10 * PAGE_JOBS)))
                    delete_rows(connection, (table,), set(uids))

    def write(self, records: Sequence[JobRecord]) -> None:
        with self._transaction() as connection:
            write_records(connection, map(self._with_spec, records))

    def write_fences(self, uid: int, fences: Mapping[str, int]) -> None:
        rows = [{"uid": uid, "holder": holder, "attempt": attempt, "term": 0} for holder, attempt in fences.items()]
        if rows:
            with self._transaction() as connection:
                connection.execute(JOB_FENCES.insert(), rows)

    def complete(self) -> None:
        """Give the database to the cluster."""
        with self._transaction() as connection:
            connection.execute(PROJECTION.update().values(cluster_id=self._cluster_id))

    def _with_spec(self, record: JobRecord) -> JobRecord:
        if record.job is None or not record.body:
            return record
        spec = unpack_archive(record.body).jobs[record.job.id].spec
        return replace(record, job=replace(record.job, spec=msgpack.encode(spec), cluster_id=self._cluster_id))

    @contextmanager
    def _transaction(self) -> Iterator[sa.Connection]:
        with self._engine.begin() as connection:
            lock = PROJECTION.update().where(PROJECTION.c.cluster_id == self._owner).values(cluster_id=self._owner)
            if connection.execute(lock).rowcount != 1:
                raise FailedPrecondition("another master has begun to use the database")
            yield connection


class Source:
    """The database from which the metadata of a cluster moves to its masters."""

    def __init__(self, engine: sa.Engine, cluster_id: str) -> None:
        self._engine = engine
        self._cluster_id = cluster_id

    def records(self, after_uid: int) -> list[JobRecord]:
        """Return the next jobs, without their checkpoints."""
        query = sa.select(JOBS.c.uid).where(JOBS.c.uid > after_uid).order_by(JOBS.c.uid).limit(PAGE_JOBS)
        with self._connect() as connection:
            return read_records(connection, list(connection.scalars(query)), checkpoints=False)

    def jobs_with_checkpoints(self) -> set[int]:
        with self._connect() as connection:
            return set(connection.scalars(sa.union(sa.select(JOB_CHECKPOINTS.c.uid), sa.select(JOB_FENCES.c.uid))))

    def checkpoints(self, uid: int, after_key: str) -> list[Saved]:
        """Return the next checkpoints of a job."""
        table = JOB_CHECKPOINTS.c
        later = table.uid == uid, table.key > after_key
        sizes = sa.select(table.key, sa.func.length(table.value)).where(*later).order_by(table.key).limit(PAGE_JOBS)
        with self._connect() as connection:
            for page in in_parts(connection.execute(sizes).all(), lambda row: row[1], PAGE_BYTES):
                query = sa.select(JOB_CHECKPOINTS).where(*later, table.key <= page[-1][0]).order_by(table.key)
                return list(map(saved_of, connection.execute(query)))
        return []

    def fences(self, uid: int) -> dict[str, int]:
        with self._connect() as connection:
            rows = connection.execute(sa.select(JOB_FENCES).where(JOB_FENCES.c.uid == uid))
            return {row.holder: row.attempt for row in rows}

    def abandon(self, revision: int) -> None:
        """Mark the database as outdated since `revision`, so that a former leader no longer uses it."""
        old = PROJECTION.c.cluster_id == self._cluster_id, PROJECTION.c.revision <= revision
        with self._engine.begin() as connection:
            connection.execute(PROJECTION.update().where(*old).values(cluster_id=f"{self._cluster_id}/moved"))

    @contextmanager
    def _connect(self) -> Iterator[sa.Connection]:
        with self._engine.connect() as connection:
            if (owner := connection.scalar(sa.select(PROJECTION.c.cluster_id))) != self._cluster_id:
                raise FailedPrecondition(f"the database belongs to {owner or 'no cluster'}, not to this cluster")
            yield connection
