"""The verdicts on the old cluster."""

import pytest

from bench import MISSED_GOAL
from bench.aged import report


@pytest.mark.parametrize(
    ("row", "new", "old", "ending", "code"),
    [
        ("idle_leader", [2.0], [2.1], "| met | met |", 0),
        ("idle_leader", [2.0], [5.0], "| met | **missed** |", 0),
        ("idle_leader", [2.0], [5.1], "| **missed** | **missed** |", MISSED_GOAL),
        ("failover_s", [1.0, 1.0, 0.1], [1.0, 9.0, 1.0], "| met | met |", 0),
        ("elections", [0], [0], "| met | met |", 0),
        ("elections", [1], [1], "| **missed** | **missed** |", MISSED_GOAL),
        ("master_mib", [100.0], [900.0], "| — | — |", 0),
    ],
)
def test_only_a_missed_must_fails_the_run(row: str, new: list[float], old: list[float], ending: str, code: int):
    samples = {row: {"new": new, "old": old}}

    assert report.markdown("", samples).endswith(ending)
    assert report.exit_code(samples) == code


def test_the_page_shows_no_verdicts():
    text = report.page_markdown("", {"idle_leader": {"new": [2.0], "old": [5.1]}})

    assert text.endswith("| Idle CPU: leader (% of a core) | 2 | 5.1 |")
