"""Reads jobs from the archive of a master or from the metadata database. All functions block."""

import re
import zlib
from collections.abc import Callable, Iterator, Sequence
from typing import Any, TypeVar

import sqlalchemy as sa
from msgspec import msgpack

from tiflow.errors import Unavailable
from tiflow.meta.records import EventRow, JobRow
from tiflow.meta.tables import (
    JOB_EVENTS,
    JOBS,
    PROJECTION,
    TERMINAL,
    UNFINISHED,
    reason,
)
from tiflow.meta.writer import chunks, read_archives
from tiflow.sched.apply.submissions import parse_token
from tiflow.sched.state.commit import State
from tiflow.sched.state.model import ArchivedJob
from tiflow.sched.state.snapshot import decode_state
from tiflow.spec import names
from tiflow.spec.model import NOTIFICATION
from tiflow.views.job_filter import STATES, JobFilter

LIMIT_MAX = 1_000
SUBMISSIONS_PER_PAGE = 10_000
ARCHIVE_BYTES_MAX = 16 << 30  #: maximum size of an unpacked archive; a larger one is corrupt

T = TypeVar("T")

_COLUMNS = [JOBS.c[name] for name in JobRow.__struct_fields__]
#: With IN, SQLite would use the index on `state`, and then sort all ended jobs.
HAS_ENDED = JOBS.c.state.not_in(UNFINISHED)


class History:
    """Reads the jobs in a database.

    Methods raise Unavailable if the database does not answer or belongs to another cluster. `cluster_id` is None for
    the archive of a master, which has no owner.
    """

    def __init__(self, engine: sa.Engine, cluster_id: str | None = None) -> None:
        self._engine = engine
        self._cluster_id = cluster_id

    def list_jobs(
        self,
        limit: int = 100,
        *,
        state: str = "",
        before_uid: int = 0,
        after_uid: int = 0,
        like: JobFilter | None = None,
    ) -> list[JobRow]:
        """Return the ended jobs between the two uids, newest first and without their specs.

        `before_uid` is the uid of the last job on the previous page. `like` filters out most jobs that do not match,
        but the caller must still check the returned jobs.
        """
        columns = [sa.literal(b"").label("spec") if column is JOBS.c.spec else column for column in _COLUMNS]
        query = sa.select(*columns).where(HAS_ENDED, JOBS.c.info.is_not(None))
        query = query.order_by(JOBS.c.uid.desc()).limit(min(limit, LIMIT_MAX))
        if state:
            query = query.where(JOBS.c.state == state)
        if before_uid:
            query = query.where(JOBS.c.uid < before_uid)
        if after_uid:
            query = query.where(JOBS.c.uid > after_uid)
        if like is not None:
            query = query.where(*_conditions(like))
        return self._read(lambda connection: _job_rows(connection, query))

    def nth_uid(self, count: int, *, state: str, before_uid: int) -> int:
        """Return the lowest uid among the first `count` jobs of `list_jobs`; 0 if there are fewer."""
        query = sa.select(JOBS.c.uid).order_by(JOBS.c.uid.desc()).offset(count - 1).limit(1)
        if state:
            query = query.where(JOBS.c.state == state)
        if before_uid:
            query = query.where(JOBS.c.uid < before_uid)
        return int(self._read(lambda connection: connection.execute(query).scalar()) or 0)

    def archived(self, id: str, uid: int = 0, known: State | None = None, skip: Sequence[int] = ()) -> State | None:
        """Return a state that contains only one ended job: the job with `uid`, or else the newest job with this id.

        If `uid` is set, the id may be "". `known` is an earlier result, which is returned if it is still current.
        Jobs with a uid in `skip` are ignored.
        """
        query = sa.select(JOBS.c.uid, JOBS.c.mod_revision).where(HAS_ENDED).order_by(JOBS.c.uid.desc()).limit(1)
        if skip:
            query = query.where(JOBS.c.uid.not_in(skip))
        if uid:
            query = query.where(JOBS.c.uid == uid)
        if id or not uid:
            query = query.where(JOBS.c.id == id)

        def work(connection: sa.Connection) -> State | None:
            row = connection.execute(query).first()
            if row is None:
                return None
            if known is not None and row.uid in known.job_ids and row.mod_revision == known.revision:
                return known
            body = read_archives(connection, [row.uid]).get(row.uid)
            if body is None:
                return None
            try:
                return unpack_archive(body)
            except (ValueError, zlib.error) as error:
                raise Unavailable(f"the archived job with uid {row.uid} cannot be read: {error}") from None

        return self._read(work)

    def ended(self, id: str) -> dict[ArchivedJob, str]:
        """Return the ended jobs with this id, and their tokens."""
        query = sa.select(JOBS.c.uid, JOBS.c.state, JOBS.c.type, JOBS.c.token).where(JOBS.c.id == id, HAS_ENDED)
        rows = self._read(lambda connection: connection.execute(query).all())
        return {
            ArchivedJob(id, row.uid, row.state, is_notification=row.type == NOTIFICATION): row.token for row in rows
        }

    def runs(self, schedule: str, before_id: str) -> list[tuple[str, int, int]]:
        """Return id, uid and `mod_revision` of the ended jobs whose ids look like runs of a schedule, the latest
        time first. Check the ids with `cron.schedule_of`."""
        # the "T" after the date distinguishes these runs from the runs of a schedule such as NAME-2
        is_run = sa.func.substr(JOBS.c.id, len(f"{schedule}-YYYYMMDDT"), 1) == "T"
        query = sa.select(JOBS.c.id, JOBS.c.uid, JOBS.c.mod_revision).where(HAS_ENDED, is_run)
        query = query.where(JOBS.c.id > f"{schedule}-1", JOBS.c.id < before_id)
        query = query.order_by(JOBS.c.id.desc()).limit(LIMIT_MAX)
        return self._read(lambda connection: [tuple(row) for row in connection.execute(query)])

    def ended_in(self, project: str, after: tuple[str, int]) -> list[tuple[str, int]]:
        """Return the next ids and uids of the ended jobs of a project other than the default one."""
        after_id, after_uid = after
        # the keys of a project are adjacent in the index, and ";" follows ":" in ASCII
        query = sa.select(JOBS.c.id, JOBS.c.uid).where(
            JOBS.c.id >= (after_id or f"{project}:"),
            JOBS.c.id < f"{project};",
            sa.or_(JOBS.c.id > after_id, JOBS.c.uid > after_uid),
            HAS_ENDED,
        )
        query = query.order_by(JOBS.c.id, JOBS.c.uid).limit(LIMIT_MAX)
        return self._read(lambda connection: [(row.id, row.uid) for row in connection.execute(query)])

    def submissions(self, clients_max: int) -> list[tuple[str, str, int]]:
        """Return token, id and uid of the newest ended job of each of the most recent clients, the oldest first."""
        query = sa.select(JOBS.c.token, JOBS.c.id, JOBS.c.uid).where(HAS_ENDED).order_by(JOBS.c.uid.desc())

        def work(connection: sa.Connection) -> list[tuple[str, str, int]]:
            newest: dict[str, tuple[str, str, int]] = {}
            page = connection.execute(query.limit(SUBMISSIONS_PER_PAGE)).all()
            while page and len(newest) < clients_max:
                for row in page:
                    if row.token and "/" not in row.token:  # other jobs were started by a schedule or by a job
                        client, _ = parse_token(row.token, row.id)
                        newest.setdefault(client, (row.token, row.id, row.uid))
                page = connection.execute(query.where(JOBS.c.uid < page[-1].uid).limit(SUBMISSIONS_PER_PAGE)).all()
            return list(newest.values())[:clients_max][::-1]

        return self._read(work)

    def events(self, uid: int, *, after: tuple[int, int] = (0, 0), limit: int = LIMIT_MAX) -> list[EventRow]:
        """Return events in order. `after` is (revision, seq) of the last event on the previous page."""
        columns = [JOB_EVENTS.c[name] for name in EventRow.__struct_fields__]
        key = sa.tuple_(JOB_EVENTS.c.revision, JOB_EVENTS.c.seq)
        query = sa.select(*columns).where(JOB_EVENTS.c.uid == uid).order_by(JOB_EVENTS.c.revision, JOB_EVENTS.c.seq)
        if after != (0, 0):
            query = query.where(key > after)
        query = query.limit(min(limit, LIMIT_MAX))
        return self._read(lambda connection: [EventRow(*row) for row in connection.execute(query)])

    def archived_revisions(self, uids: Sequence[int]) -> dict[int, int]:
        """Return the `mod_revision` by uid, for the given jobs that were written from the masters' archive."""
        return self._revisions(uids, JOBS.c.archived_bytes > 0)

    def ended_revisions(self, uids: Sequence[int]) -> dict[int, int]:
        """Return the `mod_revision` by uid, for the given jobs that have ended."""
        return self._revisions(uids, HAS_ENDED)

    def _revisions(self, uids: Sequence[int], condition: sa.ColumnElement[bool]) -> dict[int, int]:
        def work(connection: sa.Connection) -> dict[int, int]:
            found: dict[int, int] = {}
            for part in chunks(uids):
                query = sa.select(JOBS.c.uid, JOBS.c.mod_revision).where(JOBS.c.uid.in_(part), condition)
                found.update((row.uid, row.mod_revision) for row in connection.execute(query))
            return found

        return self._read(work)

    def unfinished(self) -> list[JobRow]:
        """Return all unfinished jobs, the oldest first."""
        query = sa.select(*_COLUMNS).where(JOBS.c.state.not_in(TERMINAL)).order_by(JOBS.c.uid)
        return self._read(lambda connection: _job_rows(connection, query))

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


def unpack_archive(body: bytes) -> State:
    """Return the state that the master has packed with `rows.pack_archive`."""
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
    if wanted.hides_notifications:
        yield JOBS.c.type != NOTIFICATION
    if wanted.project:
        yield sa.or_(*(has_pair("project", name) for name in wanted.project))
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


def _job_rows(connection: sa.Connection, query: sa.Select[Any]) -> list[JobRow]:
    return [
        JobRow(**dict(zip(JobRow.__struct_fields__, row, strict=True))) for row in connection.execute(query).all()
    ]
