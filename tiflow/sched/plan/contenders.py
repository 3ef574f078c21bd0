"""A bounded view of the lanes that wait for a slot, for decisions that are made although no slot is free."""

from itertools import islice
from operator import attrgetter

from tiflow.sched.plan import fit
from tiflow.sched.plan.blockers import Awaited
from tiflow.sched.plan.fit import Conditions, Demand
from tiflow.sched.plan.turns import Turns
from tiflow.sched.state.loads import Load
from tiflow.sched.state.queues import Lane
from tiflow.sched.state.state import State

LANES_MAX = 32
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
            if fit.mismatch(state, conditions, executor, other.options) is None:
                return True
        return len(lanes) == LANES_MAX  # one of the lanes that were left out may want the slot
