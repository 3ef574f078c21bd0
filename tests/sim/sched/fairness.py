"""Checks each grant against the work that is left waiting: priorities go first, and then the fewest slots.

The checks run within the leader's transaction, because each grant changes who is next. They count the slots from the
leases, and use neither the planner's tree nor the counts of the index.
"""

from collections import Counter
from contextlib import contextmanager
from unittest import mock

from tests.sim.sched.oracle import require
from tiflow.sched.actions import grants
from tiflow.sched.actions.lookup import find_project
from tiflow.sched.plan import fit, limit_admission, placing
from tiflow.sched.plan.demands import demand_of
from tiflow.sched.state.queues import sched_class_of


class Fairness:
    def __init__(self, world, masters):
        self._world = world
        self._masters = masters
        self._serve, self._grant = placing.serve, grants.grant
        self._is_first_grant = False  #: of a visit; a batch or a gang is one decision

    @contextmanager
    def watching(self):
        with mock.patch.object(placing, "serve", self.serve), mock.patch.object(grants, "grant", self.grant):
            yield

    def serve(self, *arguments):
        self._is_first_grant = True
        return self._serve(*arguments)

    def grant(self, state, call, count, allocation, template, options):
        if self._is_first_grant and not allocation.is_spare and self._knows_all_queues():
            self._check(state, call, allocation)
        self._is_first_grant = False
        return self._grant(state, call, count, allocation, template, options)

    def _knows_all_queues(self):
        """The planner finds and wakes queues in slices, and looks for free memory only now and then."""
        planner = self._masters.leader.planner
        may_poll_memory = self._masters.oracle.has_limited_memory and planner._waker.alarms
        return planner._old_queues is None and not (planner._waker.pending or may_poll_memory)

    def _check(self, state, call, allocation):
        conditions, sched_class = self._masters.conditions, sched_class_of(call)
        load = state.index.loads[allocation.executor]
        is_joining = allocation.id in load.allocations
        if conditions.reservations.by_class or (is_joining and load.free_slots > 0):
            return
        demands = list(filter(None, (demand_of(state, other) for other in state.index.sched_classes)))
        has_rates = any(state.limits[limit.name].rate for demand in demands for limit in demand.options.limits)
        slots = _slots_beside(state, allocation)
        for demand in demands:
            other = demand.sched_class
            if (
                other == sched_class
                and call.keys
                and not (is_joining or has_rates)
                and len(demand.options.limits) == 1
            ):
                self._check_keys(state, call, demand.options.limits[0].name, slots)
            if other == sched_class or not _could_use_any_slot(state, conditions, demand, load.executor):
                continue
            if other.priority != sched_class.priority:
                self._world.counts["compared priorities"] += 1
                require(
                    sched_class.priority > other.priority, sched_class, f"overtakes the higher priority of {other}"
                )
            elif is_joining and state.clock.now_ms < allocation.refill_until_ms:
                continue
            elif other.project != sched_class.project:
                own, others = (
                    slots[one.project] / find_project(state, one.project).weight for one in (sched_class, other)
                )
                self._compare("projects", sched_class, own, other, others)
            elif not has_rates:
                self._compare("functions", sched_class, slots[sched_class.function], other, slots[other.function])

    def _check_keys(self, state, call, limit, slots):
        function, reservations = call.request.function, self._masters.conditions.limit_reservations
        for keys in state.index.sched_classes[sched_class_of(call)]:
            if len(keys) != 1 or keys == call.keys:
                continue
            bucket = (limit, *keys)
            if (
                limit_admission.bucket_obstacle(state, bucket) is None
                and reservations.holder_of(bucket, state.clock.now_ms) is None
            ):
                self._compare("keys", call.keys, slots[function, call.keys], keys, slots[function, keys])

    def _compare(self, level, served, served_slots, waiting, waiting_slots):
        self._world.counts[f"compared {level}"] += 1
        problem = f"holds {served_slots} slots, and goes before {waiting}, which holds {waiting_slots}"
        require(served_slots <= waiting_slots, served, problem)


def _slots_beside(state, allocation):
    """Return the slots of each project, function and key, as if an allocation were free."""
    held = set()
    for uid in state.index.fences.values():
        call = state.calls[uid]
        lease, request = call.lease, call.request
        if lease.seat.id != allocation.id and not lease.seat.is_spare and lease.left & ~lease.blocked:
            keys = tuple(key for _, key in call.holds)
            held |= {(name, lease.seat.id) for name in (request.project, request.function, (request.function, keys))}
    return Counter(name for name, _ in held)


def _could_use_any_slot(state, conditions, demand, executor):
    options = demand.options
    if options.limits or options.resources or options.gang or options.max_per_executor or demand.call.keys:
        return False
    if fit.class_obstacle(state, conditions, demand) or fit.project_obstacle(state, conditions, demand):
        return False
    is_shunned = executor.uid in fit.shunned_executors(state, conditions, demand)
    return not is_shunned and fit.mismatch(state, conditions, executor, demand) is None
