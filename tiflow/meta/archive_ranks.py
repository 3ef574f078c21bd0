"""The order in which jobs leave a full archive, and the size of the jobs that are promised to stay.

The tables are no part of a version of the schema, because the previous release refuses a newer version. They follow
the table `changes` in slices, so they catch up with jobs that were written without them. Triggers do the rest, so a
job loses its rank whichever release removes it.
"""

import re
from typing import Final

from msgspec import Struct, msgpack

from tiflow.meta.archive_schema import ArchiveConnection
from tiflow.meta.sql import scalar
from tiflow.spec.cron import schedule_of
from tiflow.spec.data.blobs import Use
from tiflow.spec.model import ORDINARY_KEEP_MS_MAX
from tiflow.spec.rules import is_generated_id

RANKED_AT_ONCE = 1_000  #: changes, besides those of the same write
#: Lower ranks expire first. A job that has not succeeded adds 1 to the first two ranks.
ORDINARY, CHOSEN_ID, PROMISED = 0, 2, 4
IS_PROMISED: Final = f"kept_until_ms > jobs.ended_at_ms + {ORDINARY_KEEP_MS_MAX}"  #: SQL for a row of `jobs`

_STATEMENTS: Final = (
    """CREATE TABLE job_ranks (project TEXT, rank INTEGER, at_ms INTEGER, uid INTEGER, size_bytes INTEGER,
        result_bytes INTEGER, PRIMARY KEY (project, rank, at_ms, uid)) WITHOUT ROWID""",
    "CREATE TABLE promised (project TEXT PRIMARY KEY, size_bytes INTEGER, result_bytes INTEGER)",
    "CREATE TABLE ranked AS SELECT 0 AS position",
    f"""CREATE TRIGGER add_promise AFTER INSERT ON job_ranks WHEN new.rank = {PROMISED} BEGIN
        INSERT INTO promised VALUES (new.project, new.size_bytes, new.result_bytes) ON CONFLICT (project)
        DO UPDATE SET size_bytes = size_bytes + new.size_bytes, result_bytes = result_bytes + new.result_bytes;
    END""",
    f"""CREATE TRIGGER end_promise AFTER DELETE ON job_ranks WHEN old.rank = {PROMISED} BEGIN
        UPDATE promised SET size_bytes = size_bytes - old.size_bytes, result_bytes = result_bytes - old.result_bytes
        WHERE project = old.project;
        DELETE FROM promised WHERE project = old.project AND size_bytes = 0;
    END""",
    """CREATE TRIGGER drop_rank AFTER DELETE ON jobs BEGIN DELETE FROM job_ranks
        WHERE project = old.project AND rank IN (0, 1, 2, 3, 4) AND at_ms = old.ended_at_ms AND uid = old.uid;
    END""",
)
#: Shared code counts for its first job.
_SIZES: Final = f"""SELECT archived_bytes + ifnull((SELECT length(body) FROM job_code WHERE digest = jobs.code
        AND NOT EXISTS (SELECT 1 FROM jobs AS other WHERE other.code = jobs.code AND other.uid < jobs.uid)), 0),
    (SELECT ifnull(sum(size_bytes), 0) FROM job_blobs WHERE uid = jobs.uid AND use = {Use.RESULT:d})
    FROM jobs WHERE uid = ?"""
#: the ends of the ids of follow-ups, of the next runs of workflows, and of Celery's messages
_find_derived_end = re.compile(r"\.((on-[a-z]+|next)-[0-9a-f]+|\d+\.[0-9a-f]{14})\Z").search


class _Origin(Struct):
    has_id_of_step: bool = False  #: see `master.views.jobs.pack_info`


_decode_origin = msgpack.Decoder(_Origin).decode


def position(connection: ArchiveConnection) -> int:
    """Return the number of the last change whose job has its rank."""
    has_tables = scalar(connection, "SELECT 1 FROM sqlite_master WHERE name = 'ranked'")
    return scalar(connection, "SELECT position FROM ranked") if has_tables else 0


def promised(connection: ArchiveConnection) -> dict[str, tuple[int, int]]:
    """Return the size of each project's promised jobs in the archive, and the size of their large results."""
    rows = connection.execute("SELECT * FROM promised") if position(connection) else ()
    return {project: (size_bytes, result_bytes) for project, size_bytes, result_bytes in rows}


def catch_up(connection: ArchiveConnection, to: int, new_changes: int = 0) -> bool:
    """Rank the jobs of the next changes, within a write. Return whether that has reached the last change, `to`."""
    after, limit = position(connection), new_changes + RANKED_AT_ONCE
    if after == to:
        return True
    for statement in () if after else _STATEMENTS:
        connection.execute(statement)
    columns = f"number, uid, id, project, state, ended_at_ms, info, {IS_PROMISED}"
    query = f"SELECT {columns} FROM changes LEFT JOIN jobs USING (uid) WHERE number > ? ORDER BY number LIMIT ?"
    rows, ranks = connection.execute(query, [after, limit]).fetchall(), []
    for _, uid, job_id, project, state, ended_at_ms, info, is_promised in rows:
        if is_promised:
            ranks.append((project, PROMISED, ended_at_ms, uid, *connection.execute(_SIZES, [uid]).fetchone()))
        elif job_id is not None:
            rank = CHOSEN_ID if _has_chosen_id(job_id, info) else ORDINARY
            ranks.append((project, rank + (state != "succeeded"), ended_at_ms, uid, 0, 0))
    connection.executemany("INSERT INTO job_ranks VALUES (?, ?, ?, ?, ?, ?) ON CONFLICT DO NOTHING", ranks)
    reached = rows[-1][0] if len(rows) == limit else to
    connection.execute("UPDATE ranked SET position = ?", [reached])
    return reached == to


def _has_chosen_id(job_id: str, info: bytes | None) -> bool:
    if is_generated_id(job_id) or ("Z" in job_id and schedule_of(job_id)) or _find_derived_end(job_id):
        return False
    return not (info and _decode_origin(info).has_id_of_step)
