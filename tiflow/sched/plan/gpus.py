"""Assigns GPUs. An allocation takes whole devices or a fraction of one device, and no device is ever oversubscribed.

A fraction must fit on a single device, so an executor with 0.4 free on each of two devices has no room for 0.7.
"""

from tiflow.sched.state.loads import Load
from tiflow.sched.state.options import Resources
from tiflow.spec.model import DEVICE


def room(load: Load, amount: int) -> int:
    """Return how many more allocations that need `amount` thousandths of a GPU fit on an executor."""
    free = _free_shares(load)
    if amount < DEVICE:
        return sum(share // amount for share in free)
    return free.count(DEVICE) // (amount // DEVICE)


def is_fraction(resources: Resources) -> bool:
    return 0 < dict(resources).get("gpu", 0) < DEVICE


def choose(load: Load, resources: Resources) -> tuple[int, ...]:
    """Return the GPUs that a new allocation gets on an executor, where it must fit.

    A fraction takes the fullest device, to keep the other devices whole.
    """
    amount = dict(resources).get("gpu")
    if amount is None:
        return ()
    free = _free_shares(load)
    share = min(amount, DEVICE)
    fitting = [device for device in range(len(free)) if free[device] >= share]
    fitting.sort(key=free.__getitem__)
    return tuple(fitting[: max(1, amount // DEVICE)])


def _free_shares(load: Load) -> list[int]:
    """Return the free share of each GPU of an executor. A reservation may hold more of a device than is free."""
    assert load.executor is not None
    devices = load.executor.capacity.get("gpu", 0) // DEVICE
    return [max(0, DEVICE - load.devices[device]) for device in range(devices)]
