"""Ordered limits, which run the calls of each key in the order in which the cluster has accepted them.

Each bucket of such a limit has a line. A call takes a `LinePlace` at the end of its lines when it is created, or
when a user retries it. It keeps that place until it ends, so also during a delay, a pause or a backoff. `calls.wait`
queues only a call that is first in all its lines, and the planner therefore knows nothing about the order.

A call that was accepted before its limit became ordered never takes a place. It would wait behind later calls, which
may be waiting for its result.
"""

from msgspec.structs import replace

from tiflow.errors import FailedPrecondition, InvalidArgument
from tiflow.sched.actions import calls, limits
from tiflow.sched.actions.lookup import find_template, jobs_with_key
from tiflow.sched.actions.quotas import Level, check_quota
from tiflow.sched.state import sizes
from tiflow.sched.state.calls import Call, CallRequest, Kind
from tiflow.sched.state.cluster import Template
from tiflow.sched.state.index import Bucket
from tiflow.sched.state.options import CallOptions, overridden
from tiflow.sched.state.parts import WHOLE, LinePlace
from tiflow.sched.state.state import State
from tiflow.spec.limits import cannot_be_submitted
from tiflow.spec.names import bare

ITEMS_MAX = 1_000  #: of a map, because one action gives each item a row and a place


def ordered_limits(state: State, options: CallOptions) -> list[str]:
    """Return the ids of the ordered limits. After a restore, the limits of an app are missing until its deploy."""
    found = []
    for spec in options.limits:
        declared = spec
        if spec.name in state.limits:
            declared = state.limits[spec.name].declared
        if declared.ordered:
            found.append(spec.name)
    return found


def check_can_be_ordered(state: State, call: Call, options: CallOptions, level: Level) -> None:
    """Raise InvalidArgument if the ordered limit of a new call cannot apply to it, or QuotaExceeded."""
    name = bare(ordered_limits(state, options)[0])
    if call.owner in state.maps:
        raise cannot_be_submitted(name)
    if call.request.schedule:
        check_schedule(state, call.request)
    if call.count > ITEMS_MAX:
        raise InvalidArgument(
            f"limit {name} is ordered, so a map can have at most {ITEMS_MAX} items, and this map has {call.count}; "
            "start several maps, one after another"
        )
    check_quota(state, call.request.project, level, call.count * (sizes.CALL_BYTES + sizes.ROW_BYTES))


def check_schedule(state: State, request: CallRequest) -> None:
    """Raise InvalidArgument if runs have an ordered limit. Its order could contradict the turns of the schedule."""
    ordered = ordered_limits(state, _options_of(find_template(state, request), request))
    if ordered:
        raise InvalidArgument(
            f"limit {bare(ordered[0])} is ordered, but a schedule orders its own runs; remove the limit, or let each "
            "run start the call that needs it"
        )


def line_up(state: State, call: Call, template: Template | None) -> Call:
    """Put a stored call, or the items of a map, last in line for their ordered limits. Return the call's row."""
    if template is None or call.outcome is not None or call.request.schedule or call.kind is Kind.SUBMISSIONS:
        return call
    options = _options_of(template, call.request)
    ordered = ordered_limits(state, options)
    if not ordered:
        return call
    if call.kind is Kind.MAP:
        for _, _, uid in state.index.owned.with_prefix((call.uid,)):
            line_up(state, state.calls[uid], template)
    elif call.kind is not Kind.ITEMS:
        _take_place(state, call, template, options, ordered)
    elif _has_ordered_items(state.calls[call.owner]):
        _take_place(state, replace(call, count=1), template, options, ordered)
        for position in range(call.position + 1, call.position + call.count):
            item = replace(call, uid=state.new_uid(), position=position, count=1)
            _take_place(state, item, template, options, ordered)
    return state.calls[call.uid]


def _options_of(template: Template, request: CallRequest) -> CallOptions:
    if request.overrides is None:
        return template.options
    return overridden(template.options, request.overrides)


def _has_ordered_items(owner: Call) -> bool:
    """Whether an ordered limit can apply to a map's items. The limit may have become ordered after the map began."""
    return owner.count <= ITEMS_MAX and not owner.request.schedule and not owner.owner


def _take_place(state: State, call: Call, template: Template, options: CallOptions, ordered: list[str]) -> None:
    keys = limits.keys_of(state, call, template, options)
    if keys is not None:  # otherwise the planner ends the call
        buckets = tuple(bucket for bucket in limits.buckets_of(options, keys) if bucket[0] in ordered)
        if call.owner in state.workflows and not state.cluster_row.is_restoring:
            _check_not_awaited(state, call, buckets)
        state.places.put(LinePlace(call.uid, state.new_uid(), buckets, call.request.project))
    calls.wait(state, call)


def _check_not_awaited(state: State, step: Call, buckets: tuple[Bucket, ...]) -> None:
    """Raise FailedPrecondition if an ordered limit would put a step behind a call that awaits the step's workflow."""
    workflow = state.calls.get(step.owner)
    while workflow is not None:
        dependents = state.index.dependents.with_prefix((workflow.uid, WHOLE), state.bounds.slice_rows)
        waiting = [key[0] for _, _, key in dependents if not key[1]]
        waiting += [job.uid for job in jobs_with_key(state, workflow.request) if job.uid > workflow.uid]
        for uid in waiting:
            if uid in state.places and not set(buckets).isdisjoint(state.places[uid].buckets):
                raise FailedPrecondition(
                    f"this call would wait in an ordered limit for a call that waits for job {workflow.request.id}, "
                    "so neither would ever start; make the waiting call a step of that job, or use two limits"
                )
        workflow = state.calls.get(workflow.owner)
