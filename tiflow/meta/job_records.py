"""All rows of a job as one value, to copy them between masters and backups. All functions block."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from itertools import accumulate, groupby
from typing import Final

import sqlalchemy as sa
from msgspec import Struct
from msgspec.structs import asdict

from tiflow.meta.records import EventRow, JobRow
from tiflow.meta.tables import JOB_ARCHIVES, JOB_EVENTS, JOBS, TABLES_OF_A_JOB
from tiflow.meta.writer import delete_rows, read_archives, write_archives, write_rows
from tiflow.sched.query.blobs import Use
from tiflow.spec.data.blobs import Key

PAGE_JOBS: Final = 200
PAGE_BYTES: Final = 2 << 20  #: a page ends with the job that exceeds this size


class JobRecord(Struct, frozen=True, omit_defaults=True):
    """The rows to add for a job, or the job's deletion.

    If `job` is set, the body replaces the earlier one. Writing a record twice changes nothing.
    This class is part of the backup format.
    """

    uid: int
    job: JobRow | None = None  #: without the spec, because the body already contains it
    events: tuple[EventRow, ...] = ()
    body: bytes = b""  #: see JOB_ARCHIVES
    deleted: bool = False
    blobs: tuple[tuple[Key, Use], ...] = ()  #: the blobs that `job` uses. Only the masters' archive stores them


def read_records(connection: sa.Connection, uids: Sequence[int]) -> list[JobRecord]:
    """Return the records of these jobs, in order, until a page is full. A job without rows is marked `deleted`."""
    column = JOB_ARCHIVES.c
    query = sa.select(column.uid, sa.func.sum(sa.func.length(column.body))).where(column.uid.in_(uids))
    sizes = Counter({row[0]: int(row[1]) for row in connection.execute(query.group_by(column.uid))})
    before = accumulate((sizes[uid] for uid in uids), initial=0)
    uids = [uid for uid, size in zip(uids, before, strict=False) if size < PAGE_BYTES]

    jobs = {
        row["uid"]: JobRow(**row) for row in connection.execute(JOBS.select().where(JOBS.c.uid.in_(uids))).mappings()
    }
    bodies = read_archives(connection, uids)
    events = defaultdict(list)
    for row in connection.execute(
        JOB_EVENTS.select().where(JOB_EVENTS.c.uid.in_(uids)).order_by(*JOB_EVENTS.primary_key)
    ):
        events[row.uid].append(EventRow(*row))

    def record(uid: int) -> JobRecord:
        if uid not in jobs and not events[uid]:
            return JobRecord(uid, deleted=True)
        return JobRecord(uid, jobs.get(uid), tuple(events[uid]), bodies.get(uid, b""))

    return [record(uid) for uid in uids]


def write_records(connection: sa.Connection, records: Iterable[JobRecord]) -> None:
    """Write records in order."""
    for deleted, same in groupby(records, lambda record: record.deleted):
        if deleted:
            delete_rows(connection, TABLES_OF_A_JOB, [record.uid for record in same])
        else:
            _add(connection, list(same))


def _add(connection: sa.Connection, records: list[JobRecord]) -> None:
    write_rows(connection, JOB_EVENTS, [asdict(event) for record in records for event in record.events])
    write_rows(connection, JOBS, [asdict(record.job) for record in records if record.job is not None])
    newest = {record.uid: record for record in records if record.job is not None}
    write_archives(connection, {uid: record.body for uid, record in newest.items()})
