import asyncio
import threading
from typing import Any

import pytest

from tests.unit.sched.test_apps import with_function
from tiflow.errors import NotFound, NotLeader, OutcomeUnknown
from tiflow.master.replica.proposer import WALL_STEP_MAX_MS, LogTime, Proposer
from tiflow.raft.api import Member
from tiflow.sched.apply.machine import Machine
from tiflow.sched.state.commands import (
    CancelJob,
    RegisterExecutor,
    SubmitJob,
    decode_entry,
)
from tiflow.spec.model import Command, GroupSpec, JobSpec


class LoneRaft:
    """A single member that commits immediately, unless `fail` is set, and records the entries."""

    def __init__(self, machine: Machine) -> None:
        self.machine = machine
        self.is_leader = True
        self.leader: Member | None = None
        self.entries: list[bytes] = []
        self.fail: Exception | None = None

    async def propose(self, entry: bytes) -> Any:
        await asyncio.sleep(0)
        if self.fail is not None:
            raise self.fail
        self.entries.append(entry)
        return self.machine.apply(entry)


class FixedClock:
    def now_ms(self) -> int:
        return 1_000_000


def _executor(number: int) -> RegisterExecutor:
    return RegisterExecutor(f"u{number}", "boot", f"e{number}", "127.0.0.1:1", 1)


async def _proposer() -> tuple[Proposer, LoneRaft]:
    machine = Machine()
    raft = LoneRaft(machine)
    proposer = Proposer(raft, machine, FixedClock())  # type: ignore[arg-type]
    proposer.begin_term()
    return proposer, raft


async def test_concurrent_commands_share_an_entry_and_each_caller_gets_its_own_reply():
    proposer, raft = await _proposer()

    replies = await asyncio.gather(*(proposer.propose(_executor(n)) for n in range(100)))

    assert [reply.name for reply in replies] == [f"e{n}" for n in range(100)]
    assert sum(len(decode_entry(entry).commands) for entry in raft.entries) == 100
    assert len(raft.entries) <= 4


@pytest.mark.parametrize("clients", [1, 10])
async def test_clients_that_submit_one_after_the_other_share_entries(monkeypatch, clients):
    for name in ("GATHER_FACTOR", "GATHER_GAP_S", "GATHER_S_MAX"):
        monkeypatch.setattr(f"tiflow.master.replica.proposer.{name}", 1e9)
    proposer, raft = await _proposer()

    async def submit_jobs(client: int) -> None:
        for number in range(5):
            spec = JobSpec(f"j{client}-{number}", (GroupSpec("g", Command(("true",))),))
            await proposer.propose(SubmitJob(spec, spec.id, proposer.now_ms()))
            for _ in range(10 * client):
                await asyncio.sleep(0)

    await asyncio.gather(*map(submit_jobs, range(clients)))

    assert [len(decode_entry(entry).commands) for entry in raft.entries] == [clients] * 5


async def test_a_rejection_only_reaches_its_own_caller():
    proposer, _ = await _proposer()

    refused, accepted = await asyncio.gather(
        proposer.propose(CancelJob("nope")), proposer.propose(_executor(1)), return_exceptions=True
    )

    assert isinstance(refused, NotFound)
    assert accepted.name == "e1"


async def test_an_unknown_outcome_is_reported_to_every_caller_of_the_entry():
    proposer, raft = await _proposer()
    raft.fail = OutcomeUnknown("leadership was lost")

    replies = await asyncio.gather(*(proposer.propose(_executor(n)) for n in range(3)), return_exceptions=True)

    assert [type(reply) for reply in replies] == [OutcomeUnknown] * 3


async def test_a_follower_returns_the_address_of_the_leader():
    proposer, raft = await _proposer()
    raft.is_leader, raft.leader = False, Member("m2", "127.0.0.1:2")

    with pytest.raises(NotLeader) as caught:
        await proposer.propose(_executor(1))

    assert caught.value.leader == "127.0.0.1:2"


@pytest.mark.parametrize(
    ("state_ms", "wall_ms", "at_start_ms"),
    [
        (0, 5_000, 5_000),  # a new cluster starts at the wall clock
        (5_000, 7_000, 7_000),  # a new term catches up with the wall clock
        (5_000, 3_600_000, 5_000 + WALL_STEP_MAX_MS),  # but only partly with a clock that is an hour ahead
        (5_000, 1_000, 5_000),  # log time never goes back
    ],
)
def test_log_time_starts_between_the_state_and_the_wall_clock(state_ms: int, wall_ms: int, at_start_ms: int):
    time = LogTime(state_ms, wall_ms, monotonic_s=10.0)

    assert time.now_ms(10.0) == at_start_ms
    assert time.now_ms(11.5) == at_start_ms + 1_500


async def test_a_deploy_is_not_checked_in_the_event_loop(monkeypatch):
    proposer, _ = await _proposer()
    monkeypatch.setattr("tiflow.master.replica.proposer.admit", lambda state, command: threading.current_thread())

    assert await proposer.admit(with_function()) is not threading.current_thread()
