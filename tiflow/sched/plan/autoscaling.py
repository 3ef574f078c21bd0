"""How many executors each executor group needs. An autoscaler acts on this number; see docs/operate/kubernetes.md.

A call takes a share of an executor: for example 1/4, if it needs one of 4 GPUs. While calls wait for a group, its
busy executors evidently have no room for them, so the group needs all its busy executors, plus new executors for the
waiting calls. While nothing waits, the group needs only the sum of the shares of its running calls.

The waiting calls are counted by their queues. If a function has many scheduling classes or a class has many keys, a
sample represents all of them, so the cost depends only on the numbers of functions and of running calls.
"""

from collections import defaultdict
from collections.abc import Collection, Container, Iterable, Sequence
from itertools import islice
from math import ceil

from msgspec import Struct
from msgspec.structs import replace

from tiflow.sched.actions import limits
from tiflow.sched.actions.lookup import options_of, template_of
from tiflow.sched.plan import fit, limit_admission
from tiflow.sched.plan.demands import Conditions, Demand, demand_of
from tiflow.sched.plan.obstacles import LIMIT_REASONS
from tiflow.sched.state.calls import Call
from tiflow.sched.state.cluster import Executor
from tiflow.sched.state.index import Bucket, Timer
from tiflow.sched.state.loads import Load
from tiflow.sched.state.options import CallOptions, Resources
from tiflow.sched.state.queues import SchedulingClass, sched_class_of
from tiflow.sched.state.state import State
from tiflow.spec.model import DEVICE, GROUP_LABEL, ExecutorGroup, Millis, is_automatic

SAMPLE_MAX = 32  #: scheduling classes of one function, and queues of one class
RETRY_LEAD_MS = 60_000  #: retries count this long before they are due, so that an executor has time to start
TIMERS_MAX = 1_000  #: timers that are searched for such retries


class GroupLoad(Struct, frozen=True):
    executors: int  #: live executors, including those that drain
    used_slots: int
    waiting_slots: int  #: the slots that waiting calls would take if the group had room
    wanted_executors: int


def group_loads(
    state: State,
    conditions: Conditions,
    classes_by_function: Iterable[Collection[SchedulingClass]],
    groups: Sequence[ExecutorGroup],
    now_ms: Millis,
) -> dict[str, GroupLoad]:
    """Return the load of each group, by its name.

    Args:
        classes_by_function: The result of `Planner.classes_by_function`.
        now_ms: The present log time, which is later than the state's clock if the log is idle.
    """
    backlog = _Backlog(state, conditions, groups)
    for classes in sorted(classes_by_function, key=lambda classes: next(iter(classes)).priority, reverse=True):
        for sched_class in islice(classes, SAMPLE_MAX):
            backlog.add_class(sched_class, weight=max(1.0, len(classes) / SAMPLE_MAX))
    for at_ms, timer, uid in islice(state.index.timers, TIMERS_MAX):
        if timer == Timer.RETRY and at_ms <= now_ms + RETRY_LEAD_MS:
            backlog.add_call(state.calls[uid], state.calls[uid].count)
    for leases in state.index.prefetched.values():
        call = state.calls[state.index.fences[min(leases)]]
        if call.lease is not None and call.lease.seat.executor not in state.index.free:
            # An allocation has many prefetched calls only if one further slot could run them all.
            backlog.add_call(call, 1)

    members: defaultdict[str, list[Load]] = defaultdict(list)
    for load in state.index.loads.values():
        if load.executor is not None:
            members[load.executor.labels.get(GROUP_LABEL, "")].append(load)
    return {
        group.name: _load_of(state, conditions.connected, backlog, group, members[group.name]) for group in groups
    }


class _Backlog:
    """Adds up the waiting calls that more executors would start, by the name of the group that should grow."""

    def __init__(self, state: State, conditions: Conditions, groups: Sequence[ExecutorGroup]) -> None:
        self.slots: defaultdict[str, float] = defaultdict(float)  #: an async call needs a part of a slot
        self.executors: defaultdict[str, float] = defaultdict(float)
        self.executors_apart: defaultdict[str, float] = defaultdict(float)  #: what `max_per_executor` requires
        self._state = state
        self._conditions = conditions
        self._groups = groups
        self._calls_by_bucket: defaultdict[Bucket, float] = defaultdict(float)
        self._slots_by_project: defaultdict[str, float] = defaultdict(float)

    def add_class(self, sched_class: SchedulingClass, weight: float) -> None:
        """Add the calls of a scheduling class. If 10 of 1,000 classes are sampled, each has a `weight` of 100."""
        queues = self._state.index.sched_classes.get(sched_class)
        demand = demand_of(self._state, sched_class) if queues else None
        if not queues or demand is None:
            return
        # The other scheduling classes may well have the same keys.
        if any(limit.key for limit in demand.options.limits):
            weight = max(1.0, len(queues) / SAMPLE_MAX)
        for keys, queue in islice(queues.items(), SAMPLE_MAX):
            self._add(demand, keys, queue.items, weight)

    def add_call(self, call: Call, items: int) -> None:
        template, options = template_of(self._state, call), options_of(self._state, call)
        if template is not None and not call.is_paused:
            keys = limits.keys_of(self._state, call, template, options) or ()
            self._add(Demand(sched_class_of(call), call, template, options), keys, items, 1.0)

    def _add(self, demand: Demand, keys: tuple[str, ...], items: int, weight: float) -> None:
        """Add the items of a queue, as far as their limits and their project's quota would let them start."""
        state, sched_class, options = self._state, demand.sched_class, demand.options
        group = _best_group(self._groups, sched_class.project, options)
        obstacle = fit.class_obstacle(state, self._conditions, demand)
        if group is None or (obstacle is not None and obstacle.reason not in LIMIT_REASONS):
            return
        calls = items * weight
        if not sched_class.has_limits_already:
            calls = self._take_limits(demand, keys, calls, weight)
        free_quota = fit.free_quota(state, sched_class.project) - self._slots_by_project[sched_class.project]
        if free_quota < demand.slots > 1:  # a part of a gang cannot start
            return
        slots = max(0.0, min(calls / options.calls_per_worker, free_quota))
        self._slots_by_project[sched_class.project] += slots
        self.slots[group.name] += slots
        self.executors[group.name] += slots / _allocations_on(group, options.resources)
        if options.max_per_executor and demand.call.owner:
            apart = slots / weight / options.max_per_executor
            self.executors_apart[group.name] = max(self.executors_apart[group.name], apart)

    def _take_limits(self, demand: Demand, keys: tuple[str, ...], calls: float, weight: float) -> float:
        """Return how many of these waiting calls their limits would let start, and count that room as used.

        Only a sample of the limit keys is examined, so each key stands for `weight` keys.
        """
        options = demand.options
        costs = {limit: cost for (limit, _), cost in demand.costs(self._state).items()}  # the first call is typical
        if len(keys) != len(options.limits):  # a deploy has changed the limits
            keys = ()
        weights = {bucket: weight if bucket[1] else 1.0 for bucket in limits.buckets_of(options, keys)}
        for bucket, bucket_weight in weights.items():
            room = limit_admission.bucket_room(self._state, bucket, costs.get(bucket[0], 1))
            calls = min(calls, max(0, room - self._calls_by_bucket[bucket]) * bucket_weight)
        for bucket, bucket_weight in weights.items():
            self._calls_by_bucket[bucket] += calls / bucket_weight
        return calls


def _best_group(groups: Sequence[ExecutorGroup], project: str, options: CallOptions) -> ExecutorGroup | None:
    """Return the group that should grow for a call; None if no group suits the call.

    Only a running executor can tell its automatic labels, so a group that is known to match is preferred. Next comes
    a group without special resources that the call would not use, and then a dedicated group.
    """
    ranked = []
    for position, group in enumerate(groups):
        known = tuple(one for one in options.selectors if one.key in group.labels or not is_automatic(one.key))
        if fit.unsuitable(group, project, replace(options, selectors=known)) is None:
            unused = group.capacity.keys() - dict(options.resources).keys() - {"cpu", "memory"}
            ranked.append((-len(known), len(unused), group.dedication is None, position))
    if not ranked:
        return None
    return groups[min(ranked)[-1]]


def _allocations_on(machine: Executor | ExecutorGroup, resources: Resources) -> int:
    """Return how many allocations with these resources fit on an idle machine, which must be large enough for one."""
    allocations = machine.slots
    for name, amount in resources:
        capacity = fit.capacity_of(machine.capacity, name)
        if name == "gpu" and amount < DEVICE:
            allocations = min(allocations, capacity // DEVICE * (DEVICE // amount))
        else:
            allocations = min(allocations, capacity // amount)
    return max(1, allocations)


def _load_of(
    state: State, connected: Container[str], backlog: _Backlog, group: ExecutorGroup, loads: list[Load]
) -> GroupLoad:
    used_slots, shares, unusable = 0, [], 0
    for load in loads:
        executor = load.executor
        assert executor is not None
        used_slots += min(executor.slots, executor.slots - load.free_slots)
        if executor.name in state.drains or executor.uid not in connected:
            unusable += 1  # the autoscaler counts it, although it receives no calls
        elif load.allocations:
            shares.append(_share_in_use(state, executor, load))

    name = group.name
    if backlog.slots[name]:
        wanted = unusable + len(shares) + _round_up(max(backlog.executors[name], backlog.executors_apart[name]))
    elif any(load.allocations for load in loads):
        wanted = unusable + _round_up(sum(shares))
    else:
        wanted = 0
    return GroupLoad(len(loads), used_slots, _round_up(backlog.slots[name]), wanted)


def _share_in_use(state: State, executor: Executor, load: Load) -> float:
    share = sum(1 / _allocations_on(executor, use.allocation.resources) for use in load.allocations.values())
    for owner, items in load.items_by_owner.items():
        most = options_of(state, state.calls[owner]).max_per_executor if owner in state.calls else 0
        if most:
            share = max(share, items / most)
    return min(share, 1.0)


def _round_up(share: float) -> int:
    return ceil(round(share, 6))  # floating-point error must not round twenty times 1/10 up to 3
