"""Stores the checkpoints of calls, and the values that calls and workflows publish. Both are rows of `Published`.

A row belongs to the **holder** of its call: the workflow of a step, the map of an item, or else the call itself.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from tiflow.base.terminal import size
from tiflow.errors import ResourceExhausted
from tiflow.sched.actions.quotas import Level, check_quota
from tiflow.sched.state import sizes
from tiflow.sched.state.calls import Call, Kind
from tiflow.sched.state.parts import Published
from tiflow.sched.state.state import State
from tiflow.spec.published import CHECKPOINTS, NAMES_MAX

VALUES_KEPT = 1_000  #: of each name, when a workflow continues as new
KEPT_SHARE = 4  #: these values take at most a quarter of the job's limit, divided evenly among the names
_LAST = 1 << 62


def holder_of(state: State, call: Call) -> tuple[Call, int]:
    """Return the call that keeps a call's checkpoints (its workflow, its map or itself), and the position there."""
    owner = state.calls.get(call.owner)
    if call.request.id or owner is None or owner.kind is Kind.SUBMISSIONS:
        return call, 0
    return owner, call.position


def rows_from(state: State, uid: int, name: str, number: int, most: int) -> list[Published]:
    """Return up to `most` rows that a job has published under a name, in order, from the number `number` on."""
    parts = state.index.parts.with_prefix((uid, "published"), most, ((uid, name, number),))
    return [state.published[key] for _, _, key in parts if key[1] == name]


def row_before(state: State, uid: int, name: str, number: int = _LAST) -> Published | None:
    """Return the last row that a job has published under a name before `number`; by default, the newest row."""
    part = state.index.parts.last_below((uid, "published", (uid, name, number)))
    if part is None or part[:2] != (uid, "published") or part[2][1] != name:
        return None
    return state.published[part[2]]


def names_of(state: State, uid: int) -> list[str]:
    """Return the names under which a job has published, in alphabetical order."""
    usage = state.index.published.get(uid)
    if usage is None:
        return []
    return sorted(usage.bytes_by_name)


def publish(state: State, row: Published) -> None:
    """Append values to what a job has published under a name, unless repeated. Sets `number` and `restarts`.

    Raises:
        ResourceExhausted: The job has published too much. If it is a QuotaExceeded, the project is full.
    """
    batches = state.index.published_batches
    of_call = row.uid, row.name, row.key
    if row.key and batches.with_prefix((*of_call, row.fence, row.serial), 1):
        return
    size_bytes = sizes.published_bytes(row)
    _check_room(state, row, size_bytes)
    check_quota(state, row.project, Level.RUNNING, size_bytes)
    newest = row_before(state, row.uid, row.name)
    if newest is not None:
        is_first_of_attempt = not batches.with_prefix((*of_call, row.fence), 1)
        restarts = is_first_of_attempt and bool(batches.with_prefix(of_call, 1))
        row = replace(row, number=newest.stop, restarts=restarts)
    state.published.put(row)


def _check_room(state: State, row: Published, size_bytes: int) -> None:
    usage = state.index.published.get(row.uid)
    if usage is None:
        return
    if row.name not in usage.bytes_by_name and len(usage.bytes_by_name) >= NAMES_MAX:
        raise ResourceExhausted(
            f"name = {row.name!r}: a job can publish under at most {NAMES_MAX} names; publish a dict under one name"
        )
    if usage.size_bytes + size_bytes > state.bounds.published_bytes_max:
        raise ResourceExhausted(
            f"name = {row.name!r}: the values of a job can take at most {size(state.bounds.published_bytes_max)}, "
            "and this job has published too many; publish less often, show progress with `report`, or let a workflow "
            "call continue_as_new, which drops old values"
        )


def save(state: State, call: Call, row: Published) -> None:
    """Store the checkpoint of a running call, unless the same attempt has saved a newer one. Raises QuotaExceeded."""
    old = state.published.get((row.uid, CHECKPOINTS, row.number))
    added_bytes = sizes.published_bytes(row)
    if old is not None:
        if old.fence == row.fence and old.serial >= row.serial:
            return
        added_bytes -= sizes.published_bytes(old)
    check_quota(state, row.project, Level.DONE, added_bytes)
    state.published.put(row)
    if old is not None and old.values == row.values:
        return
    # The call makes progress, so its backoff begins again, and it may lose more executors.
    if call.failures > call.excused_failures:
        call = state.calls.put(replace(call, excused_failures=call.failures))
    if call.lost_on:
        state.calls.put(replace(call, lost_on=()))
        note_forgiven_losses(state, call, len(call.lost_on))


def note_forgiven_losses(state: State, call: Call, count: int) -> None:
    if call.kind is Kind.WORKFLOW:
        progress = state.workflows[call.uid]
        state.workflows.put(replace(progress, forgiven_losses=progress.forgiven_losses + count))


def forget_checkpoints_of(state: State, call: Call) -> None:
    """Delete the checkpoints of a call or of some items that have succeeded."""
    holder, first = holder_of(state, call)
    if call.kind is Kind.CALL or call.kind is Kind.ITEMS:
        forget_checkpoints(state, holder.uid, first, first + call.count)


def forget_checkpoints(state: State, uid: int, start: int = 0, stop: int = _LAST) -> bool:
    """Delete a slice of the checkpoints of the tasks or steps [start, stop). Return whether there were any."""
    rows = rows_from(state, uid, CHECKPOINTS, start, min(stop - start, state.bounds.slice_rows))
    return _delete(state, [row for row in rows if row.number < stop])


def forget_old_values(state: State, uid: int) -> bool:
    """Delete some values or checkpoints that a workflow's next round does not need. Return False if none are left."""
    names = names_of(state, uid)
    for name in names:
        newest = row_before(state, uid, name)
        assert newest is not None
        excess_bytes = state.index.published[uid].bytes_by_name[name]
        excess_bytes -= state.bounds.published_bytes_max // KEPT_SHARE // len(names)
        old = []
        for row in rows_from(state, uid, name, 0, state.bounds.slice_rows):
            if row is not newest and (excess_bytes > 0 or row.stop <= newest.stop - VALUES_KEPT):
                old.append(row)
                excess_bytes -= sizes.published_bytes(row)
        if _delete(state, old):
            return True
    return forget_checkpoints(state, uid)


def _delete(state: State, rows: Sequence[Published]) -> bool:
    for row in rows:
        state.published.delete((row.uid, row.name, row.number))
    return bool(rows)
