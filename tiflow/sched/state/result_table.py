"""The table of result rows in the replicated state.

A job may have a million rows. They are stored in immutable blocks, and full blocks are encoded. So a snapshot, the
archive and a deletion handle blocks, and never each row. The constants here are a part of the format.
"""

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping
from functools import lru_cache
from typing import TypeAlias

from msgspec import msgpack

from tiflow.sched.state.model import PackedRows, ResultRow

RowKey: TypeAlias = tuple[int, int]  #: job uid, row
BlockKey: TypeAlias = tuple[int, int]  #: job uid, row // BLOCK_ROWS
Rows: TypeAlias = tuple[ResultRow | None, ...]  #: a block; None: the row was deleted

BLOCK_ROWS = 64
PACKED_BYTES_MAX = 256 << 10  #: a larger block is not encoded, because a reader of one row would decode all of it
PACKED_GROUPS_MAX = 4  #: a block with more groups is not encoded either, because a pool deletes its groups one by one
ROW_BYTES = 100  #: approximate size of a row without its results and error

_encode = msgpack.Encoder().encode
_decode = msgpack.Decoder(Rows).decode


class ResultTable(Mapping[RowKey, ResultRow]):
    """All result rows. Only `State.commit` writes to it."""

    def __init__(self) -> None:
        self.packed: dict[BlockKey, PackedRows] = {}
        self.plain: dict[BlockKey, Rows] = {}
        self.blocks_of: dict[tuple[int, str], dict[int, None]] = {}  #: block numbers by job uid and group; any order
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def __getitem__(self, key: RowKey) -> ResultRow:
        block, at = divmod(key[1], BLOCK_ROWS)
        rows = self._block((key[0], block))
        if at >= len(rows) or (row := rows[at]) is None:
            raise KeyError(key)
        return row

    def __iter__(self) -> Iterator[RowKey]:
        for key in sorted([*self.packed, *self.plain]):
            yield from ((key[0], number) for number, _ in numbered(key[1], self._block(key)))

    def between(self, uid: int, start: int, stop: int) -> Iterator[tuple[int, ResultRow]]:
        """Yield the rows [start, stop) of a job that exist, with their numbers."""
        for block in range(start // BLOCK_ROWS, -(-stop // BLOCK_ROWS)):
            first = block * BLOCK_ROWS
            rows = self._block((uid, block))
            for at in range(max(0, start - first), min(len(rows), stop - first)):
                if (row := rows[at]) is not None:
                    yield first + at, row

    def of_group(self, uid: int, group: str, *, failed_only: bool = False) -> Iterator[tuple[int, ResultRow]]:
        """Yield the rows of a group in order, with their numbers."""
        for block in sorted(self.blocks_of.get((uid, group), ())):
            if failed_only and (packed := self.packed.get((uid, block))) and not packed.failed:
                continue
            for number, row in numbered(block, self._block((uid, block))):
                if row.group == group and (not failed_only or row.outcome == "failed"):
                    yield number, row

    def sizes(self) -> Iterator[tuple[int, int]]:
        """Yield job uid and approximate size in bytes of each block."""
        for packed in self.packed.values():
            yield packed.uid, packed.size_bytes
        for (uid, _), rows in self.plain.items():
            yield uid, size_of(rows)

    def copy_of(self, uid: int, groups: Iterable[str], from_row: int = 0) -> "ResultTable":
        """Return a table with the blocks of one job, starting at the block that contains `from_row`. `groups` lists
        the job's groups."""
        copy, blocks = ResultTable(), set[int]()
        for group in groups:
            if found := self.blocks_of.get((uid, group)):
                copy.blocks_of[uid, group] = found.copy()
                blocks.update(found)
        in_order = sorted(blocks)
        for block in in_order[bisect_left(in_order, from_row // BLOCK_ROWS) :]:
            key = (uid, block)
            packed = self.packed.get(key)
            if packed:
                copy.packed[key] = packed
                copy._count += packed.count
            else:
                copy.plain[key] = self.plain[key]
                copy._count += _count(self.plain[key])
        return copy

    # ---- writing

    def write(self, changes: Mapping[RowKey, ResultRow | None]) -> dict[int, int]:
        """Add, replace or (None) delete rows. Return by how many bytes each job has grown, by uid."""
        growth: dict[int, int] = {}
        blocks: dict[BlockKey, list[ResultRow | None]] = {}
        for (uid, number), row in changes.items():
            block, at = divmod(number, BLOCK_ROWS)
            if (rows := blocks.get((uid, block))) is None:
                rows = blocks[uid, block] = list(self._block((uid, block)))
            rows += [None] * (at + 1 - len(rows))
            old, rows[at] = rows[at], row
            self._count += (row is not None) - (old is not None)
            growth[uid] = growth.get(uid, 0) + _size(row) - _size(old)
            if row is not None:
                self.blocks_of.setdefault((uid, row.group), {})[block] = None
            elif old is not None and not any(other and other.group == old.group for other in rows):
                self._unlist(uid, old.group, block)
        for key, rows in blocks.items():
            self._store(key, tuple(rows))
        return growth

    def add_packed(self, packed: PackedRows) -> None:
        """Add a block that is not in the table yet."""
        self.packed[packed.uid, packed.block] = packed
        self._count += packed.count
        for group in packed.groups:
            self.blocks_of.setdefault((packed.uid, group), {})[packed.block] = None

    def drop(self, uid: int, groups: Iterable[str]) -> int:
        """Delete the rows of these groups of a job. Return their size."""
        names, size_bytes = set(groups), 0
        for block in sorted({block for name in names for block in self.blocks_of.pop((uid, name), ())}):
            key = (uid, block)
            packed = self.packed.get(key)
            if packed and names.issuperset(packed.groups):
                self._count -= self.packed.pop(key).count
                size_bytes += packed.size_bytes
            else:
                old = self._block(key)
                rows = tuple([row if row and row.group not in names else None for row in old])
                self._count += _count(rows) - _count(old)
                size_bytes += size_of(old) - size_of(rows)
                self._store(key, rows)
        return size_bytes

    def drop_failed(self, uid: int, groups: Iterable[str]) -> int:
        """Delete all failed rows of a job without decoding any block, and return their size. `groups` lists the job's
        groups."""
        size_bytes = 0
        for block in sorted({block for name in groups for block in self.blocks_of.get((uid, name), ())}):
            key = (uid, block)
            packed = self.packed.get(key)
            if packed is None:
                failed = {(uid, at): None for at, row in numbered(block, self.plain[key]) if row.outcome == "failed"}
                size_bytes -= self.write(failed).get(uid, 0)
            elif packed.failed:
                self._count -= packed.failed
                size_bytes += packed.failed_bytes
                for group in packed.failed_groups:
                    self._unlist(uid, group, block)
                kept = tuple([group for group in packed.groups if group not in packed.failed_groups])
                if kept:
                    count, left_bytes = packed.count - packed.failed, packed.size_bytes - packed.failed_bytes
                    self.packed[key] = PackedRows(uid, block, count, kept, packed.data, size_bytes=left_bytes)
                else:
                    del self.packed[key]
        return size_bytes

    def _unlist(self, uid: int, group: str, block: int) -> None:
        del self.blocks_of[uid, group][block]
        if not self.blocks_of[uid, group]:
            del self.blocks_of[uid, group]

    def _block(self, key: BlockKey) -> Rows:
        packed = self.packed.get(key)
        return unpack(packed) if packed else self.plain.get(key, ())

    def _store(self, key: BlockKey, rows: Rows) -> None:
        self.packed.pop(key, None)
        self.plain.pop(key, None)
        if len(rows) == BLOCK_ROWS and rows[-1]:
            groups = tuple({row.group: None for row in rows if row})
            size_bytes = size_of(rows)
            if len(groups) <= PACKED_GROUPS_MAX and size_bytes <= PACKED_BYTES_MAX:
                others = [row.group for row in rows if row and row.outcome != "failed"]
                failed = [row for row in rows if row and row.outcome == "failed"]
                failed_groups = tuple(group for group in groups if group not in others)
                self.packed[key] = PackedRows(
                    *key, _count(rows), groups, _encode(rows), len(failed), failed_groups, size_bytes, size_of(failed)
                )
                return
        if any(rows):
            self.plain[key] = rows


@lru_cache(maxsize=16)
def unpack(packed: PackedRows) -> Rows:
    rows = _decode(packed.data)
    if packed.failed:
        return rows
    return tuple([row if row and row.outcome != "failed" else None for row in rows])


def numbered(block: int, rows: Rows) -> Iterator[tuple[int, ResultRow]]:
    """Yield the rows of a block that exist, with their numbers."""
    return ((number, row) for number, row in enumerate(rows, block * BLOCK_ROWS) if row is not None)


def size_of(rows: Iterable[ResultRow | None]) -> int:
    """Return the approximate size of rows in bytes."""
    return sum(map(_size, rows))


def _size(row: ResultRow | None) -> int:
    return 0 if row is None else ROW_BYTES + len(row.results) + len(row.error) + len(row.exception)


def _count(rows: Rows) -> int:
    return sum(map(bool, rows))
