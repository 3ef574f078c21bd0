"""The worker of the engine's FakeJob."""

import pytest

from tiflow import fake
from tiflow.python.running import CurrentAttempt


def test_each_attempt_counts_on_from_the_injected_error(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(fake, "TICK_S", 0.001)
    attempts = (CurrentAttempt("", number, "key") for number in (1, 2, 3))
    monkeypatch.setattr(fake, "current", lambda: next(attempts))
    settings = {"target_tick": 5, "inject_error_ms": 2}

    for tick in (2, 4):
        with pytest.raises(fake.InjectedError, match=f"at tick {tick} of 5"):
            fake.count_ticks(settings)
    assert fake.count_ticks(settings) == 5
