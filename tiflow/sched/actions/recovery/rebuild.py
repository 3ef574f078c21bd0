"""Restores the unfinished jobs of a lost cluster from the metadata database into an empty cluster.

The leader commits `begin`, then `restore_receipts` and `restore_job` as often as needed, and then `finish`. It serves
no requests and registers no executors until then. Each action is safe to repeat, so a new leader starts again from
the beginning. The database has no results of items and no steps, so each job starts from its beginning.

The database has no apps, secrets, limits or schedules either. So the cluster stays paused until an operator has
recreated them and calls `resume`. Meanwhile, no call starts, schedules skip their times, and new limits begin paused.
"""

from collections.abc import Iterable

from msgspec.structs import replace

from tiflow.errors import FailedPrecondition
from tiflow.sched.actions import at_most_once, calls, inputs, jobs, limits, ordered_limits
from tiflow.sched.actions.admin.projects import unused_uid
from tiflow.sched.actions.lookup import options_of
from tiflow.sched.actions.recovery.code import Rows, restore_code
from tiflow.sched.actions.recovery.sources import restore_input
from tiflow.sched.state.calls import Call, Code, Event, Kind, Note, Outcome
from tiflow.sched.state.cluster import History, Project, Receipt
from tiflow.sched.state.state import State
from tiflow.spec.idempotency_keys import id_is_taken
from tiflow.spec.model import DEFAULT_PROJECT


def begin(state: State, cluster_id: str, origin: str, next_uid: int) -> None:
    """Take on the identity of a lost cluster.

    Args:
        origin: Its `Cluster.origin`, so that its jobs keep their idempotency keys.
        next_uid: A number above all its uids and fencing tokens that the database knows.

    Raises:
        FailedPrecondition: This cluster has had jobs.
    """
    cluster = state.cluster_row
    if cluster.restored_from == cluster_id:
        return
    if cluster.restored_from or has_had_jobs(state):
        raise FailedPrecondition("this cluster has jobs; only an empty cluster can take over the jobs of another one")
    state.next_uid = max(state.next_uid, next_uid)
    histories = History(cluster_id), History("", after=state.next_uid - 1)
    cluster = replace(cluster, origin=origin, restored_from=cluster_id, is_restoring=True, histories=histories)
    cluster = replace(cluster, outbox_receipts_from_ms=state.clock.now_ms)  # the database has no such receipts
    state.cluster.put(replace(cluster, restored_at_ms=state.clock.wall_ms, is_paused=True))


def has_had_jobs(state: State) -> bool:
    return bool(state.calls or state.cluster_row.archive_changes)


def finish(state: State) -> None:
    state.cluster.put(replace(state.cluster_row, is_restoring=False))


def resume(state: State, *, with_limits: bool = False) -> None:
    """Let a rebuilt cluster start calls. `with_limits` also resumes limits that have values and no user's pause."""
    state.cluster.put(replace(state.cluster_row, is_paused=False))
    if not with_limits:
        return
    for limit in list(state.limits.values()):
        if limit.is_pause_assumed and (limit.concurrency or limit.rate):
            limits.set_limit(state, limit.project, limit.id, is_paused=False)


def restore_receipts(state: State, receipts: Iterable[Receipt]) -> None:
    """Remember the starts that the lost cluster has answered, so that a repeated start runs no job again."""
    _check_is_restoring(state)
    check_at_ms = state.clock.now_ms + state.bounds.repeat_window_ms
    for receipt in receipts:
        known = state.receipts.get(receipt.client)
        if known is None or known.number < receipt.number:
            state.receipts.put(replace(receipt, check_at_ms=check_at_ms))


def restore_job(state: State, rows: Rows) -> Call:
    """Restore a job from its rows in the tables `calls`, `workflows`, `inputs` and `templates`, and return it.

    Restore jobs in the order of their uids, so that the source of an input comes first, and ordered limits keep their
    order. A workflow is paused, because all its steps would run again.

    Raises:
        AlreadyExists: Another job has the id.
    """
    _check_is_restoring(state)
    (lost,) = rows["calls"]
    if lost.uid in state.calls:
        return state.calls[lost.uid]
    project = lost.request.project
    if lost.request.id in state.index.jobs:
        raise id_is_taken(lost.request.id)
    if project != DEFAULT_PROJECT and project not in state.projects:
        state.projects.put(Project(project, uid=unused_uid(state, project)))

    job = restore_code(state, _at_beginning(state, lost), rows.get("templates", ()), ())
    saved = next((template for template in rows.get("templates", ()) if template.name == job.request.function), None)
    if job.stop is None and saved is not None:
        job = replace(job, stop=at_most_once.after_lost_writes(lost, saved.options, state.clock.wall_ms))
    if job.kind is Kind.WORKFLOW:
        job = replace(job, is_paused=True)
    if jobs.end_of_delay(job) > state.clock.wall_ms:
        job = replace(job, start_at_ms=jobs.end_of_delay(job))
    else:
        job = jobs.with_deadlines(job, options_of(state, job), state.clock.now_ms)
    for row in rows.get("inputs", ()):
        restore_input(state, row)
    job = jobs.with_inputs(state, job, sum(row.outcome is None for row in inputs.inputs_of(state, job.uid)))

    job = calls.with_note(state, job, Event.RESTORED)
    store = calls.wait if job.kind is Kind.CALL else jobs.store_owner
    job = store(state, job)
    for workflow in rows.get("workflows", ()):  # a service would ignore a deliberate repeat that had its old key
        state.workflows.put(replace(state.workflows[job.uid], renewals=workflow.renewals))
    return ordered_limits.line_up(state, job, saved)


def _at_beginning(state: State, lost: Call) -> Call:
    """Return a job without its progress. A job that was being stopped ends at once."""
    stop = lost.stop
    if lost.cleanup_from:
        stop = Outcome(Code.CANCELED)
    # An older parent has been handled, and may have ended without seeing this child. A younger parent has adopted
    # the child, and is still to come.
    if 0 < lost.owner < lost.uid and stop is None:
        stop = calls.stop_by_owner(state, lost)
    if lost.kind is Kind.SUBMISSIONS:
        stop = Outcome(Code.CLIENT_GONE)
    notes = lost.notes
    if lost.started_at_ms:
        notes += (Note(Event.STARTED, lost.started_at_ms),)
    return Call(
        lost.uid,
        lost.request,
        lost.submitted_at_ms,
        lost.request_bytes,
        lost.kind,
        priority=lost.priority,
        owner=lost.owner,
        position=lost.position,
        count=lost.count,
        attempt=lost.attempt,  # executors may still have the logs of these attempts
        is_paused=lost.is_paused,
        stop=stop,
        notes=notes,
        reported_failures=lost.reported_failures,
        has_reported_success=lost.has_reported_success,
        repeats=lost.repeats,
    )


def _check_is_restoring(state: State) -> None:
    if not state.cluster_row.is_restoring:
        raise FailedPrecondition("this cluster is not taking over the jobs of another cluster")
