"""The checks of `make chaos` accept what the guarantees allow, and find what they forbid."""

import json
from pathlib import Path
from typing import Any

import pytest

from tests.system.chaos import leaks, pauses, reads, record
from tests.system.chaos.record import Attempt, Freeze, Outage


def lines(*times_s: float, number: int = 1, **changes: Any) -> list[str]:
    """Return the lines of an attempt that was alive at these times."""
    fields = {"kind": "f", "job": "j", "key": "k", "number": number, "fence": number, "detail": 0, "host": "e1"}
    return [json.dumps([at_s, fields | changes]) for at_s in times_s]


def attempts(*parts: list[str], freezes: tuple[Freeze, ...] = ()) -> list[Attempt]:
    return record.read_attempts([line for part in parts for line in part], freezes)


def test_partial_lines_are_ignored():
    (attempt,) = attempts(["\n"], lines(1, 2), [lines(3)[0][:20]])
    assert (attempt.begin_s, attempt.end_s) == (1, 2)


def test_a_lost_job_is_found():
    assert not record.never_run(attempts(lines(1)), ["j"])
    assert record.never_run(attempts(lines(1)), ["j", "lost"])


def test_a_second_attempt_is_found():
    assert not record.second_attempts(attempts(lines(1, 2), lines(3, job="other")))
    assert record.second_attempts(attempts(lines(1, 2), lines(3, number=2)))


def test_an_attempt_must_survive_only_the_outages_that_its_lease_outlasts():
    interrupted = attempts(lines(1, 5), lines(40, 41, number=2))
    assert not record.protected(interrupted, [Outage(2, 2 + record.LONG_LEASE_S), Outage(30, 35)])

    protected = record.protected(interrupted, [Outage(2, 10)])
    assert not record.lost_results(protected, {"k": 1})
    assert record.lost_results(protected, {"k": 2})
    assert record.lost_results(protected, {})


def test_a_large_record_is_reduced_to_the_lost_calls_and_the_calls_with_several_lines(tmp_path: Path):
    twice = lines(1, detail=2) + lines(2, detail=2, job="second", key="other", fence=2)
    (tmp_path / "record").write_text("\n".join(["", *lines(1), lines(1, detail=1)[0][:-5], *twice]))

    missing, several = record.sift(tmp_path / "record", 4)

    assert missing == [1, 3]
    assert [attempt.job for attempt in attempts(several)] == ["j", "second"]
    assert record.double_runs(attempts(several))


def test_a_missing_or_a_second_task_is_found_but_a_retry_is_allowed():
    retried = lines(1) + lines(2, number=2)
    assert not record.wrong_counts(attempts(retried), ["j"], 1)
    assert record.wrong_counts(attempts(retried), ["other"], 1)
    assert record.wrong_counts(attempts(retried, lines(3, job="j.on-failure", key="second")), ["j"], 1)


def test_a_call_that_overtakes_a_retry_is_found():
    first, second = lines(1, detail=1), lines(3, key="next", detail=2)
    assert not record.out_of_order(attempts(first, second, lines(2, number=2, detail=1)))
    assert record.out_of_order(attempts(first, second, lines(4, number=2, detail=1)))


def test_the_result_of_an_old_attempt_is_found():
    both = attempts(lines(1), lines(2, number=2))
    assert not record.stale_results(both, {"k": 2})
    assert record.stale_results(both, {"k": 1})


def test_a_checkpoint_that_goes_backwards_is_found():
    first = lines(1) + lines(2, saved=20)
    assert not record.old_checkpoints(attempts(first, lines(3, number=2, detail=20)))
    assert not record.old_checkpoints(attempts(first, lines(3, number=2, detail=40)))  # its reply was lost
    assert record.old_checkpoints(attempts(first, lines(3, number=2)))
    assert record.old_checkpoints(attempts(lines(1, detail=20), lines(3, number=2)))


def test_overlapping_attempts_of_one_task_are_found():
    assert not record.overlaps(attempts(lines(1, 2), lines(3, 4, number=2)))
    assert not record.overlaps(attempts(lines(1, 3), lines(2, 4, key="other")))
    assert record.overlaps(attempts(lines(1, 3), lines(2, 4, number=2)))
    assert record.overlaps(attempts(lines(1, 2, number=2), lines(3, 4)))


@pytest.mark.parametrize(
    ("frozen", "last_s", "is_allowed"),
    [("e1", 10.1, True), ("e1", 10.1 + record.MOMENT_S, False), ("e3", 10.1, False)],
)
def test_only_a_frozen_executor_may_overlap_and_only_for_a_moment(frozen: str, last_s: float, is_allowed: bool):
    found = attempts(lines(1, last_s), lines(7, 11, number=2, host="e2"), freezes=(Freeze(frozen, 2, 10),))
    assert (not record.overlaps(found)) == is_allowed


def test_a_step_may_repeat_only_until_the_next_step_begins():
    first, second = lines(1, detail=1), lines(3, key="next", detail=2)
    assert not record.repeated_steps(attempts(first, second, lines(2, number=2, detail=1)))
    assert not record.repeated_steps(attempts(first, second, lines(4, job="other", detail=1)))
    assert record.repeated_steps(attempts(first, second, lines(4, number=2, detail=1)))


def test_exceeded_limits_are_found():
    calls = attempts(lines(1, 5, key="a"), lines(2, 3, key="b"), lines(4, 6, key="c"))
    assert not record.above_concurrency(calls, 2)
    assert record.above_concurrency(calls, 1)
    assert not record.above_rate(calls, 2, window_s=3)
    assert record.above_rate(calls, 2, window_s=3.1)


def test_a_second_run_for_a_scheduled_time_is_found_but_a_retry_is_allowed():
    assert not record.double_runs(attempts(lines(1), lines(2, number=2), lines(3, job="next", detail=3)))
    assert record.double_runs(attempts(lines(1), lines(2, number=2, job="other")))
    assert record.double_runs(attempts(lines(1), lines(2, fence=9)))


@pytest.mark.parametrize("what", leaks.TOLERANCES)
def test_a_leak_is_found(what: str):
    baseline = dict.fromkeys(leaks.TOLERANCES, 5)
    highest = 5 + leaks.TOLERANCES[what]
    assert not leaks.excesses("m1", baseline | {what: highest}, [baseline])
    assert leaks.excesses("m1", baseline | {what: highest + 1}, [baseline])


def test_a_result_of_an_unknown_attempt_is_found():
    assert not record.unknown_results(attempts(lines(1)), {"k": 1})
    assert record.unknown_results(attempts(lines(1)), {"k": 2})


def test_an_outdated_read_is_found():
    assert not reads.went_back([("m1", "waiting"), ("m2", "running"), ("m3", "waiting"), ("m1", "succeeded")])
    assert reads.went_back([("m1", "waiting"), ("m2", "missing")])
    assert reads.went_back([("m1", "succeeded"), ("m2", "running")])


@pytest.mark.parametrize(("times_s", "gap_s"), [([], 10), ([9, 14, 15, 19], 4), ([11, 18, 19], 7), ([11, 12, 30], 8)])
def test_the_longest_pause_may_come_first_last_or_in_between(times_s: list[float], gap_s: float):
    assert pauses.longest_gap_s(times_s, 10, 20) == gap_s
