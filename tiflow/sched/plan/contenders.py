"""Answers one question about a slot that is in use: would other work get this slot if it were free now?

If so, the allocation takes no further calls (`allocations`), its prefetched calls are taken back (`recalls`), and its
workflow gives way before the next timed step. Changing hands has a cost, so each of these holders first has a
**turn**, during which it gives way only to a higher priority.
"""

from itertools import islice
from operator import attrgetter

from msgspec.structs import replace

from tiflow.sched.plan import fit, shares
from tiflow.sched.plan.blockers import Awaited
from tiflow.sched.plan.fit import Conditions, Demand
from tiflow.sched.plan.turns import Turns
from tiflow.sched.state.calls import Allocation, Call
from tiflow.sched.state.queues import Lane, lane_of
from tiflow.sched.state.state import State

LANES_MAX = 32
WORKFLOW_TURN_MS = 1_000  #: how long a workflow takes timed steps although work of its own priority waits
_LEVELS_TO_LANE = 3  #: from a priority: project, function, lane
_priority = attrgetter("priority")


class Contenders:
    """Reads the tree of turns, and keeps nothing of its own."""

    def __init__(self, state: State, conditions: Conditions, turns: Turns) -> None:
        self._state = state
        self._conditions = conditions
        self._turns = turns

    def lanes(self) -> list[Lane]:
        """Return `first_lanes`, and the lanes that wait behind them, which may hold fewer slots.

        The latter never fill the list, so that many lanes that wait for a GPU do not stop all prefetching.
        """
        lanes = self.first_lanes()
        behind = islice(self._turns.closed_names(Awaited.ROOM, 1 + _LEVELS_TO_LANE), LANES_MAX)
        for lane in behind:
            if len(lanes) < LANES_MAX - 1 and lane not in lanes:
                lanes.append(lane)
        return sorted(lanes, key=_priority, reverse=True)

    def first_lanes(self) -> list[Lane]:
        """Return up to LANES_MAX lanes that lack nothing but room, as far as is known, highest priority first.

        Of the lanes that were set aside for the same kind of room, only the first is included.
        """
        turns = self._turns
        lanes = [path[-2] for path in islice(turns.closed_heads(Awaited.ROOM), LANES_MAX)]
        for priority in sorted(turns.choices(()), reverse=True):
            lanes += islice(turns.open_names((priority,), _LEVELS_TO_LANE), LANES_MAX)
            if len(lanes) >= 2 * LANES_MAX:
                break
        return sorted(lanes, key=_priority, reverse=True)[:LANES_MAX]

    def first_for(self, allocation: Allocation, holder: Lane, lanes: list[Lane], has_turn: bool) -> Lane | None:
        """Return the first of some `lanes()` that needs an allocation and goes before its holder; None if no lane does."""
        state = self._state
        for lane in lanes:
            if lane.priority < holder.priority:
                break
            if lane.priority == holder.priority and (has_turn or not shares.is_owed_slot(state, lane, holder)):
                continue
            if lane not in state.index.lanes:  # the tree already has the lanes of an entry that is not committed
                continue
            demand = fit.demand_of(state, lane)
            if demand is not None and self._needs_allocation(demand, allocation, holder.project):
                return lane
        return None

    def want_slot(self, allocation: Allocation, holder: Lane, has_turn: bool) -> bool:
        """Whether an allocation must take no further calls of a lane."""
        if len(self._state.index.lanes) == 1:
            return False
        lanes = self.lanes()
        if len(lanes) == LANES_MAX and lanes[-1].priority >= holder.priority and not has_turn:
            return True  # one of the lanes that were left out may want the slot
        others = [lane for lane in lanes if lane != holder]
        return self.first_for(allocation, holder, others, has_turn) is not None

    def want_turn(self, workflow: Call) -> bool:
        """Whether waiting work needs the allocation of a running workflow, and has a right to it.

        The turn counts from the reported start, because a short workflow may have waited on its executor.
        """
        state, lease = self._state, workflow.lease
        if lease is None:
            return False
        has_turn = not lease.begun or state.clock.wall_ms < lease.begun_at_ms + WORKFLOW_TURN_MS
        return self.first_for(lease.seat, lane_of(workflow), self.lanes(), has_turn) is not None

    def _needs_allocation(self, demand: Demand, allocation: Allocation, project: str) -> bool:
        """Whether an allocation of a project is in the way of a call. Waiting for a GPU must not slow all workflows down."""
        state, conditions = self._state, self._conditions
        if fit.lane_obstacle(state, conditions, demand) is not None:
            return False
        if fit.project_obstacle(state, conditions, demand) is not None:
            return demand.lane.project == project
        load = state.index.loads[allocation.executor]
        if load.executor is None or fit.mismatch(state, conditions, load.executor, demand) is not None:
            return False
        if allocation.executor in fit.shunned_executors(state, conditions, demand):
            return False
        if demand.slots > 1 and demand.lane not in conditions.reservations.by_lane:
            return False  # without a reservation, other calls would take the slots as they become free
        room = fit.free_room(replace(load, free_slots=1), demand)
        if isinstance(room, int):
            return load.free_slots < demand.slots
        return room.subject in dict(allocation.resources)
