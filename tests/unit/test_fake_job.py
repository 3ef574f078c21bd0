"""The worker of the engine's FakeJob."""

import pytest

from tiflow import fake
from tiflow.sdk.current import CurrentAttempt


@pytest.fixture(autouse=True)
def attempt(monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest) -> CurrentAttempt:
    attempt = CurrentAttempt("", 1, request.node.name)
    monkeypatch.setattr(fake, "TICK_S", 0.001)
    monkeypatch.setattr(fake, "current", lambda: attempt)
    return attempt


def test_each_attempt_counts_on_from_the_checkpoint_which_is_saved_rarely():
    settings, events = {"target_tick": 50, "inject_error_ms": 30}, []

    with pytest.raises(fake.InjectedError, match="at tick 30 of 50"):
        fake.count_ticks(settings, lambda *event: events.append(event))
    assert fake.count_ticks(settings, lambda *event: events.append(event)) == 50

    assert [tick for event, tick in events if event == "counted"] == list(range(1, 51))
    assert [tick for event, tick in events if event == "saved"] == [20, 30, 40, 50]


def test_a_checkpoint_that_goes_backwards_is_an_error(attempt: CurrentAttempt):
    with pytest.raises(fake.CheckpointError, match="was tick 20, but now is tick 7"):
        fake.count_ticks({"target_tick": 50, "inject_error_ms": 0}, lambda _, tick: tick == 21 and attempt.save(7))
