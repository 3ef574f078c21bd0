"""Tight quotas, and the promise that accepted work ends under them.

The quotas stay until all work has ended. The operator raises a quota only if begun work alone has outgrown it, so any
other deadlock leaves calls that never end. The scheduler must not cause that excuse itself, by beginning further
runs in a project that is already full.
"""

from functools import partial

from msgspec.structs import replace

from tests.sim.sched import catalog
from tests.sim.sched.masters import Message
from tests.sim.sched.oracle import require
from tiflow.sched.actions import quotas as quota_rules
from tiflow.sched.actions.admin import projects
from tiflow.sched.state import sizes
from tiflow.sched.state.calls import Hold, Kind, Phase
from tiflow.sched.state.cluster import Project

BURST_AT_MS = 500
STEP_BYTES_MAX = 5_000  #: of a step with its call, its inputs and its template


def tight(weather):
    """Return a weather in which bursts of workflows meet small quotas."""
    activities = tuple(name for name in weather.activities if name != "set_quota")
    return replace(weather, activities=(*activities, "start_burst"), has_tight_quotas=True)


class Draining:
    def __init__(self, world, masters):
        self.world, self.masters = world, masters
        self._quotas = {name: {} for name in catalog.PROJECTS}
        self._full = set()  #: the names and quotas of the projects that begun work had filled after the last entry
        self._granted = set()  #: the uids of all runs that were ever granted
        self._extra_runs = {}  #: by project, the uid of the newest run that began while the project was full
        if not world.weather.has_tight_quotas:
            return
        masters.oracle.has_limited_memory = True
        masters.observers.append(self._observe)
        for name, quotas in self._quotas.items():
            if world.weather.is_busy and name == catalog.PROJECTS[1]:
                continue  # if all projects refused new work, no backlog would keep the slots busy
            quotas["memory_bytes_max"] = world.rng.choice((30_000, 50_000, 80_000))
            quotas["jobs_max"] = world.rng.choice((0, 0, 1, 6))
            quotas["tasks_max"] = world.rng.choice((0, 0, 10))
            if world.chance(0.3):  # the quota shrinks below the backlog of the first burst
                world.after(BURST_AT_MS + 100, quotas.update, {"memory_bytes_max": 20_000})

    def project(self, name):
        """Return a project with the quotas under which its work must end."""
        return Project(name, **self._quotas[name])

    def step(self):
        """Set the quotas, also if an election has lost an earlier request."""
        for name, quotas in self._quotas.items():
            project = self.masters.state.projects.get(name) or Project(name)
            wanted = replace(project, **quotas)
            if wanted != project and self.world.chance(0.2):
                self.masters.receive(Message(partial(projects.set_project, project=wanted)))

    def raise_outgrown_quotas(self):
        state = self.masters.state
        # Workflows that lack room keep trying, so one of them may have a lease at any moment.
        has_running_task = any(uid not in state.workflows for uid in state.index.fences.values())
        for name, quotas in self._quotas.items():
            if not quotas or has_running_task:
                continue
            if _begun_bytes(state, name) + STEP_BYTES_MAX > quotas["memory_bytes_max"] * 15 // 16:
                self.world.note("outgrown quotas", name)
                quotas["memory_bytes_max"] += 2 * STEP_BYTES_MAX
            jobs_max = quotas["jobs_max"]
            if jobs_max and _runs_that_wait_for_room(state, name) >= jobs_max + max(
                jobs_max, quota_rules.RESERVE_MIN
            ):
                self.world.note("outgrown quotas", name)
                quotas["jobs_max"] += 1

    def _observe(self, state):
        self._check_held_runs(state)
        for name, uid in list(self._extra_runs.items()):
            if not _is_full(state, name) and state.index.listeners.with_prefix((uid,), 1):
                del self._extra_runs[name]  # a signal may never come
        was_full = self._full
        self._full = {(name, row.memory_bytes_max) for name, row in state.projects.items() if _is_full(state, name)}
        still_full = {name for name, _ in was_full & self._full}
        for uid in sorted(set(state.index.fences.values()).intersection(state.workflows) - self._granted):
            self._granted.add(uid)
            run = state.calls[uid]
            if run.request.project not in still_full or run.owner or run.hold is Hold.AWAITED:
                continue
            # The same entry may have freed the room that this run has filled again.
            if _is_full(state, run.request.project, without_bytes=sizes.CALL_BYTES + run.request_bytes):
                self._check_extra_run(state, run)

    def _check_extra_run(self, state, run):
        self.world.note("extra runs", run.request.id)
        earlier = state.calls.get(self._extra_runs.get(run.request.project))
        is_only = earlier is None or earlier.outcome is not None or earlier.hold is Hold.AWAITED
        require(is_only, run.request.id, "begins in a full project before the previous such run has ended")
        self._extra_runs[run.request.project] = run.uid

    def _check_held_runs(self, state):
        for call in state.calls.values():
            if call.hold is not Hold.HELD or call.phase is not Phase.QUEUED:
                continue
            self.world.counts["held runs"] += 1
            is_new = call.kind is Kind.WORKFLOW and not call.owner and not state.workflows[call.uid].steps
            require(is_new, call.request.id, "is held back, but is not a top-level workflow that has yet to begin")


def _is_full(state, name, without_bytes=0):
    return 0 < state.projects[name].memory_bytes_max * 0.9 < _begun_bytes(state, name) - without_bytes


def _runs_that_wait_for_room(state, name):
    """Count the top-level runs that keep trying. If they fill the reserve too, none of them can start a job."""
    runs = (call for call in state.calls.values() if call.kind is Kind.WORKFLOW and not call.owner)
    return sum(run.request.project == name and run.phase in (Phase.BACKING_OFF, Phase.RUNNING) for run in runs)


def _begun_bytes(state, name):
    """Return the memory of a project without its backlog, which is derived here from the rows."""
    size_bytes = state.index.usage[name].memory_bytes
    for call in state.calls.values():
        if call.request.project != name or call.owner or call.outcome or call.request.cause:
            continue
        if call.kind is Kind.CALL or not call.started_at_ms:
            size_bytes -= sizes.CALL_BYTES + call.request_bytes
    return size_bytes
