"""Predicts when the tasks on an executor will free their room, and decides which of them to preempt.

Here, the slots of an executor count as one more resource, of which each task needs 1. GPU room that is certain to be
on a single device also counts as a resource; see `Outlook.with_devices`.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import cached_property
from math import gcd
from typing import NamedTuple, TypeAlias

from msgspec import Struct

from tiflow.sched.state.commit import State
from tiflow.sched.state.model import Executor, Group, Placement
from tiflow.sched.state.room import UNLIMITED, Needs, capacity_of
from tiflow.spec.model import DEVICE, GroupSpec, Millis

SLOT = ""  #: the name of the slots among the resources

Amounts: TypeAlias = Mapping[str, int]  #: by resource, including SLOT


class Occupant(Struct, frozen=True, eq=False):
    """Tasks that free their room together: one task, a shared process, or the tasks of a placement."""

    tasks: tuple[tuple[Placement, int], ...]  #: each placement with a bit set of its tasks
    spec: GroupSpec
    uses: Counter[str]  #: see `Amounts`
    priority: int
    is_preemptible: bool
    is_permanent: bool  #: see `stays`
    has_timeout: bool

    @property
    def placement(self) -> Placement:
        """The newest placement."""
        return self.tasks[-1][0]

    @property
    def cost(self) -> int:
        """Number of tasks that its preemption stops."""
        if self.spec.gang:
            return self.spec.count
        return sum(bits.bit_count() for _, bits in self.tasks)


Test: TypeAlias = Callable[[Occupant], bool]
#: by executor uid and placement id: a placement and its occupants, which stay valid while the placement is the same
Cache: TypeAlias = dict[str, dict[int, tuple[Placement, list[Occupant]]]]


class Wait(NamedTuple):
    """How long it takes until enough occupants have ended."""

    expected_ms: Millis
    longest_ms: Millis  #: UNLIMITED: unknown
    leavers: list[Occupant]
    is_certain: bool  #: False if the occupants that stay may be spread over too many GPUs


def stays(state: State, group: Group) -> bool:
    """Whether it is unsafe to wait for the running tasks of a group. If a member of a gang waits for another job, the
    other members may wait for it, and that job may need the very room that would be reserved."""
    return bool(group.blocked) and state.spec_of(group).gang


class Outlook:
    """The expected future of one executor. `victims` holds the tasks that were chosen for preemption, as bit sets by
    placement id. All outlooks share `victims`, because a gang is preempted on all of its executors."""

    def __init__(
        self, state: State, executor: Executor, wall_ms: Millis, victims: Mapping[int, int], cache: Cache
    ) -> None:
        self._cache = cache
        self.executor = executor
        self.steps = 0  #: number of occupants that were examined, which is a measure of the time spent
        self._state = state
        self._wall_ms = wall_ms
        self._victims = victims
        self._promised = Counter[str]()
        self._promised_gpus = Counter[int]()  #: number of tasks by their need
        self._device_room: dict[str, int] = {}  #: the unused amounts of the resources that `with_devices` adds

    def promise(self, needs: Amounts, count: int) -> None:
        """Set room aside for `count` waiting tasks. Later queries see only the remaining room."""
        for resource, need in needs.items():
            self._promised[resource] += need * count
        if "gpu" in needs:
            self._promised_gpus[needs["gpu"]] += count

    def with_devices(self, needs: Amounts) -> Amounts:
        """Add a virtual resource to `needs` that is available only if the task is certain to find its GPUs.

        The leader does not know which device a fractional task runs on. A device is of no use to the new task once
        its load reaches `full`. So each task counts as at most `full` per device, and a single leftover unit proves
        that some device has room. The result is valid until the next call of `promise`."""
        need = needs.get("gpu")
        if not need:
            return needs
        held = self._gpu_holders()
        step = gcd(DEVICE, *held)  # the load of each device is a multiple of this
        full = (DEVICE - min(need, DEVICE)) // step * step + step
        name = f"gpu below {full}"

        def weight(amount: int) -> int:
            return max(amount // DEVICE * full, min(amount, full))

        used = sum(weight(amount) * count for amount, count in held.items())
        self._device_room[name] = weight(capacity_of(self.executor, "gpu")) - used
        self.steps += len(self._occupants)
        for one in self._occupants:
            one.uses[name] = weight(one.spec.resources.get("gpu", 0)) * one.uses[SLOT]
        return {**needs, name: max(1, need // DEVICE * full)}

    def _gpu_holders(self) -> Counter[int]:
        """Count the tasks with GPUs by their need, including promised tasks and blocked ones, which keep devices."""
        state, uid = self._state, self.executor.uid
        held = Counter(state.loads.get(uid, {}).get("gpu", {})) + self._promised_gpus
        workers: dict[str, int] = {}
        for placement in state.placements_on(uid):
            if placement.blocked and (need := state.placed_spec(placement).resources.get("gpu")):
                if not placement.worker:
                    held[need] += placement.blocked.bit_count()
                elif not state.workers[uid][placement.worker].slots:
                    workers[placement.worker] = need
        return held + Counter(workers.values())

    def is_stopping(self, occupant: Occupant) -> bool:
        """Whether the tasks were told to stop, or will be."""
        return all(
            placement.uid in self._state.closing
            or not bits & ~(placement.preempted | placement.revoked | self._victims.get(placement.id, 0))
            for placement, bits in occupant.tasks
        )

    def fitting(self, needs: Amounts, is_gone: Test | None = None) -> int:
        """Return how many more tasks fit now, or once the occupants that pass the test have left."""
        free = self._free(needs, is_gone)
        return max(0, min(free[resource] // need for resource, need in needs.items()))

    def has_smaller(self, needs: Needs) -> bool:
        """Whether any occupant needs less of some resource than `needs`. The cost is independent of the number of
        occupants."""
        uid = self.executor.uid
        for resource, need in needs:
            load = self._state.loads.get(uid, {}).get(resource, {})
            if sum(count for other, count in load.items() if other >= need) < self._state.active(uid):
                return True
        return False

    def age_ms(self, occupant: Occupant) -> Millis:
        return max(0, self._wall_ms - occupant.placement.placed_at_ms)

    def victims_for(self, needs: Amounts, may_stop: Test) -> list[Occupant] | None:
        """Return the occupants to preempt for one more task; None: no preemption is certain to make room.

        Finding the fewest victims is a covering problem, which is NP-hard with several resources. This uses the usual
        greedy approximation, and then drops any victim that is not needed."""
        missing = self._missing(self.with_devices(needs))
        others = [one for one in self._occupants if may_stop(one) and not self.is_stopping(one)]
        chosen: list[Occupant] = []
        while lacking := _still_missing(missing, chosen):
            self.steps += len(others)
            best = max(others, key=lambda one: _merit(one, lacking), default=None)
            if best is None or not _helps(best, lacking):
                return None
            others.remove(best)
            chosen.append(best)
        for victim in sorted(chosen, key=lambda one: -one.cost):
            rest = [one for one in chosen if one is not victim]
            if not _still_missing(missing, rest):
                chosen = rest
        return chosen

    def wait_for(self, needs: Amounts, may_stop: Test) -> Wait | None:
        """Return how long one more task must wait if nothing else is placed here; None: forever.

        Nothing is known about a task without a timeout, except that old tasks tend to run for longer. So it is
        expected to run for as long again as it has run so far (Harchol-Balter and Downey, 1997)."""

        def left_ms(occupant: Occupant) -> Millis:
            if may_stop(occupant):
                return occupant.spec.grace_ms
            if occupant.has_timeout:
                return max(0, occupant.spec.timeout_ms - self.age_ms(occupant)) + occupant.spec.grace_ms
            return UNLIMITED

        self.steps += 3 * len(self._occupants)
        lacking, leavers = _still_missing(self._missing(self.with_devices(needs)), ()), []
        others = [one for one in self._occupants if not (one.is_permanent or self.is_stopping(one))]
        for occupant in sorted(others, key=lambda one: (left_ms(one), self.age_ms(one))):
            if _helps(occupant, lacking):
                leavers.append(occupant)
                lacking = _still_missing(lacking, [occupant])
        if not lacking.keys().isdisjoint(needs):
            return None
        expected_ms = max((min(left_ms(one), self.age_ms(one)) for one in leavers), default=0)
        return Wait(expected_ms, max(map(left_ms, leavers), default=0), leavers, is_certain=not lacking)

    def _missing(self, needs: Amounts) -> dict[str, int]:
        free = self._free(needs, self.is_stopping)
        return {resource: need - free[resource] for resource, need in needs.items()}

    def _free(self, resources: Iterable[str], is_gone: Test | None) -> dict[str, int]:
        gone = []
        self.steps += 1
        if is_gone is not None:
            self.steps += len(self._occupants)
            gone = [one for one in self._occupants if is_gone(one)]
        return {
            resource: self._unused(resource) - self._promised[resource] + sum(one.uses[resource] for one in gone)
            for resource in resources
        }

    def _unused(self, resource: str) -> int:
        executor = self.executor
        if resource == SLOT:
            return executor.slots - self._state.active(executor.uid)
        if resource in self._device_room:
            return self._device_room[resource]
        load = self._state.loads.get(executor.uid, {}).get(resource, {})
        return capacity_of(executor, resource) - sum(need * count for need, count in load.items())

    @cached_property
    def _occupants(self) -> list[Occupant]:
        uid, found = self.executor.uid, []
        known, self._cache[uid] = self._cache.get(uid, {}), {}
        workers: dict[str, list[tuple[Placement, int]]] = {}
        for placement in self._state.placements_on(self.executor.uid):
            if placement.worker:
                workers.setdefault(placement.worker, []).append((placement, placement.left))
                continue
            old, occupants = known.get(placement.id, (None, []))
            if old is not placement or (placement.uid, placement.group) in self._state.rounds:  # see `stays`
                occupants = [
                    self._occupant([(placement, bits)], bits.bit_count()) for bits in self._pieces(placement)
                ]
                self.steps += 4 * len(occupants)
            self._cache[uid][placement.id] = (placement, occupants)
            found += occupants
        for name, calls in workers.items():
            if self._state.workers[self.executor.uid][name].slots:
                found.append(self._occupant(calls, 1))
        return found

    def _pieces(self, placement: Placement) -> Iterator[int]:
        """Split the tasks of a placement that have a slot, or wait for one, into the bit sets of occupants."""
        active = placement.left & ~placement.blocked
        spec = self._state.placed_spec(placement)
        single = active & placement.revoked
        if spec.preemptible and not spec.gang:
            single = active
        if active.bit_count() > self.executor.slots:
            single &= placement.started  # a backlog can have thousands of tasks
        if active & ~single:
            yield active & ~single
        while single:
            yield single & -single
            single &= single - 1

    def _occupant(self, tasks: list[tuple[Placement, int]], slots: int) -> Occupant:
        state = self._state
        specs = [state.placed_spec(placement) for placement, _ in tasks]
        uses = Counter({resource: slots * need for resource, need in specs[-1].resources.items()})
        uses[SLOT] = slots
        return Occupant(
            tuple(tasks),
            specs[-1],
            uses,
            priority=max(state.jobs[placement.job_id].spec.priority for placement, _ in tasks),
            is_preemptible=all(one.preemptible for one in specs),
            is_permanent=any(stays(state, state.groups[row.uid, row.group]) for row, _ in tasks),
            has_timeout=all(one.timeout_ms for one in specs),
        )


def _still_missing(missing: Amounts, gone: Iterable[Occupant]) -> dict[str, int]:
    left = {resource: amount - sum(one.uses[resource] for one in gone) for resource, amount in missing.items()}
    return {resource: amount for resource, amount in left.items() if amount > 0}


def _helps(occupant: Occupant, lacking: Amounts) -> bool:
    return any(occupant.uses[resource] for resource in lacking)


def _merit(occupant: Occupant, lacking: Amounts) -> tuple[float, int, int, int]:
    """Prefer the victim that frees most of what is missing per stopped task, then the lowest priority, and then the
    victim that loses the least work."""
    freed = sum(min(occupant.uses[resource], amount) / amount for resource, amount in lacking.items())
    return freed / occupant.cost, -occupant.priority, occupant.placement.id, occupant.tasks[0][1]
