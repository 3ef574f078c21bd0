"""The session with the leader, in the event loop of the test."""

import asyncio
import time
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

from tests.unit.exec.fake_leader import FakeLeader, eventually, python
from tests.unit.exec.net.support import idle_runner, session_with
from tiflow.config.settings import TTL_PER_STRETCH
from tiflow.exec.agent.core import Agent
from tiflow.exec.ends import TaskEnd
from tiflow.exec.net.stream import connect
from tiflow.spec.causes import Cause


async def test_the_former_masters_of_a_moved_cluster_are_not_tried_again(lead: Any, tmp_path: Path) -> None:
    old, new, runner, known = await lead(), await lead(), idle_runner(), []
    masters = Mock(follow=lambda _, addresses: known.append(addresses))
    session = session_with(old, runner, tmp_path, masters=masters)
    connected = asyncio.create_task(session.run())
    await old.until(lambda: old.kept)

    old.send(redirect={"leader": new.address})
    await new.until(lambda: new.kept)
    connected.cancel()
    await asyncio.wait([connected])

    assert known[-1] == [new.address]


async def test_heartbeats_do_not_wait_for_the_index(lead: Any, tmp_path: Path) -> None:
    leader = await lead(keepalive_ms=5)
    index = AsyncMock(jobs_after=lambda *_: asyncio.Event().wait())
    connected = asyncio.create_task(session_with(leader, idle_runner(), tmp_path, index=index).run())

    await leader.until(lambda: len(leader.beats) >= 3)
    connected.cancel()
    await asyncio.wait([connected])

    assert (len(leader.hellos), leader.kept) == (1, [])


async def test_a_master_answers_pings_before_a_call_has_begun(leader: FakeLeader) -> None:
    async with connect(leader.address, None, 30) as stream:
        has_answered = stream.ping()

        await eventually(has_answered)


async def test_a_stretch_makes_heartbeats_rarer_and_the_lease_longer(lead: Any, tmp_path: Path) -> None:
    leader, runner = await lead(ttl_ms=100_000), idle_runner()
    leader.stretch_ms = 300
    session = session_with(leader, runner, tmp_path)
    connected = asyncio.create_task(session.run())
    await leader.until(lambda: any(beat.lease_left_ms > leader.ttl_ms for beat in leader.beats))
    began_s, count = time.monotonic(), len(leader.beats)
    await leader.until(lambda: len(leader.beats) >= count + 3)
    connected.cancel()
    await asyncio.wait([connected])

    assert time.monotonic() - began_s > leader.stretch_ms / 1_000
    assert max(beat.lease_left_ms for beat in leader.beats) <= leader.ttl_ms + TTL_PER_STRETCH * leader.stretch_ms


async def test_a_session_that_is_woken_while_it_is_canceled_ends(lead: Any, tmp_path: Path) -> None:
    """asyncio.wait_for of Python 3.11 loses a cancellation if the awaited future is done at the same time."""
    leader: FakeLeader = await lead()
    for iterations in range(8):  # of the event loop, between the wake-up and the cancellation
        runner = idle_runner()
        session = session_with(leader, runner, tmp_path)
        connected = asyncio.create_task(session.run())
        await leader.until(lambda: leader.kept)  # it has sent its first messages, and waits
        leader.kept.clear()

        runner.on_change()
        for _ in range(iterations):
            await asyncio.sleep(0)
        connected.cancel()
        _, pending = await asyncio.wait([connected], timeout=30)

        assert not pending, f"woken {iterations} iterations before it was canceled, the session continues"
        await leader.until(lambda: not leader.connected)


async def test_the_reports_of_short_jobs_share_a_message(lead: Any, tmp_path: Path, monkeypatch: Any) -> None:
    monkeypatch.setattr("tiflow.exec.net.session.BUSY_FLUSH_S", 60)
    leader, runner, agent, backlog = await lead(), idle_runner(), Agent(1), []
    runner.assign = backlog.extend
    monkeypatch.setattr(agent.leases, "tentative", backlog)
    connected = asyncio.create_task(session_with(leader, runner, tmp_path, agent=agent).run())
    leader.assign(*(python(fence, "m:f", tentative=True) for fence in (1, 2)))
    await leader.until(lambda: backlog)

    agent.report_queue.ended(backlog.pop().fence, 0, 1, TaskEnd(Cause.SUCCEEDED))
    beats = len(leader.beats)
    await leader.until(lambda: len(leader.beats) >= beats + 2)
    agent.report_queue.ended(backlog.pop().fence, 0, 1, TaskEnd(Cause.SUCCEEDED))
    await leader.until(lambda: len(leader.events) == 2)
    connected.cancel()
    await asyncio.wait([connected])

    assert len(leader.event_seqs) == 1
