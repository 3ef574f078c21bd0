"""Explains why tasks wait: how many executors each placement filter removes.

The filters match the conditions in `candidates`. So an executor that no filter removes is a candidate of the plan,
and the plan places something as long as there is one.
"""

from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from functools import partial
from typing import TypeAlias

from tiflow.base.values import show_duration
from tiflow.sched.apply.access import missing_secret
from tiflow.sched.apply.dependencies import recomputed_input, why_not
from tiflow.sched.apply.jobs import start_job
from tiflow.sched.apply.tasks import fresh_runs
from tiflow.sched.plan.candidates import (
    Candidates,
    Demand,
    Depth,
    hold_slots,
    no_backlog_for_members,
    workers_by_kind,
)
from tiflow.sched.plan.candidates import rooms as usable_rooms
from tiflow.sched.plan.lost_tasks import LostTasks
from tiflow.sched.state.commands import SubmitJob
from tiflow.sched.state.commit import State
from tiflow.sched.state.draft import Draft
from tiflow.sched.state.model import APART_MS, Executor, Group, Job
from tiflow.sched.state.room import UNLIMITED, Room, capacity_of, show_amount
from tiflow.spec.model import Millis, Selector
from tiflow.spec.selectors import selects, show
from tiflow.spec.steps import ANY
from tiflow.spec.views import Explanation, Filter


def explain(
    state: State,
    uid: int,
    now_ms: Millis,
    targets: Mapping[str, int],
    depth: Depth = lambda uid, group: UNLIMITED,
    keys: Container[str] | None = None,
) -> Iterator[Explanation]:
    """Yield an explanation for each group of a job that has waiting tasks; none if the job is unknown. Each costs
    O(executors), the first one also O(placements), so the caller may do other work between two of them.

    Args:
        state: Read-only.
        uid: Uid of the job.
        now_ms, targets, depth, keys: See `plan`.
    """
    job = state.job_of(uid)
    groups = [group for group in state.groups_of(job) if group.waiting] if job else []
    for_steps = {group.name: group for group in groups if job and not job.paused and _awaits_step(state, group)}
    if others := [group for group in groups if group.name not in for_steps]:  # first, because these may be stuck
        yield from _explain_placing(state, others, now_ms, targets, depth, keys)
    for group in for_steps.values():
        held = _awaited(state, group)
        who = f"{group.name}: {group.waiting} of {group.count} tasks wait:" if group.steps else "waits"
        yield Explanation(group.name, group.waiting, group.count, held, 0, (), 0, f"{who} {held}", awaits_step=True)


def _explain_placing(
    state: State,
    groups: list[Group],
    now_ms: Millis,
    targets: Mapping[str, int],
    depth: Depth,
    keys: Container[str] | None,
) -> Iterator[Explanation]:
    uid = groups[0].uid
    job = state.jobs[state.job_ids[uid]]
    alive = [state.executors[one] for one in state.names.values()]
    rooms = {executor.uid: Room.of(state, executor, targets.get(executor.uid, _ALL)) for executor in alive}
    depth = no_backlog_for_members(state, depth)
    if any(depth(uid, group.name) for group in groups):
        hold_slots(state, rooms.values(), depth)
    workers = workers_by_kind(state, job)
    for group in groups:
        demand = Demand(state, job, group, depth(uid, group.name), workers)
        filters = _filters(state, group, demand, now_ms, targets, rooms)
        held = _hold_reason(state, job, group, now_ms) or missing_secret(state, job, group, keys)
        yield _explain(group, held, alive, filters)


def with_job(state: State, command: SubmitJob) -> State:
    """Return a state with the executors and projects of this one, and only the new job. Raises Rejected."""
    draft, scratch = Draft(state), State()
    start_job(draft, command.spec, command.spec_bytes, command.token, command.token_at_ms)
    scratch.commit(draft)
    for table in (
        "access",
        "executors",
        "names",
        "drains",
        "failures",
        "tasks_running",
        "tasks_blocked",
        "loads",
        "projects",
        "usage",
    ):
        setattr(scratch, table, getattr(state, table))
    return scratch


def _explain(group: Group, held: str, alive: list[Executor], conditions: "Iterable[_ExecutorFilter]") -> Explanation:
    filters, candidates = [], alive
    for name, wants, passes in conditions:
        removed = {executor.uid: None for executor in alive if not passes(executor)}
        candidates = [executor for executor in candidates if executor.uid not in removed] if removed else candidates
        filters.append(Filter(name, wants, len(removed), len(candidates)))
    summary = f"{group.name}: {group.waiting} of {group.count} tasks wait: " + (
        held or _summary(filters, len(alive), len(candidates))
    )
    return Explanation(
        group.name, group.waiting, group.count, held, len(alive), tuple(filters), len(candidates), summary
    )


_ALL = 1 << 30  #: more tasks than any executor takes
#: name of a filter, what it requires, and whether an executor passes it
_ExecutorFilter: TypeAlias = tuple[str, str, Callable[[Executor], bool]]


def _filters(
    state: State,
    group: Group,
    demand: Demand,
    now_ms: Millis,
    targets: Mapping[str, int],
    rooms: Mapping[str, Room],
) -> Iterator[_ExecutorFilter]:
    constraint, most = demand.constraint, demand.policy.max_per_executor
    yield "connected", "a session with the leader", lambda executor: executor.uid in targets
    yield "drain", "not drained", lambda executor: executor.name not in state.drains
    for selector in constraint.selectors:
        yield "selector", show(selector), partial(_selected, selector)
    for name, need in constraint.needs:
        yield "capacity", f"{name}={show_amount(name, need)}", partial(_has, name, need)
    yield "slots", "a free slot", lambda executor: rooms[executor.uid].free_for(constraint.depth) > 0
    for name, need in constraint.needs:
        yield "resource", f"{name}={show_amount(name, need)} free", partial(_has_free, rooms, name, need)
    if most:
        wants = f"fewer than {most} tasks of the group"
        yield "max-per-executor", wants, lambda executor: demand.allowed_on(executor) > 0
    if demands := _demands_of_lost_tasks(state, group, demand, now_ms, targets):
        yield "lost", "no task was lost on it", lambda executor: any(one.allowed_on(executor) > 0 for one in demands)


def _demands_of_lost_tasks(
    state: State, group: Group, demand: Demand, now_ms: Millis, targets: Mapping[str, int]
) -> list[Demand]:
    """Return the demands of the tasks that could be placed now, if all of them are `LostTasks`; otherwise none."""
    key = (group.uid, group.name)
    if key not in state.lost or (group.fresh and any(fresh_runs(state, group))):
        return []
    if any(row.due_at_ms <= now_ms and not row.apart(now_ms) for row in state.retries[key].values()):
        return []
    candidates = Candidates(usable_rooms(state, targets, {}))
    return [lost for lost, _ in LostTasks(state, now_ms, candidates.has_another).of(group, demand)]


def _selected(selector: Selector, executor: Executor) -> bool:
    return selects(selector, executor.labels.get(selector.key))


def _has(resource: str, need: int, executor: Executor) -> bool:
    return capacity_of(executor, resource) >= need


def _has_free(rooms: Mapping[str, Room], resource: str, need: int, executor: Executor) -> bool:
    """Whether enough of the resource is free, or the filter `_has` removes the executor anyway."""
    return not _has(resource, need, executor) or rooms[executor.uid].takes(((resource, need),))


def _hold_reason(state: State, job: Job, group: Group, now_ms: Millis) -> str:
    """Return why none of the waiting tasks can be placed yet, whatever the executors; "": some can."""
    if job.paused:
        return "the job is paused"
    if not group.held and (earlier := recomputed_input(job, group, state.groups)):
        return f"after {earlier}, whose lost output files are computed again"
    if group.held:
        return why_not(job, group, state.groups_of(job))
    project = state.project(job.spec.project)
    if 0 < project.slots_max <= state.usage_of(project.name).running:
        return f"project {project.name} has reached its quota of {project.slots_max} slots"
    if not group.fresh:
        retries = state.retries.get((group.uid, group.name), {})
        wait_ms = min((row.due_at_ms for row in retries.values()), default=0) - now_ms
        if wait_ms > 0:
            return f"they failed before; the next retry is due in {wait_ms} ms"
    return ""


def _awaits_step(state: State, group: Group) -> bool:
    return bool(group.awaits or (group.steps and (group.uid, group.name) not in state.retries))


def _awaited(state: State, group: Group) -> str:
    """Describe the step for which the first waiting task of a durable job waits."""
    steps = state.steps.of(group.uid)
    if group.steps:
        number = next(filter(None, (steps.steps[one].needed for one in group.steps)), 0)
    else:
        number = min(steps.open, default=0) if group.awaits == ANY else group.awaits
    if (step := steps.steps.get(number)) is None:
        return "for other steps"
    spec, more = step.spec, f" or {len(steps.open) - 1} more" * (group.awaits == ANY and len(steps.open) > 1)
    until = f" ({show_duration(spec.wait_ms)})" if spec.wait_ms else ""
    return f"for step {number}{more}: {spec.kind} {step.child_id or spec.name}".rstrip() + f"{until}, at {spec.line}"


def _summary(filters: list[Filter], alive: int, candidates: int) -> str:
    if not alive:
        return "no executor is alive"
    if candidates:
        return f"{candidates} of {alive} executors have room; they are about to be placed"
    return "; ".join(_sentence(one, alive) for one in filters if one.removes)


def _sentence(one: Filter, alive: int) -> str:
    """Describe the effect of a filter, for example "needs gpu=1: 0 of 12 executors have it"."""
    match one.name:
        case "connected":
            return f"{one.removes} of {alive} have no session with the leader, are stopping, or keep failing"
        case "drain":
            return f"{one.removes} of {alive} are draining"
        case "slots":
            return f"{one.removes} of {alive} have no free slot"
        case "max-per-executor":
            return f"{alive - one.removes} of {alive} have {one.wants}"
        case "lost":
            return f"{one.removes} of {alive} are avoided for {APART_MS // 1_000} s, because tasks were lost there"
        case "resource":
            return f"{one.removes} of {alive} have no {one.wants}"
        case _:
            return f"needs {one.wants}: {alive - one.removes} of {alive} executors have it"
