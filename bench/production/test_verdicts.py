"""The arithmetic behind the verdicts of `make bench NAME=production`."""

import pytest

from bench import MISSED_GOAL
from bench.production import report
from bench.production.measurements import busy_percent
from bench.production.system import SLOTS
from bench.production.work import Mark


def test_the_readme_marks_the_winner_of_each_contested_row():
    results = {
        "tiflow": [{"burst_per_s": 400, "steady_p50_ms": 30, "many_per_s": 700}],
        "celery": [{"burst_per_s": 300, "steady_p50_ms": 3}],
        "previous": [{"burst_per_s": 500}],
    }

    text = report.readme_markdown("", results)

    assert "| **400** | — | 300 |" in text
    assert "| 30 | — | **3** |" in text
    assert "| 700 | — | — |" in text


def test_a_verdict_compares_medians_and_a_missing_figure_is_never_met():
    results = {
        "tiflow": [{"many_per_s": rate, "slot_mib": 1} for rate in (1, 200, 9_000)],
        "celery": [{"loop_per_s": 100}],
    }
    verdicts = {(target.kind, target.row): report.is_met(results, target) for target in report.TARGETS}

    assert verdicts["must", "many_per_s"] is True
    assert verdicts["goal", "many_per_s"] is False
    assert verdicts["must", "slot_mib"] is None
    assert report.exit_code(results) == 0
    assert report.exit_code(results | {"celery": [{"loop_per_s": 101}]}) == MISSED_GOAL
    assert report.exit_code(results | {"restate": [{"error": "timed out"}]}) == 1


@pytest.mark.parametrize(
    ("native_mib", "celery_tasks_mib", "code"), [(29, 59, 0), (30, 59, MISSED_GOAL), (29, 60, MISSED_GOAL)]
)
def test_native_tasks_and_celery_tasks_each_have_a_bound_on_memory(native_mib: int, celery_tasks_mib: int, code: int):
    results = {
        "tiflow": [{"slot_mib": native_mib}],
        "celery-tiflow": [{"slot_mib": celery_tasks_mib}],
        "celery": [{"slot_mib": 60}],
    }

    assert report.exit_code(results) == code


def test_the_report_states_the_sandbox_of_the_executors():
    results = {"tiflow": [{"round": 1, "version": "1.0", "executors": "`sandbox=basic`"}]}

    assert "- tiflow (1.0), rounds: 1, executors: `sandbox=basic`" in report.markdown("", results)


def test_the_gaps_between_tasks_count_as_unused_slots():
    marks = [Mark(0, second, second + 0.75) for second in range(10)] * SLOTS

    assert busy_percent(marks) == 75
