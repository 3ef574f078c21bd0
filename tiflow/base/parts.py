"""Splits data that is too large for a single message or SQL statement."""

from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import TypeVar

T = TypeVar("T")


def in_lists(items: Iterable[T], items_max: int) -> Iterator[list[T]]:
    """Yield the items in order, in lists of at most `items_max` items. Without items, nothing is yielded."""
    remaining = iter(items)
    while part := list(islice(remaining, items_max)):
        yield part


def in_parts(
    items: Iterable[T], size_of: Callable[[T], int], size_max: int, items_max: int | None = None
) -> Iterator[list[T]]:
    """Yield the items in order, in lists of at most `items_max` items and a total size of `size_max`.

    An item that is larger than `size_max` gets a list of its own. Without items, nothing is yielded.
    """
    part: list[T] = []
    size = 0
    for item in items:
        more = size_of(item)
        if part and (size + more > size_max or len(part) == items_max):
            yield part
            part, size = [], 0
        part.append(item)
        size += more
    if part:
        yield part
