"""Divides the slots among the work that waits at the same priority.

A free slot goes to the project that holds the fewest slots for its weight. Within that project, it goes to the
function and then to the limit key that hold the fewest (weighted max-min fairness). Among equals, it goes to the one
that has held slots for the shortest time. The scheduling classes of one function take turns. This module counts the
slots and measures their time, and `fair_queuing` keeps the debts and chooses.
"""

from collections.abc import Iterable

from tiflow.sched.actions.lookup import call_with_fence
from tiflow.sched.plan.fair_queuing import Path, RoundRobinTree
from tiflow.sched.state.calls import Call
from tiflow.sched.state.index import Sharer
from tiflow.sched.state.queues import SchedulingClass
from tiflow.sched.state.state import State
from tiflow.spec.model import Millis


def weight_of(state: State, project: str) -> int:
    row = state.projects.get(project)
    return 1 if row is None else row.weight


def slots_per_weight(state: State, project: str) -> float:
    return state.index.usage[project].slots / weight_of(state, project)


def slots_of(state: State, sharer: Sharer) -> int:
    return len(state.index.allocations_of.get(sharer, ()))


def is_owed_slot(state: State, waiting: SchedulingClass, holder: SchedulingClass) -> bool:
    """Whether waiting work should get a slot from a holder of the same priority.

    For example, a project with 2 slots is owed one by a project with 4, but not by a project with 3. Otherwise, the
    fifth slot would change hands forever, and would be idle each time. Work without any slot is always owed one. So
    is work that has the same share as the holder, such as another version of its function.
    """
    if waiting.project != holder.project:
        held = slots_per_weight(state, waiting.project)
        kept = (state.index.usage[holder.project].slots - 1) / weight_of(state, holder.project)
    elif waiting.function != holder.function:
        held = slots_of(state, waiting.function)
        kept = slots_of(state, holder.function) - 1
    elif waiting.map and holder.map and waiting.map != holder.map:
        held = slots_of(state, waiting.map)
        kept = slots_of(state, holder.map) - 1
    else:
        return True
    return not held or held < kept


class SlotMeter:
    """Measures how long projects, functions and keys hold slots, for the debts of `fair_queuing`.

    A slot's time is charged whenever one of its calls changes, so the meter needs no timer and no estimate. A new
    leader begins without debts, and charges the running calls from the time at which they got their slots.
    """

    def __init__(self, state: State, tree: RoundRobinTree) -> None:
        self._state = state
        self._tree = tree
        #: By the id of a live allocation, in wall clock. Clear it before the meter misses any change of a lease.
        self.charged_until_ms: dict[int, Millis] = {}
        #: By the fence of a lease, the queue with keys in which its call has waited. The row of the call cannot
        #: tell, because a grant changes many fields of the scheduling class.
        self.keyed_queues: dict[int, Path] = {}
        self.idle_until_ms: Millis = 0  #: wall clock until which no call has waited; earlier time is not charged

    def note_grants(self, queue: Path, first_uid: int) -> None:
        """Remember which queue the new leases came from, so that their time in slots adds to that queue's debt.

        The new leases are those with a fence of at least `first_uid`.
        """
        for fence in range(first_uid, self._state.next_uid):
            if call_with_fence(self._state, fence) is not None:
                self.keyed_queues[fence] = queue

    def forget_ended_leases(self) -> None:
        """Free memory by forgetting which queues the ended leases came from, once most remembered leases have ended.

        Such entries pile up because an idle planner does not see leases end.
        """
        fences = self._state.index.fences
        if len(self.keyed_queues) > 2 * len(fences):
            self.keyed_queues = {fence: queue for fence, queue in self.keyed_queues.items() if fence in fences}

    def charge(self, calls: Iterable[Call]) -> None:
        """Add the time for which calls have held slots to the debts, given their rows before they changed."""
        state = self._state
        seen: set[int] = set()
        for call in calls:
            lease = call.lease
            if lease is None or lease.seat.id in seen:
                continue
            allocation = lease.seat
            seen.add(allocation.id)
            since_ms = self.charged_until_ms.pop(allocation.id, max(lease.granted_at_ms, self.idle_until_ms))
            load = state.index.loads.get(allocation.executor)
            if load is not None and allocation.id in load.allocations:
                self.charged_until_ms[allocation.id] = state.clock.wall_ms
            has_held_slot = not allocation.is_spare and lease.blocked != lease.left
            if has_held_slot and since_ms < state.clock.wall_ms:
                self._charge_sharers(call, self.keyed_queues.get(lease.fence), state.clock.wall_ms - since_ms)

    def note_steps(self, steps: Iterable[Call]) -> None:
        """Let the functions of new steps owe at least as much as their workflows.

        Otherwise, the step of a workflow that has just given up its slot would always take that slot, and the other
        runs of the workflow would never begin.
        """
        state = self._state
        for step in steps:
            owner = state.calls.get(step.owner)
            if owner is not None:
                function = (step.priority, step.request.project, step.request.function)
                self._tree.inherit_debt(function, owner.request.function, state.clock.wall_ms)

    def _charge_sharers(self, call: Call, queue: Path | None, time_ms: Millis) -> None:
        request, wall_ms = call.request, self._state.clock.wall_ms
        project = (call.priority, request.project)
        function = (*project, request.function)
        self._tree.charge(project, time_ms / weight_of(self._state, request.project), wall_ms)
        self._tree.charge(function, time_ms, wall_ms)
        if queue is not None:
            self._tree.charge(queue, time_ms, wall_ms)
