"""Reconnects the inputs of a job, whose sources could not reach the job while it was outside the state."""

from msgspec.structs import replace

from tiflow.sched.state.calls import Code, Outcome
from tiflow.sched.state.parts import WHOLE, Input
from tiflow.sched.state.state import State


def restore_input(state: State, row: Input) -> None:
    """Store an input of a restored job. A waiting input counts as canceled, unless its source is in the state.

    A step that was waiting for a job loses its input, because a retry begins that step again.
    """
    if row.step:
        return
    if row.outcome is not None:
        state.inputs.put(row)
    elif row.position == WHOLE and row.source in state.calls:
        state.inputs.put(replace(row, outcome=state.calls[row.source].outcome))
    else:
        state.inputs.put(replace(row, outcome=Outcome(Code.CANCELED)))
