"""Gives queued calls their leases. The planner decides, and these functions write its decisions."""

from msgspec.structs import replace

from tiflow.sched.actions import authors, calls, limit_costs, limits
from tiflow.sched.actions.busy import held_workflows, spare_quantum
from tiflow.sched.actions.quotas import is_crowded, is_short_of_memory
from tiflow.sched.state.calls import Allocation, Call, Code, Hold, Kind, Lease, Outcome, Phase
from tiflow.sched.state.cluster import Template
from tiflow.sched.state.options import CallOptions
from tiflow.sched.state.state import State
from tiflow.spec.gangs import GANG_TASKS_MAX

POSTPONE_MS = 1_000  #: how long the new items of a map wait while their project has no memory for further rows
SORTED_ITEMS_MAX = 1_000  #: how far a map looks ahead for items with other keys


def move_if_misplaced(state: State, call: Call, template: Template | None, options: CallOptions) -> bool:
    """Take a call out of its queue if it no longer belongs there. Return whether the call was moved.

    A deploy, or the cancellation of an owner, may concern a million queued calls. Such an action therefore leaves
    them where they are, and the planner calls this function for each call that reaches the head of its queue.
    Likewise, a million timers may be due after an outage, and the planner must not overtake them.
    """
    if call.kind is Kind.ITEMS:
        _update_map(state, call.owner)
    elif (call.expires_at_ms or call.deadline_at_ms) and calls.stop_if_overdue(state, call.uid):
        return True
    follows_owner = call.owner and not call.request.id
    if follows_owner and (calls.stop_by_owner(state, call) or calls.is_held_by_owner(state, call)):
        calls.wait(state, call)
        return True
    if template is None or (options.gang and not _can_be_gang(state, call, options)):
        calls.close(state, call, Outcome(Code.CANNOT_RUN))
        return True
    if call.count > 1 and not call.attempt and _must_finish_rows_first(state, call):
        calls.wait(state, replace(call, retry_at_ms=state.clock.now_ms + POSTPONE_MS))
        return True
    if call.kind is Kind.WORKFLOW and held_workflows.move_if_held(state, call):
        return True
    if not options.limits and not call.keys:
        return False
    keys_of = limit_costs.queue_keys if state.index.limits_with_cost else limits.keys_of
    keys = keys_of(state, call, template, options)
    if keys is None:
        calls.close(state, call, Outcome(Code.NO_LIMIT_KEY))
        return True
    if keys != call.keys:
        calls.wait(state, call)
        return True
    if _has_mixed_keys(call, options):
        _sort_by_keys(state, call)
        return True
    return bool(state.index.limits_with_cost) and _move_if_too_costly(state, call, template, options)


def _move_if_too_costly(state: State, call: Call, template: Template, options: CallOptions) -> bool:
    """Handle a queued call that is too costly to start, such as 900 tokens under a rate of 500 per minute.

    In a row of several items, the costly first item is split off. A single call fails if it also exceeds the rate
    that the code declares. Return whether either has happened.
    """
    misfits = limit_costs.misfits(state, call, template, options)
    if misfits and call.count > 1:
        calls.wait(state, replace(call, count=1))
        calls.wait(state, _without_first(state, call, 1))
        return True
    error = limit_costs.final_error(state, misfits)
    if error:
        calls.close(state, call, Outcome(Code.NO_LIMIT_KEY, message=error))
    return bool(error)


def _sort_by_keys(state: State, items: Call) -> None:
    """Move the first items of a map's queued row to the queues of their limit keys.

    A key competes for slots only once it has a queue, so several items move at once, as far as memory allows.
    """
    for _ in range(state.bounds.slice_rows):
        rest = _without_first(state, items, 1)
        calls.wait(state, replace(items, count=1))
        items = calls.wait(state, rest)
        has_enough_rows = state.index.owned_calls[items.owner] > SORTED_ITEMS_MAX
        if items.count == 1 or has_enough_rows or is_short_of_memory(state, items.request.project):
            return


def _must_finish_rows_first(state: State, items: Call) -> bool:
    """Whether the other waiting rows of a map must end before further items get rows of their own.

    An item needs its own row while it waits for a retry or for a key. A large map could thus fill its project, and
    then none of the project's calls would be granted.
    """
    index, name = state.index, items.request.project
    if index.owned_calls[items.owner] - index.owned_running[items.owner] <= 1:
        return False
    return is_crowded(state, name)


def _update_map(state: State, uid: int) -> None:
    """Stop or pause a map now if its deadline or its owner requires that, so that no more of its items are granted.

    A timer or a chore would do the same, but may not have run yet.
    """
    calls.stop_if_overdue(state, uid)
    owner = state.calls[uid]
    if not owner.owner or owner.request.id:
        return
    stop = calls.stop_by_owner(state, owner)
    if stop is not None:
        calls.stop(state, owner, stop)
    elif calls.is_held_by_owner(state, owner):
        calls.reconsider(state, owner)


def _can_be_gang(state: State, call: Call, options: CallOptions) -> bool:
    if call.kind is not Kind.ITEMS:
        return True  # a single call runs as usual
    if options.limits or options.at_most_once:
        return False
    return call.count == state.maps[call.owner].count <= GANG_TASKS_MAX


def _has_mixed_keys(call: Call, options: CallOptions) -> bool:
    """Whether a queued row has items with different keys."""
    return call.count > 1 and not call.keys and any(limit.key for limit in options.limits)


def _without_first(state: State, call: Call, count: int) -> Call:
    """Return a row of a map without its first `count` items. Its uid is new, so that retried items come first."""
    return replace(call, uid=state.new_uid(), position=call.position + count, count=call.count - count)


def grant(
    state: State, call: Call, count: int, allocation: Allocation, template: Template, options: CallOptions
) -> Call | None:
    """Give a lease to the first `count` items of a queued call. Return the row of any other items."""
    wall_ms = state.clock.wall_ms
    rest = None
    if count < call.count and call.is_batch:
        rest = calls.wait(state, replace(call, position=call.position + count, count=call.count - count))
        call = replace(call, uid=state.new_uid())
    elif count < call.count:
        rest = calls.wait(state, _without_first(state, call, count))

    if call.hold is Hold.HELD:
        call = held_workflows.released(state, call)
    holds = call.holds
    is_first_holder = bool(options.limits) and not holds
    if is_first_holder:
        holds = limits.buckets_of(options, call.keys)
        if call.keys:
            limits.note_hidden_keys(state, options)
    if call.owner in state.maps:
        _mark_started(state, call.owner)
    left = prefetched = (1 << count) - 1
    if options.calls_per_worker > 1:
        prefetched = 0
    elif allocation.id not in state.index.loads[allocation.executor].allocations:
        prefetched &= ~1  # the first item of a new allocation has the slot
    lease = Lease(
        state.new_uid(),
        allocation,
        wall_ms,
        left=left,
        is_first_holder=is_first_holder,
        prefetched=prefetched,
        expires_at_ms=call.expires_at_ms,
    )
    if is_first_holder and state.index.limits_with_cost:
        costs = limit_costs.costs_of(state, call, template, options)
        if costs:
            lease = replace(lease, costs=tuple(costs.get(bucket, 0) for bucket in holds))
    if options.lease_ms and prefetched != left:  # a prefetched call gets its long lease when it begins
        lease = replace(lease, ttl_ms=options.lease_ms)
    elif options.at_most_once:  # a short outage of the masters must not fail the call
        lease = replace(lease, ttl_ms=state.bounds.long_lease_ms)
    if allocation.is_spare:
        lease = replace(lease, quantum_ends_at_ms=state.clock.now_ms + spare_quantum.LOAD_MS_MAX)
    granted = replace(
        call,
        phase=Phase.RUNNING,
        count=count,
        is_batch=False,
        lease=lease,
        attempt=call.attempt + 1,
        version=template.version,
        is_pinned=call.is_pinned or call.kind is Kind.WORKFLOW,
        keys=(),
        holds=holds,
        avoid_until_ms=0,
        expires_at_ms=0,
        spare_at_ms=0,
        started_at_ms=call.started_at_ms or wall_ms,
    )
    state.calls.put(granted)
    if template.author not in ("", call.request.author):
        authors.lower(state, granted.uid, template.author, is_of_version=True)
    if state.executors[allocation.executor].binding:
        author = authors.author_on(state, state.executors[allocation.executor])
        authors.lower(state, granted.uid, author, is_of_version=True)
    return rest


def _mark_started(state: State, uid: int) -> None:
    """Record the first grant in a map or in a client's submissions, and in the owner of a submitted map."""
    while uid in state.maps:
        owner = state.calls[uid]
        if owner.started_at_ms and not owner.expires_at_ms:
            return
        state.calls.put(replace(owner, started_at_ms=owner.started_at_ms or state.clock.wall_ms, expires_at_ms=0))
        uid = owner.owner
