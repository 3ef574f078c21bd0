"""Reads jobs from the archive of a master or from the metadata database. All functions block."""

import re
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, NamedTuple

from msgspec import msgpack

from tiflow.meta import job_terms
from tiflow.meta.job_records import JOB_COLUMNS, PAGE_JOBS, job_row, read_records
from tiflow.meta.records import ArchivedJob, JobRecord, JobRow
from tiflow.meta.sql import TERMINAL, UNFINISHED, Reading, SqlConnection, chunks, marks, names
from tiflow.spec.model import NOTIFICATION
from tiflow.spec.names import bare
from tiflow.views.argument_filter import wanted_forms
from tiflow.views.job_filter import JobFilter

LIMIT_MAX = 1_000
UID_MAX = 1 << 62
ARCHIVED_JOB = names(ArchivedJob._fields)
NEWEST_FIRST = "ORDER BY uid DESC LIMIT ?"

Condition = tuple[str, Sequence[Any]]  #: SQL, and its parameters


class Found(NamedTuple):
    """The result of `MirrorReader.search`."""

    rows: list[JobRow]
    rest: range  #: the uids that are left to search
    searched: int  #: about how many jobs were examined


class _Index(NamedTuple):
    """Some ranges of an index that is sorted by `column` and uid. Together they list all jobs that match a filter."""

    table: str
    column: str
    keys: Sequence[Any]
    share: int = 1  #: how many ranges there are for each state


class MirrorReader:
    """Reads the jobs in a database. Methods raise Unavailable if it does not answer.

    Args:
        hidden: The uids of deleted jobs that the database may still have.
        is_indexed: Whether `job_terms` is complete. Otherwise a search reads all jobs in the wanted states.
    """

    def __init__(self, reading: Reading, hidden: Sequence[int] = (), *, is_indexed: bool = False) -> None:
        self.is_indexed = is_indexed
        self._reading = reading
        # With IN, SQLite would use the index on `state`, and then sort all ended jobs.
        self._is_shown = [_is_none_of("state", UNFINISHED)]
        if hidden:
            self._is_shown.append(_is_none_of("uid", hidden))

    def search(self, like: JobFilter, uids: range, limit: int, searched_max: int = UID_MAX) -> Found:
        """Return the first ended jobs in a range of uids, which may be descending.

        `like` filters out most jobs that do not match, but the caller must still check the returned jobs. The search
        ends once it has examined about `searched_max` jobs in each state.
        """
        conditions = [*self._is_shown, ("info IS NOT NULL", ()), *_conditions(like)]
        rows: list[JobRow] = []
        searched = 0
        with self._reading() as connection:
            indexes = self._indexes(connection, like)
            if not all(index.keys for index in indexes):
                uids = uids[:0]
            while uids and len(rows) < limit and searched < searched_max:
                # The steps grow, so that a search for frequent jobs reads little more than it returns.
                count = min(max(limit, 8 * searched), searched_max - searched)
                reaches = [(_reach(connection, index, uids, count), index) for index in indexes]
                part, index = max(reaches, key=lambda pair: len(pair[0]))
                rows += _listed_jobs(connection, index, part, conditions, limit - len(rows))
                last_uid = rows[-1].uid if len(rows) == limit else part[-1]
                uids = uids[uids.index(last_uid) + 1 :]
                searched += count
        return Found(rows, uids, searched)

    def _indexes(self, connection: SqlConnection, like: JobFilter) -> list[_Index]:
        states = [state for state in TERMINAL if state in (like.state or TERMINAL)]
        jobs, job_terms_table = "jobs", "job_terms"
        if not connection.is_sqlite:  # MariaDB would read each key from its end, and only then compare the uids
            jobs, job_terms_table = "jobs FORCE INDEX (ix_jobs_state)", "job_terms FORCE INDEX (PRIMARY)"
        indexes = [_Index(jobs, "state", states)]
        if not self.is_indexed:
            return indexes
        for properties in job_terms.stored_properties(connection, like):
            terms = job_terms.terms_of(properties, states)
            indexes.append(_Index(job_terms_table, "term", terms, len(properties)))
        return indexes

    def runs_like(self, like: JobFilter, states: Sequence[str]) -> dict[str, int]:
        """Return the uids, by id, of the jobs that may be runs of schedules and may match a filter."""
        conditions = [*self._is_shown, _is_one_of("state", states), ("id LIKE ?", ["%-________T%Z%"])]
        return dict(self._select("id, uid", [*conditions, *_conditions(like)], ""))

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

    def named(self, ids: Iterable[str]) -> list[JobRow]:
        """Return the ended jobs with these ids, the oldest first."""
        conditions = [*self._is_shown, ("info IS NOT NULL", ()), _is_one_of("id", list(ids))]
        return list(map(job_row, self._select(names(JOB_COLUMNS), conditions, "ORDER BY uid")))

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
        """Return `JobRow.change` by uid, for the given jobs that have ended."""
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


def newest_first(after_uid: int = 0, before_uid: int = 0) -> range:
    """Return the uids between two others, in descending order. A `before_uid` of 0 sets no limit."""
    return range(min(before_uid or UID_MAX, UID_MAX) - 1, after_uid, -1)


def _query(columns: str, conditions: Iterable[Condition], tables: str = "jobs") -> tuple[str, list[Any]]:
    query = f"SELECT {columns} FROM {tables} WHERE TRUE"
    parameters: list[Any] = []
    for condition, values in conditions:
        query += f" AND {condition}"
        parameters += values
    return query, parameters


def _is_one_of(column: str, values: Sequence[Any]) -> Condition:
    return f"{column} IN {marks(values)}", values


def _is_none_of(column: str, values: Sequence[Any]) -> Condition:
    return f"{column} NOT IN {marks(values)}", values


def _reach(connection: SqlConnection, index: _Index, uids: range, count: int) -> range:
    """Return the first part of `uids` in which an index lists at most `count` jobs in each state."""
    nth = f"SELECT uid FROM {index.table} WHERE {index.column} = ? AND uid BETWEEN ? AND ?"
    nth = f"({nth} ORDER BY uid {_direction(uids)} LIMIT 1 OFFSET ?)"
    offset = (count - 1) // index.share
    parameters = [value for key in index.keys for value in (key, *_bounds(uids), offset)]
    (ends,) = connection.execute(f"SELECT {', '.join([nth] * len(index.keys))}", parameters)
    return uids[: min((uids.index(uid) + 1 for uid in ends if uid is not None), default=None)]


def _listed_jobs(
    connection: SqlConnection, index: _Index, uids: range, conditions: Iterable[Condition], limit: int
) -> list[JobRow]:
    """Return the first jobs that an index lists within `uids`, and that meet the conditions."""
    # With the inner LIMIT and the CROSS JOIN, both databases begin with the index, whatever their statistics say.
    # An outdated entry may list a job a second time.
    is_listed = f"{index.column} IN {marks(index.keys)} AND uid BETWEEN ? AND ?"
    listed = f"SELECT DISTINCT uid AS listed_uid FROM {index.table} WHERE {is_listed} LIMIT {UID_MAX}"
    tables = f"({listed}) AS listed CROSS JOIN jobs ON uid = listed_uid"
    query, parameters = _query(names(JOB_COLUMNS), conditions, tables)
    query += f" ORDER BY listed_uid {_direction(uids)} LIMIT ?"
    return list(map(job_row, connection.execute(query, [*index.keys, *_bounds(uids), *parameters, limit])))


def _bounds(uids: range) -> list[int]:
    return sorted((uids[0], uids[-1]))


def _direction(uids: range) -> str:
    return "ASC" if uids.step > 0 else "DESC"


def _conditions(wanted: JobFilter) -> Iterator[Condition]:
    def as_ascii(text: str) -> str:  # MySQL refuses to compare other text with these columns
        return text.encode("ascii", "replace").decode()

    other_states = [name for name in TERMINAL if name not in wanted.state]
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
    arguments = wanted_forms(wanted.arguments)
    for forms in arguments.values():
        yield f"({' OR '.join(['instr(info, ?) > 0'] * len(forms))})", [form.encode() for form in forms]
    for part in "" if arguments else wanted.arguments, wanted.version:
        if part:
            yield "instr(info, ?) > 0", [part.encode()]


def _error_contains(part: str) -> Condition:
    """Search `info` between the key of `JobInfo.error` and the next key. Words such as "failed" are in every job."""
    key, next_key = msgpack.encode("error"), msgpack.encode("revision")
    rest = f"substr(info, instr(info, ?) + {len(key)})"
    error = f"substr({rest}, 1, instr({rest}, ?))"
    # MySQL does not change the case of binary data. In both databases, this type makes text of any bytes.
    return f"instr(lower(CAST({error} AS CHAR ASCII)), ?) > 0", [key, key, next_key, part]
