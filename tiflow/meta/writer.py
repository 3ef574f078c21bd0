"""The transactions of the projector. All functions block."""

from collections.abc import Sequence
from itertools import pairwise
from typing import Any

import sqlalchemy as sa
from msgspec.structs import asdict

from tiflow.meta import job_terms, schema
from tiflow.meta.connection import PlainConnection
from tiflow.meta.job_records import read_records, write_records
from tiflow.meta.records import ChangeBatch, JobRecord, Position, ReceiptRow
from tiflow.meta.sql import UNFINISHED, write_rows
from tiflow.meta.tables import JOBS, PROJECTION, RECEIPTS
from tiflow.sched.state.cluster import History
from tiflow.spec.model import Millis


class ForeignWriter(Exception):
    """The database belongs to another cluster or to a newer leader. Nothing is written to it."""


class MirrorWriter:
    """Writes to the metadata database on behalf of the leader of one term.

    The row in `projection` is the guard. Each transaction first updates this row, on the condition that the row
    contains the expected position and the writer's cluster and term. So a late transaction of a deposed leader fails,
    and so does a transaction on a database that was reverted to a backup.
    """

    def __init__(self, engine: sa.Engine, cluster_id: str, term: int) -> None:
        self.is_indexed = False  #: whether the last write has left `job_terms` complete
        self._engine = engine
        self._cluster_id = cluster_id
        self._term = term
        self._migrated = False

    def claim(self, histories: Sequence[History] = (), origin: str = "") -> Position:
        """Lock out the leaders of earlier terms, and return the position of the database. The first call creates
        missing tables. Raises ForeignWriter, schema.UnknownSchema, SQLAlchemyError.

        Args:
            histories: `Cluster.histories`. The last history must already have an id.
            origin: `Cluster.origin`.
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
        if not self.is_indexed:
            with self._engine.begin() as connection:
                job_terms.create_tables(PlainConnection(connection))
        return Position(row.revision, row.archived, row.writes)

    def _claimed_row(self, histories: Sequence[History], origin: str) -> Any:
        own = {"history": histories[-1].id, "term": self._term}
        with self._engine.begin() as connection:
            row = connection.execute(sa.select(PROJECTION)).one_or_none()
            if row is None:
                first = {"id": 1, "cluster_id": self._cluster_id, "origin": origin, "next_fence": 0}
                connection.execute(PROJECTION.insert().values(first | own | asdict(Position())))
            elif _is_in_past(row, histories) and (row.term < self._term or row.history != own["history"]):
                unchanged = [PROJECTION.c.history == row.history]
                if row.history != own["history"]:  # the cluster that was backed up may still write
                    unchanged.append(PROJECTION.c.revision == row.revision)
                older = PROJECTION.c.cluster_id == self._cluster_id, PROJECTION.c.term <= self._term
                connection.execute(PROJECTION.update().where(*unchanged, *older).values(own))
            else:
                return row
        return read_projection(self._engine)

    def write(self, expected: Position, batch: ChangeBatch) -> Position | None:
        """Write a batch, and return the new position. Return None, and change nothing, if the database is not at the
        expected position or has another writer. Each write also adds a few jobs that the search index lacks."""
        try:
            return self._write(expected, batch)
        except sa.exc.SQLAlchemyError:
            self.is_indexed = False  # its tables may be gone
            raise

    def _write(self, expected: Position, batch: ChangeBatch) -> Position | None:
        position = Position(batch.revision, batch.archived, expected.writes + 1)
        guard = PROJECTION.update().where(
            PROJECTION.c.cluster_id == self._cluster_id,
            PROJECTION.c.term == self._term,
            *(PROJECTION.c[name] == value for name, value in asdict(expected).items()),
        )
        if batch.next_fence:
            guard = guard.values(next_fence=batch.next_fence)
        with self._engine.begin() as connection:
            # this comes first because it locks the row: a second writer waits here and then fails
            if connection.execute(guard.values(asdict(position))).rowcount != 1:
                return None
            plain = PlainConnection(connection)
            unindexed = job_terms.index_old_jobs(plain, job_terms.last_unindexed(plain, expected.writes))
            job_terms.note_progress(plain, position.writes, unindexed)
            write_records(plain, batch.records)
            if batch.receipts:
                connection.execute(RECEIPTS.delete().where(RECEIPTS.c.check_at_ms < batch.receipts_from_ms))
                write_rows(plain, RECEIPTS.name, ReceiptRow._fields, list(map(tuple, batch.receipts)))
        self.is_indexed = not unindexed
        return position

    def checksums(self, uids: Sequence[int]) -> dict[int, int]:
        """Return `JobRow.checksum` by uid, for the given jobs that the database has."""
        query = sa.select(JOBS.c.uid, sa.func.abs(JOBS.c.checksum)).where(JOBS.c.uid.in_(uids))
        with self._engine.connect() as connection:
            return dict(connection.execute(query).all())

    def unfinished(self) -> list[int]:
        """Return the uids of the jobs that have not ended."""
        return self._uids(JOBS.c.state.in_(UNFINISHED))

    def placeholders(self) -> list[int]:
        """Return the uids of the jobs that the database has rejected."""
        return self._uids(JOBS.c.checksum == 0)

    def unerased(self, count: int) -> list[JobRecord]:
        """Return up to `count` of the jobs that were written while ended jobs still kept their arguments."""
        query = sa.select(JOBS.c.uid).where(JOBS.c.checksum > 0).order_by(JOBS.c.checksum).limit(count)
        with self._engine.connect() as connection:
            return read_records(PlainConnection(connection), connection.scalars(query).all())

    def ended_before(self, before_ms: Millis, after_uid: int, count: int) -> tuple[list[int], int]:
        """Examine the `count` jobs that follow a uid. Return those that ended before a time, and the uid after which
        to continue, which is 0 once all examined jobs were submitted later."""
        columns = JOBS.c.uid, JOBS.c.submitted_at_ms, JOBS.c.ended_at_ms
        query = sa.select(*columns).where(JOBS.c.uid > after_uid).order_by(JOBS.c.uid).limit(count)
        with self._engine.connect() as connection:
            rows = connection.execute(query).all()
        if all(row.submitted_at_ms >= before_ms for row in rows):
            return [], 0
        return [row.uid for row in rows if 0 < row.ended_at_ms < before_ms], rows[-1].uid

    def _uids(self, condition: sa.ColumnElement[bool]) -> list[int]:
        with self._engine.connect() as connection:
            return list(connection.scalars(sa.select(JOBS.c.uid).where(condition)))


def _is_in_past(row: Any, histories: Sequence[History]) -> bool:
    """Whether the masters have seen everything that the database contains.

    A restored cluster keeps the original's id and reuses its revisions, so only the history in the row tells
    the two clusters apart.
    """
    if row.history in ("", histories[-1].id):
        return True
    return any(row.history == old.id and row.revision <= new.revision for old, new in pairwise(histories))


def read_projection(engine: sa.Engine) -> Any:
    """Return the row of the table `projection`; None if the database has no owner yet."""
    with engine.connect() as connection:
        return connection.execute(sa.select(PROJECTION)).one_or_none()
