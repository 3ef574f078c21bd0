"""Simulated time, and the weather, which is everything that differs between schedules besides their luck."""

from collections import Counter
from functools import partial
from heapq import heappop, heappush
from itertools import count

from msgspec import Struct
from msgspec.structs import replace

from tests.sim.sched import catalog
from tiflow.sched.state.cluster import Bounds

#: what users do, with the relative frequency; `clients.Clients` has a method for each
ACTIVITIES = {
    "start_call": 8,
    "start_duplicates": 2,
    "start_map": 4,
    "start_gang": 2,
    "start_workflow": 6,
    "submit": 2,
    "signal": 4,
    "cancel": 2,
    "withdraw": 2,
    "pause": 2,
    "retry": 3,
    "recompute": 2,
    "cancel_items": 2,
    "delete": 1,
    "unarchive": 2,
    "schedule": 2,
    "deploy": 1,
    "upgrade": 2,
    "delete_app": 1,
    "set_limit": 1,
    "set_quota": 1,
    "drain": 1,
}
#: `faults.Faults` has a method for each
FAULTS = (
    "elect",
    "restart_master",
    "take_snapshot",
    "jump_clock",
    "delay_chores",
    "delay_timers",
    "crash",
    "partition",
    "disconnect",
    "outage",
)


class Weather(Struct, frozen=True):
    """Each schedule leaves out some features, so that the others meet more often.

    Source: Groce et al., "Swarm Testing" (2012).
    """

    activities: tuple[str, ...]
    functions: tuple[str, ...]
    faults: tuple[str, ...]
    activity_rate: float  #: per step, like the next field
    fault_rate: float
    failure_rate: float  #: per attempt
    loss_rate: float  #: per message of a client
    delay_ms_max: int  #: of a message
    commit_ms_max: int
    has_tiny_entries: bool
    bounds: Bounds
    has_dedications: bool = False
    has_apis: bool = False  #: whether tasks snooze and have costs, and operators change single keys
    has_long_leases: bool = False
    has_moves: bool = False  #: whether many runs change their version while their steps wait
    has_lapses: bool = False  #: whether some restarts of executors count as `Ending.LAPSED`
    is_crowded: bool = False  #: whether long tasks keep the slots busy for longer than a grace period
    has_tight_quotas: bool = False  #: see `draining`
    is_busy: bool = False  #: whether clients keep a backlog of several projects, functions, keys and priorities


def draw(rng):
    def some(names):
        share = rng.choice((0.3, 0.6, 1.0))
        return tuple(name for name in names if rng.random() < share)

    return Weather(
        activities=(rng.choice(("start_call", "start_map", "start_workflow")), *some(ACTIVITIES)),
        functions=some(catalog.TASKS) or ("plain",),
        faults=some(FAULTS),
        activity_rate=rng.choice((0.02, 0.05)),
        fault_rate=rng.choice((0.003, 0.015)),
        failure_rate=rng.choice((0.03, 0.3)),
        loss_rate=rng.choice((0.0, 0.15)),
        delay_ms_max=rng.choice((3, 30, 100)),
        commit_ms_max=rng.choice((2, 20, 50)),
        has_tiny_entries=rng.random() < 0.6,
        bounds=Bounds(
            slice_rows=rng.choice((1, 2, 100)),
            ended_jobs_max=rng.choice((0, 5, 10_000)),
            ended_kept_ms=rng.choice((500, 300_000)),
            receipts_max=rng.choice((3, 50_000, 50_000)),
            unused_kept_ms=rng.choice((3_000, 3_600_000)),
            blocked_max=rng.choice((0, 100)),
            versions_kept=rng.choice((0, 10)),
            steps_max=rng.choice((5, 50_000, 50_000)),
        ),
    )


def crowded(weather):
    """Return a weather in which workflows are woken and canceled while no slot is free."""
    activities = (*weather.activities, "start_call", "start_workflow", "signal", "cancel", "cancel")
    return replace(weather, activities=activities, is_crowded=True)


def with_long_leases(weather):
    """Return a weather in which attempts with different leases outlast partitions and elections."""
    bounds = replace(weather.bounds, long_lease_after_ms=1_500, long_lease_ms=3_000)
    return replace(weather, faults=(*weather.faults, "partition", "elect"), bounds=bounds, has_long_leases=True)


def with_apis(weather):
    """Return a weather in which tasks call APIs that count tokens, and that ask them to wait."""
    functions = (*weather.functions[:3], "ordered", *catalog.API_TASKS)
    return replace(weather, activities=(*weather.activities, "set_limit"), functions=functions, has_apis=True)


def with_moves(weather):
    """Return a weather in which runs move to other versions while their steps wait under ordered limits."""
    activities = (*weather.activities, "start_call", "start_workflow", "set_limit", *["upgrade"] * 4)
    functions = (*weather.functions[:2], "ordered", "ordered", "ordered-capped", "app/short")
    return replace(weather, activities=activities, functions=functions, has_moves=True)


class World:
    """The true time, which no part of the cluster can read, and the events that are due."""

    def __init__(self, weather, rng, trace):
        self.weather = weather
        self.rng = rng
        self.now_ms = 0
        self.counts = Counter()
        self._trace = trace
        self._events = []
        self._numbers = count()

    def after(self, delay_ms, callback, *arguments):
        heappush(self._events, (self.now_ms + delay_ms, next(self._numbers), partial(callback, *arguments)))

    def advance(self, duration_ms):
        until_ms = self.now_ms + duration_ms
        while self._events and self._events[0][0] <= until_ms:
            self.now_ms, _, callback = heappop(self._events)
            callback()
        self.now_ms = until_ms

    def delay_ms(self):
        return self.rng.randint(0, self.weather.delay_ms_max)

    def chance(self, probability):
        return self.rng.random() < probability

    def note(self, event, *details):
        """Count an event, and add it to the trace."""
        self.counts[event] += 1
        if self._trace is not None:
            self._trace(event, f"{self.now_ms} ms", " ".join(map(_describe, details)))


def _describe(value):
    """Return a text without memory addresses, so that the traces of one seed are equal."""
    if isinstance(value, partial):
        arguments = ", ".join(f"{name}={_describe(argument)}" for name, argument in value.keywords.items())
        return f"{value.func.__name__}({arguments})"
    if callable(value):
        return value.__qualname__
    return str(value)


class Stream:
    """One direction of a connection. Messages arrive in order, until the stream is closed."""

    def __init__(self, world):
        self.is_open = True
        self._world = world
        self._last_arrival_ms = 0

    def send(self, receive, *arguments):
        world = self._world
        self._last_arrival_ms = max(self._last_arrival_ms, world.now_ms + world.delay_ms())
        world.after(self._last_arrival_ms - world.now_ms, self._arrive, receive, arguments)

    def _arrive(self, receive, arguments):
        if self.is_open:
            receive(*arguments)
