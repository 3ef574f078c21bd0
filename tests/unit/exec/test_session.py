"""The session with the leader, in the event loop of the test."""

import asyncio
import time
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any

from tests.unit.exec.fake_leader import FakeLeader
from tiflow.exec.agent.core import Agent
from tiflow.exec.net.gate import Gate
from tiflow.exec.net.session import Identity, Session
from tiflow.exec.reports.journal import Journal
from tiflow.exec.run.step_calls import StepCalls
from tiflow.rpc.server import Connections

GATE = Gate("u1", b"key", Connections(None, ()), is_insecure=True)


def idle_runner() -> Any:
    """Return a substitute for a runner without tasks."""
    agent = Agent(1)
    masters = SimpleNamespace(follow=lambda *_: None)
    members = SimpleNamespace(masters=masters, resend_all=lambda: None, has_unsent=False, on_report=None)
    return SimpleNamespace(
        agent=agent,
        members=members,
        step_calls=StepCalls(),
        do=lambda _: None,
        set_final_report=lambda _: None,
        join_cluster=lambda _: None,
        kept_jobs=list,
        on_change=None,
        stuck="",
        preparing=dict,
    )


async def test_the_former_masters_of_a_moved_cluster_are_not_tried_again(lead: Any, tmp_path: Path) -> None:
    old, new, runner, known = await lead(), await lead(), idle_runner(), []
    runner.members.masters.follow = lambda _, masters: known.append(masters)
    identity = Identity(uid="u1", name="e1", address="127.0.0.1:1", slots=1)
    session = Session(identity, (old.address,), runner, Journal(str(tmp_path / "journal")), Random(1), None, GATE)
    connected = asyncio.create_task(session.run())
    await old.until(lambda: old.kept)

    old.send(redirect={"leader": new.address})
    await new.until(lambda: new.kept)
    connected.cancel()
    await asyncio.wait([connected])

    assert known[-1] == [new.address]


async def test_a_stretch_makes_heartbeats_rarer_and_the_lease_longer(lead: Any, tmp_path: Path) -> None:
    leader, runner = await lead(ttl_ms=100_000), idle_runner()
    leader.stretch_ms = 300
    identity = Identity(uid="u1", name="e1", address="127.0.0.1:1", slots=1)
    session = Session(identity, (leader.address,), runner, Journal(str(tmp_path / "journal")), Random(1), None, GATE)
    connected = asyncio.create_task(session.run())
    await leader.until(lambda: any(beat.lease_left_ms > 100_000 for beat in leader.beats))
    began_s, count = time.monotonic(), len(leader.beats)
    await leader.until(lambda: len(leader.beats) >= count + 3)
    connected.cancel()
    await asyncio.wait([connected])

    assert time.monotonic() - began_s > 0.3
    assert max(beat.lease_left_ms for beat in leader.beats) <= 101_200


async def test_a_session_that_is_woken_while_it_is_canceled_ends(lead: Any, tmp_path: Path) -> None:
    """asyncio.wait_for of Python 3.11 loses a cancellation if the awaited future is done at the same time."""
    leader: FakeLeader = await lead()
    for turns in range(8):  # turns of the event loop between the wake-up and the cancellation
        runner = idle_runner()
        identity = Identity(uid="u1", name="e1", address="127.0.0.1:1", slots=1)
        journal = Journal(str(tmp_path / "journal"))
        session = Session(identity, (leader.address,), runner, journal, Random(1), None, GATE)
        connected = asyncio.create_task(session.run())
        await leader.until(lambda: leader.kept)  # it has sent its first messages, and waits
        leader.kept.clear()

        runner.on_change()
        for _ in range(turns):
            await asyncio.sleep(0)
        connected.cancel()
        _, pending = await asyncio.wait([connected], timeout=30)

        assert not pending, f"woken {turns} turns before it was canceled, the session continues"
        await leader.until(lambda: not leader.connected)
