"""Finds tasks that wait for jobs which can only run on the GPUs that these tasks hold.

A blocked task gives up its slot, but it keeps its devices, because its data is still on them.
"""

from collections.abc import Mapping

from tiflow.errors import FailedPrecondition
from tiflow.master.translation.locations import location_of
from tiflow.sched.actions.lookup import call_with_fence, options_of, template_of
from tiflow.sched.plan import fit
from tiflow.sched.plan.demands import Demand
from tiflow.sched.state.calls import Allocation, Call, Kind, Phase
from tiflow.sched.state.loads import Load
from tiflow.sched.state.queues import sched_class_of
from tiflow.sched.state.state import State
from tiflow.spec.model import DEVICE

#: How long a cycle through other jobs must last, in seconds. Reading a job once counts as a wait of 7 s.
INDIRECT_DEADLOCK_S = 15.0
OWNED_MAX = 100  #: rows of one owner that are searched


class GpuDeadlocks:
    def __init__(self) -> None:
        self._in_cycle_since_s: dict[int, float] = {}  #: by fence

    def check(self, state: State, caller: Call, awaited: Mapping[int, set[int]], now_s: float) -> None:
        """Raise FailedPrecondition if a call is the youngest task in a deadlock.

        Args:
            awaited: The uids of the jobs that each task waits for, by the fence of the task.
            now_s: Monotonic time.
        """
        assert caller.lease is not None
        fence = caller.lease.fence
        since_s = self._in_cycle_since_s.pop(fence, now_s)
        self._in_cycle_since_s = {one: at_s for one, at_s in self._in_cycle_since_s.items() if one in awaited}
        if not caller.lease.blocked:
            return
        starved = self._starved_calls(state, awaited)
        if not starved or fence != max(starved):
            return

        jobs = {one: location_of(state, call).job for one, call in starved.items()}
        is_direct = all(awaited[one] == {job.uid} for one, job in jobs.items())
        if not is_direct and now_s - since_s < INDIRECT_DEADLOCK_S:
            self._in_cycle_since_s[fence] = since_s
            return
        amount = dict(options_of(state, starved[fence]).resources)["gpu"]
        raise FailedPrecondition(
            f"deadlock: this task keeps its GPU while it waits for job {jobs[fence].request.id} with "
            f"gpu={amount / DEVICE:g}, and no other GPU can become free for that job; let this task return first, "
            "and start both from a workflow or from a task without gpu"
        )

    def _starved_calls(self, state: State, awaited: Mapping[int, set[int]]) -> dict[int, Call]:
        """Return, by the fence of each deadlocked task, a call that the task needs and that can never start.

        At first, all blocked holders of GPUs are suspected. A holder whose calls fit beside the other suspects will
        end, so it is cleared, which may leave room for further calls.
        """
        allocations: dict[int, Allocation] = {}
        needed: dict[int, list[Call]] = {}
        for fence in awaited:
            holder = call_with_fence(state, fence)
            if holder is not None and holder.lease is not None and holder.lease.blocked and holder.lease.seat.devices:
                allocations[fence] = holder.lease.seat
                needed[fence] = _needed_calls(state, fence, awaited)
        while True:
            starved = {}
            for fence in allocations:
                for call in needed[fence]:
                    if self._is_kept_out(state, call, list(allocations.values())):
                        starved[fence] = call
                        break
            if len(starved) == len(allocations):
                return starved
            allocations = {fence: allocations[fence] for fence in starved}

    def _is_kept_out(self, state: State, call: Call, allocations: list[Allocation]) -> bool:
        """Whether a queued call that needs GPUs would fit on idle executors, but cannot start while waiting tasks
        keep these allocations."""
        template, options = template_of(state, call), options_of(state, call)
        if template is None or "gpu" not in dict(options.resources):
            return False
        demand = Demand(sched_class_of(call), call, template, options)
        idle_room = room = 0
        for uid in state.index.executors.values():
            executor = state.executors[uid]
            if fit.unsuitable(executor, call.request.project, options) is not None:
                continue
            load = Load(executor, executor.slots)
            idle_room += _room(load, demand)
            for allocation in allocations:
                if allocation.executor == uid:
                    load.count_items(allocation, 1, 0, 1)
            room += _room(load, demand)
        return room < demand.slots <= idle_room


def _room(load: Load, demand: Demand) -> int:
    room = fit.free_room(load, demand)
    return room if isinstance(room, int) else 0


def _needed_calls(state: State, fence: int, awaited: Mapping[int, set[int]]) -> list[Call]:
    """Return the queued calls that a task waits for, directly or through other tasks and child workflows.

    A job with an active task is not followed further, because that task may produce everything that is awaited.
    """
    found, unvisited = set(awaited[fence]), list(awaited[fence])
    queued = []
    while unvisited:
        job = state.calls.get(unvisited.pop())
        if job is None:
            continue
        calls = _calls_of(state, job)
        queued += [call for call in calls if call.phase is Phase.QUEUED]
        leases = [call.lease for call in calls if call.lease is not None]
        if any(lease.left & ~lease.blocked for lease in leases):
            continue
        further = {call.uid for call in calls if call.request.id}.union(
            *(awaited.get(one.fence, ()) for one in leases)
        )
        unvisited += further - found
        found |= further
    return queued


def queued_calls(state: State, job: Call) -> list[Call]:
    """Return the queued calls of a job, which may include the job itself. A large job is searched only in part."""
    return [call for call in _calls_of(state, job) if call.phase is Phase.QUEUED]


def _calls_of(state: State, job: Call) -> list[Call]:
    """Return a job and a limited number of its unfinished calls, without the calls inside its child workflows."""
    calls = [job]
    for _, _, uid in state.index.owned.with_prefix((job.uid,), OWNED_MAX):
        call = state.calls[uid]
        if call.kind is Kind.MAP and call.outcome is None and len(calls) < OWNED_MAX:
            calls += _calls_of(state, call)
        elif call.outcome is None:
            calls.append(call)
    return calls
