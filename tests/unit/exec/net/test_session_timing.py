"""When a session sends heartbeats and reports, and when it leaves a silent leader. The time is simulated."""

import asyncio
import contextlib
from collections import defaultdict
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock, patch

import pytest

from tests.support.clocks import SkippingLoop
from tests.unit.exec.net.support import idle_runner, session_with
from tiflow.daemon.eventloop import TIMER_STEP_S
from tiflow.exec.agent.core import Agent
from tiflow.exec.agent.report_queue import PendingReport
from tiflow.exec.net.session import BUSY_FLUSH_S, COMMANDS_FLUSH_S
from tiflow.exec.net.timing import WELCOME_S_MIN, SessionTiming
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.spec.causes import Cause

TIMING = SessionTiming()


class Disconnected(Exception):
    """Ends a session instead of letting it connect again."""


class SilentLeader:
    """The stream to a leader that welcomes the executor, and then sends nothing."""

    address = "leader:1"

    def __init__(self, timing: SessionTiming = TIMING, *, answers_pings: bool = False) -> None:
        self._timing = timing
        self._answers_pings = answers_pings
        #: when the executor has sent each kind of message, has pinged, and has disconnected
        self.times_s: dict[str, list[float]] = defaultdict(list)

    def _note(self, event: str) -> None:
        self.times_s[event].append(asyncio.get_running_loop().time())

    async def __aenter__(self) -> "SilentLeader":
        return self

    async def __aexit__(self, kind: object, error: BaseException, traceback: object) -> None:
        assert str(error) == "the leader does not respond"
        self._note("disconnect")
        raise Disconnected

    def begin(self, address: str, credentials: object) -> None:
        pass

    async def read(self) -> pb.LeaderMessage:
        welcome = pb.Welcome(
            incarnation=1,
            ttl_ms=round(self._timing.ttl_s * 1_000),
            keepalive_ms=round(self._timing.keepalive_s * 1_000),
            stretch_ms=round(self._timing.stretch_s * 1_000),
        )
        return pb.LeaderMessage(welcome=welcome)

    async def deliver(self, handle: object) -> None:
        await asyncio.sleep(3_600)
        raise AssertionError("the executor has waited for an hour")

    def send(self, message: pb.ExecutorMessage) -> None:
        self._note(message.WhichOneof("body"))

    def ping(self) -> Callable[[], bool]:
        self._note("ping")
        return lambda: self._answers_pings


def run_session(leader: SilentLeader, data_dir: Path, began_s: float = 0.0, **parts: Any) -> None:
    """Run a session from the time `began_s` until the executor leaves the leader."""
    loop = SkippingLoop()
    loop.clock.now_s = began_s
    simulation = patch.multiple(
        "tiflow.exec.net.session",
        now=loop.time,
        time=Mock(monotonic=loop.time),
        connect=lambda *_: leader,
        JobData=lambda *_: AsyncMock(next_job_uids=AsyncMock(return_value=[])),  # the real class waits for threads
    )
    with contextlib.closing(loop), simulation, pytest.raises(Disconnected):
        loop.run_until_complete(session_with(leader, idle_runner(), data_dir, **parts).run())


def about(time_s: float) -> Any:
    return pytest.approx(time_s, abs=2 * TIMER_STEP_S)


@pytest.mark.parametrize(("answers_pings", "share_of_lease"), [(False, 0.25), (True, 0.6)])
def test_a_silent_leader_gets_more_time_if_its_process_is_alive(
    tmp_path: Path, answers_pings: bool, share_of_lease: float
) -> None:
    leader = SilentLeader(answers_pings=answers_pings)

    run_session(leader, tmp_path)

    (silence_s,) = leader.times_s["disconnect"]
    check_interval_s = TIMING.keepalive_s / 4
    assert silence_s == about(share_of_lease * TIMING.ttl_s + check_interval_s)
    assert len(leader.times_s["ping"]) == 1
    lease_left_s = TIMING.ttl_s - silence_s
    assert lease_left_s - TIMING.welcome_within_s(lease_left_s) > WELCOME_S_MIN, "the next master may be the same one"


@pytest.mark.parametrize("is_large", [False, True])
def test_executors_on_one_machine_send_heartbeats_together_only_in_a_small_cluster(
    tmp_path: Path, is_large: bool
) -> None:
    timing = SessionTiming(stretch_s=5.5) if is_large else TIMING
    round_began_s = 100 * timing.interval_s
    for delay_s in (timing.keepalive_s / 4, timing.keepalive_s / 2):
        leader = SilentLeader(timing)
        began_s = round_began_s + delay_s

        run_session(leader, tmp_path, began_s)

        counts_from_s = began_s if is_large else round_began_s
        assert leader.times_s["heartbeat"][:2] == [began_s, about(counts_from_s + timing.interval_s)]


@pytest.mark.parametrize(
    ("cause", "results", "waiting", "interval_s"),
    [
        (Cause.SUCCEEDED, None, 4, COMMANDS_FLUSH_S),
        (Cause.SUCCEEDED, None, 3, BUSY_FLUSH_S),
        (Cause.SUCCEEDED, [b""] * 3, 4, BUSY_FLUSH_S),
        (Cause.RAISED, None, 4, BUSY_FLUSH_S),
    ],
)
def test_successes_without_results_are_collected_until_half_of_the_backlog_has_run(
    tmp_path: Path, cause: Cause, results: Any, waiting: int, interval_s: float
) -> None:
    leader, agent = SilentLeader(), Agent(1)
    agent.leases.waiting_tasks = waiting
    agent.report_queue.pending = {1: PendingReport(1, 0, 3, cause, results)}

    run_session(leader, tmp_path, agent=agent)

    assert leader.times_s["events"] == [about(interval_s)]
