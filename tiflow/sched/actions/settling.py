"""What follows when a call ends or an owner changes. These chores connect the calls, maps and workflows."""

from msgspec.structs import replace

from tiflow.sched.actions import authors, calls, cancel_and_pause, follow_ups, inputs, jobs, maps, workflows
from tiflow.sched.actions.quotas import Level, check_quota
from tiflow.sched.actions.schedules import runs
from tiflow.sched.state import sizes
from tiflow.sched.state.calls import Call, Kind, Outcome
from tiflow.sched.state.parts import WHOLE, Chore, Input, Work
from tiflow.sched.state.state import State

RELEASE_BYTES = 256 << 10  #: of the copies of an outcome in one slice


def settle(state: State, uid: int) -> None:
    """Tell the dependents, the follow-up, the schedule and the owner of a call that the call has ended."""
    call = state.calls[uid]
    assert call.outcome is not None
    inputs.announce(state, uid, WHOLE, call.outcome)
    if call.request.id:
        follow_ups.follow(state, call)
    if call.request.schedule:
        runs.settle(state, state.calls[uid])
    if call.owner:
        _tell_owner(state, state.calls[uid])


def _tell_owner(state: State, call: Call) -> None:
    owner = state.calls.get(call.owner)
    if owner is None:
        if not call.request.id:
            calls.discard(state, call)
        return
    if owner.kind is Kind.WORKFLOW:
        workflows.end_owned(state, owner, call)
        if not call.request.id:
            calls.discard(state, call)
        if state.workflows[owner.uid].continues:
            state.chores.put(Chore(owner.uid, Work.NEXT_ROUND))
    else:
        maps.count_ended(state, owner, call)
        if owner.kind is Kind.SUBMISSIONS and (owner.stop or owner.outcome):
            calls.discard(state, call)
    maps.end_if_done(state, state.calls[owner.uid])


def review_owned_slice(state: State, chore: Chore) -> None:
    """Stop, pause or resume a slice of the calls of a map, a workflow or a client, after that owner has changed."""
    most = state.bounds.slice_rows
    keys = state.index.owned.with_prefix((chore.uid,), most, chore.cursor)
    for _, _, uid in keys:
        _follow_owner(state, state.calls[uid])
    if len(keys) == most:
        _, position, uid = keys[-1]
        state.chores.put(replace(chore, cursor=(position, uid + 1)))
    elif chore.uid in state.calls:
        maps.end_if_done(state, state.calls[chore.uid])


def _follow_owner(state: State, call: Call) -> None:
    stop = calls.stop_by_owner(state, call)
    if stop is None:
        calls.reconsider(state, call)
    elif call.request.id:
        cancel_and_pause.cancel_call(state, call, stop)
    elif call.outcome is None:
        calls.stop(state, call, stop)
    elif not calls.is_unsettled(state, call):
        calls.discard(state, call)  # a submitted call whose outcome the client will never read


def release_slice(state: State, chore: Chore) -> None:
    """Copy an outcome to some of the inputs that wait for it.

    Raises:
        QuotaExceeded: The copies must wait until other calls of the project have ended.
    """
    assert chore.outcome is not None
    copy_bytes = sizes.outcome_bytes(chore.outcome)
    most = min(state.bounds.slice_rows, RELEASE_BYTES // copy_bytes + 2)
    keys = state.index.dependents.with_prefix((chore.uid, chore.position), most)
    if len(keys) == most and chore.outcome.values:  # a few copies are made even in a project that is full
        check_quota(state, state.inputs[keys[0][2]].project, Level.RUNNING, copy_bytes * len(keys))
    for *_, key in keys:
        _release(state, state.inputs[key], chore.outcome)
    if len(keys) == most:
        state.chores.put(chore)


def _release(state: State, row: Input, outcome: Outcome) -> None:
    if not row.is_only_awaited and row.source in state.calls:  # it may have a lesser author by now
        authors.lower(state, row.uid, state.calls[row.source].recorded_author)
    if row.step:
        workflows.end_awaiting_step(state, row.uid, row.step, outcome)
        return
    state.inputs.put(inputs.with_outcome(row, outcome))
    call = state.calls.get(row.uid)
    if call is None or call.outcome is not None or call.stop is not None:
        return
    calls.wait(state, jobs.with_inputs(state, call, call.missing_inputs - 1))
