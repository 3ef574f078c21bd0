"""Placement of tasks that were lost with their executor.

Either the executor or one of its tasks may have caused the crash. So a lost task is placed on a different executor. A
task that was lost more than once (a suspect) is placed on an executor that runs no other suspect. If a suspect is
lost again, it is probably the cause, and the tasks that ran beside it will succeed elsewhere.

Both rules are preferences. If there is no other executor, or after APART_MS, a lost task is placed like any other.

Calls that must not share a process again (`Retry.is_alone`) are also planned here, apart from their group.
"""

from collections.abc import Callable, Iterator
from functools import cached_property
from typing import TypeAlias

from tiflow.sched.plan.candidates import Constraint, Demand
from tiflow.sched.state.commit import State
from tiflow.sched.state.model import Group, Retry
from tiflow.spec.model import Millis

#: tells whether any executor outside the given uids would fit a constraint if it had a free slot
HasAnother: TypeAlias = Callable[[Constraint, tuple[str, ...]], bool]


class LostTasks:
    """The lost tasks that one plan places."""

    def __init__(self, state: State, now_ms: Millis, has_another: HasAnother) -> None:
        self._state = state
        self._now_ms = now_ms
        self._has_another = has_another

    def of(self, group: Group, demand: Demand) -> Iterator[tuple[Demand, list[Retry]]]:
        """Yield the due retries of a group that must be placed apart, and the demand that replaces `demand`."""
        found: dict[tuple[tuple[str, ...], bool], list[Retry]] = {}
        key = (group.uid, group.name)
        for index in self._state.lost.get(key, ()):
            retry = self._state.retries[key][index]
            if retry.due_at_ms > self._now_ms:
                continue
            if retry.apart(self._now_ms):
                found.setdefault((retry.lost_on, retry.is_alone or retry.suspect), []).append(retry)
            elif retry.is_alone:
                found.setdefault(((), True), []).append(retry)
        for retries in found.values():
            yield self.demand_of(retries[0], demand), retries

    def demand_of(self, retry: Retry, demand: Demand) -> Demand:
        """Return the demand of tasks with `Retry.has_own_rules`, given the demand of their group."""
        if not retry.apart(self._now_ms):
            return demand.for_lost_tasks((), None, is_alone=retry.is_alone)
        avoided = retry.lost_on if self._has_another(demand.constraint, retry.lost_on) else ()
        suspects = self._with_suspects if retry.suspect else None
        return demand.for_lost_tasks(avoided, suspects, is_alone=retry.is_alone or retry.suspect)

    @cached_property
    def _with_suspects(self) -> dict[str, None]:
        """Uids of the executors that run a suspect; the plan adds to them. O(placements)."""
        return {row.executor: None for row in self._state.placements.values() if row.suspect}
