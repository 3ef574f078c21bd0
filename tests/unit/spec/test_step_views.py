"""Previews of the outcomes of steps."""

from pathlib import Path

import pytest
from msgspec import msgpack

from tiflow.python import calls
from tiflow.views.steps import PREVIEW_CHARS, preview


@pytest.mark.parametrize(
    ("value", "shown"),
    [
        (None, "null"),
        (True, "true"),
        (-(2**70), str(-(2**70))),
        (float("nan"), "nan"),
        ("é\n", '"é\\n"'),
        ([1], "[1]"),
    ],
)
def test_plain_values_have_a_preview(value: object, shown: str):
    assert preview(calls.encode(value)) == shown


def test_a_preview_is_short():
    assert len(preview(calls.encode("x" * 1_000))) == PREVIEW_CHARS


def test_no_pickle_is_loaded_and_damaged_data_has_no_preview(tmp_path: Path):
    class Attack:
        def __reduce__(self) -> object:
            return Path.touch, (tmp_path / "loaded",)

    for data in (calls.encode(Attack()), b"\xc1", b"\x91" * 4_000, msgpack.encode(msgpack.Ext(1, b"x"))):
        assert preview(data) == ""
    assert not (tmp_path / "loaded").exists()
