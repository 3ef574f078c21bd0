"""Answers one question about a busy slot: would waiting work get this slot if it were free now?

Some work could keep a slot forever. For example, the short calls of a large map follow each other in one slot, and
that slot never becomes free in between. If a report waits with a higher priority, or its project has less than its
fair share, the report is a **contender** for the slot, and the map, which is the **holder**, must give way:

- `executor_choice` sends no further calls of the map to this slot.
- `prefetch_recalls` takes back the calls that were sent ahead, and have not begun.
- If the holder is a workflow, it leaves the slot before it runs its next step that has a timeout.

A slot is idle while it changes hands. So a holder first has a short **quantum**, during which it gives way only to a
higher priority.
"""

from itertools import islice
from operator import attrgetter

from msgspec.structs import replace

from tiflow.sched.plan import fit, project_shares
from tiflow.sched.plan.demands import Conditions, Demand, demand_of
from tiflow.sched.plan.fair_queuing import RoundRobinTree
from tiflow.sched.plan.obstacles import Obstacle
from tiflow.sched.plan.wait_channels import Awaited
from tiflow.sched.state.calls import Allocation, Call
from tiflow.sched.state.queues import SchedulingClass, sched_class_of
from tiflow.sched.state.state import State

CLASSES_MAX = 32  #: how many scheduling classes are compared with a holder, which bounds the cost of each question
WORKFLOW_QUANTUM_MS = 1_000  #: how long a workflow keeps its slot although work of its own priority waits
_CLASS_DEPTH = 4  #: a path in the tree begins with a priority, a project, a function and a scheduling class
_priority = attrgetter("priority")


class Contenders:
    """Finds the waiting work that has a better claim to a busy slot than its holder. It keeps no state."""

    def __init__(self, state: State, conditions: Conditions, tree: RoundRobinTree) -> None:
        self._state = state
        self._conditions = conditions
        self._tree = tree

    # ---- who waits

    def first_classes(self) -> list[SchedulingClass]:
        """Return up to CLASSES_MAX scheduling classes that may be next to start, highest priority first.

        These classes wait only for room, as far as the planner knows. Classes that wait for the same kind of room
        wait in one line. For example, if ten classes wait for a GPU, only the first of them is returned.
        """
        tree = self._tree
        heads_of_lines = islice(tree.closed_heads(Awaited.ROOM), CLASSES_MAX)
        classes = [path[_CLASS_DEPTH - 1] for path in heads_of_lines]
        for priority in sorted(tree.choices(()), reverse=True):
            not_set_aside = tree.open_names((priority,), _CLASS_DEPTH - 1)
            classes += islice(not_set_aside, CLASSES_MAX)
            if len(classes) >= 2 * CLASSES_MAX:  # the lower priorities would be cut off below
                break
        classes.sort(key=_priority, reverse=True)
        return classes[:CLASSES_MAX]

    def classes(self) -> list[SchedulingClass]:
        """Return the scheduling classes that may have a claim to a busy slot, highest priority first.

        These are `first_classes`, and the classes further back in their lines. A class in second place is a contender
        too if, for example, its project has no slot at all.
        """
        classes = self.first_classes()
        in_lines = self._tree.closed_names(Awaited.ROOM, _CLASS_DEPTH)
        for sched_class in islice(in_lines, CLASSES_MAX):
            # Leave one place empty, because `want_slot` assumes that a full list hides a contender. Otherwise, a long
            # line for a GPU would stop prefetching even in the slots that have no GPU.
            if len(classes) < CLASSES_MAX - 1 and sched_class not in classes:
                classes.append(sched_class)
        classes.sort(key=_priority, reverse=True)
        return classes

    # ---- who must give way

    def want_slot(self, allocation: Allocation, holder: SchedulingClass, is_in_quantum: bool) -> bool:
        """Whether waiting work has a better claim to a slot, which must then take no more calls of its holder."""
        if len(self._state.index.sched_classes) == 1:  # only the holder's own calls wait
            return False
        classes = self.classes()
        may_hide_contender = len(classes) == CLASSES_MAX and classes[-1].priority >= holder.priority
        if may_hide_contender and not is_in_quantum:
            return True
        others = [sched_class for sched_class in classes if sched_class != holder]
        return self.first_contender(allocation, holder, others, is_in_quantum) is not None

    def want_slot_of_workflow(self, workflow: Call) -> bool:
        """Whether waiting work has a better claim to the slot of a running workflow."""
        lease = workflow.lease
        if lease is None:
            return False
        # The quantum counts from the start, and not from the grant: the workflow may have waited on its executor.
        is_in_quantum = not lease.begun or self._state.clock.wall_ms < lease.begun_at_ms + WORKFLOW_QUANTUM_MS
        contender = self.first_contender(lease.seat, sched_class_of(workflow), self.classes(), is_in_quantum)
        return contender is not None

    def first_contender(
        self, allocation: Allocation, holder: SchedulingClass, classes: list[SchedulingClass], is_in_quantum: bool
    ) -> SchedulingClass | None:
        """Return the first of `classes` that has a better claim to a slot than its holder, and could use that slot.

        `classes` must be sorted with the highest priority first.
        """
        state = self._state
        for sched_class in classes:
            if sched_class.priority < holder.priority:
                break
            if sched_class.priority == holder.priority:
                is_owed = not is_in_quantum and project_shares.is_owed_slot(state, sched_class, holder)
                if not is_owed:
                    continue
            if sched_class not in state.index.sched_classes:  # the tree also has the classes of uncommitted entries
                continue
            demand = demand_of(state, sched_class)
            if demand is not None and self._would_gain(demand, allocation, holder):
                return sched_class
        return None

    def _would_gain(self, demand: Demand, allocation: Allocation, holder: SchedulingClass) -> bool:
        """Whether a waiting call would come closer to its start if the holder gave up its slot.

        For example, a call that waits for a GPU gains nothing from the slot of a workflow that has no GPU.
        """
        state, conditions = self._state, self._conditions
        if fit.class_obstacle(state, conditions, demand) is not None:  # for example, its app is paused
            return False
        if fit.project_obstacle(state, conditions, demand) is not None:  # its project has used up its quota of slots
            return demand.sched_class.project == holder.project

        load = state.index.loads[allocation.executor]
        if load.executor is None or fit.mismatch(state, conditions, load.executor, demand) is not None:
            return False
        if allocation.executor in fit.shunned_executors(state, conditions, demand):
            return False
        if demand.slots > 1 and demand.sched_class not in conditions.reservations.by_class:
            return False  # without a reservation, other calls would take the slots before a gang has enough of them

        # Pretend that a slot is free, to see whether the call also lacks a resource, such as memory.
        room = fit.free_room(replace(load, free_slots=1), demand)
        if isinstance(room, Obstacle):
            held_resources = dict(allocation.resources)
            return room.subject in held_resources
        return load.free_slots < demand.slots
