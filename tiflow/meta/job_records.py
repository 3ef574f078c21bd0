"""All rows of a job as one value, to copy them between masters, databases and backups. All functions block."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from itertools import accumulate, groupby
from typing import Any, Final

import sqlalchemy as sa
from msgspec import Struct
from msgspec.structs import asdict

from tiflow.meta.records import EventRow, JobRow, archive_parts
from tiflow.meta.tables import JOB_ARCHIVES, JOB_CHECKPOINTS, JOB_EVENTS, JOBS, TABLES_OF_A_JOB
from tiflow.meta.writer import delete_rows, read_archives, upsert, write_archives
from tiflow.sched.apply.archive import ALL_JOBS
from tiflow.sched.state.model import Saved

PAGE_JOBS: Final = 200
PAGE_BYTES: Final = 2 << 20  #: a page ends with the job that exceeds this size


class JobRecord(Struct, frozen=True, omit_defaults=True):
    """Rows to add for a job, or its deletion. With `job`, its checkpoints replace all earlier ones. Writing it again
    changes nothing. It is a part of the log's format."""

    uid: int
    job: JobRow | None = None  #: without its spec, which is in the body, too
    events: tuple[EventRow, ...] = ()
    body: bytes = b""  #: see JOB_ARCHIVES
    offset: int = 0  #: position of `body` in the whole one, if that is written in parts
    checkpoints: tuple[Saved, ...] = ()  #: with their values
    deleted: bool = False


def read_records(connection: sa.Connection, uids: Sequence[int], *, checkpoints: bool) -> list[JobRecord]:
    """Return the records of the first of these jobs, as many as make a page. A job without rows is `deleted`."""
    sizes: Counter[int] = Counter()
    for column in (JOB_ARCHIVES.c.body, JOB_CHECKPOINTS.c.value)[: 1 + checkpoints]:
        uid = column.table.c.uid
        query = sa.select(uid, sa.func.sum(sa.func.length(column))).where(uid.in_(uids)).group_by(uid)
        sizes.update({row[0]: int(row[1]) for row in connection.execute(query)})
    before = accumulate((sizes[uid] for uid in uids), initial=0)
    uids = [uid for uid, size in zip(uids, before, strict=False) if size < PAGE_BYTES]

    def rows(table: sa.Table) -> Iterable[Any]:
        columns = [column for column in table.c if column is not JOBS.c.spec]
        return connection.execute(sa.select(*columns).where(table.c.uid.in_(uids)).order_by(*table.primary_key))

    jobs = {row.uid: JobRow(**row._mapping, spec=b"") for row in rows(JOBS)}
    bodies = read_archives(connection, uids)
    events, saved = defaultdict(list), defaultdict(list)
    for row in rows(JOB_EVENTS):
        events[row.uid].append(EventRow(*row))
    for row in rows(JOB_CHECKPOINTS) if checkpoints else ():
        saved[row.uid].append(saved_of(row))
    return [
        JobRecord(uid, jobs.get(uid), tuple(events[uid]), bodies.get(uid, b""), checkpoints=tuple(saved[uid]))
        if uid in jobs or uid in events or uid in bodies or uid in saved
        else JobRecord(uid, deleted=True)
        for uid in uids
    ]


def write_records(connection: sa.Connection, records: Iterable[JobRecord]) -> None:
    """Write records in order."""
    for deleted, same in groupby(records, lambda record: record.deleted):
        if not deleted:
            _add(connection, list(same))
        elif ALL_JOBS in (uids := [record.uid for record in same]):
            for table in TABLES_OF_A_JOB:
                connection.execute(table.delete())
        else:
            delete_rows(connection, TABLES_OF_A_JOB, uids)


def saved_of(row: Any) -> Saved:
    """Convert a row of JOB_CHECKPOINTS."""
    return Saved(row.key, len(row.value), row.attempt, row.updated_at_ms, row.value)


def _add(connection: sa.Connection, records: list[JobRecord]) -> None:
    bodies: dict[int, bytes] = {}
    split: dict[int, bool] = {}
    saved: dict[int, tuple[Saved, ...]] = {}
    for record in records:
        uid = record.uid
        if record.offset and uid not in bodies:
            bodies |= read_archives(connection, [uid])
            split[uid] = bool(connection.scalar(sa.select(JOBS.c.info).where(JOBS.c.uid == uid)))
        if record.body:
            bodies[uid] = bodies.get(uid, b"")[: record.offset] + record.body
        if record.job is not None:
            split[uid], saved[uid] = bool(record.job.info), ()
        saved[uid] = saved.get(uid, ()) + record.checkpoints
    write_archives(connection, {uid: archive_parts(one, split=split.get(uid, False)) for uid, one in bodies.items()})
    delete_rows(connection, (JOB_CHECKPOINTS,), [record.uid for record in records if record.job is not None])
    checkpoints = [
        {"uid": uid, "key": one.key, "value": one.value, "attempt": one.attempt, "updated_at_ms": one.at_ms}
        for uid, values in saved.items()
        for one in values
    ]
    for table, rows in (
        (JOBS, [asdict(record.job) for record in records if record.job is not None]),
        (JOB_EVENTS, [asdict(event) for record in records for event in record.events]),
        (JOB_CHECKPOINTS, checkpoints),
    ):
        if rows:
            connection.execute(upsert(connection.dialect.name, table), rows)
