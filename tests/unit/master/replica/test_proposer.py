"""The leader's loop: which actions share an entry, and what their callers learn if the entry is not committed."""

import asyncio
import weakref
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from tests.support.leader import FixedClocks, LoneRaft
from tiflow.errors import NoSpace, NotFound, NotLeader, OutcomeUnknown, ResourceExhausted, Unavailable
from tiflow.master.leadership import Leadership
from tiflow.master.replica import proposer as module
from tiflow.master.replica.machine import ReplicaMachine
from tiflow.master.replica.proposer import LogTime, Proposer
from tiflow.raft.api import Member
from tiflow.raft.storage.disk_space import DiskSpace
from tiflow.sched.actions import cancel_and_pause, executors, jobs, templates
from tiflow.sched.actions.duplicates import repeated_starts
from tiflow.sched.plan.demands import Conditions
from tiflow.sched.state.calls import CallRequest, Phase
from tiflow.sched.state.cluster import Executor, History, Template
from tiflow.sched.state.options import CallOptions
from tiflow.sched.state.state import Clock

LOW = DiskSpace(state="low", free_bytes=50, reserve_bytes=100)


class World:
    def __init__(self) -> None:
        self.machine, self.clocks = ReplicaMachine(), FixedClocks()
        self.raft = LoneRaft(self.machine)
        self.proposer = Proposer(self.raft, self.machine, self.clocks)  # type: ignore[arg-type]

    async def register(self, number: int) -> Executor:
        return await self.proposer.propose(executors.register, Executor(f"u{number}", f"e{number}", "h:1", 1, "b"))

    async def start(self, job_id: str, delay_ms: int = 0) -> None:
        await self.proposer.propose(templates.put_template, Template("f"))
        token = repeated_starts.Token(job_id, 1, self.proposer.now_ms())
        await self.proposer.propose(jobs.start, CallRequest("f", id=job_id, delay_ms=delay_ms), token)

    async def cancel(self, job_id: str) -> None:
        await self.proposer.propose(cancel_and_pause.cancel, job_id)

    def phase(self, job_id: str) -> Phase:
        state = self.machine.state
        return state.calls[state.index.jobs[job_id]].phase

    async def until(self, job_id: str, phase: Phase) -> None:
        async with asyncio.timeout(30):
            while self.phase(job_id) is not phase:  # noqa: ASYNC110
                await asyncio.sleep(0.001)


@asynccontextmanager
async def leading() -> AsyncIterator[World]:
    world = World()
    async with world.proposer.leading():
        world.proposer.start_scheduling(Conditions({"u1"}))
        yield world


@pytest.fixture(autouse=True)
def _short_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "IDLE_S_MAX", 0.01)
    monkeypatch.setattr(module, "RETRY_PAUSE_S", 0.001)


async def test_concurrent_actions_share_an_entry_and_each_caller_gets_its_own_reply():
    async with leading() as world:
        actions = world.cancel("nope"), *map(world.register, range(100))
        refused, *replies = await asyncio.gather(*actions, return_exceptions=True)

    assert isinstance(refused, NotFound)
    assert [reply.name for reply in replies] == [f"e{number}" for number in range(100)]
    assert len(world.raft.entries) == 1


async def test_archiving_is_postponed_unless_memory_is_short(monkeypatch: pytest.MonkeyPatch):
    async with leading() as world:
        await world.start("j")
        with world.proposer.postponing_archiving():
            assert not world.proposer._may_archive()
        assert world.proposer._may_archive()

        monkeypatch.setattr(module, "is_short_of_memory", lambda state, project: True)
        with world.proposer.postponing_archiving():
            assert world.proposer._may_archive()


async def test_a_former_leader_does_not_keep_the_state_that_a_snapshot_has_replaced():
    async with leading() as world:
        await world.start("j")
    old_state = weakref.ref(world.machine.state)

    world.machine.restore(b"".join(world.machine.snapshot()))

    assert old_state() is None


async def test_a_restore_fails_calls_in_small_entries_and_archives_them_afterwards():
    async with leading() as world:
        state, propose = world.machine.state, world.proposer.propose
        await propose(templates.put_template, Template("once", options=CallOptions(at_most_once=True)))
        for number in range(9):
            token = repeated_starts.Token(f"j{number}", 1, world.proposer.now_ms())
            await propose(jobs.start, CallRequest("once", id=f"j{number}", delay_ms=(number >= 5) * 60_000), token)
        histories = (History("", after=state.next_uid - 1, lacks_writes=True),)
        await propose(lambda state: state.cluster.put(replace(state.cluster_row, histories=histories)))
        state.bounds = replace(state.bounds, slice_rows=2)
        entries = []
        world.machine.listeners.append(
            lambda applied: entries.append((len(applied.changes.get("calls", ())), world.proposer._may_archive()))
        )

        await Leadership(Mock(state=state, proposer=world.proposer), Mock())._finish_restore()

        assert entries == [(2, False), (2, False), (1, False), (0, False)]
        assert state.cluster_row.histories[-1].id
        assert world.proposer._may_archive()


async def test_an_idle_leader_logs_nothing():
    async with leading() as world:
        await asyncio.sleep(0.05)

    assert not world.raft.entries


async def test_a_lost_entry_fails_all_its_callers_and_its_grants_are_planned_again():
    async with leading() as world:
        await world.start("j")
        world.raft.fail = OutcomeUnknown("leadership was lost")
        replies = await asyncio.gather(*map(world.register, range(3)), return_exceptions=True)
        assert [type(reply) for reply in replies] == [OutcomeUnknown] * 3

        world.raft.fail = None
        await world.register(1)
        await world.until("j", Phase.RUNNING)


async def test_actions_that_raft_has_no_room_for_are_proposed_again_in_order():
    async with leading() as world:
        world.raft.fail = ResourceExhausted("too many proposals")
        pending = []
        for number in range(5):
            pending.append(asyncio.create_task(world.register(number)))
            await asyncio.sleep(0.002)
        world.raft.fail = None

        incarnations = [executor.incarnation for executor in await asyncio.gather(*pending)]

    assert incarnations == sorted(incarnations)


async def test_at_the_end_of_a_term_only_the_entry_in_flight_has_an_unknown_outcome():
    async with leading() as world:
        world.raft.open.clear()
        is_in_entry = asyncio.Event()
        in_flight = world.proposer.propose(lambda state: is_in_entry.set())
        await is_in_entry.wait()
        queued = asyncio.create_task(world.register(2))
        await asyncio.sleep(0)
        world.raft.is_leader, world.raft.leader = False, Member("m2", "h:2")

    replies = await asyncio.gather(in_flight, queued, world.register(3), return_exceptions=True)
    assert [type(reply) for reply in replies] == [OutcomeUnknown, NotLeader, NotLeader]
    assert replies[-1].leader == "h:2"


async def test_clients_are_refused_while_the_queue_is_full_but_the_leader_is_not(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(module, "QUEUE_MAX", 2)
    async with leading() as world:
        own = [world.proposer.enqueue(lambda state: state.revision) for _ in range(3)]
        with pytest.raises(Unavailable, match="queued for the log"):
            await world.register(1)
        await asyncio.gather(*own)


async def test_a_nearly_full_disk_admits_only_actions_that_end_work_and_grants_nothing():
    async with leading() as world:
        await world.register(1)
        for job_id in "abc":
            await world.start(job_id)
        world.raft.disk = LOW

        with pytest.raises(NoSpace):
            await world.start("d")
        await world.proposer.propose(cancel_and_pause.cancel, "b")
        await world.proposer.propose(executors.expire, "u1", world.machine.state.executors["u1"].incarnation)
        assert [world.phase(job_id) for job_id in "abc"] == [Phase.QUEUED, Phase.CANCELED, Phase.QUEUED]

        world.raft.disk = DiskSpace()
        await world.register(1)
        async with asyncio.timeout(30):
            while Phase.RUNNING not in (world.phase("a"), world.phase("c")):  # noqa: ASYNC110
                await asyncio.sleep(0.001)


async def test_nothing_is_granted_before_the_given_time():
    async with leading() as world:
        from_ms = world.proposer.clock().measured_ms + 100
        world.proposer.start_scheduling(Conditions({"u1"}), from_ms)
        await world.register(1)
        await world.start("j")
        await world.until("j", Phase.RUNNING)

    assert world.machine.state.clock.measured_ms >= from_ms


async def test_a_step_of_the_wall_clock_ends_a_delay_only_if_the_clock_is_trusted():
    async with leading() as world:
        await world.start("j", delay_ms=3_600_000)
        world.clocks.trusted = False
        world.clocks.wall_ms += 3_600_000
        await asyncio.sleep(0.05)
        assert world.phase("j") is Phase.DELAYED

        world.clocks.trusted = True
        await world.until("j", Phase.QUEUED)


@pytest.mark.parametrize(
    ("state_ms", "wall_ms", "at_start_ms"),
    [
        (0, 5_000, 5_000),  # a new cluster starts at the wall clock
        (5_000, 3_600_000, 7_000),  # later terms do not catch up with the wall clock
        (5_000, 1_000, 7_000),
    ],
)
def test_log_time_continues_after_the_gap(state_ms: int, wall_ms: int, at_start_ms: int):
    time = LogTime(Clock(state_ms, measured_ms=300), 2_000, wall_ms, monotonic_s=10.0)

    assert time.read(10.0, 1) == Clock(at_start_ms, 1, 300)
    assert time.read(11.5, 2) == Clock(at_start_ms + 1_500, 2, 1_800)


async def test_the_queue_is_bounded_by_the_bytes_of_requests_even_if_their_callers_have_left():
    async with leading() as world:
        module.request_bytes.set(module.QUEUE_BYTES_MAX // 2)
        for _ in range(2):
            world.proposer.propose(lambda state: None).cancel()
        with pytest.raises(Unavailable, match="2 requests with 256 MiB are queued"):
            await world.register(1)

        await world.proposer.enqueue(lambda state: None)
        await world.register(1)
