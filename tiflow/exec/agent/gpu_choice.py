"""Chooses the GPUs of a process. The shares of the running processes on a device never add up to more than one.

The leader decides which tasks share a device: for example, it gives the number 0 to two tasks that need half a GPU
each. But only the agent knows on which devices idle processes keep their models loaded. So the agent decides which
real device stands for a number that is not in use yet.
"""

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


class DeviceHolder(NamedTuple):
    """A task that holds devices. It keeps them while it is blocked, because its data is still on them."""

    share: Share
    numbers: tuple[int, ...]  #: `Assignment.devices`


class Warm(NamedTuple):
    """The GPUs that idle workers hold, split by whether these workers can run a given assignment."""

    own: Sequence[Share] = ()  #: shares of the processes that can run the assignment, best first
    others: Sequence[Share] = ()


def load_of(shares: Iterable[Share]) -> Counter[str]:
    """Return the sum of the shares on each device."""
    load = Counter[str]()
    for share in shares:
        for device in share.devices:
            load[device] += share.amount
    return load


def choose(
    devices: Sequence[str], need: int, numbers: tuple[int, ...], holders: Sequence[DeviceHolder], warm: Warm
) -> tuple[str, ...]:
    """Return the GPUs for a process that needs `need` thousandths of a GPU; () if too few are free.

    `numbers` are the leader's numbers for the devices, so fractions with equal `numbers` share a GPU. Otherwise the
    first choice is the GPUs of an idle worker of the same program, and the next is GPUs on which no idle worker must
    be ended."""
    amount, count = min(need, DEVICE), max(1, need // DEVICE)
    load = load_of(holder.share for holder in holders)
    for holder in holders:
        if amount < DEVICE and holder.numbers == numbers:
            return holder.share.devices if load[holder.share.devices[0]] + amount <= DEVICE else ()

    free = [device for device in devices if not load[device]]
    if len(free) < count:
        return ()
    for share in warm.own:
        if set(share.devices).issubset(free):
            return share.devices
    idle = load_of(warm.others)
    chosen = sorted(free, key=lambda device: (max(0, idle[device] + amount - DEVICE), -idle[device]))[:count]
    return tuple(device for device in devices if device in chosen)
