"""Reads jobs from the archive of a master or from the metadata database. All functions block."""

import re
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from msgspec import msgpack

from tiflow.meta.job_records import JOB_COLUMNS, PAGE_JOBS, job_row, read_records
from tiflow.meta.records import ArchivedJob, JobRecord, JobRow
from tiflow.meta.sql import UNFINISHED, Reading, chunks, marks, names
from tiflow.spec.model import NOTIFICATION
from tiflow.spec.names import bare
from tiflow.views.job_filter import STATES, JobFilter

LIMIT_MAX = 1_000
ARCHIVED_JOB = names(ArchivedJob._fields)
NEWEST_FIRST = "ORDER BY uid DESC LIMIT ?"

Condition = tuple[str, Sequence[Any]]  #: SQL, and its parameters


class MirrorReader:
    """Reads the jobs in a database. Methods raise Unavailable if it does not answer.

    Args:
        hidden: The uids of deleted jobs that the database may still have.
    """

    def __init__(self, reading: Reading, hidden: Sequence[int] = ()) -> None:
        self._reading = reading
        # With IN, SQLite would use the index on `state`, and then sort all ended jobs.
        self._is_shown = [_is_none_of("state", UNFINISHED)]
        if hidden:
            self._is_shown.append(_is_none_of("uid", hidden))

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
        conditions = [*self._is_shown, ("info IS NOT NULL", ()), *_is_listed(state, before_uid)]
        if after_uid:
            conditions.append(("uid > ?", [after_uid]))
        if like is not None:
            conditions += _conditions(like)
        rows = self._select(names(JOB_COLUMNS), conditions, NEWEST_FIRST, min(limit, LIMIT_MAX))
        return list(map(job_row, rows))

    def following(
        self, *, state: str, like: JobFilter, after_uid: int, last_uid: int, searched_max: int, limit: int = 250
    ) -> tuple[list[JobRow], int]:
        """Like `list_jobs`, but oldest first. Also return the uid up to which the search is complete."""
        is_after: Condition = ("uid > ?", [after_uid])
        in_range = [*_is_listed(state, last_uid + 1), is_after]
        bound = self._select("uid", in_range, "ORDER BY uid LIMIT ? OFFSET ?", 1, searched_max - 1)
        if bound:
            last_uid = bound[0][0]
        conditions = [*self._is_shown, ("info IS NOT NULL", ()), *_is_listed(state, last_uid + 1), is_after]
        rows = self._select(names(JOB_COLUMNS), [*conditions, *_conditions(like)], "ORDER BY uid LIMIT ?", limit)
        jobs = list(map(job_row, rows))
        if len(jobs) == limit:
            last_uid = jobs[-1].uid
        return jobs, last_uid

    def runs_like(self, like: JobFilter, states: Sequence[str]) -> dict[str, int]:
        """Return the uids, by id, of the jobs that may be runs of schedules and may match a filter."""
        conditions = [*self._is_shown, _is_one_of("state", states), ("id LIKE ?", ["%-________T%Z%"])]
        return dict(self._select("id, uid", [*conditions, *_conditions(like)], ""))

    def nth_uid(self, count: int, *, state: str, before_uid: int) -> int:
        """Return the lowest uid among the first `count` jobs of `list_jobs`; 0 if there are fewer."""
        rows = self._select("uid", _is_listed(state, before_uid), f"{NEWEST_FIRST} OFFSET ?", 1, count - 1)
        return rows[0][0] if rows else 0

    def find(self, id: str, uid: int = 0) -> ArchivedJob | None:
        """Return the ended job with `uid`, or else the newest one with this id. If `uid` is set, the id may be ""."""
        if not id.isascii():  # MySQL refuses to compare such text with the column
            return None
        conditions = self._is_shown.copy()
        if uid:
            conditions.append(("uid = ?", [uid]))
        if id or not uid:
            conditions.append(("id = ?", [id]))
        rows = self._select(ARCHIVED_JOB, conditions, NEWEST_FIRST, 1)
        return ArchivedJob(*rows[0]) if rows else None

    def ids(self, after: str, limit: int) -> list[str]:
        """Return the next ids of all jobs, in ascending order."""
        return [id for (id,) in self._select("id", [("id > ?", [after])], "ORDER BY id LIMIT ?", limit)]

    def records(self, uids: Sequence[int]) -> list[JobRecord]:
        """Return the records of these jobs without their blobs, in order, until a page is full."""
        with self._reading() as connection:
            return read_records(connection, uids[:PAGE_JOBS])

    def runs(self, schedule: str, before_id: str) -> list[tuple[str, int, int]]:
        """Return id, uid and `change` of the ended jobs whose ids look like runs of a schedule, the latest time
        first. Check the ids with `cron.schedule_of`."""
        conditions = [
            *self._is_shown,
            # the "T" after the date distinguishes these runs from the runs of a schedule such as NAME-2
            ("substr(id, ?, 1) = 'T'", [len(f"{schedule}-YYYYMMDDT")]),
            ("id > ? AND id < ?", [f"{schedule}-1", before_id]),
        ]
        return self._select("id, uid, `change`", conditions, "ORDER BY id DESC LIMIT ?", LIMIT_MAX)

    def of_project(self, project: str, after: ArchivedJob | None, limit: int) -> list[ArchivedJob]:
        """Return the next jobs of a project other than the default one, even if their rows show no end."""
        # the keys of a project are adjacent in the index, and ";" follows ":" in ASCII
        conditions: list[Condition] = [("id >= ? AND id < ?", [f"{project}:", f"{project};"])]
        if after is not None:
            conditions.append(("id >= ? AND (id > ? OR uid > ?)", [after.id, after.id, after.uid]))
        rows = self._select(ARCHIVED_JOB, conditions, "ORDER BY id, uid LIMIT ?", limit)
        return [ArchivedJob(*row) for row in rows]

    def changes(self, uids: Sequence[int]) -> dict[int, int]:
        """Return `JobRow.change` by uid, for those of the jobs that have ended."""
        found: dict[int, int] = {}
        with self._reading() as connection:
            for part in chunks(uids):
                query, parameters = _query("uid, `change`", [_is_one_of("uid", part), *self._is_shown])
                found.update(connection.execute(query, parameters))
        return found

    def unfinished(self) -> list[int]:
        """Return the uids of all unfinished jobs, the oldest first."""
        return [uid for (uid,) in self._select("uid", [_is_one_of("state", UNFINISHED)], "ORDER BY uid")]

    def receipts(self, limit: int) -> list[bytes]:
        """Return the bodies of the newest receipts. Only the metadata database has receipts."""
        with self._reading() as connection:
            rows = connection.execute("SELECT body FROM receipts ORDER BY check_at_ms DESC LIMIT ?", [limit])
            return [body for (body,) in rows]

    def _select(self, columns: str, conditions: Iterable[Condition], order: str, *of_order: int) -> list[Any]:
        """Return rows of the table `jobs`. `of_order` are the parameters in `order`."""
        query, parameters = _query(columns, conditions)
        with self._reading() as connection:
            return list(map(tuple, connection.execute(f"{query} {order}", [*parameters, *of_order])))


def _query(columns: str, conditions: Iterable[Condition]) -> tuple[str, list[Any]]:
    query = f"SELECT {columns} FROM jobs WHERE TRUE"
    parameters: list[Any] = []
    for condition, values in conditions:
        query += f" AND {condition}"
        parameters += values
    return query, parameters


def _is_one_of(column: str, values: Sequence[Any]) -> Condition:
    return f"{column} IN {marks(values)}", values


def _is_none_of(column: str, values: Sequence[Any]) -> Condition:
    return f"{column} NOT IN {marks(values)}", values


def _is_listed(state: str, before_uid: int) -> Iterator[Condition]:
    if state:
        yield "state = ?", [state]
    if before_uid:
        yield "uid < ?", [before_uid]


def _conditions(wanted: JobFilter) -> Iterator[Condition]:
    def as_ascii(text: str) -> str:  # MySQL refuses to compare other text with these columns
        return text.encode("ascii", "replace").decode()

    other_states = [name for name in STATES if name not in wanted.state]
    if wanted.state and other_states:
        yield _is_none_of("state", other_states)  # not IN, which would use the index on `state`
    if wanted.type:
        yield _is_one_of("type", list(map(as_ascii, wanted.type)))
    if wanted.hides_notifications:
        yield "type != ?", [NOTIFICATION]
    if wanted.project:  # without the plus, SQLite would use the index on `project`, and sort all jobs of the project
        yield _is_one_of("+project", list(map(as_ascii, wanted.project)))
    for key, value in wanted.labels().items():
        yield "instr(info, ?) > 0", [msgpack.encode(key) + msgpack.encode(value)]
    for part in bare(wanted.q), wanted.schedule:
        if part:
            yield "instr(id, ?) > 0", [as_ascii(part)]
    if name := re.split("[/:.]", wanted.function)[-1]:
        yield "instr(info, ?) > 0", [name.encode()]
    if part := max(re.split("[^ -~]", wanted.error.lower()), key=len):  # SQLite knows only the case of ASCII letters
        yield _error_contains(part)
    if wanted.submitted_after_ms:
        yield "submitted_at_ms > ?", [wanted.submitted_after_ms]
    if wanted.submitted_before_ms:
        yield "submitted_at_ms < ?", [wanted.submitted_before_ms]
    if wanted.ended_after_ms:
        yield "+ended_at_ms > ?", [wanted.ended_after_ms]
    if wanted.ended_before_ms:
        yield "+ended_at_ms < ?", [wanted.ended_before_ms]
    if wanted.arguments:
        yield "instr(info, ?) > 0", [wanted.arguments.encode()]


def _error_contains(part: str) -> Condition:
    """Search `info` between the key of `JobInfo.error` and the next key. Words such as "failed" are in every job."""
    key, next_key = msgpack.encode("error"), msgpack.encode("revision")
    rest = f"substr(info, instr(info, ?) + {len(key)})"
    error = f"substr({rest}, 1, instr({rest}, ?))"
    # MySQL does not change the case of binary data. In both databases, this type makes text of any bytes.
    return f"instr(lower(CAST({error} AS CHAR ASCII)), ?) > 0", [key, key, next_key, part]
