"""The encoding of items in blocks, and the ranges that are cut out of them."""

from unittest.mock import patch

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec import msgpack

from tiflow.errors import InvalidArgument
from tiflow.spec.data import items
from tiflow.spec.data.items import items_encode, items_slice
from tiflow.spec.model import ITEMS_PER_BLOCK


@given(st.integers(1, 1_000), st.data())
def test_a_slice_contains_exactly_its_items(count: int, data: st.DataObject):
    blocks = items_encode({"n": number} for number in range(count))
    start = data.draw(st.integers(0, count - 1))
    stop = data.draw(st.integers(start + 1, count))

    assert msgpack.decode(items_slice(blocks, start, stop)) == [{"n": n} for n in range(start, stop)]


def test_items_are_encoded_in_blocks():
    blocks = items_encode(range(600))

    assert [len(msgpack.decode(block)) for block in blocks] == [ITEMS_PER_BLOCK, ITEMS_PER_BLOCK, 88]


def test_an_error_contains_the_index_of_an_item_that_cannot_be_encoded():
    with pytest.raises(InvalidArgument, match=r"^items\[300\] cannot be encoded .*; use None, bool"):
        items_encode([*range(300), object()])


@given(st.lists(st.tuples(st.integers(0, 400), st.integers(1, 600)), max_size=5))
def test_pages_have_all_items_in_order(runs: list[tuple[int, int]]):
    values = [bytes([size % 256]) * size for size, count in runs for _ in range(count)]
    with patch.multiple(items, PAGE_BYTES=1_000, PAGE_ITEMS=300):
        pages = list(items.paginate(items.items_encode(values)))

    assert [start for start, _, _ in pages] == [0, *(stop for _, stop, _ in pages)][:-1]
    decoded = (items.decode_page(b"".join(parts), stop - start) for start, stop, parts in pages)
    assert [msgpack.decode(item) for page in decoded for item in page] == values
