"""The chore that follows `continue_as_new`, and replaces the steps of one round with the first step of the next."""

from msgspec.structs import replace

from tiflow.sched.actions.data import published
from tiflow.sched.actions.workflows import signals, steps
from tiflow.sched.state.parts import Chore, Work
from tiflow.sched.state.state import State


def next_round_slice(state: State, uid: int) -> None:
    """Delete some steps of the round that has ended, and begin the next round after the last of them.

    This waits until the calls of the old round have ended, because the numbers of steps repeat in each round. The end
    of each such call leaves this chore again.
    """
    if uid not in state.workflows or uid in state.index.owned_calls:
        return
    last = state.steps[uid, state.workflows[uid].continues]
    old_steps = [step for step in steps.read_slice(state, uid, 0) if step is not last]
    unclaimed = frozenset(last.spec.unclaimed)
    for step in old_steps:
        if step.number in unclaimed:
            signals.return_signal(state, step)
        steps.delete_step(state, step)

    is_announcing = uid in state.index.chores_by_call  # an old outcome must not reach an input of the new round
    if (
        old_steps
        or is_announcing
        or signals.forget_old_signals(state, uid)
        or published.forget_old_values(state, uid)
    ):
        state.chores.put(Chore(uid, Work.NEXT_ROUND))
        return
    steps.renumber_step(state, last, last.spec.for_next_round())
    progress = replace(state.workflows[uid], continues=0, crashed_step=0, crash=None, renewals=(), used_keys=())
    state.workflows.put(replace(progress, attempt_floor=progress.highest_attempt))
    steps.wake(state, uid)
