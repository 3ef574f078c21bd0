"""Random schedules of the scheduler, each reproducible by its seed.

`masters` runs the real leader and three real `Machine`s. `clients`, `executors` and `workflows` model everything
that sends actions to them, while `faults` breaks things. `oracle` checks the promises of tiflow all the time, and
`recovery` checks how long failures delay the work. Then the faults end, and all work must end too, and leave nothing
behind (`liveness`).
"""

from contextlib import ExitStack
from functools import partial
from random import Random
from unittest import mock

from msgspec.structs import replace

from tests.sim.raft.schedule import STEPS
from tests.sim.sched import catalog, liveness
from tests.sim.sched.clients import Clients, setting_project
from tests.sim.sched.draining import BURST_AT_MS, Draining, tight
from tests.sim.sched.executors import Executor
from tests.sim.sched.fairness import Fairness
from tests.sim.sched.faults import Faults
from tests.sim.sched.leases import KILL_S
from tests.sim.sched.masters import Masters, Message
from tests.sim.sched.oracle import Oracle, Violation, require
from tests.sim.sched.recovery import Recovery
from tests.sim.sched.workflows import SIGNAL_NAME
from tests.sim.sched.world import Weather, World, crowded, draw, with_apis, with_long_leases, with_moves
from tiflow.master.executors import lease_deadlines
from tiflow.sched import entries, leader
from tiflow.sched.actions import app_versions, archive, maps, quotas
from tiflow.sched.actions.data import results
from tiflow.sched.actions.recovery import unarchiving
from tiflow.sched.actions.schedules import definitions
from tiflow.sched.plan import planner
from tiflow.sched.state import sorted_set
from tiflow.sched.state.calls import Phase
from tiflow.sched.state.cluster import FORMAT, Project
from tiflow.spec.model import DAY_MS

STEP_MS = 10
SETTLE_ROUNDS = 150
CROWDED_EVERY = 6  #: one of this many seeds has hardly any free slots
ONCE_EVERY = 7  #: one of this many seeds has calls with `at_most_once`
DEDICATED_EVERY = 5  #: one of this many seeds has dedicated executors
LONG_LEASES_EVERY = 3  #: one of this many seeds has long leases
LAPSES_EVERY = 11  #: one of this many seeds has lapses; it is coprime to the others, so all combinations occur
APIS_EVERY = 13  #: of this many seeds, three have snoozes and costs
MOVES_EVERY = 17  #: of this many seeds, four move many runs to other versions
#: by module, the sizes that a schedule would otherwise never reach
SMALL_SIZES = {
    entries: {"SLICE_BYTES": 500, "_SLICE_ROWS": 3},
    sorted_set: {"CHUNK_VALUES_MAX": 4},
    results: {"PAGE_BYTES": 200, "CHUNK_ITEMS": 16},
    unarchiving: {"BATCH_ROWS": 3},
    lease_deadlines: {"KILL_S": KILL_S},
    quotas: {"RESERVE_MIN": 2},
    maps: {"CHUNK_ITEMS": 16},
}
#: With these bounds, requests overtake chores, timers and plans, as they do on a busy leader.
TINY_ENTRIES = {
    leader: {"REQUEST_WRITES_MAX": 6, "TIMERS_MAX": 1, "CHORE_WRITES_MIN": 1, "CHORE_WRITES_PER_WRITE": 0},
    planner: {"WRITES_MAX": 2, "FOUND_QUEUES_MAX": 2},
    archive: {"BATCH_JOBS": 2},
}


def run(seed, *, changes=None, steps=STEPS, trace=None):
    """Run a schedule, and return counts of what has happened. Raises Violation, and the bugs of actions."""
    rng = Random(seed)
    changes = {name: value for name, value in (changes or {}).items() if name in Weather.__struct_fields__}
    weather = draw(rng)
    if (seed + 1) % CROWDED_EVERY == 0:
        weather = crowded(weather)
    elif seed % 2 == 0 and "activities" not in changes:  # a test that chooses the activities gets no others
        weather = tight(replace(weather, is_busy=True))
    if not changes and (seed + 1) % DEDICATED_EVERY == 0:
        weather = replace(weather, has_dedications=True)
    if not changes and seed % ONCE_EVERY == 1:
        weather = replace(weather, functions=(*weather.functions[:3], catalog.ONCE))
    if seed % 4 == 3 and "activities" not in changes:  # quotas must also work without a backlog
        weather = tight(weather)
    weather = replace(weather, **changes)
    if not changes and seed % LAPSES_EVERY == 0:
        weather = replace(weather, has_lapses=True)
    if weather.has_long_leases or (not changes and seed % LONG_LEASES_EVERY == 1):
        weather = with_long_leases(weather)
    if weather.has_apis or (not changes and seed % APIS_EVERY >= 10):
        weather = with_apis(weather)
    if weather.has_moves or (not changes and seed % MOVES_EVERY >= 13):
        weather = with_moves(weather)
    with ExitStack() as patches:
        for module, values in (SMALL_SIZES | (TINY_ENTRIES if weather.has_tiny_entries else {})).items():
            patches.enter_context(mock.patch.multiple(module, **values))
        world = World(weather, rng, trace)
        world.note("schedules", weather)
        masters = Masters(world, Oracle(world))
        patches.enter_context(Fairness(world, masters).watching())
        slots_max = 1 if weather.is_crowded else 3
        executors = [Executor(world, masters, uid, slots=rng.randint(1, slots_max)) for uid in catalog.MACHINES]
        clients, faults = Clients(world, masters), Faults(world, masters, executors)
        masters.receive(setting_project(Project(catalog.PROJECTS[1])))
        clients.spawn(clients.deploy())
        draining, recovery = Draining(world, masters), Recovery(world, masters, executors)
        if "start_burst" in weather.activities:
            world.after(BURST_AT_MS, clients.spawn, clients.start_burst())
        for _ in range(steps):
            draining.step()
            clients.step()
            recovery.step()
            faults.step()
            world.counts["steps with a backlog"] += bool(
                masters.state.index.sched_classes and not masters.state.index.free
            )
            world.advance(STEP_MS)
        _finish_work(world, masters, clients, draining)
        _forget_work(world, masters)
    return world.counts


def _finish_work(world, masters, clients, draining):
    world.advance(5_000)  # the last copies of old messages arrive
    for _ in range(SETTLE_ROUNDS):
        unfinished = [call for call in masters.state.calls.values() if call.outcome is None]
        draining.raise_outgrown_quotas()
        _remove_obstacles(masters, clients, draining)
        if not unfinished and not clients.active and not masters.state.schedules:
            return
        world.advance(4_000)
        if any(call.phase is Phase.DELAYED for call in unfinished) or masters.state.index.wall_timers.size:
            masters.leading.skew_ms += 600_000  # the wall clock may have gone back by an hour
            masters.wake()
    raise Violation(f"these calls never end: {sorted(unfinished, key=lambda call: call.uid)[:5]}")


def _remove_obstacles(masters, clients, draining):
    """Undo what a late copy of an operator's message has done, and send the signals that workflows wait for."""
    state, oracle = masters.state, masters.oracle
    for name in sorted(state.schedules):
        masters.receive(Message(partial(definitions.delete_schedule, name=name)))
    for name in sorted(state.drains):
        masters.receive(clients.undraining(name))
    for name, limit in sorted(state.limits.items()):
        if limit.is_paused or limit.set_concurrency or limit.set_rate:
            masters.receive(clients.setting_limit(catalog.LIMITS[name], 0, is_paused=False))
    for (name, key), row in sorted(state.limit_keys.items()):
        if row.is_set:
            masters.receive(clients.setting_limit(catalog.LIMITS[name], 0, is_paused=False, key=key))
    for name, project in sorted(state.projects.items()):
        if project != draining.project(name):
            masters.receive(setting_project(draining.project(name)))
    for work in list(oracle.works.values()):
        call = state.calls.get(work.uid)
        if call is None or call.outcome is not None:
            continue
        if call.is_paused:
            masters.receive(clients.pausing(work, is_paused=False))
        if call.phase is Phase.SUSPENDED and state.index.listeners.with_prefix((work.uid, SIGNAL_NAME), 1):
            is_between_rounds = state.workflows[work.uid].continues
            require(is_between_rounds or not work.inbox, work, f"still waits for the signals {work.inbox}")
            for _ in range(3):
                clients.spawn(clients.send_signal(work))


def _forget_work(world, masters):
    app = masters.state.apps.get(catalog.APP)
    if app is not None:
        masters.receive(Message(partial(app_versions.delete_app, name=app.name, replaces=app.deploy)))
    world.advance(1_000)
    masters.leading.skew_ms += DAY_MS  # otherwise the leader would wake every second for as long as jobs are kept
    masters.wake()
    world.advance(definitions.DELETED_KEPT_MS + DAY_MS)
    require(masters.leader.idle_ms(masters.clock) is None, "the leader", "never becomes idle")
    masters.oracle.check_history()
    require(masters.state.cluster_row.format == FORMAT, "the cluster", "has an older format")
    liveness.check_nothing_is_left(masters.state, masters.leader.planner)
    for master in masters.members:
        masters.catch_up(master)
