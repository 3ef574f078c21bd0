"""Sets of tasks as integers. Bit i is the i-th task of a range, such as a lease or a part of a map."""

from collections.abc import Iterable, Iterator


def mask(start: int, stop: int, first: int = 0) -> int:
    """Return the set of the tasks [start, stop), in which bit 0 is task `first`. Requires first <= start <= stop."""
    return ((1 << (stop - start)) - 1) << (start - first)


def full(count: int) -> int:
    """Return the set of all tasks of a range with `count` tasks."""
    return (1 << count) - 1


def has_bit(bits: int, offset: int) -> bool:
    return bool(bits >> offset & 1)


def runs(bits: int, start: int) -> Iterator[tuple[int, int]]:
    """Yield the ranges [start, stop) of tasks in a bit set whose bit 0 is task `start`, in order."""
    while bits:
        skip = (bits & -bits).bit_length() - 1  # the number of zeros at the low end
        bits >>= skip
        start += skip
        length = (~bits & (bits + 1)).bit_length() - 1  # the number of ones at the low end
        yield start, start + length
        bits >>= length
        start += length


def merged(ranges: Iterable[tuple[int, int]]) -> list[tuple[int, int]]:
    """Return the same numbers as sorted ranges [start, stop) that neither overlap nor touch."""
    found: list[tuple[int, int]] = []
    for start, stop in sorted(ranges):
        if found and start <= found[-1][1]:
            found[-1] = (found[-1][0], max(found[-1][1], stop))
        else:
            found.append((start, stop))
    return found


def to_bytes(bits: int) -> bytes:
    """Encode a bit set, which may be larger than the integers of msgpack."""
    return bits.to_bytes((bits.bit_length() + 7) // 8, "little")


def from_bytes(data: bytes) -> int:
    return int.from_bytes(data, "little")
