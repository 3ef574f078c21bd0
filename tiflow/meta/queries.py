"""Reads jobs from the archive of a master or from the metadata database. All functions block."""

import re
from collections.abc import Callable, Iterator, Sequence
from typing import Any, TypeVar

import sqlalchemy as sa
from msgspec import msgpack

from tiflow.errors import Unavailable
from tiflow.meta.job_records import PAGE_JOBS, chunks, read_records
from tiflow.meta.records import ArchivedJob, JobRecord, JobRow
from tiflow.meta.tables import JOBS, PROJECTION, RECEIPTS, UNFINISHED, reason
from tiflow.spec import names
from tiflow.spec.model import NOTIFICATION
from tiflow.views.job_filter import STATES, JobFilter

LIMIT_MAX = 1_000

T = TypeVar("T")

#: With IN, SQLite would use the index on `state`, and then sort all ended jobs.
HAS_ENDED = JOBS.c.state.not_in(UNFINISHED)
ARCHIVED_JOB = [JOBS.c[name] for name in ArchivedJob._fields]


class MirrorReader:
    """Reads the jobs in a database. Methods raise Unavailable if it does not answer or belongs to another cluster.

    Args:
        cluster_id: None for the archive of a master, which has no owner.
        hidden: The uids of deleted jobs that the database may still have.
    """

    def __init__(self, engine: sa.Engine, cluster_id: str | None = None, hidden: Sequence[int] = ()) -> None:
        self._engine = engine
        self._cluster_id = cluster_id
        self._is_shown = HAS_ENDED & JOBS.c.uid.not_in(hidden) if hidden else HAS_ENDED

    def list_jobs(
        self,
        limit: int = 100,
        *,
        state: str = "",
        before_uid: int = 0,
        after_uid: int = 0,
        like: JobFilter | None = None,
    ) -> list[JobRow]:
        """Return the ended jobs between the two uids, newest first.

        `before_uid` is the uid of the last job on the previous page. `like` filters out most jobs that do not match,
        but the caller must still check the returned jobs.
        """
        query = JOBS.select().where(self._is_shown, JOBS.c.info.is_not(None))
        query = query.order_by(JOBS.c.uid.desc()).limit(min(limit, LIMIT_MAX))
        if state:
            query = query.where(JOBS.c.state == state)
        if before_uid:
            query = query.where(JOBS.c.uid < before_uid)
        if after_uid:
            query = query.where(JOBS.c.uid > after_uid)
        if like is not None:
            query = query.where(*_conditions(like))
        return self._read(lambda connection: [JobRow(**row) for row in connection.execute(query).mappings()])

    def nth_uid(self, count: int, *, state: str, before_uid: int) -> int:
        """Return the lowest uid among the first `count` jobs of `list_jobs`; 0 if there are fewer."""
        query = sa.select(JOBS.c.uid).order_by(JOBS.c.uid.desc()).offset(count - 1).limit(1)
        if state:
            query = query.where(JOBS.c.state == state)
        if before_uid:
            query = query.where(JOBS.c.uid < before_uid)
        return int(self._read(lambda connection: connection.execute(query).scalar()) or 0)

    def find(self, id: str, uid: int = 0) -> ArchivedJob | None:
        """Return the ended job with `uid`, or else the newest one with this id. If `uid` is set, the id may be ""."""
        if not id.isascii():  # MySQL refuses to compare such text with the column
            return None
        query = sa.select(*ARCHIVED_JOB).where(self._is_shown).order_by(JOBS.c.uid.desc()).limit(1)
        if uid:
            query = query.where(JOBS.c.uid == uid)
        if id or not uid:
            query = query.where(JOBS.c.id == id)
        return next(iter(self._jobs(query)), None)

    def records(self, uids: Sequence[int]) -> list[JobRecord]:
        """Return the records of these jobs without their blobs, in order, until a page is full."""

        def work(connection: sa.Connection) -> list[JobRecord]:
            if connection.dialect.name == "sqlite":
                connection.exec_driver_sql("BEGIN")  # all queries see the same version
            return read_records(connection, uids[:PAGE_JOBS])

        return self._read(work)

    def runs(self, schedule: str, before_id: str) -> list[tuple[str, int, int]]:
        """Return id, uid and `change` of the ended jobs whose ids look like runs of a schedule, the latest time
        first. Check the ids with `cron.schedule_of`."""
        # the "T" after the date distinguishes these runs from the runs of a schedule such as NAME-2
        is_run = sa.func.substr(JOBS.c.id, len(f"{schedule}-YYYYMMDDT"), 1) == "T"
        query = sa.select(JOBS.c.id, JOBS.c.uid, JOBS.c.change).where(self._is_shown, is_run)
        query = query.where(JOBS.c.id > f"{schedule}-1", JOBS.c.id < before_id)
        query = query.order_by(JOBS.c.id.desc()).limit(LIMIT_MAX)
        return self._read(lambda connection: [tuple(row) for row in connection.execute(query)])

    def of_project(self, project: str, after: ArchivedJob | None, limit: int) -> list[ArchivedJob]:
        """Return the next jobs of a project other than the default one, even if their rows show no end."""
        # the keys of a project are adjacent in the index, and ";" follows ":" in ASCII
        query = sa.select(*ARCHIVED_JOB).where(JOBS.c.id >= f"{project}:", JOBS.c.id < f"{project};")
        if after is not None:
            query = query.where(JOBS.c.id >= after.id, sa.or_(JOBS.c.id > after.id, JOBS.c.uid > after.uid))
        return self._jobs(query.order_by(JOBS.c.id, JOBS.c.uid).limit(limit))

    def changes(self, uids: Sequence[int]) -> dict[int, int]:
        """Return `JobRow.change` by uid, for those of the jobs that have ended."""

        def work(connection: sa.Connection) -> dict[int, int]:
            found: dict[int, int] = {}
            for part in chunks(uids):
                query = sa.select(JOBS.c.uid, JOBS.c.change).where(JOBS.c.uid.in_(part), self._is_shown)
                found.update(connection.execute(query).all())
            return found

        return self._read(work)

    def unfinished(self) -> list[int]:
        """Return the uids of all unfinished jobs, the oldest first."""
        query = sa.select(JOBS.c.uid).where(JOBS.c.state.in_(UNFINISHED)).order_by(JOBS.c.uid)
        return self._read(lambda connection: list(connection.scalars(query)))

    def receipts(self, limit: int) -> list[bytes]:
        """Return the bodies of the newest receipts."""
        query = sa.select(RECEIPTS.c.body).order_by(RECEIPTS.c.check_at_ms.desc()).limit(limit)
        return self._read(lambda connection: list(connection.scalars(query)))

    def _jobs(self, query: sa.Select[Any]) -> list[ArchivedJob]:
        return self._read(lambda connection: [ArchivedJob(*row) for row in connection.execute(query)])

    def _read(self, work: Callable[[sa.Connection], T]) -> T:
        try:
            with self._engine.begin() as connection:
                if self._cluster_id is not None:
                    owner = connection.scalar(sa.select(PROJECTION.c.cluster_id))
                    if owner != self._cluster_id:
                        raise Unavailable(f"the metadata database belongs to {owner or 'no cluster yet'}")
                return work(connection)
        except sa.exc.SQLAlchemyError as error:
            raise Unavailable(f"the database does not answer: {reason(error)}") from error


def _conditions(wanted: JobFilter) -> Iterator[sa.ColumnElement[bool]]:
    def has_pair(key: str, value: str) -> sa.ColumnElement[bool]:
        return sa.func.instr(JOBS.c.info, msgpack.encode(key) + msgpack.encode(value)) > 0

    def as_ascii(text: str) -> str:  # MySQL refuses to compare other text with these columns
        return text.encode("ascii", "replace").decode()

    if wanted.state:
        yield JOBS.c.state.not_in([name for name in STATES if name not in wanted.state])  # see HAS_ENDED
    if wanted.type:
        yield JOBS.c.type.in_(list(map(as_ascii, wanted.type)))
    if wanted.hides_notifications:
        yield JOBS.c.type != NOTIFICATION
    if wanted.project:
        yield JOBS.c.project.in_(list(map(as_ascii, wanted.project)))
    yield from (has_pair(key, value) for key, value in wanted.labels().items())
    yield from (
        sa.func.instr(JOBS.c.id, as_ascii(part)) > 0 for part in (names.bare(wanted.q), wanted.schedule) if part
    )
    if name := re.split("[/:.]", wanted.function)[-1]:
        yield sa.func.instr(JOBS.c.info, name.encode()) > 0
    if wanted.submitted_after_ms:
        yield JOBS.c.submitted_at_ms > wanted.submitted_after_ms
    if wanted.submitted_before_ms:
        yield JOBS.c.submitted_at_ms < wanted.submitted_before_ms
