"""Executors and users know a call as a task of a job. Its logs, its large results and its key follow from that."""

from msgspec import Struct

from tiflow.sched.actions.lookup import rows_of_items
from tiflow.sched.state.calls import Call, Kind
from tiflow.sched.state.state import State


class Location(Struct, frozen=True):
    job: Call
    #: Of the call's first item. This is 0 for a call that is a job, the index of an item in its map, the position of
    #: a submitted call or item, or the number of a step.
    index: int


def location_of(state: State, call: Call) -> Location:
    """Return the job and the task index of a call that has not ended, and whose owners are thus in the state."""
    index = 0
    while not call.request.id:
        index += call.position
        call = state.calls[call.owner]
    return Location(call, index)


def running_call(state: State, job_uid: int, index: int) -> Call | None:
    """Return the call whose lease covers a task; None if the task has no lease."""
    call = state.calls.get(job_uid)
    if call is not None and (call.kind is Kind.SUBMISSIONS or (call.kind is Kind.WORKFLOW and index)):
        key = state.index.owned.last_below((job_uid, index + 1, 0))
        if key is None or key[0] != job_uid:
            return None
        call, index = state.calls[key[2]], index - key[1]
    if call is None:
        return None
    if call.kind is not Kind.MAP:
        return call if call.lease is not None and index == 0 else None
    for row in rows_of_items(state, call.uid, index, index + 1, 0):
        if row.lease is not None and row.lease.left >> (index - row.position) & 1:
            return row
    return None
