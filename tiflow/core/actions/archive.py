"""Moves ended jobs from the state to the archive, which every master keeps on its disk."""

from typing import Literal

from msgspec.structs import replace

from tiflow.core.actions import calls, jobs
from tiflow.core.actions.lookup import find_job
from tiflow.core.actions.quotas import is_short_of_memory
from tiflow.core.state.calls import Call
from tiflow.core.state.cluster import ArchiveChange, TakenId
from tiflow.core.state.parts import Chore, Work
from tiflow.core.state.state import State
from tiflow.spec.rules import is_generated_id

BATCH_JOBS = 100
#: How long the state remembers an archived id that a user has chosen. The leader looks for such an id in the archive
#: before it starts a job, and must not wait this long between the search and the start.
ID_KEPT_MS = 600_000


def archive_batch(state: State) -> bool:
    """Archive some of the jobs that are due. Return whether more may be due.

    This must be the first action of a log entry, because each master archives the rows that it has before the entry.
    """
    assert not state.journal
    ended = state.index.ended
    excess = ended.size - state.bounds.ended_jobs_max
    if any(is_short_of_memory(state, project) for project in state.index.usage):
        excess = ended.size
    archived = 0
    for number, (archive_at_ms, uid) in enumerate(ended.starting_at((0, 0), 2 * BATCH_JOBS)):
        if archived == BATCH_JOBS or (archive_at_ms > state.clock.wall_ms and number >= excess):
            break
        if uid not in state.index.chores_by_call:
            _remove(state, state.calls[uid], "store")
            archived += 1
    return archived == BATCH_JOBS


def delete_job(state: State, job_id: str, uid: int = 0) -> None:
    """Delete a job that has ended and is still in the state. Raises NotFound or FailedPrecondition."""
    job = find_job(state, job_id, uid)
    jobs.check_settled(state, job, "delete")
    _remove(state, job, "delete")


def remove_archived(state: State, job_id: str, uid: int, action: Literal["expire", "delete"]) -> None:
    """Remove a job that the leader has found in the archive, unless the job has returned to the state since."""
    if uid in state.calls:
        return
    if uid in state.unarchivings:
        abandon_unarchiving(state, uid)
    _add_change(state, uid, action)
    known = state.taken_ids.get(job_id)
    if known is not None and known.uid == uid:
        state.taken_ids.delete(job_id)


def abandon_unarchiving(state: State, uid: int) -> None:
    """Delete the rows of an archived job that has only partly returned; see `recovery.unarchiving`."""
    state.unarchivings.delete(uid)
    if uid in state.workflows:
        state.workflows.delete(uid)
    state.chores.put(Chore(uid, Work.PURGE))


def _remove(state: State, job: Call, action: Literal["store", "delete"]) -> None:
    calls.discard(state, job)
    _add_change(state, job.uid, action)
    if action == "store" and not is_generated_id(job.request.id):
        state.taken_ids.put(TakenId(job.request.id, job.uid, state.clock.now_ms + ID_KEPT_MS, job.request.project))


def _add_change(state: State, uid: int, action: Literal["store", "expire", "delete"]) -> None:
    number = state.cluster_row.archive_changes + 1
    state.cluster.put(replace(state.cluster_row, archive_changes=number))
    state.archive_changes.put(ArchiveChange(number, uid, action))


def purge_slice(state: State, uid: int) -> None:
    """Delete some parts of a call that has left the state."""
    parts = state.index.parts.with_prefix((uid,), state.bounds.slice_rows)
    for _, table, key in parts:
        state.tables[table].delete(key)
    if len(parts) == state.bounds.slice_rows:
        state.chores.put(Chore(uid, Work.PURGE))
