"""Chooses the GPUs of a process. The shares of the running processes on a device never add up to more than one."""

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from tiflow.exec.agent.actions import Assignment
from tiflow.spec.model import DEVICE


class Share(NamedTuple):
    """The GPUs that one process holds: several whole devices, or a fraction of one device."""

    devices: tuple[str, ...]
    amount: int  #: thousandths of each device

    @classmethod
    def of(cls, assignment: Assignment, devices: tuple[str, ...]) -> "Share":
        return cls(devices, min(assignment.spec.resources.get("gpu", 0), DEVICE))


class Holder(NamedTuple):
    """A task that holds devices. It keeps them while it is blocked, because its data is still on them."""

    share: Share
    placement: int
    task: int
    is_blocked: bool


class Warm(NamedTuple):
    """The shares of the idle worker processes, split by whether these processes can run a given assignment."""

    own: Sequence[Share] = ()  #: shares of the processes that can run the assignment, best first
    others: Sequence[Share] = ()


class Shortage(NamedTuple):
    """Why the waiting tasks of a placement get no devices."""

    holders: tuple[tuple[int, int], ...]  #: placement and index of some tasks, at least one of which must end first
    #: Whether all holders are blocked. They may be waiting for the very tasks that need their devices, so those tasks
    #: must move to another executor.
    is_blocked: bool
    room: int  #: how many members of a gang fit beside these blocked tasks; otherwise 0


def load_of(shares: Iterable[Share]) -> Counter[str]:
    """Return the sum of the shares on each device."""
    load = Counter[str]()
    for share in shares:
        for device in share.devices:
            load[device] += share.amount
    return load


def choose(devices: Sequence[str], need: int, holders: Iterable[Holder], warm: Warm) -> tuple[str, ...]:
    """Return the devices for a process that needs `need` thousandths, or an empty tuple if too few are free.

    The devices of a warm process of the same program are the first choice. Otherwise a fraction goes to the fullest
    device on which it fits, which keeps other devices whole. Ties go to devices on which no warm process must end."""
    amount, count = min(need, DEVICE), max(1, need // DEVICE)
    load = load_of(holder.share for holder in holders)
    fitting = [device for device in devices if load[device] + amount <= DEVICE]
    if len(fitting) < count:
        return ()
    for share in warm.own:
        if set(share.devices).issubset(fitting):
            return share.devices
    idle = load_of(warm.others)

    def cost(device: str) -> tuple[int, int, int]:
        evicted = max(0, load[device] + idle[device] + amount - DEVICE)
        return -load[device], evicted, -idle[device]

    chosen = sorted(fitting, key=cost)[:count]
    return tuple(device for device in devices if device in chosen)


def shortage(devices: Sequence[str], need: int, count: int, holders: Sequence[Holder]) -> Shortage:
    """Explain why `count` processes do not get their devices. Several processes need whole devices."""
    blocked = [holder for holder in holders if holder.is_blocked]
    is_blocked, room = not choose(devices, need * count, blocked, Warm()), 0
    if is_blocked:
        holders = blocked
        room = (len(devices) - len(load_of(holder.share for holder in blocked))) * DEVICE // need
    return Shortage(tuple((holder.placement, holder.task) for holder in holders), is_blocked, room)
