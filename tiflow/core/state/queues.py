"""The queues, which are the only view that the planner has of waiting work."""

from hashlib import blake2b
from typing import Any

from msgspec import Struct, msgpack

from tiflow.core.state.calls import Call, Kind
from tiflow.core.state.options import placement_of
from tiflow.core.state.sorted_set import SortedSet

_encode = msgpack.Encoder().encode


class Lane(Struct, frozen=True, cache_hash=True):
    """What calls have in common if the same executors and the same limits suit them.

    A lane has one queue for each combination of limit keys. It names a function and not its options, so a deploy
    moves no call, however many are waiting.
    """

    priority: int
    project: str
    function: str
    version: str = ""  #: "" for the current version
    placement: tuple[Any, ...] = ()  #: see `placement_of`
    map: int = 0  #: each map has its own lane, so that a large map does not delay other calls of its function
    avoided: tuple[str, ...] = ()  #: the uids of the executors on which the calls were recently lost
    is_alone: bool = False
    has_limits_already: bool = False  #: whether the calls are workflows that have acquired their limits earlier


class Queue(SortedSet[int]):
    """The uids of the calls that wait in one lane with the same keys, oldest first.

    Attributes:
        items: The sum of `Call.count`.
    """

    __slots__ = ("items",)

    def __init__(self) -> None:
        super().__init__()
        self.items = 0


def lane_of(call: Call) -> Lane:
    """Return the lane of a queued call."""
    request = call.request
    placement: tuple[Any, ...] = ()
    if request.overrides is not None:
        placement = placement_of(request.overrides)
    map_uid = call.owner if call.kind is Kind.ITEMS else 0
    avoided = call.lost_on if call.avoid_until_ms else ()
    return Lane(
        call.priority,
        request.project,
        request.function,
        call.version,
        placement,
        map_uid,
        avoided,
        call.is_alone,
        bool(call.holds),
    )


def sharing_key(lane: Lane, version: str) -> bytes:
    """Return a digest that is equal for calls which may share a seat. `version` is the version that they run with."""
    alike = (lane.priority, lane.function, version, lane.placement, lane.map)
    return blake2b(_encode(alike), digest_size=16).digest()
