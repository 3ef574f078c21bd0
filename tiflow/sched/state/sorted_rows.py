"""A sorted set of tuples of integers that stays small and fast with millions of entries."""

from bisect import bisect_left
from collections.abc import Iterator
from struct import Struct
from typing import TypeAlias

Row: TypeAlias = tuple[int, ...]
CHUNK_ROWS_MAX = 1_024
_COLUMN_BYTES = 8


class SortedRows:
    """Holds rows of `columns` integers from 0 to 2^64 - 1, in ascending order.

    A row takes 8 bytes per column, where a tuple in a list would take about 50. Rows are stored in big-endian byte
    order, so their bytes compare like their numbers. They are divided into chunks, so that a change moves only a few
    kilobytes. Where a method takes a bound, missing columns count as 0.
    """

    def __init__(self, columns: int) -> None:
        self._format = Struct(f">{columns}Q")
        self._columns = columns
        self._size = columns * _COLUMN_BYTES
        self._chunks: list[bytearray] = []  #: none is empty
        self._lasts: list[bytes] = []  #: the last row of each chunk

    def __bool__(self) -> bool:
        return bool(self._chunks)

    def __iter__(self) -> Iterator[Row]:
        for chunk in self._chunks:
            yield from self._format.iter_unpack(bytes(chunk))

    def __eq__(self, other: object) -> bool:
        return isinstance(other, SortedRows) and b"".join(self._chunks) == b"".join(other._chunks)

    __hash__ = None  # type: ignore[assignment]

    def add(self, *row: int) -> None:
        """Add a row that is not in the set."""
        data = self._format.pack(*row)
        if not self._chunks:
            self._chunks.append(bytearray(data))
            self._lasts.append(data)
            return
        if data > self._lasts[-1]:
            number = len(self._chunks) - 1
            self._chunks[number] += data
            self._lasts[number] = data
        else:
            number, offset = self._find(data)
            self._chunks[number][offset:offset] = data
        if len(self._chunks[number]) > CHUNK_ROWS_MAX * self._size:
            self._split(number)

    def remove(self, *row: int) -> None:
        """Remove a row that is in the set."""
        data = self._format.pack(*row)
        number, offset = self._find(data)
        chunk = self._chunks[number]
        assert chunk[offset : offset + self._size] == data, row
        del chunk[offset : offset + self._size]
        if chunk:
            self._lasts[number] = bytes(chunk[-self._size :])
        else:
            del self._chunks[number], self._lasts[number]

    def first(self, *bound: int) -> Row | None:
        """Return the first row at or after a bound; None: there is none."""
        number, offset = self._find(self._pack_bound(bound))
        if number == len(self._chunks):
            return None
        return self._format.unpack_from(self._chunks[number], offset)

    def first_of(self, *prefix: int) -> Row | None:
        """Return the first row that begins with these columns; None: there is none."""
        row = self.first(*prefix)
        if row is None or row[: len(prefix)] != prefix:
            return None
        return row

    def between(self, start: Row, stop: Row) -> Iterator[Row]:
        """Yield the rows in [start, stop). The set may change between two rows."""
        row = self.first(*start)
        while row is not None and row < stop:
            yield row
            row = self.first(*row[:-1], row[-1] + 1)

    def count(self, start: Row, stop: Row) -> int:
        """Return the number of rows in [start, stop). O(chunks)."""
        first, first_offset = self._find(self._pack_bound(start))
        last, last_offset = self._find(self._pack_bound(stop))
        return (sum(map(len, self._chunks[first:last])) + last_offset - first_offset) // self._size

    def _pack_bound(self, bound: Row) -> bytes:
        zeros = (0,) * (self._columns - len(bound))
        return self._format.pack(*bound, *zeros)

    def _find(self, data: bytes) -> tuple[int, int]:
        """Return the chunk and the offset of the first row that is not less than `data`."""
        number = bisect_left(self._lasts, data)
        if number == len(self._chunks):
            return number, 0
        chunk, size = self._chunks[number], self._size
        if chunk[:size] >= data:  # queues mostly ask for their first row
            return number, 0
        index = bisect_left(range(0, len(chunk), size), data, key=lambda at: bytes(chunk[at : at + size]))
        return number, index * size

    def _split(self, number: int) -> None:
        chunk, middle = self._chunks[number], CHUNK_ROWS_MAX // 2 * self._size
        self._chunks[number : number + 1] = chunk[:middle], chunk[middle:]
        self._lasts.insert(number, bytes(chunk[middle - self._size : middle]))
