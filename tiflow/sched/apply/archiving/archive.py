"""The archive of the masters: the part of the state that is on their disks and not in their memory.

`apply` never reads the archive. It only numbers the changes, and each master writes them in that order.
`State.archived` is the number of the last change. The leader reads its own copy of the archive to decide which jobs
expire, and logs that decision, so all masters remove the same jobs.
"""

from msgspec.structs import replace

from tiflow.sched.apply.jobs import check_deletions
from tiflow.sched.apply.schedules import set_archived_run
from tiflow.sched.state.commands import DeleteArchived, ExpireArchived
from tiflow.sched.state.draft import ArchiveChange, Draft
from tiflow.sched.state.model import JobEvents
from tiflow.sched.state.quota import memory_exhausted
from tiflow.sched.state.tables import Tables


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
        draft.archived.append(ArchiveChange(archived.uid, deleted=True))
    for uid, events in draft.events.items():
        if events is not None and _has_too_many(draft, events):
            draft.events[uid] = _archive_old_events(draft, events)
    for job in draft.deleted_jobs:
        set_archived_run(draft, job.uid, None)
        known = draft.events.get(job.uid) or state.events.get(job.uid)
        if job.unarchived or (known is not None and known.archived):
            draft.archived.append(ArchiveChange(job.uid, deleted=True))
    for job in draft.pruned:
        draft.archived.append(ArchiveChange(job.uid, job=state.copy_of(job), events=state.events.get(job.uid)))


def _has_too_many(draft: Draft, record: JobEvents) -> bool:
    """Events cannot be refused, so they move to the archive sooner if their project has no memory left."""
    most, count = draft.state.bounds.events_max, len(record.events)
    if count <= most // 16:
        return False
    job = draft.job(record.uid)
    return count > most * 3 // 4 or (job is not None and bool(memory_exhausted(draft.state, job.spec.project)))


def _archive_old_events(draft: Draft, record: JobEvents) -> JobEvents:
    """Archive the older half of the events, and return the newer half. Events of one revision stay together, because
    an event is identified by its position within the revision."""
    middle = record.events[len(record.events) // 2].revision
    old = tuple(event for event in record.events if event.revision < middle)
    if not old:
        return record
    draft.archived.append(ArchiveChange(record.uid, events=replace(record, events=old)))
    return JobEvents(record.uid, record.events[len(old) :], archived=True)
