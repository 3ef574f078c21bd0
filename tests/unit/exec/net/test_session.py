"""The session with the leader, in the event loop of the test."""

import asyncio
import time
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from tests.unit.exec.conftest import context_in
from tests.unit.exec.fake_leader import FakeLeader, python
from tiflow.config.executor import ExecutorConfig
from tiflow.exec.agent.core import Agent
from tiflow.exec.agent.report_queue import PendingReport
from tiflow.exec.net.gate import Gate
from tiflow.exec.net.session import BUSY_FLUSH_S, COMMANDS_FLUSH_S, LeaderSession
from tiflow.exec.net.stream import connect
from tiflow.exec.net.timing import SessionTiming
from tiflow.exec.run.step_calls import StepCalls
from tiflow.exec.run.version_trials import VersionTrials
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.rpc.server import Connections

GATE = Gate("u1", b"key", Connections(None, ()), is_insecure=True)


def idle_runner() -> Any:
    """Return a substitute for a runner without tasks."""
    return SimpleNamespace(
        workers=SimpleNamespace(step_calls=StepCalls(), busy={}),
        preparer=SimpleNamespace(activities=dict, blobs=Mock()),
        start_gate=SimpleNamespace(activities=dict),
        ready_apps=Mock(take_report=list),
        trials=VersionTrials(Mock(), Mock(), Mock(), Mock()),
        perform=lambda _: None,
        sandboxes=list,
        on_change=None,
        stuck="",
    )


def session_with(leader: FakeLeader, runner: Any, data_dir: Path, **parts: Any) -> LeaderSession:
    index = AsyncMock(jobs_after=AsyncMock(return_value=[]))
    context = context_in(data_dir, config=ExecutorConfig(join=(leader.address,)), **{"index": index} | parts)
    identity = pb.Hello(uid="u1", name="e1", address="127.0.0.1:1", slots=1)
    return LeaderSession(context, identity, runner, GATE, Random(1))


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


@pytest.mark.parametrize(("answers_pings", "silence_s"), [(False, 1.375), (True, 3.125)])
async def test_a_silent_leader_gets_more_time_if_its_process_is_alive(
    lead: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, answers_pings: bool, silence_s: float
) -> None:
    leader, clock = await lead(), SimpleNamespace(now_s=0.0)
    session = session_with(leader, idle_runner(), tmp_path)
    async with connect(leader.address, None, 30) as stream:
        has_answered = stream.ping()
        while not has_answered():  # noqa: ASYNC110  a real server answers, although no call has begun
            await asyncio.sleep(0)

    async def next_round(interval_s: float) -> None:
        clock.now_s += interval_s

    monkeypatch.setattr("tiflow.exec.net.session.now", lambda: clock.now_s)
    monkeypatch.setattr("tiflow.exec.net.session.next_round", next_round)
    silent = Mock(**{"ping.return_value": lambda: answers_pings})
    with pytest.raises(Exception, match="the leader does not respond"):
        await session._watch_leader(silent)

    assert (clock.now_s, silent.ping.call_count) == (silence_s, 1)
    lease_left_s = SessionTiming().ttl_s - silence_s
    assert lease_left_s - SessionTiming().welcome_within_s(lease_left_s) > 0.5, "the next master may be the same one"


async def test_a_stretch_makes_heartbeats_rarer_and_the_lease_longer(lead: Any, tmp_path: Path) -> None:
    leader, runner = await lead(ttl_ms=100_000), idle_runner()
    leader.stretch_ms = 300
    session = session_with(leader, runner, tmp_path)
    connected = asyncio.create_task(session.run())
    await leader.until(lambda: any(beat.lease_left_ms > 100_000 for beat in leader.beats))
    began_s, count = time.monotonic(), len(leader.beats)
    await leader.until(lambda: len(leader.beats) >= count + 3)
    connected.cancel()
    await asyncio.wait([connected])

    assert time.monotonic() - began_s > 0.3
    assert max(beat.lease_left_ms for beat in leader.beats) <= 101_200


@pytest.mark.parametrize(("stretch_s", "expected_s"), [(0.0, {600.5}), (5.5, {606.125, 606.25})])
async def test_executors_on_one_machine_send_heartbeats_together_only_in_a_small_cluster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, stretch_s: float, expected_s: set[float]
) -> None:
    clock, next_beats_s = Mock(), set()
    monkeypatch.setattr("tiflow.exec.net.session.now", clock)
    monkeypatch.setattr("tiflow.exec.net.session.time", Mock(monotonic=clock))
    for began_s in (600.125, 600.25):
        clock.return_value = began_s
        session = session_with(Mock(address="127.0.0.1:1"), idle_runner(), tmp_path)
        session._timing.stretch_s = stretch_s
        wait = AsyncMock(side_effect=EOFError)
        session._wake = Mock(wait=wait)
        with pytest.raises(EOFError):
            await session._send(Mock())
        next_beats_s.add(began_s + wait.call_args.args[0])

    assert next_beats_s == expected_s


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

    agent.report_queue.ended(backlog.pop().fence, 0, 1, "succeeded")
    beats = len(leader.beats)
    await leader.until(lambda: len(leader.beats) >= beats + 2)
    agent.report_queue.ended(backlog.pop().fence, 0, 1, "succeeded")
    await leader.until(lambda: len(leader.events) == 2)
    connected.cancel()
    await asyncio.wait([connected])

    assert len(leader.event_seqs) == 1


@pytest.mark.parametrize(
    ("kind", "results", "waiting", "interval_s"),
    [
        ("succeeded", None, 4, COMMANDS_FLUSH_S),
        ("succeeded", None, 3, BUSY_FLUSH_S),
        ("succeeded", [b""] * 3, 4, BUSY_FLUSH_S),
        ("failed", None, 4, BUSY_FLUSH_S),
    ],
)
def test_successes_without_results_are_collected_until_half_of_the_backlog_has_run(
    tmp_path: Path, kind: str, results: Any, waiting: int, interval_s: float
) -> None:
    agent = Mock(slots=Mock(count=1), leases=Mock(waiting_tasks=waiting))
    agent.report_queue.pending = {1: PendingReport(1, 0, 3, kind, results)}

    session = session_with(Mock(address="127.0.0.1:1"), idle_runner(), tmp_path, agent=agent)

    assert session._flush_at() == interval_s
