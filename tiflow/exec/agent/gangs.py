"""Reserves slots and GPUs for the members of a gang, which are tasks that must all start together.

A member reserves its slot before it tells its peers that it is ready. Otherwise, another task could take the slot
while, for example, the other seven members of a training job start without it.
"""

from collections.abc import Iterator
from itertools import chain

from tiflow.exec.agent.gpu_choice import DeviceHolder, Share
from tiflow.exec.agent.leases import Lease, Leases


class GangReservations:
    def __init__(self, leases: Leases) -> None:
        self._leases = leases
        #: The devices of each waiting member. A lease reserves for all its waiting members or for none. The
        #: reservation of a lease that has ended stays until `take_ready`, which runs before any slot or device is
        #: given out.
        self.by_fence: dict[int, list[tuple[str, ...]]] = {}

    def add(self, fence: int, members: int, devices: tuple[str, ...]) -> None:
        each = len(devices) // members
        self.by_fence[fence] = [devices[n * each : (n + 1) * each] for n in range(members)]

    def restore(self, fence: int, devices: tuple[str, ...]) -> None:
        """Reserve a slot and GPUs again for a gang's requeued task, because its peers are running already."""
        self.by_fence.setdefault(fence, []).insert(0, devices)

    def take_ready(self) -> Iterator[tuple[Lease, list[tuple[str, ...]]]]:
        """Remove and yield the reservations of the members whose peers are ready. Drop obsolete reservations."""
        for fence, reservation in list(self.by_fence.items()):
            lease = self._leases.by_fence.get(fence)
            if lease is None or not lease.waiting:
                del self.by_fence[fence]
            elif lease.assignment.is_ready and not lease.awaits_trial:
                del self.by_fence[fence]
                yield lease, reservation

    def clear(self) -> None:
        self.by_fence.clear()

    def devices_of(self, fence: int) -> tuple[str, ...] | None:
        """Return the GPUs that the waiting members of a lease have reserved; None if they have no reservation."""
        if fence not in self.by_fence:
            return None
        return tuple(chain.from_iterable(self.by_fence[fence]))

    def holders(self) -> Iterator[DeviceHolder]:
        """Yield the members that have reserved GPUs."""
        for fence, reservation in self.by_fence.items():
            assignment = self._leases.by_fence[fence].assignment
            for devices in filter(None, reservation):
                yield DeviceHolder(Share.of(assignment, devices), assignment.devices)
