"""Executors and users know a call as a task of a job. Its logs, its large results and its key follow from that."""

from typing import NamedTuple

from tiflow.core.state.calls import Call, Kind
from tiflow.core.state.state import State
from tiflow.spec.model import MASTER_GROUP

MAIN_GROUP = "main"  #: the group of all tasks except the function of a workflow


class Location(NamedTuple):
    job: Call
    group: str
    #: Of the call's first item. This is 0 for a call that is a job, the index of an item in its map, the position of
    #: a submitted call or item, or the number of a step.
    index: int


def location_of(state: State, call: Call) -> Location:
    """Return the location of a call that has not ended. The owners of such a call are always in the state."""
    if call.kind is Kind.WORKFLOW and call.request.id:
        return Location(call, MASTER_GROUP, 0)
    index = 0
    while not call.request.id:
        index += call.position
        call = state.calls[call.owner]
    return Location(call, MAIN_GROUP, index)
