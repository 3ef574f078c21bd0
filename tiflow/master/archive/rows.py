"""Converts jobs to the rows of the archive and of the metadata database. All functions may run in a thread."""

import zlib

from msgspec import msgpack
from msgspec.structs import replace

from tiflow.master.views.jobs import pack_info
from tiflow.meta.job_records import JobRecord
from tiflow.meta.records import EventRow, JobRow
from tiflow.sched.apply.calls import without_parent
from tiflow.sched.query.blobs import job_blobs
from tiflow.sched.query.tasks import job_type
from tiflow.sched.state.draft import ArchiveChange
from tiflow.sched.state.model import Group, Job, JobEvents, job_state, progress
from tiflow.sched.state.result_table import ResultTable
from tiflow.sched.state.snapshot import encode_state
from tiflow.sched.state.step_table import StepTable
from tiflow.sched.state.tables import Tables

ROW_BYTES = 150  #: approximate size of a row with its index entries, apart from its long values


def record_of(change: ArchiveChange) -> JobRecord:
    """Return the rows of a change to the archive of the masters."""
    events = event_rows(change.events)
    if change.job is None:
        return JobRecord(change.uid, events=events, deleted=change.deleted)
    (job,) = change.job.jobs.values()
    row = job_row(job, tuple(change.job.groups.values()))
    body = pack_archive(change.job)
    size = len(body) + len(row.info or b"") + sum(len(event.message) for event in events)
    blobs = tuple(sorted(job_blobs(change.job, job).items()))
    size += ROW_BYTES * (2 + len(events) + len(blobs))
    return JobRecord(change.uid, replace(row, archived_bytes=size), events, body, blobs=blobs)


def pack_archive(archive: Tables) -> bytes:
    """Serialize a state for `queries.unpack_archive`."""
    return zlib.compress(b"".join(encode_state(archive)), level=1)


def pack_for_mirror(archive: Tables) -> bytes:
    """Serialize only the metadata of an ended job: its errors stay, but its results, its steps and the arguments of
    a pool's calls do not. This changes `archive`, which must be a copy."""
    (job,) = archive.jobs.values()
    archive.jobs[job.id] = replace(job, expired=True)
    errors = {}
    for key, group in archive.groups.items():
        for number, row in archive.results.of_group(job.uid, group.name, failed_only=True):
            errors[job.uid, number] = replace(row, results=b"", exception=b"")
        if group.spec is not None:
            archive.groups[key] = replace(group, spec=replace(group.spec, items=()))
    archive.results = ResultTable()
    archive.results.write(errors)
    archive.steps = StepTable()
    return pack_archive(archive)


def job_row(job: Job, groups: tuple[Group, ...]) -> JobRow:
    """Return the row of a job, without its spec."""
    sums = progress(groups)
    return JobRow(
        uid=job.uid,
        id=job.id,
        state=str(job_state(job, groups)),
        type=job_type(job),
        spec=b"",
        token=job.token,
        job_key=job.key,
        failures_reported=job.failures_reported,
        priority=job.spec.priority,
        total=sums.total + job.dropped,
        succeeded=sums.succeeded + job.dropped - job.dropped_failed - job.dropped_canceled,
        failed=sums.failed + job.dropped_failed,
        canceled=sums.canceled + job.dropped_canceled,
        submitted_at_ms=job.submitted_at_ms,
        started_at_ms=job.started_at_ms,
        ended_at_ms=job.ended_at_ms,
        kept_until_ms=job.kept_until_ms,
        mod_revision=job.mod_revision,
        info=pack_info(job, groups) if job.ended_at_ms else None,
    )


def with_spec(row: JobRow, job: Job) -> JobRow:
    return replace(row, spec=msgpack.encode(without_parent(job)))


def event_rows(record: JobEvents | None) -> tuple[EventRow, ...]:
    if record is None:
        return ()
    rows: list[EventRow] = []
    if record.omitted:
        first = record.events[0]
        rows.append(
            EventRow(record.uid, first.revision, 0, first.at_ms, "omitted", f"{record.omitted} events omitted")
        )
    seq, revision = 0, 0
    for event in record.events:
        seq = seq + 1 if event.revision == revision else 1
        revision = event.revision
        rows.append(EventRow(record.uid, revision, seq, event.at_ms, event.kind, event.message, event.by))
    return tuple(rows)
