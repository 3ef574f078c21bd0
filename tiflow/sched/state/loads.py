"""What the leases on each executor take: its slots, its resources and its GPUs."""

from collections import Counter
from collections.abc import Hashable
from typing import Any

from msgspec import Struct, field
from msgspec.structs import replace

from tiflow.sched.state.calls import Allocation
from tiflow.sched.state.cluster import Executor
from tiflow.spec.model import DEVICE, Millis

SUSPECT_LOSSES = 2  #: a call that was lost this often may be what brings its executors down


def add_to(counts: dict[Any, int], key: Hashable, amount: int) -> None:
    """Change a count. A count of 0 is deleted, so that the dict does not grow with every key that it has ever had."""
    total = counts.get(key, 0) + amount
    if total:
        counts[key] = total
    else:
        counts.pop(key, None)


class AllocationUse(Struct):
    """The items that share an allocation."""

    allocation: Allocation
    items: int = 0
    begun: int = 0
    #: If all items are blocked, the allocation gives up its slot and its resources, but not its GPUs.
    blocked: int = 0
    begun_at_ms: Millis = 0  #: the sum over the begun items, so it is a wall clock if one item has begun


class Load(Struct):
    """The sum of the leases on one executor."""

    executor: Executor | None = None  #: None if the executor is not alive
    free_slots: int = 0  #: negative while blocked calls that have continued wait for a slot
    calls: set[int] = set()  #: the uids of the calls that have a lease here
    allocations: dict[int, AllocationUse] = {}
    blocked_allocations: int = 0
    resources: Counter[str] = field(default_factory=Counter)
    devices: Counter[int] = field(default_factory=Counter)  #: thousandths by the position of the GPU
    items_by_owner: Counter[int] = field(default_factory=Counter)  #: only of the allocations with `is_spread`
    suspects: int = 0
    spare_allocations: int = 0  #: 1 while a workflow runs in the spare process

    def copy(self) -> "Load":
        """Return a load on which the planner can try changes of the allocations."""
        return replace(
            self,
            allocations={allocation_id: replace(use) for allocation_id, use in self.allocations.items()},
            resources=self.resources.copy(),
            devices=self.devices.copy(),
            items_by_owner=self.items_by_owner.copy(),
        )

    def count_items(
        self, allocation: Allocation, items: int, begun: int = 0, blocked: int = 0, begun_at_ms: Millis = 0
    ) -> tuple[int, int]:
        """Add items to an allocation, or remove them if the numbers are negative.

        Return the change in the numbers of allocations and of slots.
        """
        use = self.allocations.get(allocation.id)
        if use is None:
            use = self.allocations[allocation.id] = AllocationUse(allocation)
        elif not (begun or blocked) and use.blocked < use.items and use.blocked < use.items + items:
            use.items += items  # the allocation stays active, so it takes the same slot and the same resources
            return 0, 0
        was_present = use.items > 0
        was_active = use.items > use.blocked
        use.items += items
        use.begun += begun
        use.begun_at_ms += begun_at_ms
        use.blocked += blocked
        allocations = (use.items > 0) - was_present
        slots = (use.items > use.blocked) - was_active
        if not use.items:
            del self.allocations[allocation.id]
        if allocation.is_spare:
            self.spare_allocations += allocations
            return allocations, 0

        self.free_slots -= slots
        self.blocked_allocations += allocations - slots
        for name, amount in allocation.resources:
            if name != "gpu":
                add_to(self.resources, name, slots * amount)
                continue
            for device in allocation.devices:
                add_to(self.devices, device, allocations * min(amount, DEVICE))
        return allocations, slots
