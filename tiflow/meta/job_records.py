"""Reads and writes `JobRecord`s, with the same statements in the archive and in the mirror. All functions block."""

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import chain
from typing import Any, Final

import sqlalchemy as sa
from msgspec import Struct, msgpack
from msgspec.structs import astuple

from tiflow.meta.records import JobRecord, JobRow, SharedCode
from tiflow.meta.tables import JOB_ARCHIVES, JOB_CODE, JOBS
from tiflow.spec.model import Blob

PAGE_JOBS: Final = 500
PAGE_BYTES: Final = 2 << 20  #: a page ends with the job that exceeds this size
#: maximum number of keys in one statement: SQLite accepts 32,766 variables, and MySQL limits packets
CHUNK_KEYS = 500
STATEMENT_ROWS = 100  #: rows that one statement inserts into SQLite
PART_BYTES = 4 << 20  #: maximum size of a row of JOB_ARCHIVES

decode_blobs = msgpack.Decoder(tuple[Blob, ...]).decode


class Written(Struct):
    """What `write_records` has done, for the additional tables of the archive."""

    growth: Counter[str]  #: bytes by project
    replaced: list[int]  #: the uids of the jobs that had rows before
    dropped_code: list[str]


# ---- reading


def read_records(connection: sa.Connection, uids: Sequence[int]) -> list[JobRecord]:
    """Return the records of up to PAGE_JOBS jobs, in order, until a page is full. A job without rows is removed."""
    rows = connection.execute(JOBS.select().where(JOBS.c.uid.in_(uids))).mappings()
    jobs = {row["uid"]: JobRow(**row) for row in rows}
    code: dict[str, SharedCode | None] = {}
    size_bytes = 0
    for count, uid in enumerate(uids):
        if size_bytes >= PAGE_BYTES:
            uids = uids[:count]
            break
        job = jobs.get(uid)
        if job is None:
            continue
        size_bytes += job.archived_bytes
        if job.code not in code:
            found = code[job.code] = _read_code(connection, job.code)
            size_bytes += len(found.body) if found is not None else 0

    bodies = _read_bodies(connection, uids)
    records = []
    for uid in uids:
        if uid in jobs:
            records.append(JobRecord(uid, jobs[uid], bodies.get(uid, b""), code[jobs[uid].code]))
        else:
            records.append(JobRecord(uid))
    return records


_SELECT_CODE = JOB_CODE.select().where(JOB_CODE.c.digest == sa.bindparam("digest"))


def _read_code(connection: sa.Connection, digest: str) -> SharedCode | None:
    row = connection.execute(_SELECT_CODE, {"digest": digest}).first()
    if row is None:
        return None
    return SharedCode(digest, row.project, row.body, decode_blobs(row.blobs))


def _read_bodies(connection: sa.Connection, uids: Collection[int]) -> dict[int, bytes]:
    query = sa.select(JOB_ARCHIVES).where(JOB_ARCHIVES.c.uid.in_(uids)).order_by(*JOB_ARCHIVES.primary_key)
    parts: dict[int, list[bytes]] = {}
    for row in connection.execute(query):
        parts.setdefault(row.uid, []).append(row.body)
    return {uid: b"".join(bodies) for uid, bodies in parts.items()}


# ---- writing


def write_records(connection: sa.Connection, records: Sequence[JobRecord]) -> Written:
    """Write the last record of each job, and delete the code that no job needs any longer."""
    newest = {record.uid: record for record in records}
    written, old_code = Written(Counter(), [], []), set()
    for part in chunks(newest):
        query = sa.select(JOBS.c.uid, JOBS.c.project, JOBS.c.code, JOBS.c.archived_bytes).where(JOBS.c.uid.in_(part))
        for uid, project, digest, size_bytes in connection.execute(query):
            written.replaced.append(uid)
            written.growth[project] -= size_bytes
            old_code.add(digest)
    delete_rows(connection, (JOBS, JOB_ARCHIVES), written.replaced)

    jobs, parts, needed_code = [], [], set()
    for uid, record in newest.items():
        job, body = record.job, record.body
        if job is None:
            continue
        jobs.append(astuple(job))
        for number, start in enumerate(range(0, len(body), PART_BYTES)):
            parts.append((uid, number, body[start : start + PART_BYTES]))
        written.growth[job.project] += job.archived_bytes
        needed_code.add(job.code)
    write_rows(connection, JOBS, jobs)
    write_rows(connection, JOB_ARCHIVES, parts)

    code = {one.code.digest: one.code for one in records if one.code is not None and one.code.digest in needed_code}
    _add_code(connection, code, written)
    _drop_unused_code(connection, old_code - needed_code, written)
    return written


def _add_code(connection: sa.Connection, code: dict[str, SharedCode], written: Written) -> None:
    for part in chunks(code):
        for digest in connection.scalars(sa.select(JOB_CODE.c.digest).where(JOB_CODE.c.digest.in_(part))):
            del code[digest]
    rows = []
    for one in code.values():
        rows.append((one.digest, one.project, msgpack.encode(one.blobs), one.body))
        written.growth[one.project] += len(one.body)
    write_rows(connection, JOB_CODE, rows)


def _drop_unused_code(connection: sa.Connection, digests: Iterable[str], written: Written) -> None:
    columns = JOB_CODE.c.digest, JOB_CODE.c.project, sa.func.length(JOB_CODE.c.body)
    is_unused = ~sa.exists().where(JOBS.c.code == JOB_CODE.c.digest)
    for part in chunks(sorted(digests)):
        query = sa.select(*columns).where(JOB_CODE.c.digest.in_(part), is_unused)
        for digest, project, size_bytes in connection.execute(query):
            written.dropped_code.append(digest)
            written.growth[project] -= size_bytes
    for part in chunks(written.dropped_code):
        connection.execute(JOB_CODE.delete().where(JOB_CODE.c.digest.in_(part)))


def write_rows(connection: sa.Connection, table: sa.Table, rows: Sequence[tuple[Any, ...]]) -> None:
    """Insert rows, or overwrite those that exist. The values are in the order of the table's columns.

    The values go straight to the driver, because SQLAlchemy would take longer for a row than the database does.
    """
    if not rows:
        return
    names = ", ".join(f"`{column.name}`" for column in table.columns)
    mark = "?" if connection.dialect.name == "sqlite" else "%s"
    head, values = f"REPLACE INTO {table.name} ({names}) VALUES ", f"({', '.join([mark] * len(table.columns))})"
    if connection.dialect.name != "sqlite":
        connection.exec_driver_sql(head + values, list(rows))  # the driver joins them into few statements
        return
    # The driver of SQLite gives up the interpreter's lock for each statement, and a busy event loop is slow to return
    # that lock. So one statement has many rows.
    for start in range(0, len(rows), STATEMENT_ROWS):
        part = rows[start : start + STATEMENT_ROWS]
        connection.exec_driver_sql(head + ", ".join([values] * len(part)), tuple(chain.from_iterable(part)))


def delete_rows(connection: sa.Connection, tables: Collection[sa.Table], uids: Iterable[int]) -> None:
    for part in chunks(uids):
        for table in tables:
            connection.execute(table.delete().where(table.c.uid.in_(part)))


def chunks(values: Iterable[Any]) -> Iterator[list[Any]]:
    """Split values into lists that fit into one statement."""
    listed = list(values)
    return (listed[start : start + CHUNK_KEYS] for start in range(0, len(listed), CHUNK_KEYS))
