"""The grace period of a canceled workflow, which counts only the time in which the cleanup can work.

The period is **paused** while the workflow, a step or a child is queued or prefetched, and none of them runs. It does
not matter why the queue is blocked: slots, limits and paused apps all have the same effect. The period follows
`Clock.measured_ms`, which leaves out the time without a leader, so outages do not count either. Sleeps, backoffs and
waits for signals do count, because the cleanup has chosen them.

An async function may leave calls from before its cancellation running, and these may hold the very slots that its
cleanup needs. So their leases do not count while the cleanup itself waits in a queue.

`WorkflowRow.grace` holds the time that is left. While the period runs, `Call.deadline_at_ms` is its timer. No action
has to remember to pause the period, because the leader calls `follow_writes` at the end of each log entry.
"""

from bisect import bisect_left

from msgspec.structs import replace

from tiflow.sched.actions.lookup import newest_step, options_of
from tiflow.sched.state.calls import IN_LINE, Call
from tiflow.sched.state.parts import Grace
from tiflow.sched.state.state import State
from tiflow.spec.model import Millis

#: How many unfinished workflows of a family are examined. The oldest children come first, as they do in the queues.
FAMILY_MAX = 500


def begin(state: State, job: Call) -> Call:
    """Return a canceled workflow whose whole grace period for cleanup begins now. The caller must store it."""
    return _running(state, job, options_of(state, job).grace_ms)


def left_ms(state: State, job: Call) -> Millis:
    """Return how much of its grace period a canceled workflow has left."""
    grace = state.workflows[job.uid].grace
    if grace is None:  # the row of a canceled workflow may lack it
        return options_of(state, job).grace_ms
    if grace.since_ms is None:
        return grace.left_ms
    return max(0, grace.left_ms - (state.clock.measured_ms - grace.since_ms))


def is_paused(state: State, job: Call) -> bool:
    """Whether a job is a canceled workflow whose grace period is paused."""
    return job.uid in state.index.cleanups and not job.deadline_at_ms


def run(state: State, job: Call) -> None:
    """Resume the grace period of a canceled workflow, with a timer for the time that is left."""
    state.calls.put(_running(state, job, left_ms(state, job)))


def _running(state: State, job: Call, duration_ms: Millis) -> Call:
    state.workflows.put(replace(state.workflows[job.uid], grace=Grace(duration_ms, state.clock.measured_ms)))
    return replace(job, deadline_at_ms=state.clock.now_ms + max(1, duration_ms))


def follow_writes(state: State) -> None:
    """Pause or resume the grace periods of the workflows whose calls have changed in this transaction."""
    affected: set[int] = set()
    for table, uid, old in state.undo_log:
        if table is not state.calls:
            continue
        _add_with_owners(state, uid, affected)
        if old is not None:  # the call of a step is deleted when it ends
            _add_with_owners(state, old.owner, affected)
    for uid in sorted(state.index.cleanups.keys() & affected):
        _review(state, state.calls[uid])


def _add_with_owners(state: State, uid: int, found: set[int]) -> None:
    while uid not in found and uid in state.calls:
        found.add(uid)
        uid = state.calls[uid].owner


def _review(state: State, job: Call) -> None:
    workflow, rest_ms = state.workflows[job.uid], left_ms(state, job)
    if not rest_ms or not (_is_held_up(state, job) or _is_held_up(state, job, only_cleanup=True)):
        if not job.deadline_at_ms:
            run(state, job)
    elif workflow.grace != Grace(rest_ms):
        state.workflows.put(replace(workflow, grace=Grace(rest_ms)))
        state.calls.put(replace(job, deadline_at_ms=0))


def _is_held_up(state: State, job: Call, *, only_cleanup: bool = False) -> bool:
    """Whether a workflow or one of its descendants is queued or prefetched, while none of them runs.

    Args:
        only_cleanup: Whether to leave out the work that canceled async functions have not stopped.
    """
    if job.lease is not None and not job.is_prefetched:
        return False
    index = state.index
    is_waiting = job.phase in IN_LINE or job.is_prefetched
    family = [job.uid]
    for uid in family:  # the list grows by the children of each workflow
        if only_cleanup and (cleanup := _async_cleanup(state, uid, FAMILY_MAX - len(family))) is not None:
            if any(call.lease is not None and not call.is_prefetched for call in cleanup):
                return False
            is_waiting = is_waiting or any(call.phase in IN_LINE or call.is_prefetched for call in cleanup)
            family += [call.uid for call in cleanup]
            continue
        if index.owned_running[uid] > index.owned_prefetched[uid]:
            return False
        is_waiting = is_waiting or uid in index.owned_in_line or uid in index.owned_prefetched
        if uid in index.open_children:
            family += [child for _, child in index.children.with_prefix((uid,), FAMILY_MAX - len(family))]
    return is_waiting


def _async_cleanup(state: State, uid: int, most: int) -> list[Call] | None:
    """Return the canceled children of a canceled async workflow, and the calls that it has begun since its
    cancellation. Return None for any other call."""
    newest = newest_step(state, uid) if uid in state.index.cleanups else None
    if newest is None or not newest.spec.is_async:
        return None

    def is_cleanup(number: int) -> bool:
        return (uid, number) in state.steps and state.steps[uid, number].spec.is_cleanup

    first = bisect_left(range(newest.number + 1), True, key=is_cleanup)
    uids = [child for _, child in state.index.children.with_prefix((uid,), most) if child in state.index.cleanups]
    uids += [call for _, _, call in state.index.owned.with_prefix((uid,), most - len(uids), (first,))]
    return [state.calls[one] for one in uids]
