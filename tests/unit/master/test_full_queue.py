"""Commands that arrive faster than they can be logged: executors wait, but keep their sessions."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from tests.support.replica import lone_replica
from tests.unit.master.test_proposer import FixedClock, LoneRaft
from tiflow.config.master import MasterConfig
from tiflow.config.units import Duration
from tiflow.errors import ResourceExhausted, Unavailable
from tiflow.master.leader.executors.session_reader import BATCHES_PENDING_MAX
from tiflow.master.leader.leader import Leader
from tiflow.master.replica import proposer as module
from tiflow.master.replica.proposer import Proposer
from tiflow.master.sessions.session import UNSENT_BYTES_MAX, Session
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.sched.apply.machine import Machine
from tiflow.sched.state.commands import Place, PlaceTasks, RegisterExecutor, SubmitJob, TaskEvents, decode_entry
from tiflow.security.principal import STRANGER, Caller
from tiflow.spec.model import Command, GroupSpec, JobSpec

WITHIN_S = 30.0


class SlowRaft(LoneRaft):
    """Commits while `open` is set; otherwise accepts at most `room` entries."""

    def __init__(self, machine: Machine) -> None:
        super().__init__(machine)
        self.open = asyncio.Event()
        self.open.set()
        self.room = 1_000
        self.waiting = 0
        self.refused = 0
        self.cluster_id = "c1"

    async def propose(self, entry: bytes) -> Any:
        if self.room <= 0:
            self.refused += 1
            raise ResourceExhausted("proposals wait for a majority")
        self.room, self.waiting = self.room - 1, self.waiting + 1
        await self.open.wait()
        self.room, self.waiting = self.room + 1, self.waiting - 1
        return await super().propose(entry)

    async def barrier(self) -> int:
        await asyncio.sleep(0)
        return 0


class Stage:
    """A leader, and an executor that runs a task."""

    def __init__(self) -> None:
        self.machine = Machine()
        self.raft = SlowRaft(self.machine)
        self.proposer = Proposer(self.raft, self.machine, FixedClock())  # type: ignore[arg-type]
        self.proposer.begin_term()
        config = MasterConfig(
            keepalive_ttl=Duration("60s"),
            keepalive_interval=Duration("20s"),
            keepalive_stretch_max=Duration("6s"),
        )
        self.replica = lone_replica(self.machine, self.raft, self.proposer, config)
        self.archive = Mock(blobs=AsyncMock(return_value=[]), has_lost_jobs=False)
        self.leader = Leader(
            1, self.replica, self.archive, Mock(signing_digest=b""), Mock(key_ids=None), Mock(undecided=False)
        )
        self.sent: asyncio.Queue[pb.ExecutorMessage] = asyncio.Queue()
        self.received: list[pb.LeaderMessage] = []
        self.tasks: list[asyncio.Task[None]] = []

    async def begin(self, count: int) -> "Stage":
        executor = await self.proposer.propose(RegisterExecutor("u1", "b1", "e1", "e1:1", count))
        job = await self.proposer.propose(
            SubmitJob(JobSpec("j", (GroupSpec("g", Command(("true",)), count),)), "t", self.proposer.now_ms())
        )
        place = Place(job.uid, "g", 0, count, 1, "u1", executor.incarnation)
        (self.placement,) = await self.proposer.propose(PlaceTasks((place,)))
        self.tasks.append(asyncio.create_task(self.leader.run()))
        hello = pb.Hello(
            uid="u1", boot_id="b1", incarnation=executor.incarnation, name="e1", held=[self.placement.id]
        )
        self.session = await self.leader.registration.open_session(hello, Caller(STRANGER))
        self.tasks += [
            asyncio.create_task(self.leader.session_reader.read(self.session, self.messages())),
            asyncio.create_task(self.listen(self.session)),
        ]
        return self

    async def messages(self) -> AsyncIterator[pb.ExecutorMessage]:
        while True:
            yield await self.sent.get()

    async def listen(self, session: Session) -> None:
        async for message in session.messages():
            self.received.append(message)

    def ended(self, seq: int, index: int) -> None:
        self.send(seq, pb.TaskEvent(placement=self.placement.id, start=index, stop=index + 1, kind="succeeded"))

    def send(self, seq: int, *events: pb.TaskEvent) -> None:
        self.sent.put_nowait(pb.ExecutorMessage(events=pb.Events(seq=seq, events=events)))

    def heartbeat(self, seq: int) -> None:
        self.sent.put_nowait(pb.ExecutorMessage(heartbeat=pb.Heartbeat(seq=seq)))

    def acks(self) -> list[int]:
        return [one.events_ack.seq for one in self.received if one.WhichOneof("body") == "events_ack"]

    def assigned(self) -> list[str]:
        """Return the ids of the jobs whose tasks were assigned."""
        return [a.job_id for one in self.received for a in one.assignments.assignments]

    def leases(self) -> list[int]:
        return [one.lease_grant.seq for one in self.received if one.WhichOneof("body") == "lease_grant"]

    async def until(self, condition: Any) -> None:
        async with asyncio.timeout(WITHIN_S):
            while not condition():  # noqa: ASYNC110  noqa: ASYNC110  there is no single event to wait for
                await asyncio.sleep(0.001)

    async def end(self) -> None:
        self.raft.open.set()
        for task in self.tasks:
            task.cancel()
        await asyncio.gather(*self.tasks, return_exceptions=True)


def propose_for_clients(stage: Stage, numbers: range) -> "list[asyncio.Task[Any]]":
    """Propose commands of clients."""
    return [
        asyncio.create_task(stage.proposer.propose(RegisterExecutor(f"c{n}", "b", f"c{n}", "c:1", 1)))
        for n in numbers
    ]


async def test_an_executor_waits_while_the_queue_is_full_and_keeps_its_lease(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(module, "QUEUE_MAX", 20)
    monkeypatch.setattr(module, "COMMANDS_PER_ENTRY_MAX", 5)
    monkeypatch.setattr(module, "FULL_ENTRIES_IN_FLIGHT_MAX", 4)
    stage = await Stage().begin(2)
    stage.raft.open.clear()
    clients = propose_for_clients(stage, range(20))
    await stage.until(lambda: stage.raft.waiting == 4)
    clients += propose_for_clients(stage, range(20, 40))
    await asyncio.sleep(0)

    stage.heartbeat(1)
    stage.ended(1, 0)
    stage.ended(2, 1)
    stage.heartbeat(2)
    await stage.until(lambda: 2 in stage.leases())
    with pytest.raises(Unavailable, match=r"commands .* are queued for the log"):
        await propose_for_clients(stage, range(40, 41))[0]

    assert not stage.session.closed
    assert stage.acks() == []
    stage.raft.open.set()
    await stage.until(lambda: stage.acks() == [1, 2])
    assert stage.machine.state.groups[stage.placement.uid, "g"].succeeded == 2
    assert {client.name for client in await asyncio.gather(*clients)} == {f"c{n}" for n in range(40)}
    assert not stage.tasks[0].done(), "the term continues"
    await stage.end()


async def test_commands_that_raft_refuses_are_proposed_again_in_order():
    stage = await Stage().begin(7)
    await stage.until(lambda: stage.raft.room == 1_000)
    stage.raft.room = 0
    before = len(stage.raft.entries)

    for index in range(7):
        stage.ended(index + 1, index)
        await asyncio.sleep(0.001)
    stage.heartbeat(1)
    await stage.until(lambda: stage.leases() == [1])
    assert stage.acks() == []
    assert not stage.session.closed
    refused = stage.raft.refused
    await stage.until(lambda: stage.raft.refused == refused + 1)  # all events are in one entry
    stage.raft.room = 1

    await stage.until(lambda: len(stage.acks()) == 7)
    assert stage.acks() == list(range(1, 8))
    commands = [command for entry in stage.raft.entries[before:] for command in decode_entry(entry).commands]
    starts = [command.events[0].start for command in commands if isinstance(command, TaskEvents)]
    assert starts == list(range(7))
    await stage.end()


async def test_the_leader_stops_reading_events_that_it_cannot_log():
    stage = await Stage().begin(100)
    stage.raft.open.clear()
    for index in range(100):
        stage.ended(index + 1, index)

    await stage.until(lambda: stage.sent.qsize() < 100 - BATCHES_PENDING_MAX)
    await asyncio.sleep(0.01)

    assert stage.sent.qsize() >= 100 - BATCHES_PENDING_MAX - 2
    stage.raft.open.set()
    await stage.until(lambda: len(stage.acks()) == 100)
    await stage.end()


async def test_events_that_are_too_large_for_the_log_are_acknowledged_and_dropped(monkeypatch: pytest.MonkeyPatch):
    """Otherwise the executor would resend it forever."""
    stage = await Stage().begin(2)
    monkeypatch.setattr(module, "_COMMANDS_BYTES_MAX", 1)

    stage.ended(1, 0)
    await stage.until(lambda: stage.acks() == [1])

    assert not stage.session.closed
    await stage.end()


async def test_clients_are_refused_when_the_queue_has_too_many_bytes(monkeypatch: pytest.MonkeyPatch):
    stage = await Stage().begin(1)
    stage.raft.open.clear()
    monkeypatch.setattr(module, "_COMMANDS_BYTES_MAX", 60)  # room for two commands
    clients = propose_for_clients(stage, range(10))
    await stage.until(lambda: stage.raft.waiting == module.ENTRIES_IN_FLIGHT_MAX)
    monkeypatch.setattr(module, "QUEUE_BYTES_MAX", stage.proposer._queue_bytes)

    with pytest.raises(Unavailable, match=r"are queued for the log; try again"):
        await propose_for_clients(stage, range(10, 11))[0]

    stage.raft.open.set()
    assert len(await asyncio.gather(*clients)) == 10
    assert stage.proposer._queue_bytes == 0
    await stage.end()


async def test_an_executor_that_reads_slowly_gets_no_new_tasks():
    """Otherwise its messages would fill the leader's memory."""
    stage = await Stage().begin(1)
    await stage.until(lambda: stage.received)
    stage.tasks.pop().cancel()  # stop reading
    assert list(stage.leader.placer.targets()) == ["u1"]

    stage.session.send(
        pb.LeaderMessage(assignments=pb.Assignments(assignments=[pb.Assignment(items=bytes(UNSENT_BYTES_MAX))]))
    )

    assert list(stage.leader.placer.targets()) == []
    assert not stage.session.closed
    stage.tasks.append(asyncio.create_task(stage.listen(stage.session)))
    await stage.until(lambda: list(stage.leader.placer.targets()) == ["u1"])
    await stage.end()


async def test_the_leader_holds_one_list_of_kept_jobs_per_executor():
    stage, asked, may_answer = await Stage().begin(1), list[int](), asyncio.Event()

    async def deleted(uids: list[int]) -> list[int]:
        asked.extend(uids)
        await may_answer.wait()
        return []

    async def send(*uids: int) -> None:
        for uid in uids:
            stage.sent.put_nowait(pb.ExecutorMessage(kept=pb.Kept(job_uids=[uid])))
        stage.heartbeat(uids[0])
        await stage.until(lambda: uids[0] in stage.leases())

    stage.archive.deleted = deleted
    await send(1, 2, 3)
    assert asked == [1]

    may_answer.set()
    await stage.until(lambda: not stage.leader.term.tasks)
    await send(4)

    assert asked == [1, 4]
    await stage.end()


async def test_a_bug_in_the_handling_of_a_report_closes_only_that_session(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("tiflow.master.leader.executors.task_reports.task_event", Mock(side_effect=KeyError("a bug")))
    stage = await Stage().begin(1)
    leading = stage.tasks[0]

    stage.ended(1, 0)
    await stage.until(lambda: stage.session.closed)

    assert stage.acks() == [], "the executor must send the report again"
    assert not leading.done()
    assert not leading.cancelling()
    await stage.end()
