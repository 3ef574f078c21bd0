"""Fails the calls with `at_most_once` that a cluster may have run after its backup was taken.

The first leader of the restored cluster does this before it names the new history, and so before its first grant and
its first request. If that leader fails, the next leader starts again from the beginning.
"""

from collections.abc import Iterable

from tiflow.sched.actions import at_most_once, calls
from tiflow.sched.actions.lookup import options_of
from tiflow.sched.state.calls import Kind, Outcome
from tiflow.sched.state.state import State
from tiflow.spec.model import Millis


def calls_in_doubt(state: State) -> list[int]:
    """Return the uids of the restored calls that the lost cluster may have run after its backup was taken."""
    history = state.cluster_row.histories[-1]
    if not history.lacks_writes:
        return []
    return [uid for uid in sorted(state.calls) if uid <= history.after]


def failure_of(state: State, uid: int, wall_ms: Millis) -> Outcome | None:
    """Return the failure of a restored `at_most_once` call that is due, and so may have run; None for other calls."""
    call = state.calls.get(uid)
    if call is None or call.kind not in (Kind.CALL, Kind.MAP):  # items stop with their map
        return None
    if call.lease is not None:  # its executor may still report the outcome; otherwise the attempt is lost
        return None
    if call.outcome is not None:
        return None
    return at_most_once.after_lost_writes(call, options_of(state, call), wall_ms)


def fail_unrepeatable(state: State, uids: Iterable[int]) -> None:
    for uid in uids:
        failure = failure_of(state, uid, state.clock.wall_ms)
        if failure is not None:
            calls.stop(state, state.calls[uid], failure)
