from itertools import pairwise

from hypothesis import given
from hypothesis import strategies as st

from tiflow.base.parts import in_parts


@given(st.lists(st.integers(0, 12)), st.integers(1, 20), st.none() | st.integers(1, 4))
def test_parts_keep_the_order_and_the_limits_and_are_as_large_as_possible(sizes, size_max, items_max):
    parts = list(in_parts(sizes, lambda size: size, size_max, items_max))

    assert [size for part in parts for size in part] == sizes
    assert all(parts)
    assert all(len(part) == 1 or sum(part) <= size_max for part in parts)
    assert all(len(part) <= (items_max or len(part)) for part in parts)
    for part, following in pairwise(parts):
        assert sum(part) + following[0] > size_max or len(part) == items_max
