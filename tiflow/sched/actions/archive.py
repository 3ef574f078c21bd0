"""Moves ended jobs from the state to the archive, which every master keeps on its disk."""

from collections import Counter
from collections.abc import Callable, Sequence
from typing import Literal

from msgspec.structs import replace

from tiflow.sched.actions import calls, jobs
from tiflow.sched.actions.lookup import find_job, template_of
from tiflow.sched.actions.quotas import is_short_of_memory
from tiflow.sched.actions.schedules import runs
from tiflow.sched.state.calls import ENDED_STATES, Call
from tiflow.sched.state.cluster import ArchiveChange, TakenId
from tiflow.sched.state.parts import Chore, Work
from tiflow.sched.state.state import State
from tiflow.spec.model import NOTIFICATION
from tiflow.spec.rules import is_generated_id

BATCH_JOBS = 100
BATCH_PARTS = 5_000  #: steps and pages after which a batch ends, because each master collects them at once
#: How long the state remembers an archived id that a user has chosen. The leader looks for such an id in the archive
#: before it starts a job, and must not wait this long between the search and the start.
ID_KEPT_MS = 600_000


def archive_batch(state: State, is_entry_late: Callable[[], bool] = lambda: False) -> bool:
    """Archive some of the jobs that are due. Return whether more may be due.

    This must be the first action of a log entry, because each master archives the rows that it has before the entry.
    """
    assert not state.undo_log
    ended = state.index.ended
    excess = ended.size - state.bounds.ended_jobs_max
    if any(is_short_of_memory(state, project) for project in state.index.usage):
        excess = ended.size
    uids: list[int] = []
    counts, parts = Counter[str](), 0
    is_full = False
    for number, (archive_at_ms, uid) in enumerate(ended.starting_at((0, 0), 2 * BATCH_JOBS)):
        if is_full or (archive_at_ms > state.clock.wall_ms and number >= excess):
            break
        if uid in state.index.chores_by_call:
            continue
        job = state.calls[uid]
        if uid in state.workflows:
            parts += state.workflows[uid].steps
        elif uid in state.maps:
            parts += state.maps[uid].pages
        counts[counted_as(state, job)] += 1
        calls.discard(state, job)
        if not is_generated_id(job.request.id):
            state.taken_ids.put(TakenId(job.request.id, uid, state.clock.now_ms + ID_KEPT_MS, job.request.project))
        uids.append(uid)
        is_full = len(uids) == BATCH_JOBS or parts >= BATCH_PARTS or is_entry_late()
    if uids:
        _add_changes(state, uids, "store")
    for name, count in counts.items():
        count_archived(state, name, count)
    return is_full


def counted_as(state: State, job: Call) -> str:
    """Return the name under which an archived job is counted: the state that users see, or NOTIFICATION."""
    if job.request.cause is not None:
        template = template_of(state, job)
        if template is not None and template.is_notification:
            return NOTIFICATION
    return ENDED_STATES[job.phase]


def count_archived(state: State, name: str, amount: int) -> None:
    counts = state.cluster_row.archived.copy()
    counts[name] = counts.get(name, 0) + amount
    if counts[name] <= 0:
        del counts[name]
    state.cluster.put(replace(state.cluster_row, archived=counts))


def delete_job(state: State, job_id: str, uid: int = 0) -> None:
    """Delete a job that has ended and is still in the state. Raises NotFound or FailedPrecondition."""
    job = find_job(state, job_id, uid)
    jobs.check_settled(state, job, "delete")
    calls.discard(state, job)
    runs.forget(state, job_id, job.uid)
    _add_changes(state, [job.uid], "delete")


def remove_archived(state: State, job_id: str, uid: int, action: Literal["expire", "delete"], name: str = "") -> None:
    """Remove a job that the leader has found in the archive, unless the job has returned to the state since.

    Args:
        name: The result of `counted_as` for the job; "" if the job has expired, and is only in the metadata database.
    """
    if uid in state.calls:
        return
    if uid in state.unarchivings:
        abandon_unarchiving(state, uid)
    runs.forget(state, job_id, uid)
    _add_changes(state, [uid], action)
    if name:
        count_archived(state, name, -1)
    known = state.taken_ids.get(job_id)
    if known is not None and known.uid == uid:
        state.taken_ids.delete(job_id)


def abandon_unarchiving(state: State, uid: int) -> None:
    """Delete the rows of a job whose return from the archive to the state was not completed."""
    state.unarchivings.delete(uid)
    if uid in state.workflows:
        state.workflows.delete(uid)
    state.chores.put(Chore(uid, Work.PURGE))


def _add_changes(state: State, uids: Sequence[int], action: Literal["store", "expire", "delete"]) -> None:
    cluster = state.cluster_row
    for number, uid in enumerate(uids, cluster.archive_changes + 1):
        state.archive_changes.put(ArchiveChange(number, uid, action))
    if action == "store":
        cluster = replace(cluster, archived_total=cluster.archived_total + len(uids))
    elif action == "expire":
        cluster = replace(cluster, expired_total=cluster.expired_total + len(uids))
    state.cluster.put(replace(cluster, archive_changes=cluster.archive_changes + len(uids)))


def purge_slice(state: State, uid: int) -> None:
    """Delete a slice of the remaining rows, such as steps and results, of a call that has left the state."""
    parts = state.index.parts.with_prefix((uid,), state.bounds.slice_rows)
    steps = state.index.steps.with_prefix((uid,), state.bounds.slice_rows - len(parts))
    for _, table, key in parts:
        state.tables[table].delete(key)
    for key in steps:
        state.steps.delete(key)
    if len(parts) + len(steps) == state.bounds.slice_rows:
        state.chores.put(Chore(uid, Work.PURGE))
