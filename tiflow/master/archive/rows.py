"""Converts the replicated state to rows for the metadata database."""

import zlib
from collections.abc import Collection, Iterable, Iterator
from pathlib import Path

from msgspec import Struct, msgpack
from msgspec.structs import replace

from tiflow.config.master import MasterConfig
from tiflow.master.views.jobs import pack_info
from tiflow.meta.job_records import JobRecord
from tiflow.meta.records import Batch, EventRow, JobRow, JobVersion
from tiflow.sched.apply.machine import Machine
from tiflow.sched.apply.prune import archive_of, group_size, spec_size
from tiflow.sched.query.tasks import job_type
from tiflow.sched.state.commit import State
from tiflow.sched.state.draft import ArchiveChange
from tiflow.sched.state.model import WHOLE_ARCHIVE_FORMAT, Group, Job, JobEvents, job_state, progress
from tiflow.sched.state.snapshot import encode_state

#: approximate size of the specs and results in one transaction
BATCH_BYTES = 8 << 20
#: approximate number of result rows per transaction; more would block the event loop
BATCH_RESULT_ROWS = 20_000

OLD_FILE = "metadata.db"

_encode = msgpack.Encoder().encode


def metadata_url(config: MasterConfig) -> str:
    """Return `[metadata] url`, or the URL of the SQLite file that a leader uses until its cluster has format 3."""
    return config.metadata.url or f"sqlite:///{Path(config.data_dir).resolve() / OLD_FILE}"


class StateSource:
    """The replicated state as the source of a `Projector`."""

    def __init__(self, machine: Machine, cluster_id: str) -> None:
        self._machine = machine
        self._cluster_id = cluster_id

    def batch(self, after: int, limit: int) -> Batch:
        state = self._machine.state
        changed = state.changed_since(after, limit)
        # a full page ends at the revision of its last record; an incomplete one contains all changes
        to = changed[-1].mod_revision if len(changed) >= limit else state.revision
        versions: list[_Version] = []
        deleted: list[int] = []
        room, rows_room, last = BATCH_BYTES, BATCH_RESULT_ROWS, 0
        for record in changed:
            if (room <= 0 or rows_room <= 0) and record.mod_revision != last:
                to = last
                break
            last = record.mod_revision
            if isinstance(record, Job):
                version = _version(state, record)
                room -= _size(version)
                rows_room -= len(version.archive.results) if version.archive is not None else 0
                versions.append(version)
            else:
                deleted.append(record.uid)
        return Batch(
            to,
            written=self._written(versions),
            deleted=tuple(deleted),
            persisted=state.persisted,
            pruned=state.pruned_total,
            is_cut=to < state.revision,
        )

    def job_revisions(self) -> Iterator[tuple[int, int]]:
        jobs = list(self._machine.state.jobs.values())
        return ((job.uid, job.mod_revision) for job in jobs)

    def versions(self, uids: Collection[int]) -> list[tuple[int, Iterable[JobVersion]]]:
        state = self._machine.state
        found = ((uid, state.job_of(uid)) for uid in uids)
        return [(uid, self._written([_version(state, job)])) for uid, job in found if job is not None]

    def _written(self, versions: "list[_Version]") -> Iterator[JobVersion]:
        for version in versions:
            archive = version.archive
            yield JobVersion(
                job=_row(version.job, version.groups, self._cluster_id, archive),
                events=_events(version.events),
                archive=pack_archive(archive) if archive is not None else None,
            )


class _Version(Struct, frozen=True):
    """Frozen values, so that rows can be built from them in another thread while the state changes."""

    job: Job
    groups: tuple[Group, ...]
    events: JobEvents | None
    archive: State | None


def _version(state: State, job: Job) -> _Version:
    archive = archive_of(state, job) if job.ended_at_ms else None
    return _Version(job, state.groups_of(job), state.events.get(job.uid), archive)


def _size(version: _Version) -> int:
    """Return the approximate size of the version, including the bytes that are built from it."""
    size = spec_size(version.job.spec)
    if (archive := version.archive) is not None:
        size += size + sum(group_size(group.spec) for group in archive.groups.values() if group.spec)
        size += archive.results.size()
    return size


def record_of(change: ArchiveChange) -> JobRecord:
    """Return the rows of a change to the archive of the masters."""
    if change.imported:
        return replace(msgpack.decode(change.imported, type=JobRecord), checkpoints=change.checkpoints)
    record = JobRecord(
        change.uid, None, _events(change.events), checkpoints=change.checkpoints, deleted=change.deleted
    )
    if change.job is None:
        return record
    (job,) = change.job.jobs.values()
    row = replace(_row(job, tuple(change.job.groups.values()), "", change.job), spec=b"")
    return replace(record, job=row, body=pack_archive(change.job))


def pack_archive(state: State) -> bytes:
    """Serialize a state for `history.unpack_archive`."""
    return zlib.compress(b"".join(encode_state(state)), level=1)


def _row(job: Job, groups: tuple[Group, ...], cluster_id: str, archive: State | None) -> JobRow:
    sums = progress(groups)
    return JobRow(
        uid=job.uid,
        id=job.id,
        cluster_id=cluster_id,
        state=str(job_state(job, groups)),
        type=job_type(job),
        spec=_encode(job.spec),
        token=job.token,
        priority=job.spec.priority,
        total=sums.total + job.dropped,
        succeeded=sums.succeeded + job.dropped - job.dropped_failed - job.dropped_canceled,
        failed=sums.failed + job.dropped_failed,
        canceled=sums.canceled + job.dropped_canceled,
        submitted_at_ms=job.submitted_at_ms,
        started_at_ms=job.started_at_ms,
        ended_at_ms=job.ended_at_ms,
        mod_revision=job.mod_revision,
        info=pack_info(job, groups) if archive is not None and archive.format >= WHOLE_ARCHIVE_FORMAT else None,
    )


def _events(record: JobEvents | None) -> tuple[EventRow, ...]:
    if record is None:
        return ()
    rows: list[EventRow] = []
    if record.omitted:
        first = record.events[0]
        text = f"{record.omitted} events omitted: the database was unavailable"
        rows.append(EventRow(record.uid, first.revision, 0, first.at_ms, "omitted", text))
    seq = 0
    for before, event in zip((None, *record.events), record.events, strict=False):
        seq = seq + 1 if before is not None and before.revision == event.revision else 1
        rows.append(EventRow(record.uid, event.revision, seq, event.at_ms, event.kind, event.message, event.by))
    return tuple(rows)
