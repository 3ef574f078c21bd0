"""Collects the changes that the projector writes to the metadata database.

Changes come from two places, and a batch has some of each:

- The archive lists its changes by number. A new database starts at number 0, which fills in all archived jobs.
- The state orders its jobs and its notes of deletions by revision.

A job may move between the state and the archive at any time. Each move is a later change in one of the two, and the
projector writes one batch at a time, so the last write for a job always has its current version.
"""

import asyncio
from collections.abc import Callable, Collection
from functools import partial
from typing import TypeAlias

from tiflow.master.archive.copy import ArchiveCopy
from tiflow.master.archive.rows import event_rows, job_row, pack_for_mirror, with_spec
from tiflow.meta.archive_file import ArchiveFile
from tiflow.meta.job_records import JobRecord
from tiflow.meta.queries import unpack_archive
from tiflow.meta.records import Batch, JobVersion, Position
from tiflow.sched.apply.machine import Machine
from tiflow.sched.state.model import Group, History, Job, JobEvents
from tiflow.sched.state.tables import Tables

BATCH_JOBS = 100  #: jobs from the state in one batch; the event loop collects them without a pause
BATCH_BYTES = 8 << 20  #: approximate total size of the specs in one batch
BATCH_RESULT_ROWS = 20_000  #: approximate number of result rows in one batch

#: Builds a version in a thread. A builder holds only frozen values, so the state may change in the meantime.
_Builder: TypeAlias = Callable[[], JobVersion]


class MirrorSource:
    """The `projector.Source` of one term."""

    def __init__(self, machine: Machine, copy: ArchiveCopy) -> None:
        self._machine = machine
        self._copy = copy
        self._wanted: list[int] = []

    def write_again(self, uids: list[int]) -> None:
        """Add these archived jobs to the next batch, because the database lacks them."""
        self._wanted = uids

    # ---- the methods of `projector.Source`

    def position(self) -> Position:
        return Position(self._machine.state.revision, self._machine.state.archived)

    def histories(self) -> tuple[History, ...]:
        return self._machine.state.histories

    def origin(self) -> str:
        return self._machine.state.origin

    async def batch(self, after: Position) -> Batch:
        wanted, self._wanted = self._wanted, []
        archived, until = after.archived, self._machine.state.archived

        def read(file: ArchiveFile) -> list[JobRecord]:
            nonlocal archived
            page = file.read(after.archived, until)
            archived = page.to
            return file.records(wanted) + [record for _, record in page.changes]

        builders = await self._from_archive(read) if wanted or archived < until else []
        # no await follows until the builders exist, so they all describe the same state
        state = self._machine.state
        revision, jobs, deleted = _changed_jobs(state, after.revision)
        builders += [_builder(state, job) for job in jobs]
        is_cut = archived < until or revision < state.revision
        written = await asyncio.to_thread(lambda: [build() for build in builders]) if builders else []
        return Batch(Position(revision, archived), tuple(written), deleted, is_cut, state.next_placement)

    async def version(self, uid: int) -> JobVersion | None:
        state = self._machine.state
        while (job := state.job_of(uid)) is None:
            builders = await self._from_archive(lambda file: file.records([uid]))
            if uid not in state.job_ids:
                return await asyncio.to_thread(builders[0]) if builders else None
        return await asyncio.to_thread(_builder(state, job))

    async def unknown(self, uids: Collection[int]) -> list[int]:
        others = [uid for uid in uids if uid not in self._machine.state.job_ids]
        if not others or not self._machine.state.archived:
            return others
        archived = await self._copy.read(lambda file: file.history.archived_revisions(others))
        return [uid for uid in others if uid not in archived]

    # ---- parts of a batch

    async def _from_archive(self, read: Callable[[ArchiveFile], list[JobRecord]]) -> list[_Builder]:
        state = self._machine.state
        if not state.archived:
            return []
        records = await self._copy.read(read)
        builders: list[_Builder] = []
        for record in records:
            if record.deleted or record.uid in state.deleted:
                continue  # only the note of a deletion removes a job from the database; an expiry does not
            if record.job is None or record.uid in state.job_ids:
                builders.append(partial(JobVersion, record.uid, events=record.events))
            else:
                builders.append(partial(_archived_version, record))
        return builders


def _changed_jobs(state: Tables, after: int) -> tuple[int, list[Job], tuple[int, ...]]:
    """Return the revision at which the next batch ends, the jobs that were written up to then, and the uids of the
    jobs that were deleted."""
    changed = state.changed_since(after, BATCH_JOBS)
    # a full page ends at the revision of its last record; an incomplete one contains all changes
    revision = changed[-1].mod_revision if len(changed) >= BATCH_JOBS else state.revision
    jobs, deleted = [], []
    size = result_rows = last = 0
    for record in changed:
        if (size >= BATCH_BYTES or result_rows >= BATCH_RESULT_ROWS) and record.mod_revision != last:
            revision = last
            break
        last = record.mod_revision
        if not isinstance(record, Job):
            deleted.append(record.uid)
            continue
        jobs.append(record)
        size += record.spec_bytes
        if record.ended_at_ms:
            result_rows += record.result_rows
    return revision, jobs, tuple(deleted)


def _builder(state: Tables, job: Job) -> _Builder:
    archive = state.copy_of(job) if job.ended_at_ms else None
    return partial(_current_version, job, state.groups_of(job), state.events.get(job.uid), archive)


def _current_version(
    job: Job,
    groups: tuple[Group, ...],
    events: JobEvents | None,
    archive: Tables | None,
) -> JobVersion:
    return JobVersion(
        job.uid,
        job=with_spec(job_row(job, groups), job),
        events=event_rows(events),
        archive=None if archive is None else pack_for_mirror(archive),
    )


def _archived_version(record: JobRecord) -> JobVersion:
    assert record.job is not None
    archive = unpack_archive(record.body)
    return JobVersion(
        record.uid,
        job=with_spec(record.job, archive.jobs[record.job.id]),
        events=record.events,
        archive=pack_for_mirror(archive),
    )
