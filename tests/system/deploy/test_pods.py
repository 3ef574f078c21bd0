"""Tests of `check_marks`, on which `make test-all ONLY=docker` relies to find overlapping attempts."""

import pytest

from tests.system.deploy.pods import check_marks


@pytest.mark.parametrize(
    ("marks", "verdict"),
    [
        ("b 0\ne 400000000", (0, 0, 0)),
        ("b 0\nb 500000000\ne 900000000", (1, 0, 0)),
        ("b 0\nb 300000000\ne 400000000\ne 700000000", (1, 1, 0)),
        ("b 0", (0, 0, 1)),
        ("", (-1, 0, 1)),
    ],
    ids=["once", "killed, then again", "two at once", "no end", "no begin"],
)
def test_overlapping_and_unended_attempts_are_counted(marks: str, verdict: tuple[int, int, int]):
    assert check_marks(marks) == verdict
