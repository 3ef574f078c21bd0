"""Holds back new runs of workflows while their project is short of memory. `quotas` has the thresholds.

A new run shares its queue with the children and the woken runs of its function. If it must wait when it reaches the
head of that queue, it moves to a scheduling class of held runs, so that it blocks no other call.

A run is never held back if begun work waits for it, whether directly, through inputs or in a line. Such calls are
marked as `Hold.AWAITED`. The mark passes to the next call of a line, because the waiter may be further behind.
"""

from msgspec.structs import replace

from tiflow.sched.actions import inputs, quotas
from tiflow.sched.actions.lookup import first_in_lines
from tiflow.sched.state.calls import Call, Hold, Kind
from tiflow.sched.state.parts import Chore, Work
from tiflow.sched.state.queues import sched_class_of
from tiflow.sched.state.state import State
from tiflow.spec.steps import SIGNAL


def is_new_run(state: State, call: Call) -> bool:
    """Whether a call is a top-level workflow that has not begun, and may be held back.

    A grant proves nothing, because an executor may give a prefetched run back. The runs of a schedule already take
    turns, and holding one back would make the schedule skip its next times.
    """
    if call.kind is not Kind.WORKFLOW or call.owner or call.request.schedule:
        return False
    if call.hold in (Hold.AWAITED, Hold.EXTRA) or call.holds or call.failures or call.cleanup_from:
        return False
    return not state.workflows[call.uid].order


def must_wait(state: State, call: Call) -> bool:
    """Whether a queued call is a new run of a workflow that must wait until its project has more memory."""
    if not is_new_run(state, call):
        return False
    name = call.request.project
    return not (quotas.has_room_for_run(state, name) or quotas.allows_extra_run(state, name))


def move_if_held(state: State, call: Call) -> bool:
    """Hold back a new workflow run if memory is short or earlier runs are held. Return whether it left its queue."""
    if call.hold is Hold.HELD or not is_new_run(state, call):
        return False
    held = replace(call, hold=Hold.HELD, spare_at_ms=0)
    has_predecessors = call.keys in state.index.sched_classes.get(sched_class_of(held), ())
    if not has_predecessors and quotas.has_room_for_run(state, call.request.project):
        return False
    state.calls.put(held)
    return True


def released(state: State, run: Call) -> Call:
    """Return a workflow run that has waited for memory, updated for its grant.

    If its project is still short of memory, the run is marked as `Hold.EXTRA`: the one run that may begin anyway.
    """
    if quotas.has_room_for_run(state, run.request.project):
        return replace(run, hold=Hold.NONE)
    return replace(run, hold=Hold.EXTRA)


def suspended(state: State, run: Call) -> Call:
    """Return a workflow run that is being suspended, without its mark `Hold.EXTRA` if another run may now begin.

    A project that is short of memory begins one run at a time, which carries that mark. A signal may never come, so a
    run that waits only for signals without a timeout gives up the mark, unless the project is nearly full.
    """
    if run.hold is not Hold.EXTRA or quotas.is_crowded(state, run.request.project):
        return run
    specs = (state.steps[key].spec for key in state.index.open_steps.with_prefix((run.uid,)))
    if all(spec.kind == SIGNAL and spec.wait_ms is None for spec in specs):
        return replace(run, hold=Hold.NONE)
    return run


def needs_mark(state: State, uid: int) -> bool:
    """Whether a call needs `Hold.AWAITED`, so that a lack of memory holds back neither it nor what it waits for."""
    call = state.calls.get(uid)
    if call is None or call.outcome is not None or call.hold is Hold.AWAITED:
        return False
    return bool(call.missing_inputs or call.request.unique or uid in state.places or is_new_run(state, call))


def mark_awaited(state: State, uid: int) -> None:
    """Mark a call that started work waits for, so that it is not held back when its project is short of memory.

    Chores then mark the calls for which this call waits in turn.
    """
    if not needs_mark(state, uid):
        return
    call = state.calls.put(replace(state.calls[uid], hold=Hold.AWAITED))
    sources = [row.source for row in inputs.inputs_of(state, uid) if row.outcome is None]
    for other in (*sources, *first_in_lines(state, call.request, state.places.get(uid))):
        if needs_mark(state, other):
            state.chores.put(Chore(other, Work.MARK_AWAITED))
