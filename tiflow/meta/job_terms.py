"""The search index, with which a filter finds its jobs without reading the others. All functions block.

A *term* is a number that stands for a state together with one more property of a job: its type, project, function or
schedule, one of its labels, or the day on which it ended. Most terms are hashes, and the index may list jobs that are
gone, so a search must still check each job that it finds.

The table `job_terms` lists the ended jobs of each term. A database may hold jobs that were written
without this table. So the single row of `term_index` records the position of the database at which the index was last
updated. If the database has another position, all jobs are indexed again, a few at a time and the newest first.
"""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from functools import lru_cache
from itertools import starmap
from typing import Any, Final
from zlib import crc32

from msgspec import DecodeError, Struct, msgpack

from tiflow.meta.sql import TERMINAL, UNFINISHED, SqlConnection, chunks, marks, scalar, write_rows
from tiflow.spec.cron import schedule_of
from tiflow.spec.model import DAY_MS
from tiflow.views.job_filter import JobFilter

INDEXED_AT_ONCE = 1_000  #: old jobs
DAYS_MAX = 40  #: a filter for a longer time does not use the terms of its days
#: The columns of `jobs` from which the terms of a job follow.
COLUMNS: Final = ("uid", "id", "project", "state", "type", "ended_at_ms", "info")

#: A term is 16 times the number of a property, plus the number of a state. Days have negative numbers.
_STATE_NUMBERS: Final = {state: number for number, state in enumerate((*TERMINAL, *UNFINISHED))}
_STATES_MAX: Final = 16


class _Searched(Struct):
    """The fields of `JobInfo` that have terms, but no columns."""

    function: str = ""
    labels: dict[str, str] = {}


_decode_searched = msgpack.Decoder(_Searched).decode


# ---- terms


def code_properties(type: str, function: str) -> list[int]:
    """Return the numbers of the properties that a job shares with the other calls of its function."""
    return [_number(f"type {type}"), function_property(function)]


def own_properties(job_id: str, labels: Iterable[tuple[str, str]]) -> list[int]:
    """Return the numbers of the labels of a job, and of the schedule that its id names."""
    properties = list(starmap(label_property, labels))
    if "Z" in job_id:  # most ids need no closer look
        properties.append(_number(f"schedule {schedule_of(job_id)}"))
    return properties


def wanted_properties(wanted: JobFilter) -> list[list[int]]:
    """Return lists of properties. A job that matches the filter has one property of each list."""
    choices = [[label_property(key, value)] for key, value in wanted.labels().items()]
    if wanted.schedule:
        choices.append([_number(f"schedule {wanted.schedule}")])
    if wanted.function:
        choices.append([function_property(wanted.function)])
    if wanted.type:
        choices.append([_number(f"type {name}") for name in set(wanted.type)])
    return choices


def function_property(function: str) -> int:
    """A filter may leave out the app and the module, so only the last name counts."""
    name = function.replace("/", ".").replace(":", ".").rpartition(".")[2]
    return _number(f"function {name}")


def label_property(key: str, value: str) -> int:
    return _number(f"label {key}={value}")


def terms_of(properties: Iterable[int], states: Iterable[str]) -> list[int]:
    """Return the term of each of the properties in each of the states."""
    return [_STATES_MAX * number + _STATE_NUMBERS[state] for state in states for number in properties]


def _number(text: str) -> int:
    return crc32(text.encode())


# ---- the tables


def create_tables(connection: SqlConnection) -> None:
    """The tables are no part of a version of the schema, because the previous release refuses a newer version."""
    options = "WITHOUT ROWID" if connection.is_sqlite else ""
    terms = "term BIGINT NOT NULL, uid BIGINT NOT NULL, PRIMARY KEY (term, uid)"
    connection.execute(f"CREATE TABLE IF NOT EXISTS job_terms ({terms}) {options}")
    progress = "id INTEGER NOT NULL PRIMARY KEY, position BIGINT NOT NULL, last_unindexed BIGINT NOT NULL"
    connection.execute(f"CREATE TABLE IF NOT EXISTS term_index ({progress})")


def stored_properties(connection: SqlConnection, wanted: JobFilter) -> list[list[int]]:
    """Like `wanted_properties`, but also with the properties that only the table `job_terms` has."""
    choices = wanted_properties(wanted)
    if wanted.project:
        choices.append([_number(f"project {name}") for name in set(wanted.project)])
    # A job does not end before it is submitted, unless the clock was set back in between.
    ended_after_ms = max(wanted.ended_after_ms, wanted.submitted_after_ms - DAY_MS)
    if ended_after_ms:
        last_day = -((scalar(connection, "SELECT min(term) FROM job_terms") or 0) // _STATES_MAX)
        if wanted.ended_before_ms:
            last_day = min(last_day, wanted.ended_before_ms // DAY_MS)
        days = range(ended_after_ms // DAY_MS, last_day + 1)
        if len(days) <= DAYS_MAX:
            choices.append([-day for day in days])
    return choices


def replace_jobs(connection: SqlConnection, old: Iterable[Sequence[Any]], new: Iterable[Sequence[Any]]) -> None:
    """Update the index for jobs whose values of COLUMNS have changed from `old` to `new`."""
    old_entries, new_entries = _entries(old), _entries(new)
    removed = defaultdict[int, list[int]](list)
    for term, uid in old_entries - new_entries:
        removed[term].append(uid)
    for term, uids in removed.items():
        for part in chunks(uids):
            connection.execute(f"DELETE FROM job_terms WHERE term = ? AND uid IN {marks(part)}", [term, *part])
    write_rows(connection, "job_terms", ("term", "uid"), sorted(new_entries - old_entries))


def last_unindexed(connection: SqlConnection, position: int) -> int:
    """Return the highest uid that the index may lack, given the position of the database; 0 if it is complete."""
    uid: int | None = scalar(connection, "SELECT last_unindexed FROM term_index WHERE position = ?", position)
    if uid is None:
        return scalar(connection, "SELECT max(uid) FROM jobs") or 0
    return uid


def note_progress(connection: SqlConnection, position: int, last_unindexed: int) -> None:
    """Call this in each transaction that changes the jobs or the index, with the new position of the database."""
    connection.execute("REPLACE INTO term_index VALUES (1, ?, ?)", [position, last_unindexed])


def index_old_jobs(connection: SqlConnection, last_unindexed: int) -> int:
    """Index the newest of the jobs that the index may lack. Return the new value of `last_unindexed`."""
    if not last_unindexed:
        return 0
    query = f"SELECT {', '.join(COLUMNS)} FROM jobs WHERE uid <= ? ORDER BY uid DESC LIMIT ?"
    rows = list(connection.execute(query, [last_unindexed, INDEXED_AT_ONCE]))
    replace_jobs(connection, (), rows)
    if len(rows) < INDEXED_AT_ONCE:
        return 0
    lowest_uid: int = rows[-1][0]
    return lowest_uid - 1


def _entries(rows: Iterable[Sequence[Any]]) -> set[tuple[int, int]]:
    """Return the rows of `job_terms` for the values of COLUMNS."""
    entries = set()
    for uid, job_id, project, state, type, ended_at_ms, info in rows:
        if info is None:  # lists leave out these jobs
            continue
        try:
            searched = _decode_searched(info)
        except (DecodeError, UnicodeDecodeError):  # one damaged row must not stop all writes
            searched = _Searched()
        terms = _common_terms(project, type, searched.function, ended_at_ms // DAY_MS, state)
        if own := own_properties(job_id, searched.labels.items()):
            terms = terms + terms_of(own, (state,))
        for term in terms:
            entries.add((term, uid))
    return entries


@lru_cache(1_000)
def _common_terms(project: str, type: str, function: str, day: int, state: str) -> list[int]:
    return terms_of([*code_properties(type, function), _number(f"project {project}"), -day], (state,))
