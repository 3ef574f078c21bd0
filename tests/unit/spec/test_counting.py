from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from msgspec import msgpack

from tiflow.base.counting import has_more_values

SIZES = (0, 1, 2, 3, 4, 8, 15, 16, 31, 32, 256, 65_536)
SCALARS = st.none() | st.booleans() | st.floats() | st.integers(-(2**63), 2**64 - 1) | st.text() | st.binary()


def count(value: Any) -> int:
    parts = [*value, *value.values()] if isinstance(value, dict) else value if isinstance(value, list) else ()
    return 1 + sum(map(count, parts))


@pytest.mark.tier(2)
@given(st.recursive(SCALARS, lambda inner: st.lists(inner) | st.dictionaries(st.text(), inner), max_leaves=10))
@example([["a" * size, b"\x91" * size, msgpack.Ext(1, b"\x91" * size)] for size in SIZES])
@example([[[0] * size, dict.fromkeys(range(size))] for size in SIZES[:-1]])
def test_values_are_counted_exactly(value: Any):
    value = [value, [1, 2, 3]]  # a wrong step would miss the list at the end
    data = msgpack.encode(value)

    assert has_more_values(data, count(value) - 1)
    assert not has_more_values(data, count(value))
