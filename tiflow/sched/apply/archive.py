"""The archive of the masters: the part of the state that is on their disks and not in their memory.

`apply` never reads it. It numbers the changes to it, and each master writes them in this order. `State.archived` is
the number of the last one.
"""

from msgspec.structs import replace

from tiflow.errors import FailedPrecondition
from tiflow.sched.apply.jobs import check_deletions
from tiflow.sched.apply.prune import archive_of
from tiflow.sched.apply.schedules import set_archived_run
from tiflow.sched.state.commands import DeleteArchived, ImportJobs, SetStorage
from tiflow.sched.state.draft import ArchiveChange, Draft
from tiflow.sched.state.model import MASTERS, JobEvents, Saved, Storage

ALL_JOBS = 0  #: as the uid of a deletion


def set_storage(draft: Draft, command: SetStorage) -> None:
    state = draft.state
    if state.storage.place != command.old_place:
        if state.storage.place == command.place:
            return
        raise FailedPrecondition("the place of the metadata has changed in the meantime; try again")
    if command.place != command.old_place:
        draft.storage = Storage(command.place, command.url, state.revision)
    draft.files_from = max(state.files_from, command.files_from)
    if command.place != MASTERS:
        draft.checkpoints += map(state.checkpoints.removal, state.checkpoints.jobs)
        if state.archived:
            draft.archived.append(ArchiveChange(ALL_JOBS, deleted=True))


def import_jobs(draft: Draft, command: ImportJobs) -> None:
    state = draft.state
    if state.storage.place == MASTERS:
        raise FailedPrecondition("the archive of the masters is in use")
    for uid, record in command.records:
        if uid not in state.deleted:
            checkpoints = () if uid in state.job_ids else _take_checkpoints(draft, uid)
            draft.archived.append(ArchiveChange(uid, checkpoints=checkpoints, imported=record))


def delete_archived(draft: Draft, command: DeleteArchived) -> None:
    state = draft.state
    jobs = {job.uid: job for job in command.jobs if job.uid not in state.job_ids and job.uid not in state.deleted}
    if jobs:
        check_deletions(state, len(jobs))
        draft.deleted_archived = tuple(job for uid, job in jobs.items() if uid != ALL_JOBS)
    for uid in command.uids:
        if uid != ALL_JOBS and uid not in draft.state.job_ids:
            draft.checkpoints.append(draft.state.checkpoints.removal(uid))
            draft.archived.append(ArchiveChange(uid, deleted=True))


def add_archive_changes(draft: Draft) -> None:
    """Add what follows from the other changes of a command: pruned jobs and old events move to the archive, and
    deleted jobs leave nothing behind."""
    state = draft.state
    if draft.deleted_jobs or draft.deleted_archived:
        for uid in [job.uid for job in draft.deleted_jobs] + [job.uid for job in draft.deleted_archived]:
            set_archived_run(draft, uid, None)
            if uid in state.checkpoints.jobs:
                draft.checkpoints.append(state.checkpoints.removal(uid))
            if state.storage.place != MASTERS and state.archived and draft.deleted_archived:  # a move may have it
                draft.archived.append(ArchiveChange(uid, deleted=True))
    if state.storage.place != MASTERS:
        return
    for archived in draft.deleted_archived:
        draft.archived.append(ArchiveChange(archived.uid, deleted=True))
    for uid, events in draft.events.items():
        if events is not None and len(events.events) > state.limits.events_max * 3 // 4:
            draft.events[uid] = _archive_old_events(draft, events)
    for job in draft.deleted_jobs:
        known = draft.events.get(job.uid) or state.events.get(job.uid)
        was_imported = job.uid < state.storage.revision
        if was_imported or job.unarchived or (known is not None and known.archived):
            draft.archived.append(ArchiveChange(job.uid, deleted=True))
    for job in draft.pruned:
        checkpoints = _take_checkpoints(draft, job.uid)
        draft.archived.append(ArchiveChange(job.uid, archive_of(state, job), state.events.get(job.uid), checkpoints))


def _archive_old_events(draft: Draft, record: JobEvents) -> JobEvents:
    """Return the newer half. Events of one revision stay together, because their position in it identifies them."""
    middle = record.events[len(record.events) // 2].revision
    old = tuple(event for event in record.events if event.revision < middle)
    if not old:
        return record
    draft.archived.append(ArchiveChange(record.uid, events=replace(record, events=old)))
    return JobEvents(record.uid, record.events[len(old) :], archived=True)


def _take_checkpoints(draft: Draft, uid: int) -> tuple[Saved, ...]:
    """Remove the checkpoints that are not files from the state, and return them."""
    table = draft.state.checkpoints
    if uid not in table.jobs:
        return ()
    inline = tuple(saved for saved in table.jobs[uid].values.values() if not saved.file)
    draft.checkpoints.append(table.removal(uid, (saved.key for saved in inline)))
    return inline
