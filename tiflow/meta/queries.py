"""Reads archived jobs from the metadata database. All functions block: call them in a thread."""

import zlib
from collections.abc import Callable, Iterator, Sequence
from typing import Any, TypeVar

import sqlalchemy as sa
from msgspec import msgpack

from tiflow.errors import Unavailable
from tiflow.meta.job_records import saved_of
from tiflow.meta.records import EventRow, JobRow
from tiflow.meta.tables import (
    JOB_ARCHIVES,
    JOB_CHECKPOINTS,
    JOB_EVENTS,
    JOBS,
    PROJECTION,
    TABLES_OF_A_JOB,
    TERMINAL,
    UNFINISHED,
    reason,
)
from tiflow.meta.writer import CHUNK_ROWS, delete_rows, read_archives
from tiflow.sched.state.commit import State
from tiflow.sched.state.model import ArchivedJob, Saved
from tiflow.sched.state.snapshot import decode_state
from tiflow.spec.job_filter import STATES, JobFilter

LIMIT_MAX = 1_000
ARCHIVE_BYTES_MAX = 16 << 30  #: maximum size of an unpacked archive; a larger one is corrupt

T = TypeVar("T")

_COLUMNS = [JOBS.c[name] for name in JobRow.__struct_fields__]
#: with IN, SQLite would use the index of states, and then sort all ended jobs
HAS_ENDED = JOBS.c.state.not_in(UNFINISHED)


class History:
    """The jobs of one cluster in the database. Methods raise Unavailable if the database does not answer or belongs
    to another cluster."""

    def __init__(self, engine: sa.Engine, cluster_id: str) -> None:
        self._engine = engine
        self._cluster_id = cluster_id

    def get_job(self, id: str) -> JobRow | None:
        """Return the newest job with this id, or None."""
        query = sa.select(*_COLUMNS).where(JOBS.c.id == id).order_by(JOBS.c.uid.desc()).limit(1)
        rows = self._read(lambda connection: _job_rows(connection, query))
        return rows[0] if rows else None

    def list_jobs(
        self,
        limit: int = 100,
        *,
        state: str = "",
        before_uid: int = 0,
        after_uid: int = 0,
        ended_only: bool = False,
        like: JobFilter | None = None,
    ) -> list[JobRow]:
        """Return the newest jobs first, between the two uids and without their specs. `before_uid` is the uid of the
        last job on the previous page. `like` removes most jobs that do not match it; check the others."""
        columns = [sa.literal(b"").label("spec") if column is JOBS.c.spec else column for column in _COLUMNS]
        query = sa.select(*columns).order_by(JOBS.c.uid.desc()).limit(min(limit, LIMIT_MAX))
        if state:
            query = query.where(JOBS.c.state == state)
        if before_uid:
            query = query.where(JOBS.c.uid < before_uid)
        if after_uid:
            query = query.where(JOBS.c.uid > after_uid)
        if ended_only:
            query = query.where(HAS_ENDED)
        if like is not None:
            query = query.where(*_conditions(like))
        return self._read(lambda connection: _job_rows(connection, query))

    def nth_uid(self, count: int, *, state: str, before_uid: int) -> int:
        """Return the lowest uid among the first `count` jobs of `list_jobs`; 0 if there are fewer."""
        query = sa.select(JOBS.c.uid).order_by(JOBS.c.uid.desc()).offset(count - 1).limit(1)
        query = query.where(*[JOBS.c.state == state] * bool(state), *[JOBS.c.uid < before_uid] * bool(before_uid))
        return int(self._read(lambda connection: connection.execute(query).scalar()) or 0)

    def archived(self, id: str, uid: int = 0, known: State | None = None) -> State | None:
        """Return a state that contains only this job, which has ended: the newest with this id, or the one with
        `uid`; then the id may be "". An earlier answer, `known`, is returned if it is still the right one."""
        query = sa.select(JOBS.c.uid, JOBS.c.mod_revision).where(HAS_ENDED).order_by(JOBS.c.uid.desc()).limit(1)
        query = query.where(JOBS.c.uid == uid if uid else sa.true(), JOBS.c.id == id if id or not uid else sa.true())

        def work(connection: sa.Connection) -> State | None:
            if (row := connection.execute(query).first()) is None:
                return None
            if known is not None and row.uid in known.job_ids and row.mod_revision == known.revision:
                return known
            body = read_archives(connection, [row.uid]).get(row.uid)
            return None if body is None else unpack_archive(body)

        return self._read(work)

    def ended(self, id: str) -> dict[ArchivedJob, str]:
        """Return the ended jobs with this id, and their tokens."""
        query = sa.select(JOBS.c.uid, JOBS.c.state, JOBS.c.token, JOBS.c.info).where(JOBS.c.id == id, HAS_ENDED)
        rows = self._read(lambda connection: connection.execute(query).all())
        return {ArchivedJob(id, row.uid, row.state if row.info else ""): row.token for row in rows}

    def events(self, uid: int, *, after: tuple[int, int] = (0, 0), limit: int = LIMIT_MAX) -> list[EventRow]:
        """Return events in order. `after` is (revision, seq) of the last event on the previous page."""
        columns = [JOB_EVENTS.c[name] for name in EventRow.__struct_fields__]
        key = sa.tuple_(JOB_EVENTS.c.revision, JOB_EVENTS.c.seq)
        query = sa.select(*columns).where(JOB_EVENTS.c.uid == uid).order_by(JOB_EVENTS.c.revision, JOB_EVENTS.c.seq)
        if after != (0, 0):
            query = query.where(key > after)
        query = query.limit(min(limit, LIMIT_MAX))
        return self._read(lambda connection: [EventRow(*row) for row in connection.execute(query)])

    def archived_revisions(self, uids: Sequence[int], *, whole: bool = False) -> dict[int, int]:
        """Return the `mod_revision` of those jobs that are archived, by uid. `whole`: not before format 4."""

        def work(connection: sa.Connection) -> dict[int, int]:
            found: dict[int, int] = {}
            for first in range(0, len(uids), CHUNK_ROWS):
                query = sa.select(JOBS.c.uid, JOBS.c.mod_revision).join(
                    JOB_ARCHIVES, JOBS.c.uid == JOB_ARCHIVES.c.uid
                )
                query = query.where(JOBS.c.uid.in_(uids[first : first + CHUNK_ROWS]), HAS_ENDED)
                query = query.where(JOBS.c.info.is_not(None)) if whole else query
                found.update((row.uid, row.mod_revision) for row in connection.execute(query))
            return found

        return self._read(work)

    def unfinished(self) -> list[JobRow]:
        """Return all unfinished jobs, the oldest first."""
        query = sa.select(*_COLUMNS).where(JOBS.c.state.not_in(TERMINAL)).order_by(JOBS.c.uid)
        return self._read(lambda connection: _job_rows(connection, query))

    def delete(self, id: str, uid_max: int) -> int:
        """Delete the finished jobs with this id that were submitted up to revision `uid_max`. Return their number."""

        def work(connection: sa.Connection) -> int:
            found = sa.select(JOBS.c.uid).where(JOBS.c.id == id, JOBS.c.uid <= uid_max, HAS_ENDED)
            uids = list(connection.scalars(found))
            delete_rows(connection, TABLES_OF_A_JOB, uids)
            return len(uids)

        return self._read(work)

    def checkpoints(self, uid: int, key: str | None = None) -> list[Saved]:
        """Return all checkpoints of a job, or the one with `key`."""
        table = JOB_CHECKPOINTS.c
        query = sa.select(JOB_CHECKPOINTS).where(table.uid == uid, sa.true() if key is None else table.key == key)
        return self._read(lambda connection: list(map(saved_of, connection.execute(query))))

    def _read(self, work: Callable[[sa.Connection], T]) -> T:
        try:
            with self._engine.begin() as connection:
                owner = connection.scalar(sa.select(PROJECTION.c.cluster_id))
                if owner != self._cluster_id:
                    raise Unavailable(f"the metadata database belongs to {owner or 'no cluster yet'}")
                return work(connection)
        except sa.exc.SQLAlchemyError as error:
            raise Unavailable(f"the metadata database does not answer: {reason(error)}") from error


def unpack_archive(body: bytes) -> State:
    """Return the state that the master has packed with `metadata.pack_archive`."""
    inflate = zlib.decompressobj()
    data = inflate.decompress(body, ARCHIVE_BYTES_MAX)
    return decode_state(data)


def _conditions(wanted: JobFilter) -> Iterator[sa.ColumnElement[bool]]:
    def has_pair(key: str, value: str) -> sa.ColumnElement[bool]:
        return sa.func.instr(JOBS.c.info, msgpack.encode(key) + msgpack.encode(value)) > 0

    def as_ascii(text: str) -> str:  # MySQL refuses to compare other text with these columns
        return text.encode("ascii", "replace").decode()

    if wanted.state:
        yield JOBS.c.state.not_in([name for name in STATES if name not in wanted.state])  # see HAS_ENDED
    if wanted.type:
        yield JOBS.c.type.in_(list(map(as_ascii, wanted.type)))
    if wanted.project:
        yield sa.or_(*(has_pair("project", name) for name in wanted.project))
    yield from (has_pair(key, value) for key, value in wanted.labels().items())
    yield from (sa.func.instr(JOBS.c.id, as_ascii(part)) > 0 for part in (wanted.q, wanted.schedule) if part)
    if wanted.submitted_after_ms:
        yield JOBS.c.submitted_at_ms > wanted.submitted_after_ms
    if wanted.submitted_before_ms:
        yield JOBS.c.submitted_at_ms < wanted.submitted_before_ms


def _job_rows(connection: sa.Connection, query: sa.Select[Any]) -> list[JobRow]:
    return [
        JobRow(**dict(zip(JobRow.__struct_fields__, row, strict=True))) for row in connection.execute(query).all()
    ]
