"""Collects the changes that the projector writes to the metadata database.

Changes come from three places, and a batch has some of each:

- The archive lists its changes by number. A new database starts at number 0, which fills in all archived jobs.
- The state orders its jobs and its notes of deletions by revision.
- The leader notes in memory which checkpoints commands have changed. A new leader does not know what its predecessor
  has written, so it starts by writing the checkpoints of all jobs in the state.

A job may move between the state and the archive at any time. Each move is a later change in one of the two, and the
projector writes one batch at a time, so the last write for a job always has its current version.
"""

import asyncio
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import islice
from typing import TypeAlias

from tiflow.master.archive.copy import ArchiveCopy
from tiflow.master.archive.rows import event_rows, job_row, pack_for_mirror, with_spec
from tiflow.master.archive.values import Values
from tiflow.meta.archive_file import ArchiveFile
from tiflow.meta.job_records import JobRecord
from tiflow.meta.queries import unpack_archive
from tiflow.meta.records import Batch, JobVersion, Position
from tiflow.sched.apply.archiving.prune import archive_of
from tiflow.sched.apply.checkpoints import COPIED, has_inherited
from tiflow.sched.apply.machine import Machine
from tiflow.sched.state.draft import Draft
from tiflow.sched.state.model import Group, History, Job, JobEvents, Saved
from tiflow.sched.state.tables import Tables

BATCH_JOBS = 100  #: jobs from the state in one batch; the event loop collects them without a pause
BATCH_BYTES = 8 << 20  #: approximate total size of the specs in one batch
BATCH_RESULT_ROWS = 20_000  #: approximate number of result rows in one batch
CHECKPOINT_JOBS, CHECKPOINT_BYTES = 1_000, 32 << 20  #: the same limits for the checkpoints in one batch

#: Builds a version in a thread. A builder holds only frozen values, so the state may change in the meantime.
_Builder: TypeAlias = Callable[[], JobVersion]
_Checkpoints: TypeAlias = dict[str, Saved | None]


class MirrorSource:
    """The `projector.Source` of one term. It must be used within `watching`."""

    def __init__(self, machine: Machine, copy: ArchiveCopy, values: Values) -> None:
        self._machine = machine
        self._copy = copy
        self._values = values
        self._changed_keys: dict[int, set[str] | None] = {}  #: of checkpoints, by job uid; None: all keys
        self._jobs_in_flight = 0  #: the jobs whose checkpoints are in the last batch
        self._files_in_flight: set[str] = set()  #: files that must not be deleted while the batch is written
        self._wanted: list[int] = []

    @property
    def jobs_with_new_checkpoints(self) -> int:
        """The number of jobs whose newest checkpoints the database may lack."""
        return len(self._changed_keys) + self._jobs_in_flight

    @contextmanager
    def watching(self) -> Iterator[None]:
        self._machine.before_commit.append(self._note_checkpoints)
        try:
            with self._values.kept(self._files_in_flight):
                yield
        finally:
            self._machine.before_commit.remove(self._note_checkpoints)

    def write_again(self, uids: list[int]) -> None:
        """Add these archived jobs to the next batch, because the database lacks them."""
        self._wanted = uids

    def _note_checkpoints(self, draft: Draft, _command: object) -> None:
        for change in draft.checkpoints:
            keys = self._changed_keys.setdefault(change.uid, set())
            if COPIED in change.fences:
                self._changed_keys[change.uid] = None
            elif keys is not None:
                keys.update(change.values)
        if draft.unarchived:
            self._changed_keys[draft.unarchived[0].uid] = None

    # ---- the methods of `projector.Source`

    def position(self) -> Position:
        return Position(self._machine.state.revision, self._machine.state.archived)

    def histories(self) -> tuple[History, ...]:
        return self._machine.state.histories

    def origin(self) -> str:
        return self._machine.state.origin

    def restart(self) -> None:
        state = self._machine.state
        self._changed_keys.update((uid, None) for uid in state.checkpoints.jobs if uid in state.job_ids)

    def read_value(self, file: str) -> bytes:
        return self._values.read_blocking(file)

    async def batch(self, after: Position, refused: Collection[int]) -> Batch:
        self._files_in_flight.clear()
        self._jobs_in_flight = 0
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
        checkpoints = self._take_checkpoints(refused)
        is_cut = archived < until or revision < state.revision or bool(self._changed_keys)
        written = await asyncio.to_thread(lambda: [build() for build in builders]) if builders else []
        return Batch(Position(revision, archived), (*written, *checkpoints), deleted, is_cut, state.next_placement)

    async def version(self, uid: int) -> JobVersion | None:
        self._files_in_flight.clear()
        state = self._machine.state
        while (job := state.job_of(uid)) is None:
            builders = await self._from_archive(lambda file: file.records([uid]))
            if uid not in state.job_ids:
                return await asyncio.to_thread(builders[0]) if builders else None
        if not has_inherited(state, job):
            return await asyncio.to_thread(_builder(state, job))
        return await asyncio.to_thread(_builder(state, job, self._checkpoints(uid)))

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
        # The state has the large checkpoints of an archived job. If the job expires during the read, they are gone,
        # and its version would delete them from the database.
        expired_total = -1
        while expired_total != state.expired_total:
            expired_total = state.expired_total
            records = await self._copy.read(read)
        builders: list[_Builder] = []
        for record in records:
            if record.deleted or record.uid in state.deleted:
                continue  # only the note of a deletion removes a job from the database; an expiry does not
            if record.job is None or record.uid in state.job_ids:
                builders.append(partial(JobVersion, record.uid, events=record.events))
            else:
                builders.append(partial(_archived_version, record, self._checkpoints(record.uid)))
        return builders

    def _take_checkpoints(self, refused: Collection[int]) -> list[JobVersion]:
        """Return the changed checkpoints of the first jobs. A job's checkpoints are never split between batches, so
        the database always has a combination of values that the job has really had."""
        state, versions, size = self._machine.state, [], 0
        for uid in list(islice(self._changed_keys, CHECKPOINT_JOBS)):
            if size >= CHECKPOINT_BYTES:
                break
            keys = self._changed_keys.pop(uid)
            job = state.job_of(uid)
            if job is None or uid in refused or not has_inherited(state, job):
                continue  # all its checkpoints are written later, unless it was deleted
            checkpoints = self._checkpoints(uid, keys)
            size += sum(saved.size for saved in checkpoints.values() if saved is not None)
            versions.append(JobVersion(uid, checkpoints=checkpoints, has_all_checkpoints=keys is None))
        self._jobs_in_flight = len(versions)
        return versions

    def _checkpoints(self, uid: int, keys: Collection[str] | None = None) -> _Checkpoints:
        """Return these checkpoints of a job from the state, or all of them, and keep their files."""
        values = self._machine.state.checkpoints.of(uid).values
        found = {key: values.get(key) for key in (values if keys is None else keys)}
        self._files_in_flight.update(saved.file for saved in found.values() if saved is not None and saved.file)
        return found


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


def _builder(state: Tables, job: Job, checkpoints: _Checkpoints | None = None) -> _Builder:
    archive = archive_of(state, job) if job.ended_at_ms else None
    return partial(_current_version, job, state.groups_of(job), state.events.get(job.uid), archive, checkpoints)


def _current_version(
    job: Job,
    groups: tuple[Group, ...],
    events: JobEvents | None,
    archive: Tables | None,
    checkpoints: _Checkpoints | None,
) -> JobVersion:
    return JobVersion(
        job.uid,
        job=with_spec(job_row(job, groups), job),
        events=event_rows(events),
        archive=None if archive is None else pack_for_mirror(archive),
        checkpoints=checkpoints or {},
        has_all_checkpoints=checkpoints is not None,
    )


def _archived_version(record: JobRecord, large_checkpoints: _Checkpoints) -> JobVersion:
    assert record.job is not None
    archive = unpack_archive(record.body)
    return JobVersion(
        record.uid,
        job=with_spec(record.job, archive.jobs[record.job.id]),
        events=record.events,
        archive=pack_for_mirror(archive),
        checkpoints={**{saved.key: saved for saved in record.checkpoints}, **large_checkpoints},
        has_all_checkpoints=True,
    )
