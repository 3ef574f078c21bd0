from datetime import UTC, datetime
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from msgspec import msgpack

from tiflow.base.counting import ANY_KEYS_MAX, SAFE_BYTES_MAX, has_more_values, has_unsafe_keys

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


@pytest.mark.parametrize("key", [1, 1.5, (1, 2), datetime(2030, 1, 1, tzinfo=UTC), "safe", b"safe"])
@pytest.mark.parametrize("position", [0, 1, ANY_KEYS_MAX])
@pytest.mark.parametrize(
    "value", [0, [[], {1: 2}], b"\xde" * 300, dict.fromkeys(map(str, range(ANY_KEYS_MAX + 1)), 1)]
)
def test_only_the_keys_of_large_maps_must_be_strings(key: Any, position: int, value: Any):
    keys: list[Any] = [str(number) for number in range(ANY_KEYS_MAX)]
    keys.insert(position, key)
    large = dict.fromkeys(keys, value)
    small = dict.fromkeys(range(ANY_KEYS_MAX))
    outer = dict.fromkeys(map(str, range(ANY_KEYS_MAX + 1)), 1) | {"1": large}

    data = msgpack.encode([msgpack.Ext(1, b"\xde" * SAFE_BYTES_MAX), small, outer, 1, 2])

    assert has_unsafe_keys(data) == (not isinstance(key, str | bytes))
