"""Takes back the calls that wait on an executor for a busy slot, if other work should get that slot.

For example, 50 short calls were sent ahead to one slot when an urgent job arrives. The leader asks the executor for
the calls that have not begun, and they return to their queue. The slot becomes free when its running call ends, and
the planner grants it as usual. `contenders` decides which work has such a claim.
"""

from collections import Counter

from tiflow.base import bitsets
from tiflow.sched.actions import calls
from tiflow.sched.plan.contenders import Contenders
from tiflow.sched.plan.executor_choice import is_overdue
from tiflow.sched.state.calls import Allocation, Code
from tiflow.sched.state.queues import SchedulingClass, sched_class_of
from tiflow.sched.state.state import State
from tiflow.sched.transaction import Transaction
from tiflow.spec.model import Millis

#: How long prefetched calls keep their slot although work of their own priority should get it. They wait this long
#: only if they are much slower than expected.
PREFETCH_QUANTUM_MS = 500
#: The time between two searches, unless a higher priority arrives. No alarm is needed, because an executor that has
#: prefetched calls soon reports that they have begun or ended, or gives them back.
SEARCH_EVERY_MS = 100
#: A search ends after it has checked this many allocations, or written this many rows.
ALLOCATIONS_MAX, WRITES_MAX = 256, 150
#: It also ends after this many comparisons of a scheduling class with an allocation that no class wants.
MISSES_MAX = 512


class Recalls:
    """Takes back prefetched calls if other work should get their slot, at most one slot for each waiting call."""

    def __init__(self, state: State, contenders: Contenders) -> None:
        self._state = state
        self._contenders = contenders
        self._next_search_ms: Millis = 0
        self._priority = 0  #: the highest priority that the previous plan has left waiting

    def plan(self, transaction: Transaction) -> None:
        """Take back the prefetched calls whose slots other work should get. Call this after granting slots."""
        classes, now_ms = self._contenders.classes(), self._state.clock.now_ms
        if not classes:
            return
        if classes[0].priority > self._priority or now_ms >= self._next_search_ms:
            self._next_search_ms = now_ms + SEARCH_EVERY_MS
            transaction.run(self._search, classes)
        self._priority = classes[0].priority

    def _search(self, state: State, classes: list[SchedulingClass]) -> None:
        writes_max = len(state.undo_log) + WRITES_MAX
        cleared = Counter[SchedulingClass]()
        # Allocations that agree in executor, scheduling class and quantum are alike.
        unwanted: set[tuple[str, SchedulingClass, bool]] = set()
        # These allocations move on first.
        oldest_first = sorted(min(fences) for fences in state.index.prefetched.values())
        for fence in oldest_first[:ALLOCATIONS_MAX]:
            first = state.calls[state.index.fences[fence]]
            assert first.lease is not None
            allocation, holder = first.lease.seat, sched_class_of(first)
            is_in_quantum = state.clock.wall_ms < first.lease.granted_at_ms + PREFETCH_QUANTUM_MS
            if (allocation.executor, holder, is_in_quantum) in unwanted:
                continue
            if len(unwanted) * len(classes) >= MISSES_MAX:
                return
            others = [sched_class for sched_class in classes if not _queues_behind(sched_class, holder)]
            sched_class = self._contenders.first_contender(allocation, holder, others, is_in_quantum)
            if sched_class is None:
                unwanted.add((allocation.executor, holder, is_in_quantum))
                continue
            if not _take_back(state, allocation):
                continue
            use = state.index.loads[allocation.executor].allocations[allocation.id]
            if not (use.begun and is_overdue(state, first, use)):  # otherwise this slot may stay busy for long
                cleared[sched_class] += 1
            if cleared[sched_class] == state.index.class_items[sched_class]:
                classes = [other for other in classes if other != sched_class]
            if not classes or len(state.undo_log) >= writes_max:
                return


def take_back_slow(state: State) -> bool:
    """Take back prefetched calls that are much slower than expected. Return whether more may be left.

    For example, 50 calls were sent ahead because they used to take 2 ms, but now they take a second each. Other
    executors may be idle meanwhile. The calls also delay other work on their own executor, because they spread over
    all its slots.
    """
    writes_max = len(state.undo_log) + WRITES_MAX
    for fence in sorted(map(min, state.index.prefetched.values()))[:ALLOCATIONS_MAX]:
        first = state.calls[state.index.fences[fence]]
        assert first.lease is not None
        if state.clock.wall_ms < first.lease.granted_at_ms + PREFETCH_QUANTUM_MS:
            break
        allocation, known = first.lease.seat, state.run_times.get(first.request.function)
        items = sum(state.index.prefetched[allocation.id].values())
        if known is not None and items * known.run_us > 1_000 * PREFETCH_QUANTUM_MS:
            _take_back(state, allocation)
        if len(state.undo_log) >= writes_max:
            return True
    return False


def _queues_behind(sched_class: SchedulingClass, holder: SchedulingClass) -> bool:
    """Whether waiting calls are just more of the work that holds a slot, and so are no reason to take the slot away.

    Such calls have the function and the priority of `holder`, and do not belong to a different map.
    """
    is_same_work = (sched_class.priority, sched_class.function) == (holder.priority, holder.function)
    return is_same_work and sched_class.map in (0, holder.map)


def _take_back(state: State, allocation: Allocation) -> bool:
    """Ask an executor to give back the prefetched calls of an allocation. Return whether anything new was requested.

    Items of a map that already have the slot keep it until the first of them has begun. Otherwise, two maps that are
    slow to load could displace each other forever.
    """
    writes = len(state.undo_log)
    for fence in sorted(state.index.prefetched[allocation.id]):
        call = state.calls[state.index.fences[fence]]
        lease = call.lease
        assert lease is not None
        has_progress = lease.begun or lease.left != bitsets.full(call.count)
        if has_progress or lease.prefetched == lease.left:
            calls.interrupt(state, call, Code.GIVEN_BACK)
    return len(state.undo_log) > writes
