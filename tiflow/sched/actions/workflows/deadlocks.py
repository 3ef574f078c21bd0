"""Finds workflows that hold limits and wait for each other.

A workflow holds its limits until it ends. So two workflows can each hold what a step of the other needs, and neither
would ever continue. The leader then fails the younger workflow. Only a definite deadlock counts: a workflow that is
running, or that a timer or a signal can wake, may still end without help.

The search collects the suspended holders that one workflow waits for, directly or not. It assumes that all of them
are stuck, and then releases those that wait for anything that is not stuck, until nothing changes. Source: Holt,
"Some deadlock properties of computer systems" (1972), graph reduction.
"""

from collections import Counter
from collections.abc import Iterator
from typing import Any, TypeAlias

from tiflow.sched.actions import calls, inputs, limits
from tiflow.sched.actions.lookup import earlier_call, options_of, template_of
from tiflow.sched.state.calls import Call, Code, Outcome, Phase
from tiflow.sched.state.index import Bucket
from tiflow.sched.state.parts import WHOLE, Input
from tiflow.sched.state.state import State
from tiflow.spec.steps import ANY

Cursor: TypeAlias = tuple[Any, ...]  #: a position in `Index.suspended_holders`; empty before the first holder
#: For each queued call whose start could let a workflow continue, the full buckets that keep the call from starting.
Waits: TypeAlias = list[list[Bucket]]


def search_slice(state: State, cursor: Cursor) -> Cursor:
    """Check a slice of the suspended workflows with limits, and break one deadlock. Return the next cursor, or ()."""
    most = state.bounds.slice_rows
    holders = state.index.suspended_holders.with_prefix((), most + 1, cursor)
    stuck = _reduce(state, _collect(state, [uid for _, uid in holders[:most]]))
    if stuck:
        victim, (limit_id, _) = max(_cycle(state, stuck))
        calls.stop(state, state.calls[victim], Outcome(Code.DEADLOCK, message=limit_id))
    if len(holders) > most:
        return holders[most]
    return ()


def _collect(state: State, uids: list[int]) -> dict[int, Waits]:
    """Return the full buckets that these workflows wait for, and likewise for the workflows that hold those buckets.
    Workflows that no full bucket blocks are left out."""
    waits_by_holder: dict[int, Waits] = {}
    seen_uids: set[int] = set()
    seen_buckets: set[Bucket] = set()
    while uids:
        uid = uids.pop()
        if uid in seen_uids:
            continue
        seen_uids.add(uid)
        waits = _waits_of(state, uid)
        if not waits:
            continue
        waits_by_holder[uid] = waits
        for bucket in {bucket for buckets in waits for bucket in buckets} - seen_buckets:
            seen_buckets.add(bucket)
            uids += [holder for _, holder in state.index.suspended_holders.with_prefix((bucket,))]
    return waits_by_holder


def _reduce(state: State, stuck: dict[int, Waits]) -> dict[int, Waits]:
    """Return the workflows that can never continue, with only the buckets that such workflows fill completely."""
    while True:
        held = Counter(bucket for uid in stuck for bucket in state.calls[uid].holds)
        closed = {bucket for bucket, count in held.items() if 0 < limits.limit_of(state, bucket).concurrency <= count}
        remaining = {}
        for uid, waits in stuck.items():
            closed_waits = [[bucket for bucket in buckets if bucket in closed] for buckets in waits]
            if all(closed_waits):
                remaining[uid] = closed_waits
        if len(remaining) == len(stuck):
            return remaining
        stuck = remaining


def _cycle(state: State, stuck: dict[int, Waits]) -> list[tuple[int, Bucket]]:
    """Return workflows that form a cycle, each with a bucket that it waits for. The other stuck workflows may only
    wait behind a cycle, and failing them would not help."""
    youngest_holders = {bucket: uid for uid in sorted(stuck) for bucket in state.calls[uid].holds}
    path: dict[int, Bucket] = {}
    uid = max(stuck)
    while uid not in path:
        path[uid] = stuck[uid][0][0]
        uid = youngest_holders[path[uid]]
    return list(path.items())[list(path).index(uid) :]


# ---- what one workflow waits for


def _waits_of(state: State, uid: int) -> Waits:
    """Return the full buckets that block each call which a workflow awaits; empty if anything else could wake it."""
    waits = []
    seen = {uid}
    pending = [_awaited_calls(state, state.calls[uid])]  # iterators, because most searches end at the first call
    while pending:
        for call in pending.pop():
            if call is None:
                return []
            if call.uid in seen:
                continue
            seen.add(call.uid)
            buckets = []
            if call.phase in (Phase.QUEUED, Phase.AWAITING_EARLIER):
                buckets = _full_buckets(state, call)
            if buckets:
                waits.append(buckets)
            else:
                pending.append(_awaited_calls(state, call))
    return waits


def _awaited_calls(state: State, call: Call) -> Iterator[Call | None]:
    """Yield the calls of which one must end before this call can continue. None represents any other event."""
    if call.phase is Phase.AWAITING_INPUTS:  # it needs all its inputs, so one stuck input is enough
        missing = next(row for row in inputs.inputs_of(state, call.uid) if row.outcome is None)
        yield _call_of_input(state, missing)
    elif call.phase is Phase.AWAITING_EARLIER:
        yield earlier_call(state, call)
    elif call.phase is not Phase.SUSPENDED or state.workflows[call.uid].is_deleting_steps:
        yield None
    elif state.workflows[call.uid].awaits == ANY:
        for uid, number in state.index.open_steps.with_prefix((call.uid,)):
            yield _call_of_step(state, uid, number)
    else:
        yield _call_of_step(state, call.uid, state.workflows[call.uid].awaits)


def _call_of_step(state: State, uid: int, number: int) -> Call | None:
    step, awaited = state.steps.get((uid, number)), state.inputs.get((uid, number, 0))
    if step is None or step.outcome is not None:
        return None
    if awaited is not None:
        return _call_of_input(state, awaited)
    return state.calls.get(step.call)


def _call_of_input(state: State, row: Input) -> Call | None:
    if row.position == WHOLE:
        return state.calls.get(row.source)
    return _call_of_step(state, row.source, row.position)


def _full_buckets(state: State, call: Call) -> list[Bucket]:
    """Return the buckets that a queued call needs, and that have no free place."""
    template, options = template_of(state, call), options_of(state, call)
    if template is None or call.holds or call.count > 1:
        return []
    keys = limits.keys_of(state, call, template, options)
    if keys is None:
        return []
    buckets = limits.buckets_of(options, keys)
    return [
        bucket for bucket in buckets if 0 < limits.limit_of(state, bucket).concurrency <= state.index.held[bucket]
    ]
