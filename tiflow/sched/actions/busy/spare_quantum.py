"""Decides when a workflow may use the spare process of an executor, and for how long. See `plan.spare_processes`."""

from msgspec.structs import replace

from tiflow.sched.state.calls import Call, Code
from tiflow.sched.state.state import State
from tiflow.spec.model import Millis

#: How long a woken workflow waits for a slot first. If its next step runs in its own process, a run in the spare
#: process only costs another replay.
SLOT_WAIT_MS = 200
LOAD_MS_MAX = 60_000  #: from the grant until the function begins, for packages and imports
QUANTUM_MS = 2_000  #: from the beginning of the function


def allowed_from_ms(state: State, workflow: Call) -> Millis:
    """Return the log time from which a newly queued workflow may use a spare process; 0 if it needs a slot."""
    if not workflow.attempt or state.workflows[workflow.uid].needs_slot_after == workflow.attempt:
        return 0
    return state.clock.now_ms + SLOT_WAIT_MS


def require_slot(state: State, workflow: Call) -> None:
    """Make the next attempt of a running workflow wait for a slot instead of using a spare process."""
    assert workflow.lease is not None
    if workflow.lease.fence >= workflow.cleanup_from:  # otherwise the function has yet to learn of a cancellation
        state.workflows.put(replace(state.workflows[workflow.uid], needs_slot_after=workflow.attempt))


def end_quantum(state: State, uid: int) -> None:
    """Stop a workflow that has occupied a spare process for too long. This interrupts no step, and uses no retry."""
    workflow = state.calls[uid]
    lease = workflow.lease
    assert lease is not None
    if lease.stop in (None, Code.GIVEN_BACK):
        lease = replace(lease, stop=Code.STOPPED)
    state.calls.put(replace(workflow, lease=replace(lease, quantum_ends_at_ms=0)))
    require_slot(state, workflow)
