"""The archive of the masters: the part of the state that is on their disks and not in their memory.

`apply` never reads the archive. It only numbers the changes, and each master writes them in that order.
`State.archived` is the number of the last change. The leader reads its own copy of the archive to decide which jobs
expire, and logs that decision, so all masters remove the same jobs.
"""

from msgspec.structs import replace

from tiflow.sched.apply.archiving.prune import archive_of
from tiflow.sched.apply.jobs import check_deletions
from tiflow.sched.apply.schedules import set_archived_run
from tiflow.sched.state.commands import DeleteArchived, ExpireArchived
from tiflow.sched.state.draft import ArchiveChange, Draft
from tiflow.sched.state.model import JobEvents, Saved
from tiflow.sched.state.quota import memory_exhausted
from tiflow.sched.state.tables import Tables

BLOCK_BYTES = 4_096  #: size of a disk block; part of the format


def delete_archived(draft: Draft, command: DeleteArchived) -> None:
    if _is_archived(draft.state, command.job.uid):
        check_deletions(draft.state, 1)
        draft.deleted_archived = (command.job,)


def expire_archived(draft: Draft, command: ExpireArchived) -> int:
    """Return the number of jobs that have expired."""
    state = draft.state
    if command.expired_before != state.expired_total:
        return 0
    draft.expired = tuple(job for job in command.jobs if _is_archived(state, job.uid))
    for job in draft.expired:
        set_archived_run(draft, job.uid, None)
        _drop_checkpoints(draft, job.uid)
        draft.archived.append(ArchiveChange(job.uid, deleted=True))
    return len(draft.expired)


def _is_archived(state: Tables, uid: int) -> bool:
    """Whether a job that the leader read from the archive has been neither unarchived nor deleted since."""
    return uid not in state.job_ids and uid not in state.deleted


def add_archive_changes(draft: Draft) -> None:
    """Add what follows from the other changes of a command: pruned jobs and old events move to the archive, and
    deleted jobs leave nothing behind."""
    state = draft.state
    for archived in draft.deleted_archived:
        set_archived_run(draft, archived.uid, None)
        _drop_checkpoints(draft, archived.uid)
        draft.archived.append(ArchiveChange(archived.uid, deleted=True))
    for uid, events in draft.events.items():
        if events is not None and _has_too_many(draft, events):
            draft.events[uid] = _archive_old_events(draft, events)
    for job in draft.deleted_jobs:
        set_archived_run(draft, job.uid, None)
        _drop_checkpoints(draft, job.uid)
        known = draft.events.get(job.uid) or state.events.get(job.uid)
        if job.unarchived or (known is not None and known.archived):
            draft.archived.append(ArchiveChange(job.uid, deleted=True))
    for job in draft.pruned:
        change = ArchiveChange(
            job.uid,
            job=archive_of(state, job),
            events=state.events.get(job.uid),
            checkpoints=_take_checkpoints(draft, job.uid),
            checkpoint_bytes=_checkpoint_bytes(state, job.uid),
        )
        draft.archived.append(change)


def _has_too_many(draft: Draft, record: JobEvents) -> bool:
    """Events cannot be refused, so they move to the archive sooner if their project has no memory left."""
    most, count = draft.state.bounds.events_max, len(record.events)
    if count <= most // 16:
        return False
    job = draft.job(record.uid)
    return count > most * 3 // 4 or (job is not None and bool(memory_exhausted(draft.state, job.spec.project)))


def _checkpoint_bytes(state: Tables, uid: int) -> int:
    """Count each file as at least one block. This limits the number of file records, which stay in the state."""
    saved = state.checkpoints.of(uid).values.values()
    return sum(max(one.size, BLOCK_BYTES) if one.file else one.size for one in saved)


def _drop_checkpoints(draft: Draft, uid: int) -> None:
    if uid in draft.state.checkpoints.jobs:
        draft.checkpoints.append(draft.state.checkpoints.removal(uid))


def _archive_old_events(draft: Draft, record: JobEvents) -> JobEvents:
    """Archive the older half of the events, and return the newer half. Events of one revision stay together, because
    an event is identified by its position within the revision."""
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
