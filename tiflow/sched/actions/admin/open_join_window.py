"""Lets executors join a new cluster without a token, until an hour has passed or the cluster stores a secret."""

from msgspec.structs import replace

from tiflow.errors import Unauthenticated
from tiflow.sched.state.access import Closure, JoinedExecutor, OpenJoin
from tiflow.sched.state.state import State
from tiflow.spec.model import Millis

OPEN_MS_MAX = 3_600_000
EXECUTORS_MAX = 256


def open_joining(state: State, until_ms: Millis, masters: tuple[str, ...] = ()) -> None:
    """Let executors join without a token until this wall-clock time, unless joining was ever opened or closed."""
    if state.access.open_join is not None or state.secrets:
        return
    clock = state.clock
    left_ms = min(until_ms - clock.wall_ms, OPEN_MS_MAX)
    _store(state, OpenJoin(clock.wall_ms + left_ms, clock.now_ms + left_ms, masters=masters))


def close_joining(state: State, reason: Closure, by: str = "") -> None:
    """Stop executors from ever joining without a token. Only the first reason is recorded."""
    window = state.access.open_join or OpenJoin()
    if not window.closed:
        _store(state, replace(window, closed=reason, closed_by=by))


def admit_executor(state: State, executor: JoinedExecutor) -> None:
    """Record that an executor joins without a token. A repeat does nothing. Raises Unauthenticated."""
    window = state.access.open_join
    if window is None or window.closed or window.has_expired(state.clock.wall_ms, state.clock.now_ms):
        raise Unauthenticated("joining without a token is closed")
    revoked_hosts = {other.host for other in window.executors if other.name in state.revoked_names}
    if executor.name in state.revoked_names or executor.host in revoked_hosts:
        raise Unauthenticated(f"an executor with the name {executor.name} or the host {executor.host} was revoked")
    if executor in window.executors:
        return
    names = {other.name for other in state.executors.values()} | {other.name for other in window.executors}
    if executor.name in names:
        raise Unauthenticated(f"another executor has already joined as {executor.name}")
    if len(window.executors) >= EXECUTORS_MAX:
        raise Unauthenticated(f"at most {EXECUTORS_MAX} executors can join without a token")
    _store(state, replace(window, executors=(*window.executors, executor)))


def _store(state: State, window: OpenJoin) -> None:
    state.access_rows.put(replace(state.access, open_join=window))
