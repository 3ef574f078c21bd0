"""Lets a workflow that wakes up and finds no slot run in the **spare process** that each executor has.

For example, the steps of a workflow occupy all slots when the workflow is canceled. It must run its function to
react, but would get no slot until its steps have ended. The same holds for a timeout or a signal. In a spare process,
the function only decides what happens next. It leaves at its next wait, or before a step that would run in its
process, and `actions.busy.spare_quantum` stops it if it takes too long.

A woken workflow also stays in its ordinary queue, and takes whichever comes first. This module finds it in
`Index.woken`, so it does not matter how many other calls and scheduling classes are waiting.
"""

from collections.abc import Iterator
from heapq import heappop, heappush
from typing import TypeAlias

from tiflow.sched.actions import grants
from tiflow.sched.actions.lookup import options_of, template_of
from tiflow.sched.plan import fit
from tiflow.sched.plan.demands import Conditions, Demand
from tiflow.sched.state.calls import Allocation, Call
from tiflow.sched.state.cluster import Executor
from tiflow.sched.state.queues import SchedulingClass
from tiflow.sched.state.state import State
from tiflow.sched.transaction import Transaction
from tiflow.spec.model import Millis

GRANTS_MAX = 20  #: in one plan
ERROR_PAUSE_MS = 1_000
#: By project, a heap with the first woken workflow of each scheduling class: negative priority, `spare_at_ms`, uid
#: and class.
_Heads: TypeAlias = dict[str, list[tuple[int, Millis, int, SchedulingClass]]]


class Spares:
    """Gives the spare processes to the projects in turn, and within a project by priority and time of waiting.

    Attributes:
        is_active: Whether the last plan has left woken workflows waiting. Otherwise this object remembers nothing.
    """

    def __init__(self, state: State, conditions: Conditions) -> None:
        self.is_active = False
        #: The log time from which a plan may find something to do; None until the state changes.
        self._alarm_ms: Millis | None = 0
        self._state = state
        self._conditions = conditions
        self._visits = 0
        self._last_visits: dict[str, int] = {}  #: by project
        #: The scheduling classes that could not use a spare process even if all were free.
        self._unfit: set[SchedulingClass] = set()

    def earliest_ms(self, other_ms: Millis | None) -> Millis | None:
        """Return the log time at which spare processes must be planned again, or `other_ms` if that is earlier."""
        if self._alarm_ms is None:
            return other_ms
        if other_ms is None:
            return self._alarm_ms
        return min(self._alarm_ms, other_ms)

    def wake_at(self, at_ms: Millis) -> None:
        self._alarm_ms = self.earliest_ms(at_ms)

    def wake_all(self) -> None:
        """Try all scheduling classes again, because executors, apps, projects or secrets have changed."""
        self._unfit.clear()
        self._alarm_ms = 0

    def plan(self, transaction: Transaction) -> None:
        """Grant the free spare processes. Call this after the slots have been granted."""
        state = self._state
        if self._alarm_ms is not None and self._alarm_ms <= state.clock.now_ms:
            self._alarm_ms = None
            self._unfit.intersection_update(state.index.woken)
            self._serve_projects(transaction)
        self.is_active = bool(state.index.woken)
        if not self.is_active:
            self._alarm_ms = None
            self._last_visits.clear()
            self._unfit.clear()

    def _serve_projects(self, transaction: Transaction) -> None:
        free = {executor.uid: executor for executor in _with_free_spare(self._state)}
        if not free:
            return
        heads: _Heads = {}
        for sched_class in self._state.index.woken:
            self._add_head(heads, sched_class)

        visits_max = self._visits + GRANTS_MAX
        while heads and free:
            if self._visits == visits_max:
                self.wake_at(0)
                return
            project = min(heads, key=lambda name: (self._last_visits.get(name, 0), name))
            *_, uid, sched_class = heappop(heads[project])
            if not heads[project]:
                del heads[project]
            reply = transaction.run(self._serve, sched_class, uid, free)
            if reply.error is not None:
                self.wake_at(self._state.clock.now_ms + ERROR_PAUSE_MS)
            elif reply.value:
                self._visits += 1
                self._last_visits[project] = self._visits
                self._add_head(heads, sched_class)

    def _add_head(self, heads: _Heads, sched_class: SchedulingClass) -> None:
        woken = self._state.index.woken.get(sched_class)
        if woken is None or sched_class in self._unfit:
            return
        at_ms, uid = woken.first
        if at_ms > self._state.clock.now_ms:
            self.wake_at(at_ms)
        else:
            heappush(heads.setdefault(sched_class.project, []), (-sched_class.priority, at_ms, uid, sched_class))

    def _serve(self, state: State, sched_class: SchedulingClass, uid: int, free: dict[str, Executor]) -> bool:
        """Give a workflow one of the `free` spare processes. Return whether the workflow has left its queue."""
        call, conditions = state.calls[uid], self._conditions
        template, options = template_of(state, call), options_of(state, call)
        if template is None or needs_more_than_a_process(state, call):
            self._unfit.add(sched_class)
            return False
        if grants.move_if_misplaced(state, call, template, options):
            return True
        demand = Demand(sched_class, call, template, options)
        obstacle = fit.class_obstacle(state, conditions, demand)
        if obstacle is not None:
            if obstacle.until_ms:
                self.wake_at(obstacle.until_ms)
            else:
                self._unfit.add(sched_class)
            return False

        executor = _choose(state, conditions, demand, free)
        if executor is None:
            if not fit.could_ever_fit(state, conditions, demand):
                self._unfit.add(sched_class)
            return False
        allocation = Allocation(state.new_uid(), executor.uid, executor.incarnation, is_spare=True)
        grants.grant(state, call, 1, allocation, template, options)
        del free[executor.uid]
        return True


def needs_more_than_a_process(state: State, workflow: Call) -> bool:
    """Whether a workflow must wait for a slot because of its options. It lacks its limits only after a retry."""
    options = options_of(state, workflow)
    return bool(options.resources or (options.limits and not workflow.holds))


def _with_free_spare(state: State) -> Iterator[Executor]:
    for _, load in sorted(state.index.loads.items()):
        if load.executor is not None and not load.spare_allocations:
            yield load.executor


def _choose(state: State, conditions: Conditions, demand: Demand, free: dict[str, Executor]) -> Executor | None:
    """Choose the executor whose spare process a workflow gets. The previous one is best, as it has the code."""
    shunned = fit.shunned_executors(state, conditions, demand)
    previous = [attempt.executor for attempt in demand.call.attempts[-1:]]
    for uid in (*previous, *free):
        if uid in free and uid not in shunned and fit.mismatch(state, conditions, free[uid], demand) is None:
            return free[uid]
    return None
