"""What the leases on each executor take: its slots, its resources and its GPUs."""

from collections import Counter
from collections.abc import Hashable
from typing import Any

from msgspec import Struct, field
from msgspec.structs import replace

from tiflow.sched.state.calls import Seat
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


class SeatUse(Struct):
    """The items that share a seat."""

    seat: Seat
    items: int = 0
    begun: int = 0
    blocked: int = 0  #: if all items are blocked, the seat gives up its slot and its resources, but not its GPUs
    begun_at_ms: Millis = 0  #: the sum over the begun items, so it is a wall clock if one item has begun


class Load(Struct):
    """The sum of the leases on one executor."""

    executor: Executor | None = None  #: None if the executor is not alive
    free_slots: int = 0  #: negative while blocked calls that have continued wait for a slot
    calls: set[int] = set()  #: the uids of the calls that have a lease here
    seats: dict[int, SeatUse] = {}
    blocked_seats: int = 0
    resources: Counter[str] = field(default_factory=Counter)
    devices: Counter[int] = field(default_factory=Counter)  #: thousandths by the position of the GPU
    items_by_owner: Counter[int] = field(default_factory=Counter)  #: only of the seats with `is_spread`
    suspects: int = 0
    spare_seats: int = 0  #: 1 while a workflow runs in the spare process

    def copy(self) -> "Load":
        """Return a load on which the planner can try changes of the seats."""
        return replace(
            self,
            seats={seat_id: replace(use) for seat_id, use in self.seats.items()},
            resources=self.resources.copy(),
            devices=self.devices.copy(),
            items_by_owner=self.items_by_owner.copy(),
        )

    def count_items(
        self, seat: Seat, items: int, begun: int = 0, blocked: int = 0, begun_at_ms: Millis = 0
    ) -> tuple[int, int]:
        """Add items to a seat, or remove them if the numbers are negative. Return the change in seats and slots."""
        use = self.seats.get(seat.id)
        if use is None:
            use = self.seats[seat.id] = SeatUse(seat)
        elif not (begun or blocked) and use.blocked < use.items and use.blocked < use.items + items:
            use.items += items  # the seat stays active, so it takes the same slot and the same resources
            return 0, 0
        was_present = use.items > 0
        was_active = use.items > use.blocked
        use.items += items
        use.begun += begun
        use.begun_at_ms += begun_at_ms
        use.blocked += blocked
        seats = (use.items > 0) - was_present
        slots = (use.items > use.blocked) - was_active
        if not use.items:
            del self.seats[seat.id]
        if seat.is_spare:
            self.spare_seats += seats
            return seats, 0

        self.free_slots -= slots
        self.blocked_seats += seats - slots
        for name, amount in seat.resources:
            if name != "gpu":
                add_to(self.resources, name, slots * amount)
                continue
            for device in seat.devices:
                add_to(self.devices, device, seats * min(amount, DEVICE))
        return seats, slots
