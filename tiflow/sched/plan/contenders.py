"""Answers one question about a slot that is in use: would other work get this slot if it were free now?

If so, the allocation takes no further calls (`executor_choice`), its prefetched calls are taken back
(`prefetch_recalls`), and its workflow gives way before the next timed step. Changing hands has a cost, so each of
these holders first has a **quantum**, during which it gives way only to a higher priority.
"""

from itertools import islice
from operator import attrgetter

from msgspec.structs import replace

from tiflow.sched.plan import fit, project_shares
from tiflow.sched.plan.demands import Conditions, Demand, demand_of
from tiflow.sched.plan.fair_queuing import RoundRobinTree
from tiflow.sched.plan.wait_channels import Awaited
from tiflow.sched.state.calls import Allocation, Call
from tiflow.sched.state.queues import SchedulingClass, sched_class_of
from tiflow.sched.state.state import State

CLASSES_MAX = 32
WORKFLOW_QUANTUM_MS = 1_000  #: how long a workflow takes timed steps although work of its own priority waits
_LEVELS_TO_CLASS = 3  #: from a priority: project, function, scheduling class
_priority = attrgetter("priority")


class Contenders:
    """Reads the round-robin tree, and keeps nothing of its own."""

    def __init__(self, state: State, conditions: Conditions, tree: RoundRobinTree) -> None:
        self._state = state
        self._conditions = conditions
        self._tree = tree

    def classes(self) -> list[SchedulingClass]:
        """Return `first_classes`, and the scheduling classes that wait behind them, which may hold fewer slots.

        The latter never fill the list, so that many classes that wait for a GPU do not stop all prefetching.
        """
        classes = self.first_classes()
        behind = islice(self._tree.closed_names(Awaited.ROOM, 1 + _LEVELS_TO_CLASS), CLASSES_MAX)
        for sched_class in behind:
            if len(classes) < CLASSES_MAX - 1 and sched_class not in classes:
                classes.append(sched_class)
        return sorted(classes, key=_priority, reverse=True)

    def first_classes(self) -> list[SchedulingClass]:
        """Return up to CLASSES_MAX scheduling classes that seem to lack nothing but room, highest priority first.

        Of the classes that were set aside for the same kind of room, only the first is included.
        """
        tree = self._tree
        classes = [path[-2] for path in islice(tree.closed_heads(Awaited.ROOM), CLASSES_MAX)]
        for priority in sorted(tree.choices(()), reverse=True):
            classes += islice(tree.open_names((priority,), _LEVELS_TO_CLASS), CLASSES_MAX)
            if len(classes) >= 2 * CLASSES_MAX:
                break
        return sorted(classes, key=_priority, reverse=True)[:CLASSES_MAX]

    def first_for(
        self, allocation: Allocation, holder: SchedulingClass, classes: list[SchedulingClass], is_in_quantum: bool
    ) -> SchedulingClass | None:
        """Return the first of some `classes()` that needs an allocation and goes before its holder, or None."""
        state = self._state
        for sched_class in classes:
            if sched_class.priority < holder.priority:
                break
            is_equal = sched_class.priority == holder.priority
            if is_equal and (is_in_quantum or not project_shares.is_owed_slot(state, sched_class, holder)):
                continue
            # The tree already has the scheduling classes of an entry that is not committed.
            if sched_class not in state.index.sched_classes:
                continue
            demand = demand_of(state, sched_class)
            if demand is not None and self._needs_allocation(demand, allocation, holder.project):
                return sched_class
        return None

    def want_slot(self, allocation: Allocation, holder: SchedulingClass, is_in_quantum: bool) -> bool:
        """Whether an allocation must take no further calls of a scheduling class."""
        if len(self._state.index.sched_classes) == 1:
            return False
        classes = self.classes()
        if len(classes) == CLASSES_MAX and classes[-1].priority >= holder.priority and not is_in_quantum:
            return True  # one of the scheduling classes that were left out may want the slot
        others = [sched_class for sched_class in classes if sched_class != holder]
        return self.first_for(allocation, holder, others, is_in_quantum) is not None

    def want_slot_of(self, workflow: Call) -> bool:
        """Whether waiting work needs the allocation of a running workflow, and has a right to it.

        The quantum counts from the reported start, because a short workflow may have waited on its executor.
        """
        state, lease = self._state, workflow.lease
        if lease is None:
            return False
        is_in_quantum = not lease.begun or state.clock.wall_ms < lease.begun_at_ms + WORKFLOW_QUANTUM_MS
        return self.first_for(lease.seat, sched_class_of(workflow), self.classes(), is_in_quantum) is not None

    def _needs_allocation(self, demand: Demand, allocation: Allocation, project: str) -> bool:
        """Whether an allocation of a project is in the way of a call.

        A call that waits for a GPU must not slow all workflows down.
        """
        state, conditions = self._state, self._conditions
        if fit.class_obstacle(state, conditions, demand) is not None:
            return False
        if fit.project_obstacle(state, conditions, demand) is not None:
            return demand.sched_class.project == project
        load = state.index.loads[allocation.executor]
        if load.executor is None or fit.mismatch(state, conditions, load.executor, demand) is not None:
            return False
        if allocation.executor in fit.shunned_executors(state, conditions, demand):
            return False
        if demand.slots > 1 and demand.sched_class not in conditions.reservations.by_class:
            return False  # without a reservation, other calls would take the slots as they become free
        room = fit.free_room(replace(load, free_slots=1), demand)
        if isinstance(room, int):
            return load.free_slots < demand.slots
        return room.subject in dict(allocation.resources)
