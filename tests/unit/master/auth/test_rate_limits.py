"""A caller above its limits waits or is refused, and no other caller does."""

import asyncio

import pytest

from tests.support.principals import named
from tiflow.errors import Throttled
from tiflow.master.auth import rate_limits as limits
from tiflow.master.auth.rate_limits import BYTES_MAX, CALLS_MAX, WAITING_MAX, Allowance, RateLimits


async def enter(allowance: Allowance, size_bytes: int, *, submits: bool) -> None:
    if permit := allowance.enter(size_bytes, submits=submits):
        await permit


async def test_a_flood_waits_for_its_own_calls_only():
    everyone = RateLimits()
    greedy, other = everyone.of(named("greedy")), everyone.of(named("other"))
    calls = [asyncio.create_task(enter(greedy, 1, submits=False)) for _ in range(WAITING_MAX)]
    await asyncio.sleep(0)
    everyone.forget_idle()

    assert sum(call.done() for call in calls) == CALLS_MAX
    with pytest.raises(Throttled):
        await enter(everyone.of(named("greedy")), 1, submits=False)
    await enter(other, BYTES_MAX, submits=False)
    with pytest.raises(Throttled):
        await enter(other, 1, submits=False)

    for call in calls[CALLS_MAX:]:
        call.cancel()
    for _ in range(CALLS_MAX):
        greedy.leave(1)
    await asyncio.wait(calls)
    await enter(greedy, BYTES_MAX, submits=False)


async def test_submissions_above_the_rate_wait(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(limits, "SUBMISSIONS_PER_S", 1 / 400)
    monkeypatch.setattr(limits, "BURST_S", 1_000)
    allowance = RateLimits().of(named("greedy"))

    calls = [asyncio.create_task(enter(allowance, 1, submits=submits)) for submits in (True, True, True, False)]
    await asyncio.sleep(0)

    assert [call.done() for call in calls] == [True, True, False, True]
    calls[2].cancel()
    await asyncio.wait(calls)
