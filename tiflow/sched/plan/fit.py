"""Decides whether the call at the head of a queue can start. Each function returns room, or the obstacle.

Placing, reserving, autoscaling and the explanations of waiting calls use only these functions, so they cannot
disagree.
"""

from bisect import bisect_left
from collections.abc import Callable, Container, Mapping
from enum import Enum, auto
from typing import Any

from msgspec import Struct, field

from tiflow.sched.actions.busy import holding
from tiflow.sched.actions.limits import buckets_of
from tiflow.sched.actions.lookup import options_of, template_of
from tiflow.sched.actions.quotas import has_room_to_run
from tiflow.sched.plan import gpus
from tiflow.sched.plan.limit_reservations import LimitReservations
from tiflow.sched.plan.reservations import Reservations
from tiflow.sched.state.calls import Call, Kind
from tiflow.sched.state.cluster import Executor, Template
from tiflow.sched.state.index import Bucket
from tiflow.sched.state.loads import SUSPECT_LOSSES, Load
from tiflow.sched.state.options import CallOptions
from tiflow.sched.state.queues import SchedulingClass
from tiflow.sched.state.state import State
from tiflow.spec.model import ExecutorGroup, Millis
from tiflow.spec.selectors import selects

ROUNDS_MIN = 4  #: see `Conditions.is_entry_late`
UNLIMITED = 1 << 62
MEMORY_CHECK_MS = 1_000  #: how often a project without memory is checked again


class Reason(Enum):
    """Why a call cannot start. The comments name the subject of the obstacle."""

    # These reasons hold on every executor.
    CLUSTER_PAUSED = auto()
    APP_PAUSED = auto()  #: the app
    PROJECT_MEMORY = auto()  #: the project
    RUN_HELD = auto()  #: the project, which keeps its remaining memory for the runs that have begun
    PROJECT_STALLED = auto()  #: the project, many of whose tasks wait for room for their values
    PROJECT_SLOTS = auto()  #: the project
    SECRET = auto()  #: the name of a secret that is missing, or whose key the leader lacks
    LIMIT_PAUSED = auto()  #: a bucket
    CONCURRENCY = auto()  #: a bucket
    RATE = auto()  #: a bucket
    LIMIT_RESERVED = auto()  #: a bucket whose free places are held back for calls that have a reservation

    # These reasons hold on an executor even if it is idle.
    OFFLINE = auto()
    DRAINED = auto()
    SELECTOR = auto()  #: the selector
    CAPACITY = auto()  #: the name of the resource
    DEDICATED_PROJECTS = auto()  #: the executor is dedicated to other projects
    DEDICATED_LABEL = auto()  #: the label that the call would have to select, as NAME=VALUE

    # These reasons hold until other calls end.
    SLOTS = auto()
    RESOURCE = auto()  #: the name of the resource
    MAX_PER_EXECUTOR = auto()
    SHUNNED = auto()  #: the executor is excluded or has lost the call, and another executor suits the call
    DISK = auto()  #: the project, whose files use too much of the executor's disk
    RESERVED = auto()  #: the uid of the call for which the room is held back
    WARM_EXECUTOR = auto()  #: the uid of the busy executor that has run the previous call; see `warmth`


LIMIT_REASONS = frozenset({Reason.LIMIT_PAUSED, Reason.CONCURRENCY, Reason.RATE})
#: The reasons with which the planner says that no executor has room for a call, or that its project may take none.
ROOM_REASONS = frozenset({Reason.SLOTS, Reason.PROJECT_SLOTS})


class Obstacle(Struct, frozen=True):
    reason: Reason
    subject: Any = None
    until_ms: Millis = 0  #: log time at which the obstacle ends by itself; 0 if that is unknown


class Warmth(Struct):
    """Where the previous call of a bucket has run."""

    executor: str
    until_ms: Millis = 0  #: log time until which the next call waits for that executor; 0 if no call has waited yet


class Conditions(Struct, frozen=True):
    """What only the leader knows. Call `Planner.wake_all` when an executor connects or a secret's key arrives."""

    connected: Container[str]  #: the uids of the executors that have a session
    is_secret_usable: Callable[[str], bool] = lambda name: True
    #: returns how many bytes of a call's data each executor already has, by uid
    local_bytes: Callable[[Call], Mapping[str, int]] = lambda call: {}
    reservations: Reservations = field(default_factory=Reservations)  #: only the planner changes them
    limit_reservations: LimitReservations = field(default_factory=LimitReservations)  #: likewise
    #: By function, the executors that have had no room for its data. It uses them only as a last resort.
    refusing: dict[str, frozenset[str]] = {}
    full: dict[str, set[str]] = {}  #: by project, the executors on which its files use too much of the disk
    #: returns whether a call runs in a worker process that stays warm, which a command does not
    has_worker: Callable[[Call], bool] = lambda call: False
    #: returns whether a call only imports a new version of an app, which must be possible in a paused cluster
    checks_deploy: Callable[[Call], bool] = lambda call: False
    warmth: dict[Bucket, Warmth] = {}  #: only the planner changes it
    #: Returns whether the log entry that is being made has taken too long, because the leader is short of CPU. Each
    #: loop that adds to the entry then ends, once it has had ROUNDS_MIN rounds.
    is_entry_late: Callable[[], bool] = lambda: False


class Demand(Struct, frozen=True):
    """The call at the head of a queue, with the version and the options that it would run with."""

    sched_class: SchedulingClass
    call: Call
    template: Template
    options: CallOptions

    @property
    def slots(self) -> int:
        """How many slots the call needs at the same time."""
        if self.options.gang and self.call.kind is Kind.ITEMS:
            return self.call.count
        return 1

    @property
    def buckets(self) -> tuple[Bucket, ...]:
        """The buckets of limits that the call has yet to acquire."""
        if self.sched_class.has_limits_already:
            return ()
        return buckets_of(self.options, self.call.keys)


def demand_of(state: State, sched_class: SchedulingClass) -> Demand | None:
    """Return the head of a scheduling class's oldest queue; None if a deploy has removed its function."""
    queue = next(iter(state.index.sched_classes[sched_class].values()))
    call = state.calls[queue.head]
    template = template_of(state, call)
    if template is None:
        return None
    return Demand(sched_class, call, template, options_of(state, call))


def class_obstacle(state: State, conditions: Conditions, demand: Demand) -> Obstacle | None:
    """Return what keeps all queues of a scheduling class from starting on any executor."""
    if state.index.is_paused and not conditions.checks_deploy(demand.call):
        return Obstacle(Reason.CLUSTER_PAUSED)
    if demand.template.app in state.index.paused_apps:
        return Obstacle(Reason.APP_PAUSED, demand.template.app)
    project = demand.sched_class.project
    if not has_room_to_run(state, demand.call):
        return Obstacle(Reason.PROJECT_MEMORY, project, state.clock.now_ms + MEMORY_CHECK_MS)
    if demand.call.kind is Kind.WORKFLOW and holding.must_wait(state, demand.call):
        return Obstacle(Reason.RUN_HELD, project, state.clock.now_ms + MEMORY_CHECK_MS)
    stalled = state.index.usage[project].stalled
    if stalled and stalled >= _stalled_max(state, demand.call):
        return Obstacle(Reason.PROJECT_STALLED, project, state.clock.now_ms + MEMORY_CHECK_MS)
    for name in demand.options.secrets:
        if not conditions.is_secret_usable(name):
            return Obstacle(Reason.SECRET, name)
    if demand.sched_class.has_limits_already:
        return None
    for limit in demand.options.limits:
        if limit.key and not state.limits[limit.name].is_paused:
            continue
        obstacle = bucket_obstacle(state, (limit.name, ""))
        if obstacle is not None:
            return obstacle
    return None


def _stalled_max(state: State, call: Call) -> int:
    """Return at how many stalled tasks a call is held back. Each stalled task keeps a process on its executor.

    A workflow that has started may hold the data whose room the others wait for, so it continues for longer.
    """
    if call.owner in state.workflows or (call.kind is Kind.WORKFLOW and call.started_at_ms):
        return 4 * state.bounds.stalled_max
    return state.bounds.stalled_max


def queue_obstacle(state: State, call: Call, options: CallOptions) -> Obstacle | None:
    """Return the keyed limit that keeps the queue of a call from starting."""
    for limit, key in zip(options.limits, call.keys, strict=False):
        obstacle = bucket_obstacle(state, (limit.name, key))
        if obstacle is not None:
            return obstacle
    return None


def reserved_limit_obstacle(state: State, conditions: Conditions, demand: Demand) -> Obstacle | None:
    """Return the bucket whose free places a call must leave to calls that have a reservation."""
    reservations, sched_class = conditions.reservations, demand.sched_class
    for bucket in demand.buckets:
        holders = [one for one in reservations.by_class.values() if bucket in one.buckets]
        reserved = sum(reservations.binds(state, one, sched_class) for one in holders)
        obstacle = bucket_obstacle(state, bucket, reserved)
        if obstacle is not None:
            return Obstacle(Reason.LIMIT_RESERVED, bucket, obstacle.until_ms)

        holder = conditions.limit_reservations.holder_of(bucket, state.clock.now_ms)
        if holder is None or holder.sched_class == sched_class or holder.sched_class.priority < sched_class.priority:
            continue
        obstacle = bucket_obstacle(state, bucket, reserved + 1)
        if obstacle is not None:
            return Obstacle(Reason.LIMIT_RESERVED, bucket, min(holder.until_ms, obstacle.until_ms or UNLIMITED))
    return None


def bucket_obstacle(state: State, bucket: Bucket, reserved: int = 0) -> Obstacle | None:
    """Return why a bucket of a limit allows no further attempt, if `reserved` of its places are held back."""
    limit, index, clock = state.limits[bucket[0]], state.index, state.clock
    if limit.is_paused:
        return Obstacle(Reason.LIMIT_PAUSED, bucket)
    if 0 < limit.concurrency <= index.held[bucket] + reserved:
        return Obstacle(Reason.CONCURRENCY, bucket)
    rate = limit.rate
    if rate is None:
        return None
    places = rate.count - index.unbegun[bucket] - reserved
    if places <= 0:
        return Obstacle(Reason.RATE, bucket)
    times_ms = index.starts.get(bucket, [])
    if len(times_ms) - bisect_left(times_ms, clock.measured_ms - rate.window_ms) < places:
        return None
    left_ms = times_ms[-places] + rate.window_ms + 1 - clock.measured_ms
    return Obstacle(Reason.RATE, bucket, clock.now_ms + left_ms)


def bucket_room(state: State, bucket: Bucket) -> int:
    """Return how many more attempts a bucket allows at the same time, once its rate's window has passed."""
    limit = state.limits[bucket[0]]
    if limit.is_paused:
        return 0
    room = UNLIMITED
    if limit.concurrency:
        room = limit.concurrency - state.index.held[bucket]
    if limit.rate is not None:
        room = min(room, limit.rate.count - state.index.unbegun[bucket])
    return max(0, room)


def free_quota(state: State, name: str) -> int:
    """Return how many more slots a project may use."""
    project = state.projects.get(name)
    if project is None or not project.slots_max:
        return UNLIMITED
    return project.slots_max - state.index.usage[name].slots


def project_obstacle(state: State, conditions: Conditions, demand: Demand) -> Obstacle | None:
    """Return the quota that keeps a call from taking new allocations. The call may still join an allocation."""
    sched_class, reservations = demand.sched_class, conditions.reservations
    project = state.projects.get(sched_class.project)
    if project is None or not project.slots_max:
        return None
    free = free_quota(state, sched_class.project)
    for reservation in reservations.by_class.values():
        is_same_project = reservation.sched_class.project == sched_class.project
        if is_same_project and reservations.binds(state, reservation, sched_class):
            free -= reservation.allocation_count
    if free < demand.slots:
        return Obstacle(Reason.PROJECT_SLOTS, sched_class.project)
    return None


def mismatch(state: State, conditions: Conditions, executor: Executor, demand: Demand) -> Obstacle | None:
    """Return why an executor could not run a call even if it were idle."""
    if executor.uid not in conditions.connected:
        return Obstacle(Reason.OFFLINE)
    if executor.name in state.drains:
        return Obstacle(Reason.DRAINED)
    options = demand.options
    if not options.selectors and not options.resources and executor.dedication is None:
        return None
    return unsuitable(executor, demand.sched_class.project, options)


def unsuitable(machine: Executor | ExecutorGroup, project: str, options: CallOptions) -> Obstacle | None:
    """Return why a machine cannot run a call. The machine need not exist yet, so autoscaling can ask too.

    Everything that makes an executor act for a project must ask this function first, even if it needs no lease.
    """
    for selector in options.selectors:
        if not selects(selector, machine.labels.get(selector.key)):
            return Obstacle(Reason.SELECTOR, selector)
    for name, amount in options.resources:
        if amount > capacity_of(machine.capacity, name):
            return Obstacle(Reason.CAPACITY, name)

    dedication = machine.dedication
    if dedication is None:
        return None
    if dedication.projects and project not in dedication.projects:
        return Obstacle(Reason.DEDICATED_PROJECTS)
    label = dedication.label
    # A selector with != only avoids other executors, so it does not ask for this one.
    if label and not any(selector.key == label and selector.op != "neq" for selector in options.selectors):
        return Obstacle(Reason.DEDICATED_LABEL, f"{label}={machine.labels[label]}")
    return None


def capacity_of(capacity: Mapping[str, int], resource: str) -> int:
    """Return the capacity for a resource. If it is not set, cpu and memory are unlimited, and others are missing."""
    if resource in ("cpu", "memory"):
        return capacity.get(resource, UNLIMITED)
    return capacity.get(resource, 0)


def room_on(
    state: State, conditions: Conditions, load: Load, demand: Demand, shunned: Container[str]
) -> int | Obstacle:
    """Return how many new allocations for this call fit on a live executor, or why none fits."""
    executor = load.executor
    assert executor is not None
    obstacle = mismatch(state, conditions, executor, demand)
    if obstacle is not None:
        return obstacle
    if executor.uid in shunned:
        if executor.uid in conditions.full.get(demand.sched_class.project, ()):
            return Obstacle(Reason.DISK, demand.sched_class.project)
        return Obstacle(Reason.SHUNNED)
    room = free_room(load, demand)
    if not isinstance(room, int) or executor.uid not in conditions.reservations.by_executor:
        return room

    reservation = conditions.reservations.binding_on(state, executor.uid, demand.sched_class)
    if reservation is None or reservation.lends_to(demand.options, state.clock.wall_ms):
        return room
    room = free_room(reservation.added_to(load), demand)
    if isinstance(room, int):
        return room
    return Obstacle(Reason.RESERVED, reservation.uid)


def free_room(load: Load, demand: Demand) -> int | Obstacle:
    """Return how many new allocations for this call fit beside the allocations of a load, or why none fits."""
    executor, options = load.executor, demand.options
    assert executor is not None
    room = load.free_slots
    if room <= 0:
        return Obstacle(Reason.SLOTS)
    for name, amount in options.resources:
        if name == "gpu":
            room = min(room, gpus.room(load, amount))
        else:
            room = min(room, (capacity_of(executor.capacity, name) - load.resources[name]) // amount)
        if room <= 0:
            return Obstacle(Reason.RESOURCE, name)
    if options.max_per_executor and demand.call.owner:
        room = min(room, options.max_per_executor - load.items_by_owner[demand.call.owner])
    if room <= 0:
        return Obstacle(Reason.MAX_PER_EXECUTOR)
    return room


def idle_room(state: State, conditions: Conditions, executor: Executor, demand: Demand) -> int:
    """Return how many allocations for this call would fit on an executor if it were idle."""
    if mismatch(state, conditions, executor, demand) is not None:
        return 0
    room = free_room(Load(executor, executor.slots), demand)
    return room if isinstance(room, int) else 0


def could_ever_fit(state: State, conditions: Conditions, demand: Demand, shunned: Container[str] = ()) -> bool:
    """Whether the present executors could run a call once they are idle."""
    missing = demand.slots
    for uid, load in state.index.loads.items():
        if load.executor is not None and uid not in shunned:
            missing -= idle_room(state, conditions, load.executor, demand)
        if missing <= 0:
            return True
    return False


def shunned_executors(state: State, conditions: Conditions, demand: Demand) -> Container[str]:
    """Return the uids of the executors that a call avoids, unless the other executors could never run it.

    Either an executor or one of its calls may have caused a crash. So a lost call goes to another executor, and a
    call that was lost repeatedly avoids the other such calls. If it is lost again, the calls beside it succeed
    elsewhere.
    """
    full = conditions.full.get(demand.sched_class.project, ())  # these are never used
    if not demand.sched_class.avoided and not state.faults and not conditions.refusing:
        return full
    shunned = {*full, *demand.sched_class.avoided, *conditions.refusing.get(demand.sched_class.function, ())}
    for faults in state.faults.values():
        if faults.excluded_until_ms and faults.name in state.index.executors:
            shunned.add(state.index.executors[faults.name])
    if len(demand.sched_class.avoided) >= SUSPECT_LOSSES:
        shunned.update(uid for uid, load in state.index.loads.items() if load.suspects)
    if not shunned or not could_ever_fit(state, conditions, demand, shunned):
        return full
    return shunned
