"""A loop over `tiflow.wait` is cheap, and gets the same answers as a wait that examines every future."""

import sys
from collections import Counter

import pytest

import tiflow
from tiflow.replay.replay import Replay


@tiflow.task
def echo(number):
    return number


@tiflow.workflow
def count_calls(steps):
    pending, events = {echo.submit(number) for number in range(steps)}, Counter()
    tiflow.gather(pending)
    sys.setprofile(lambda frame, event, argument: events.update([event]))
    try:
        tiflow.wait(pending, return_when="FIRST_COMPLETED")
    finally:
        sys.setprofile(None)
    return events["call"] + events["c_call"]


def test_a_wait_for_the_first_step_only_hashes_the_other_futures(tiflow_eager):
    few, many = (count_calls.start(steps).result() for steps in (20, 220))

    assert many - few <= 200


@tiflow.workflow
def race(has_signal):
    pending = {tiflow.timer(1 + number * 7 % 40) for number in range(40)} | {echo.submit(1), echo.submit(2)}
    if has_signal:
        pending |= {tiflow.signal("note"), echo.start(3)}
    seen = []
    while len(pending) > has_signal:
        done, pending = tiflow.wait(pending, return_when="FIRST_COMPLETED")
        seen.append([hash(one) for one in (*done, *pending)])
        echo.submit(seen[-1]).result()  # a replay compares these arguments
    return seen


@pytest.mark.parametrize("has_signal", [False, True])
def test_the_futures_come_in_the_order_that_stored_runs_have_recorded(tiflow_eager, monkeypatch, has_signal):
    seen = race.start(has_signal).result()

    monkeypatch.setattr(Replay, "contenders", lambda self, futures: futures)

    assert race.start(has_signal).result() == seen
    assert [one[0] for one in seen] != sorted(one[0] for one in seen)
