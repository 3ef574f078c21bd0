"""Returns an archived job to the state, so that it can be retried or adopted like any other job that has ended.

The leader commits `begin`, reads the job from its archive, and then commits `add_batch` for each of `batches_of`. The
archive is read after `begin`, so that the rows cannot belong to an older run of the job, or to a deleted job. The
archive keeps its copy, which is hidden while the job is in the state, and replaced when the job is archived again.

If the masters are short of memory, they soon archive the job again. The request that needs the job should therefore
follow the last batch immediately.
"""

from collections.abc import Iterator
from typing import Any

from msgspec import Struct, msgpack
from msgspec.structs import replace

from tiflow.base.parts import in_parts
from tiflow.errors import Unavailable
from tiflow.sched.actions import archive
from tiflow.sched.actions.quotas import Level, check_quota
from tiflow.sched.actions.recovery.code import Rows, restore_code
from tiflow.sched.actions.recovery.sources import restore_input
from tiflow.sched.state import sizes
from tiflow.sched.state.calls import Call
from tiflow.sched.state.cluster import Unarchiving
from tiflow.sched.state.state import State
from tiflow.spec.idempotency_keys import id_is_taken

BATCH_BYTES, BATCH_ROWS = 512 << 10, 300
ABANDONED_AFTER_MS = 60_000
KEPT_MS_MIN = 2_000  #: a job that has returned stays at least this long, for the request that needs it
_LAST_TABLES = ("calls", "maps", "templates", "releases")


class ReturnedRows(Struct, frozen=True):
    """The rows of an archived job that one log entry returns."""

    job: Call
    number: int
    rows: Rows
    size_bytes: int  #: about how much memory the rows take


def batches_of(rows: Rows) -> Iterator[ReturnedRows]:
    """Divide the rows of an archived job into batches for the log. The same rows always give the same batches."""
    (job,) = rows["calls"]
    # The row of a workflow comes before its steps, because a sleep may end as soon as its step has returned.
    tables = sorted(rows.keys() - _LAST_TABLES, key=lambda table: (table != "workflows", table))
    parts = ((table, row, _size_of(row)) for table in tables for row in rows[table])
    number = 0
    for part in in_parts(parts, lambda item: item[2], BATCH_BYTES, BATCH_ROWS):
        some_rows: Rows = {}
        for table, row, _ in part:
            some_rows.setdefault(table, []).append(row)
        yield ReturnedRows(job, number, some_rows, sum(size_bytes for _, _, size_bytes in part))
        number += 1
    size_bytes = sizes.CALL_BYTES + job.request_bytes + sizes.history_bytes(job)
    yield ReturnedRows(job, number, {table: rows.get(table, []) for table in _LAST_TABLES}, size_bytes)


def _size_of(row: Any) -> int:
    return sizes.ROW_BYTES + len(msgpack.encode(row))


def begin(state: State, uid: int) -> int:
    """Begin to unarchive a job. Return the ticket that all its requests pass to `add_batch`; 0 if not archived.

    Raises:
        Unavailable: A chore is still deleting the rows that the job had before it was archived.
    """
    if uid in state.calls:
        return 0
    if uid in state.unarchivings:
        return state.unarchivings[uid].ticket
    if uid in state.index.chores_by_call:
        raise Unavailable("the job has only just moved to the archive; try again")
    return state.unarchivings.put(Unarchiving(uid, state.new_uid(), state.clock.now_ms + ABANDONED_AFTER_MS)).ticket


def add_batch(state: State, ticket: int, batch: ReturnedRows) -> None:
    """Store the next rows of an archived job. After the last batch, it is in the state. A repeat does nothing.

    Raises:
        Unavailable: The job has left the archive, or an earlier batch is missing. Start again with `begin`.
        AlreadyExists: A newer job has the same id.
        QuotaExceeded: The project has no room for the rows.
    """
    job = batch.job
    if job.uid in state.calls:
        return
    progress = state.unarchivings.get(job.uid)
    if progress is None or progress.ticket != ticket or batch.number > progress.batches:
        raise Unavailable(f"reading job {job.request.id} from the archive was interrupted; try again")
    if batch.number < progress.batches:
        return
    check_quota(state, job.request.project, Level.ADDED, batch.size_bytes)
    if "calls" in batch.rows:
        state.unarchivings.delete(job.uid)
        _store_job(state, job, batch.rows)
        return
    _store_parts(state, batch.rows)
    check_at_ms = state.clock.now_ms + ABANDONED_AFTER_MS
    state.unarchivings.put(replace(progress, batches=batch.number + 1, check_at_ms=check_at_ms))


def abandon(state: State, uid: int, ticket: int) -> None:
    """Delete the rows of a partly unarchived job, because the request that needed the job was rejected."""
    progress = state.unarchivings.get(uid)
    if progress is not None and progress.ticket == ticket:
        archive.abandon_unarchiving(state, uid)


def _store_parts(state: State, rows: Rows) -> None:
    for table, parts in rows.items():
        for row in parts:
            if table == "inputs":
                restore_input(state, row)
            else:
                state.tables[table].put(row)


def _store_job(state: State, job: Call, rows: Rows) -> None:
    job_id = job.request.id
    taken = state.taken_ids.get(job_id)
    if job_id in state.index.jobs or (taken is not None and taken.uid != job.uid):
        raise id_is_taken(job_id)
    if taken is not None:
        state.taken_ids.delete(job_id)
    for progress in rows["maps"]:
        state.maps.put(progress)
    job = restore_code(state, job, rows["templates"], rows["releases"])
    archive.count_archived(state, archive.counted_as(state, job), -1)
    kept_ms = max(KEPT_MS_MIN, state.bounds.ended_kept_ms)
    state.calls.put(replace(job, archive_at_ms=state.clock.wall_ms + kept_ms))
