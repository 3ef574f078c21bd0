"""Reads and writes `JobRecord`s, with the same statements in the archive and in the mirror. All functions block."""

from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from operator import attrgetter
from typing import Any, Final

from msgspec import Struct, msgpack
from msgspec.structs import astuple

from tiflow.meta import job_terms
from tiflow.meta.records import JobRecord, JobRow, SharedCode
from tiflow.meta.sql import SqlConnection, delete_in, names, select_in, write_rows
from tiflow.spec.model import Blob

PAGE_JOBS: Final = 500
PAGE_BYTES: Final = 2 << 20  #: a page ends with the job that exceeds this size
PART_BYTES = 4 << 20  #: maximum size of a row of `job_archives`
JOB_COLUMNS: Final = JobRow.__struct_fields__

decode_blobs = msgpack.Decoder(tuple[Blob, ...]).decode
_indexed_values = attrgetter(*job_terms.COLUMNS)


class Written(Struct):
    """What `write_records` has done, for the additional tables of the archive."""

    growth: Counter[str]  #: bytes by project
    replaced: list[int]  #: the uids of the jobs that had rows before
    dropped_code: list[str]


# ---- reading


def job_row(values: Sequence[Any]) -> JobRow:
    """Convert the values of JOB_COLUMNS."""
    return JobRow(**dict(zip(JOB_COLUMNS, values, strict=True)))


def read_records(connection: SqlConnection, uids: Sequence[int]) -> list[JobRecord]:
    """Return the records of up to PAGE_JOBS jobs, in order, until a page is full. A job without rows is removed."""
    rows = select_in(connection, f"SELECT {names(JOB_COLUMNS)} FROM jobs WHERE uid IN {{keys}}", uids)
    jobs = {job.uid: job for job in map(job_row, rows)}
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


def _read_code(connection: SqlConnection, digest: str) -> SharedCode | None:
    query = "SELECT project, body, blobs FROM job_code WHERE digest = ?"
    for project, body, blobs in connection.execute(query, [digest]):
        return SharedCode(digest, project, body, decode_blobs(blobs))
    return None


def _read_bodies(connection: SqlConnection, uids: Collection[int]) -> dict[int, bytes]:
    query = "SELECT uid, body FROM job_archives WHERE uid IN {keys} ORDER BY uid, part"
    parts: dict[int, list[bytes]] = {}
    for uid, body in select_in(connection, query, set(uids)):
        parts.setdefault(uid, []).append(body)
    return {uid: b"".join(bodies) for uid, bodies in parts.items()}


# ---- writing


def write_records(connection: SqlConnection, records: Sequence[JobRecord]) -> Written:
    """Write and index the last record of each job, and delete the code that no job needs any longer."""
    newest = {record.uid: record for record in records}
    written, old_code = Written(Counter(), [], []), set()
    old_values, new_values = [], []
    query = f"SELECT uid, project, code, archived_bytes, {names(job_terms.COLUMNS)} FROM jobs WHERE uid IN {{keys}}"
    for uid, project, digest, size_bytes, *values in select_in(connection, query, newest):
        written.replaced.append(uid)
        written.growth[project] -= size_bytes
        old_code.add(digest)
        old_values.append(values)
    delete_in(connection, "jobs", "uid", written.replaced)
    delete_in(connection, "job_archives", "uid", written.replaced)

    jobs, parts, needed_code = [], [], set()
    for uid, record in newest.items():
        job, body = record.job, record.body
        if job is None:
            continue
        jobs.append(astuple(job))
        new_values.append(_indexed_values(job))
        for number, start in enumerate(range(0, len(body), PART_BYTES)):
            parts.append((uid, number, body[start : start + PART_BYTES]))
        written.growth[job.project] += job.archived_bytes
        needed_code.add(job.code)
    write_rows(connection, "jobs", JOB_COLUMNS, jobs)
    write_rows(connection, "job_archives", ("uid", "part", "body"), parts)
    job_terms.replace_jobs(connection, old_values, new_values)

    code = {one.code.digest: one.code for one in records if one.code is not None and one.code.digest in needed_code}
    _add_code(connection, code, written)
    _drop_unused_code(connection, old_code - needed_code, written)
    return written


def _add_code(connection: SqlConnection, code: dict[str, SharedCode], written: Written) -> None:
    for (digest,) in select_in(connection, "SELECT digest FROM job_code WHERE digest IN {keys}", code):
        del code[digest]
    rows = []
    for one in code.values():
        rows.append((one.digest, one.project, msgpack.encode(one.blobs), one.body))
        written.growth[one.project] += len(one.body)
    write_rows(connection, "job_code", ("digest", "project", "blobs", "body"), rows)


def _drop_unused_code(connection: SqlConnection, digests: Iterable[str], written: Written) -> None:
    is_unused = "NOT EXISTS (SELECT 1 FROM jobs WHERE jobs.code = job_code.digest)"
    query = f"SELECT digest, project, length(body) FROM job_code WHERE digest IN {{keys}} AND {is_unused}"
    for digest, project, size_bytes in select_in(connection, query, sorted(digests)):
        written.dropped_code.append(digest)
        written.growth[project] -= size_bytes
    delete_in(connection, "job_code", "digest", written.dropped_code)
