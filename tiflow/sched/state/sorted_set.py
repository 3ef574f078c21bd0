"""A sorted set in which a change costs about the same with ten values as with a million."""

from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterator, Sequence
from itertools import chain
from operator import itemgetter
from typing import Any, Generic, TypeVar

Value = TypeVar("Value", bound=Any)
CHUNK_VALUES_MAX = 1_000
_last_value = itemgetter(-1)


class SortedSet(Generic[Value]):
    """Holds integers, or tuples, in ascending order.

    A set of tuples serves as an index with several columns, as in a database: `with_prefix((7,))` finds all tuples
    whose first column is 7. The values are divided into chunks, so that a change moves only a few kilobytes.

    Attributes:
        first: The lowest value. An empty set does not have this attribute.
    """

    __slots__ = ("_chunks", "first", "size")
    first: Value

    def __init__(self, ascending: Sequence[Value] = ()) -> None:
        self._chunks: list[list[Value]] = []  #: no chunk is empty
        for start in range(0, len(ascending), CHUNK_VALUES_MAX):
            self._chunks.append(list(ascending[start : start + CHUNK_VALUES_MAX]))
        self.size = len(ascending)
        if ascending:
            self.first = ascending[0]

    def __iter__(self) -> Iterator[Value]:
        """Yield all values. The set must not change during the iteration."""
        return chain.from_iterable(self._chunks)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, SortedSet) and list(self) == list(other)

    __hash__ = None  # type: ignore[assignment]

    def update(self, value: Value, sign: int) -> None:
        """Add a new value if `sign` is 1, or remove an existing value if `sign` is -1."""
        chunks = self._chunks
        self.size += sign
        if not chunks:
            chunks.append([])
        number = len(chunks) - 1
        if number and value < chunks[number][0]:  # most values are uids or times, and so belong to the last chunk
            number = bisect_left(chunks, value, hi=number, key=_last_value)
        chunk = chunks[number]
        if sign > 0:
            insort(chunk, value)
        else:
            removed = chunk.pop(bisect_left(chunk, value))
            assert removed == value, f"{value} is not in the set"

        if not chunk:
            del chunks[number]
        elif len(chunk) > CHUNK_VALUES_MAX:
            middle = len(chunk) // 2
            chunks[number : number + 1] = chunk[:middle], chunk[middle:]
        if chunks:
            self.first = chunks[0][0]
        else:
            del self.first

    def last_below(self, bound: Value) -> Value | None:
        """Return the highest value that is less than `bound`; None if there is no such value."""
        chunks = self._chunks
        number = bisect_left(chunks, bound, key=_last_value)
        if number < len(chunks) and chunks[number][0] < bound:
            return chunks[number][bisect_left(chunks[number], bound) - 1]
        if number == 0:
            return None
        return chunks[number - 1][-1]

    def starting_at(self, bound: Value, most: int) -> list[Value]:
        """Return up to `most` values that are not less than `bound`."""
        chunks = self._chunks
        found: list[Value] = []
        number = bisect_left(chunks, bound, key=_last_value)
        while number < len(chunks) and len(found) < most:
            start = bisect_left(chunks[number], bound)
            found += chunks[number][start : start + most - len(found)]
            number += 1
        return found

    def count_between(self, start: Value, stop: Value) -> int:
        """Return the number of values in [start, stop)."""
        first = bisect_left(self._chunks, start, key=_last_value)
        last = bisect_left(self._chunks, stop, key=_last_value)
        return sum(bisect_left(chunk, stop) - bisect_left(chunk, start) for chunk in self._chunks[first : last + 1])

    def with_prefix(self, prefix: tuple[Any, ...], most: int = 1 << 62, start: tuple[Any, ...] = ()) -> list[Value]:
        """Return up to `most` tuples that begin with `prefix`, and whose other columns are not less than `start`."""
        chunks = self._chunks
        bound: Any = prefix + start
        get_prefix = itemgetter(slice(len(prefix)))
        found: list[Value] = []
        number = bisect_left(chunks, bound, key=_last_value)
        while number < len(chunks) and len(found) < most:
            chunk = chunks[number]
            first = bisect_left(chunk, bound)
            stop = bisect_right(chunk, prefix, key=get_prefix)
            found += chunk[first : min(stop, first + most - len(found))]
            if stop < len(chunk):
                break
            number += 1
        return found
