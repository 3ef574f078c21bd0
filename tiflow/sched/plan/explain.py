"""Explains why tasks wait: how many executors each placement filter removes.

The filters match the conditions in `candidates`. So an executor that passes every filter is also a candidate for the
planner, and the planner places something as long as any candidate exists.
"""

from collections.abc import Callable, Collection, Container, Iterable, Iterator, Mapping
from functools import partial
from itertools import chain
from typing import NamedTuple, TypeAlias

from msgspec.structs import replace

from tiflow.base.terminal import span
from tiflow.base.values import show_duration
from tiflow.sched.apply.access import missing_secret
from tiflow.sched.apply.job_events import append_events
from tiflow.sched.apply.jobs import start_job
from tiflow.sched.apply.limits import describe_limit, use_limits
from tiflow.sched.apply.tasks import fresh_runs
from tiflow.sched.plan.candidates import (
    Candidates,
    Demand,
    Depth,
    allowed_depth,
    free_for,
    hold_slots,
)
from tiflow.sched.plan.candidates import rooms as usable_rooms
from tiflow.sched.plan.limit_queues import startable
from tiflow.sched.plan.lost_tasks import LostTasks
from tiflow.sched.plan.reservations import NO_RESERVATIONS, Reservation, Reservations, shape_of
from tiflow.sched.state.commands import SubmitJob
from tiflow.sched.state.commit import State
from tiflow.sched.state.draft import Draft
from tiflow.sched.state.grants import Grants
from tiflow.sched.state.limit_index import buckets_of, ids_of
from tiflow.sched.state.model import AFTER_REPLACED_RUN, APART_MS, Bucket, Executor, Group, Job
from tiflow.sched.state.quota import Level, free_slots, shortage, why_held_back, why_stopped
from tiflow.sched.state.room import UNLIMITED, Room, capacity_of, room_when_idle, show_amount
from tiflow.spec.model import Millis, Selector
from tiflow.spec.selectors import selects, show
from tiflow.spec.steps import ANY, SIGNAL
from tiflow.views.records import Explanation, Filter

NAMES_MAX = 5  #: reserved executors that an explanation lists by name
_NOT_RESERVED = "room that is not reserved for "


def explain(
    state: State,
    uid: int,
    now_ms: Millis,
    targets: Mapping[str, int],
    depth: Depth = lambda uid, group: UNLIMITED,
    keys: Container[str] | None = None,
    full: Collection[str] = (),
    wall_ms: Millis = 0,
    reservations: Reservations = NO_RESERVATIONS,
) -> Iterator[Explanation]:
    """Yield an explanation for each group of a job that has waiting tasks, or nothing if the job is unknown.

    Each explanation costs O(executors), and the first also costs O(placements). The caller may do other work between
    two explanations.

    Args:
        state: Read-only.
        uid: Uid of the job.
        now_ms, targets, depth, keys, reservations: See `plan`.
        full: Uids of the executors on which the files of the job's project take too much of the disk.
        wall_ms: The wall clock; by default its time at the newest log entry.
    """
    job = state.job_of(uid)
    if job is None:
        return
    groups = [group for group in state.groups_of(job) if group.waiting]
    delay_ms = job.start_at_ms - (wall_ms or state.wall_ms)
    if delay_ms > 0 and uid in state.deferred and not job.paused:
        yield from (_explain_delay(job, group, delay_ms) for group in groups[:1])
        return
    for_steps = {group.name: group for group in groups if not job.paused and _awaits_step(state, group)}
    others = [group for group in groups if group.name not in for_steps]
    if others:  # first, because these may be stuck
        yield from _explain_placing(state, others, now_ms, targets, depth, keys, full, reservations)
    for group in for_steps.values():
        if group.need and (reason := shortage(state, job.spec.project, group.need, Level.ADDED)):
            yield explain_no_room(group, reason)
        else:
            yield _explain_step(state, group)


def explain_no_room(group: Group, reason: str) -> Explanation:
    """Explain that a job or a running task is waiting for room in its project's quota."""
    return Explanation(
        group.name,
        waiting=0,
        total=group.count,
        held=reason,
        executors=0,
        filters=(),
        candidates=0,
        summary=f"no room: {reason}",
        cause="room",
        reason=reason,
        waits_for="room",
    )


def _explain_delay(job: Job, group: Group, delay_ms: Millis) -> Explanation:
    if job.start_at_ms == AFTER_REPLACED_RUN:
        reason = "the run starts when the previous run, which it replaces, has stopped"
        waits_for = "the previous run to stop"
    else:
        left = span(delay_ms / 1_000)
        reason = f"the job is delayed, and starts in {left}"
        waits_for = f"its delay (starts in {left})"
    return Explanation(
        group.name,
        group.waiting,
        group.count,
        held=reason,
        executors=0,
        filters=(),
        candidates=0,
        summary=reason,
        cause="delay",
        reason=reason,
        waits_for=waits_for,
    )


class _Obstacle(NamedTuple):
    """A reason why no waiting task of a group can be placed on any executor. See `Explanation`."""

    cause: str
    text: str
    waits_for: str = ""  #: "": the text is short enough
    limit: str = ""


def _explain_placing(
    state: State,
    groups: list[Group],
    now_ms: Millis,
    targets: Mapping[str, int],
    depth: Depth,
    keys: Container[str] | None,
    full: Collection[str],
    reservations: Reservations,
) -> Iterator[Explanation]:
    uid = groups[0].uid
    job = state.jobs[state.job_ids[uid]]
    alive = [state.executors[one] for one in state.names.values()]
    rooms = {executor.uid: Room.of(state, executor, targets.get(executor.uid, _ALL)) for executor in alive}
    depth = allowed_depth(state, depth)
    if any(depth(uid, group.name) for group in groups):
        hold_slots(state, rooms.values(), depth)
    for group in groups:
        demand = Demand(state, job, group, depth(uid, group.name))
        shape = shape_of(job, state.spec_of(group))
        own = [one for one in reservations.held if one.shape == shape]
        ahead = reservations.ahead_of(shape)
        filters = chain(
            _filters(state, group, demand, now_ms, targets, rooms),
            _reserved_filters(state, group, demand, targets, ahead),
        )
        if full:
            wants = f"room for more results, output files and logs of project {job.spec.project}"
            filters = chain([("disk", wants, lambda executor: executor.uid not in full)], filters)
        obstacle = obstacle_of(state, job, group, now_ms, keys) or _held_quota(state, job, ahead)
        explanation = _explain(group, obstacle, alive, filters)
        yield _with_reservation(state, explanation, [one for one in own if (uid, group.name) in one.groups], now_ms)


def _held_quota(state: State, job: Job, ahead: list[Reservation]) -> _Obstacle | None:
    name = job.spec.project
    gangs = [one for one in ahead if one.shape.gang and one.shape.project == name]
    if not gangs or free_slots(state, name) > sum(one.shape.gang for one in gangs):
        return None
    text = f"project {name} keeps the rest of its quota of slots for {_owner(state, job, gangs[0])}, which is a gang"
    return _Obstacle("quota", text, f"project quota ({state.project(name).slots_max} slots)")


def _owner(state: State, job: Job, reservation: Reservation) -> str:
    """Name the job of a reservation, unless the users of `job` may not see it."""
    owner = state.job_of(reservation.groups[0][0])
    if owner is None or owner.spec.project != job.spec.project:
        return "a job of another project"
    return f"job {owner.id}"


def _with_reservation(state: State, explanation: Explanation, own: list[Reservation], now_ms: Millis) -> Explanation:
    """Add the executors that are reserved for the group."""
    shares = {uid: share for one in own for uid, share in one.shares.items() if uid in state.executors}
    if explanation.cause != "executors" or not shares:
        return explanation
    names = sorted(state.executors[uid].name for uid in shares)
    text = f"room is reserved on {', '.join(names[:NAMES_MAX])}"
    if len(names) > NAMES_MAX:
        text += f" and {len(names) - NAMES_MAX} other executors"
    start_ms = min(share.start_ms for share in shares.values())
    if not start_ms:
        text += ", where other tasks are stopping"
    elif start_ms < UNLIMITED:
        text += f", and is free in at most {span(max(0, start_ms - now_ms) / 1_000)}"
    return replace(
        explanation,
        summary=f"{explanation.summary}; {text}",
        reason=f"{explanation.reason}; {text}",
        reserved=tuple(names),
    )


def with_job(state: State, command: SubmitJob) -> State:
    """Return a state with the executors and projects of this one, and only the new job. Raises Rejected."""
    draft, scratch = Draft(state), State()
    start_job(draft, command.spec, command.spec_bytes, command.token, command.token_at_ms, key="")
    use_limits(draft)
    scratch.now_ms, scratch.wall_ms = state.now_ms, state.wall_ms
    append_events(draft, command)
    scratch.commit(draft)
    scratch.limits = state.limits | scratch.limits
    scratch.limit_index.usage = state.limit_index.usage
    for table in (
        "access",
        "executors",
        "names",
        "drains",
        "failures",
        "tasks_running",
        "tasks_blocked",
        "tasks_sharing",
        "workers",
        "loads",
        "projects",
        "usage",
        "memory_bytes",
        "starts",
        "skipped_ms",
    ):
        setattr(scratch, table, getattr(state, table))
    return scratch


def _explain(
    group: Group, obstacle: _Obstacle | None, alive: list[Executor], conditions: "Iterable[_ExecutorFilter]"
) -> Explanation:
    filters, candidates = [], alive
    for name, wants, passes in conditions:
        removed = {executor.uid: None for executor in alive if not passes(executor)}
        if removed:
            candidates = [executor for executor in candidates if executor.uid not in removed]
        filters.append(Filter(name, wants, len(removed), len(candidates)))
    if obstacle is not None:
        cause, text, waits_for, _ = obstacle
    elif candidates:
        cause, waits_for = "placement", "an executor to start it"
        text = f"{len(candidates)} of {len(alive)} executors have room; the tasks are about to be placed"
    else:
        cause, waits_for = "executors", _missing(filters, len(alive))
        lasting = [one for one in filters if one.name == "gang-size"]
        text = _refusals(lasting or filters, len(alive))
    held, limit, reason = "", "", text
    if obstacle:
        held, limit = text, obstacle.limit
    elif unmet := _unmet_need(filters, len(alive)):
        reason = _sentence(unmet, len(alive))
    return Explanation(
        group.name,
        group.waiting,
        group.count,
        held=held,
        executors=len(alive),
        filters=tuple(filters),
        candidates=len(candidates),
        summary=f"{_subject(group)} {text}",
        cause=cause,
        reason=reason,
        waits_for=waits_for or text,
        limit=limit,
    )


def _subject(group: Group) -> str:
    return f"{group.name}: {group.waiting} of {group.count} tasks wait:"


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


def _reserved_filters(
    state: State, group: Group, demand: Demand, targets: Mapping[str, int], binding: list[Reservation]
) -> Iterator[_ExecutorFilter]:
    """Yield the filters for the reservations of others, and for gangs."""
    is_gang = state.spec_of(group).gang
    if not (binding or is_gang):
        return
    constraint = demand.constraint
    rooms = {room.executor.uid: room for room in usable_rooms(state, targets, {})}
    before = {uid for uid, room in rooms.items() if room.free_for(constraint.depth) and room.takes(constraint.needs)}
    reserved: dict[str, Reservation] = {}
    for reservation in binding:
        for uid in reservation.shares.keys() & rooms.keys():
            rooms[uid].reserve(reservation.shares[uid].tasks, reservation.shape.needs)
            if uid in before and not (rooms[uid].slots and rooms[uid].takes(constraint.needs)):
                reserved.setdefault(uid, reservation)
    if reserved:
        owner = _owner(state, state.jobs[state.job_ids[group.uid]], next(iter(reserved.values())))
        yield "reserved", f"{_NOT_RESERVED}{owner}", lambda executor: executor.uid not in reserved
    if not is_gang:
        return
    alive = (state.executors[uid] for uid in state.names.values())
    matching = [one for one in alive if all(_selected(selector, one) for selector in constraint.selectors)]
    most = demand.policy.max_per_executor or UNLIMITED
    at_best = sum(min(most, room_when_idle(executor, constraint.needs)) for executor in matching)
    now = sum(free_for(rooms[executor.uid], demand) for executor in matching if executor.uid in rooms)
    wants = f"room for {group.count} tasks at once"
    if 0 < at_best < group.count:
        yield "gang-size", f"{wants} (at most {at_best} fit, even when idle)", lambda executor: False
    elif at_best:
        yield "gang", f"{wants} ({min(now, group.count)} fit now)", lambda executor: now >= group.count


def _demands_of_lost_tasks(
    state: State, group: Group, demand: Demand, now_ms: Millis, targets: Mapping[str, int]
) -> list[Demand]:
    """Return the demands of the tasks that could be placed now, but only if all these tasks are `LostTasks`."""
    key = (group.uid, group.name)
    if state.spec_of(group).gang:  # it needs all the room that it can get
        return []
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
    """Whether enough of the resource is free. Also True if the `_has` filter already removes the executor."""
    return not _has(resource, need, executor) or rooms[executor.uid].takes(((resource, need),))


def obstacle_of(
    state: State, job: Job, group: Group, now_ms: Millis, keys: Container[str] | None
) -> _Obstacle | None:
    """Return why no waiting task can be placed on any executor yet, or None if some can."""
    if job.paused:
        return _Obstacle("paused", "the job is paused")
    project = state.project(job.spec.project)
    if text := why_stopped(state, project.name) or why_held_back(state, job):
        return _Obstacle("room", text, "room")
    if 0 < project.slots_max <= state.usage_of(project.name).slots:
        text = f"project {project.name} has reached its quota of {project.slots_max} slots"
        return _Obstacle("quota", text, f"project quota ({project.slots_max} slots)")
    if state.spec_of(group).gang and project.slots_max and free_slots(state, project.name) < group.count:
        text = f"the gang needs {group.count} slots at once, and project {project.name} has a quota of "
        return _Obstacle("quota", f"{text}{project.slots_max} slots", f"project quota ({project.slots_max} slots)")
    if (group.uid, group.name) in state.limit_index.queued:
        count, full = startable(state, group, Grants(state, now_ms), now_ms)
        if full is not None and not count:
            return _limit_obstacle(state, full, now_ms)
    if job.uid in state.deferred:
        spec, grants = state.spec_of(group), Grants(state, now_ms)
        for bucket in buckets_of(ids_of(job, spec), spec, 0):
            if not grants.room(bucket):
                return _limit_obstacle(state, bucket, now_ms)
    if not group.fresh:
        retries = state.retries.get((group.uid, group.name), {})
        wait_ms = min((row.due_at_ms for row in retries.values()), default=0) - now_ms
        if wait_ms > 0:
            text = f"they failed before; the next retry is due in {span(wait_ms / 1_000)}"
            return _Obstacle("backoff", text, "the next retry")
    if text := missing_secret(state, job, group, keys):
        return _Obstacle("secret", text)
    return None


def _limit_obstacle(state: State, bucket: Bucket, now_ms: Millis) -> _Obstacle:
    limit, grants = state.limits[bucket[0]], Grants(state, now_ms)
    name = describe_limit(limit)
    if limit.paused:
        text = f"limit {limit.name} is paused"
    elif 0 < limit.concurrency <= grants.held(bucket):
        text = f"{name}: {grants.held(bucket)} running, and its concurrency is {limit.concurrency}"
    else:
        text = f"{name}: its rate of {limit.rate} is used up"
        if (at_ms := grants.next_start_ms(bucket)) is not None:
            text += f"; the next start is allowed in {span((at_ms - now_ms) / 1_000)}"
    return _Obstacle("limit", text, f"limit {limit.name} (paused)" if limit.paused else name, limit.name)


def _awaits_step(state: State, group: Group) -> bool:
    return bool(group.awaits or (group.steps and (group.uid, group.name) not in state.retries))


def _explain_step(state: State, group: Group) -> Explanation:
    """Describe the step for which the first waiting task of a workflow waits."""
    steps = state.steps.of(group.uid)
    number, others = group.awaits, 0
    if group.steps:
        number = next(filter(None, (steps.steps[one].needed for one in group.steps)), 0)
    elif group.awaits == ANY:
        # the timers of earlier waits stay open until they are due
        awaited = [one for one in steps.open if not steps.steps[one].spec.is_timeout]
        number, others = max(awaited, default=0), len(awaited) - 1
    step = steps.steps.get(number)
    what, held, signal = "other steps", "for other steps", ""
    if step is not None:
        what = f"{step.spec.kind} {step.child_id or step.spec.name}".rstrip()
        if step.spec.wait_ms:
            what += f" ({show_duration(step.spec.wait_ms)})"
        held = f"for step {number}: {what}, at {step.spec.line}"
        if others:
            held += f" (one of {others + 1} open steps)"
        if step.spec.kind == SIGNAL:
            signal = step.spec.name
    if group.steps:
        subject, reason = _subject(group), held
    else:
        subject, reason = "waits", what
    return Explanation(
        group.name,
        group.waiting,
        group.count,
        held,
        executors=0,
        filters=(),
        candidates=0,
        summary=f"{subject} {held}",
        cause="step",
        reason=reason,
        waits_for=what,
        signal=signal,
        has_timer=any(steps.steps[one].spec.wait_ms for one in steps.open),
    )


def _unmet_need(filters: list[Filter], alive: int) -> Filter | None:
    """Return a requirement that no executor meets. It makes all other reasons irrelevant."""
    needs = (one for one in filters if one.name in ("selector", "capacity", "gang-size"))
    return next((one for one in needs if one.removes == alive > 0), None)


def _missing(filters: list[Filter], alive: int) -> str:
    """Return in a few words what tasks without a candidate wait for; "": there is no short form."""
    if not alive:
        return "an executor"
    if unmet := _unmet_need(filters, alive):
        if unmet.name == "gang-size":
            return "more executors for its gang"
        return f"an executor with {unmet.wants}"
    if any(one.removes and one.name == "gang" for one in filters):
        return "room for its gang"
    for one in filters:
        if one.removes and one.name in ("slots", "resource", "reserved"):
            return one.wants
    return ""


def _refusals(filters: list[Filter], alive: int) -> str:
    if not alive:
        return "no executor is alive"
    return "; ".join(_sentence(one, alive) for one in filters if one.removes)


def _sentence(one: Filter, alive: int) -> str:
    """Describe the effect of a filter, for example "needs gpu=1: 0 of 12 executors have it"."""
    match one.name:
        case "connected":
            return f"{one.removes} of {alive} have no session with the leader, are stopping, or keep failing"
        case "drain":
            return f"{one.removes} of {alive} are draining"
        case "disk":
            return (
                f"{one.removes} of {alive} have no {one.wants}; delete ended jobs of this project, or add disk space"
            )
        case "slots":
            return f"{one.removes} of {alive} have no free slot"
        case "max-per-executor":
            return f"{alive - one.removes} of {alive} have {one.wants}"
        case "lost":
            return f"{one.removes} of {alive} are avoided for {APART_MS // 1_000} s, because tasks were lost there"
        case "reserved":
            owner = one.wants.removeprefix(_NOT_RESERVED)
            return f"{one.removes} of {alive} executors have reserved their room for {owner}"
        case "gang" | "gang-size":
            return f"the gang needs {one.wants}"
        case "resource":
            return f"{one.removes} of {alive} have no {one.wants}"
        case _:
            return f"needs {one.wants}: {alive - one.removes} of {alive} executors have it"
