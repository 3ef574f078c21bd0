"""The report of `make bench NAME=peers` hides neither losses nor failures."""

from bench.peers.report import BEGIN, END, between_markers, markdown, show, summarize


def test_a_timeout_counts_as_the_longest_time():
    assert summarize([{"worker_killed_s": one} for one in (1, "late", 2)])["worker_killed_s"] == 2
    assert summarize([{"worker_killed_s": one} for one in (1, "late", "late")])["worker_killed_s"] == "late"


def test_tasks_lost_in_a_single_round_are_reported():
    assert summarize([{"tasks_lost": one} for one in (0, 3, 0)])["tasks_lost"] == 3


def test_the_best_figure_is_bold_and_a_failure_has_its_reason():
    text = markdown(
        {
            "tiflow-jobs": summarize([{"tasks_per_s": 20, "latency_ms": 2}]),
            "gearman": summarize([{"tasks_per_s": 10, "latency_ms": 1}]),
            "ray": summarize([{"error": "no\nwheel"}]),
        }
    )

    assert "higher is better) | **20** | 10 | not measured |" in text
    assert "lower is better) | 2 | **1** | not measured |" in text
    assert "**not measured**: no wheel" in text


def test_figures_have_three_significant_digits():
    assert [show(one) for one in (123_456, 15.67, 0.0644, 0)] == ["123,000", "15.7", "0.064", "0"]


def test_only_the_text_between_the_markers_is_replaced():
    assert between_markers(f"a{BEGIN}old{END}b", "new") == f"a{BEGIN}\n\nnew\n\n{END}b"
