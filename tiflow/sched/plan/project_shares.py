"""Divides the slots among the work that waits at the same priority.

A free slot goes to the project that holds the fewest slots for its weight. Within that project, it goes to the
function and then to the limit key that hold the fewest. Equals take turns, and so do the scheduling classes of one
function. This module counts the slots and chooses the project, and `fair_queuing` chooses within the project.
"""

from tiflow.sched.state.index import Sharer
from tiflow.sched.state.queues import SchedulingClass
from tiflow.sched.state.state import State


def weight_of(state: State, project: str) -> int:
    row = state.projects.get(project)
    return 1 if row is None else row.weight


def slots_per_weight(state: State, project: str) -> float:
    return state.index.usage[project].slots / weight_of(state, project)


def slots_of(state: State, sharer: Sharer) -> int:
    return len(state.index.allocations_of.get(sharer, ()))


def is_owed_slot(state: State, waiting: SchedulingClass, holder: SchedulingClass) -> bool:
    """Whether a waiting scheduling class would go before a holder of its priority, if the holder gave up one slot.

    The holder wins a tie, or an odd slot would change hands forever, and would be idle each time. But work that has
    no slot at all is always owed a slot, and so are classes that have their share in common.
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


class Shares:
    """The project that uses the fewest slots for its weight goes next (weighted max-min fairness).

    With fewer slots than projects, most projects use none. Such ties are broken by stride scheduling (Waldspurger and
    Weihl, 1995): each grant puts a project behind by the inverse of its weight.
    """

    def __init__(self, state: State) -> None:
        self._state = state
        self._debts: dict[str, float] = {}  #: by project, how far it is ahead of the others; no entry means 0

    def choose(self, projects: list[str]) -> str:
        """Return the project to serve next. Of equal projects, the first is chosen."""
        return min(projects, key=self._rank)

    def charge(self, project: str, projects: list[str]) -> None:
        """Record that one of these projects was served."""
        self._debts[project] = self._debts.get(project, 0.0) + 1 / weight_of(self._state, project)
        # The debts of all projects shrink together, so a project gains no credit while it has nothing to run.
        least = min(self._debts.get(name, 0.0) for name in projects)
        if least:
            self._debts = {name: debt - least for name, debt in self._debts.items() if debt > least}
        # A project that is alone below its share is served again and again, and must not pay for that later.
        if self._debts.get(project, 0.0) > 1:
            self._debts[project] = 1.0

    def _rank(self, project: str) -> tuple[float, float]:
        return slots_per_weight(self._state, project), self._debts.get(project, 0.0)
