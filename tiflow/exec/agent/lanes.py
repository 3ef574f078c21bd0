"""The order in which waiting leases get slots, divided into *lanes* so that one obstacle is examined only once.

For example, 50 calls wait for the same allocation, whose slot is busy. They form a lane, which is *closed* until that
slot is free. The calls in other lanes start meanwhile, and nobody looks at those 50 calls.
"""

from bisect import bisect_left
from collections.abc import Iterator
from heapq import heapify, heappop, heappush
from typing import Generic, TypeAlias, TypeVar

T = TypeVar("T")
#: An allocation, the name of a shared process, or 0 for the leases that can use any slot.
LaneKey: TypeAlias = int | str


class Lanes(Generic[T]):
    """Waiting items, grouped into lanes by what they wait for. Ranks are unique, and the lowest comes first."""

    def __init__(self) -> None:
        self.by_key: dict[LaneKey, list[tuple[int, T]]] = {}  #: sorted, and never empty
        self.open: set[LaneKey] = set()  #: the keys of the lanes that are not closed

    def add(self, key: LaneKey, rank: int, item: T) -> None:
        lane = self.by_key.get(key)
        if lane is None:
            lane = self.by_key[key] = []
            self.open.add(key)
        lane.insert(bisect_left(lane, (rank,)), (rank, item))

    def remove(self, key: LaneKey, rank: int) -> None:
        lane = self.by_key[key]
        del lane[bisect_left(lane, (rank,))]
        if not lane:
            del self.by_key[key]
            self.open.discard(key)

    def items(self, key: LaneKey, most: int | None = None) -> list[T]:
        """Return the first `most` items that wait for what `key` identifies, such as an allocation."""
        return [item for _, item in self.by_key.get(key, ())[:most]]

    def in_order(self, skipped: set[LaneKey]) -> Iterator[T]:
        """Yield the waiting items in the order in which they get slots, omitting the closed (blocked) lanes.

        A lane holds the items that wait for the same thing. During the iteration, the caller may remove items from
        the lane of the last item, or add that lane to `skipped`."""
        heads = [(*self.by_key[key][0], key) for key in self.open]
        heapify(heads)
        while heads:
            rank, item, key = heappop(heads)
            yield item
            lane = self.by_key.get(key, ())
            following = bisect_left(lane, (rank + 1,))
            if key not in skipped and following < len(lane):
                heappush(heads, (*lane[following], key))
