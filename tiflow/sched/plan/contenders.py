"""A bounded view of the lanes that wait for a slot, for decisions that are made although no slot is free."""

from itertools import islice
from operator import attrgetter

from msgspec.structs import replace

from tiflow.sched.plan import fit
from tiflow.sched.plan.blockers import Awaited
from tiflow.sched.plan.fit import Conditions, Demand
from tiflow.sched.plan.turns import Turns
from tiflow.sched.state.calls import Call, Seat
from tiflow.sched.state.loads import Load
from tiflow.sched.state.queues import Lane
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
        """Return up to LANES_MAX lanes that lack nothing but room, as far as is known, highest priority first."""
        turns = self._turns
        lanes = [path[-2] for path in islice(turns.closed_heads(Awaited.ROOM), LANES_MAX)]
        for priority in sorted(turns.choices(()), reverse=True):
            lanes += islice(turns.open_names((priority,), _LEVELS_TO_LANE), LANES_MAX)
            if len(lanes) >= 2 * LANES_MAX:
                break
        return sorted(lanes, key=_priority, reverse=True)[:LANES_MAX]

    def want_slot(self, demand: Demand, load: Load) -> bool:
        """Whether another lane of the same or a higher priority could use a slot of this executor."""
        state, conditions, executor = self._state, self._conditions, load.executor
        assert executor is not None
        if len(state.index.lanes) == 1:
            return False
        lanes = self.lanes()
        for lane in lanes:
            if lane.priority < demand.lane.priority:
                return False
            other = fit.demand_of(state, lane)
            if other is None or lane == demand.lane:
                continue
            if lane.project != demand.lane.project and fit.project_obstacle(state, conditions, other) is not None:
                continue
            if fit.mismatch(state, conditions, executor, other) is None:
                return True
        return len(lanes) == LANES_MAX  # one of the lanes that were left out may want the slot

    def want_turn(self, workflow: Call) -> bool:
        """Whether waiting work needs the seat of a running workflow, and has a right to it.

        The turn counts from the reported start, because a short workflow may have waited on its executor.
        """
        state, lease = self._state, workflow.lease
        if lease is None:
            return False
        priority_min = workflow.priority + 1
        if lease.begun and state.clock.wall_ms >= lease.begun_at_ms + WORKFLOW_TURN_MS:
            priority_min = workflow.priority
        for lane in self.lanes():
            if lane.priority < priority_min:
                return False
            if lane not in state.index.lanes:  # the tree already has the lanes of an entry that is not committed
                continue
            other = fit.demand_of(state, lane)
            if other is not None and self._needs_seat(other, lease.seat, workflow.request.project):
                return True
        return False

    def _needs_seat(self, demand: Demand, seat: Seat, project: str) -> bool:
        """Whether a seat of a project is in the way of a call. Waiting for a GPU must not slow all workflows down."""
        state, conditions = self._state, self._conditions
        if fit.project_obstacle(state, conditions, demand) is not None:
            return demand.lane.project == project
        load = state.index.loads[seat.executor]
        if load.executor is None or fit.mismatch(state, conditions, load.executor, demand) is not None:
            return False
        if demand.seats > 1 and demand.lane not in conditions.reservations.by_lane:
            return False  # without a reservation, other calls would take the slots as they become free
        room = fit.free_room(replace(load, free_slots=1), demand)
        if isinstance(room, int):
            return load.free_slots < demand.seats
        return room.subject in dict(seat.resources)
