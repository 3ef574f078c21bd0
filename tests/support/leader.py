"""A real proposer and a real `Leader` around a fake Raft node, for tests without processes."""

import asyncio
from collections.abc import AsyncIterator, Callable
from itertools import count
from typing import Any
from unittest.mock import AsyncMock, Mock

from tests.support.replica import lone_replica
from tiflow.config.master import MasterConfig
from tiflow.config.units import Duration
from tiflow.errors import NoSpace
from tiflow.master.admission import admission, starting
from tiflow.master.executors.session import Session
from tiflow.master.leader.leader import Leader
from tiflow.master.replica.machine import ReplicaMachine
from tiflow.master.replica.proposer import Proposer
from tiflow.raft.api import Member
from tiflow.raft.storage.disk_space import DiskSpace
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.sched.actions.duplicates.repeated_starts import Token
from tiflow.sched.state.calls import Call
from tiflow.sched.state.state import State
from tiflow.security.principal import STRANGER, Caller
from tiflow.spec.causes import Cause
from tiflow.spec.model import Command, JobSpec, TaskSpec

WITHIN_S = 30.0


class LoneRaft:
    """A single member that commits while `open` is set, unless `fail` is set, and records the entries."""

    def __init__(self, machine: ReplicaMachine) -> None:
        self.machine = machine
        self.cluster_id = "c1"
        self.term = 1
        self.is_leader = True
        self.leader: Member | None = None
        self.disk = DiskSpace()
        self.entries: list[bytes] = []
        self.fail: Exception | None = None
        self.waiting = 0
        self.open = asyncio.Event()
        self.open.set()

    async def propose(self, entry: bytes, *, use_reserve: bool = False) -> Any:
        if self.disk.short and not use_reserve:
            raise self.no_space()
        if self.fail is not None:
            raise self.fail
        self.waiting += 1
        await asyncio.sleep(0)
        await self.open.wait()
        self.waiting -= 1
        self.entries.append(entry)
        return self.machine.apply(entry)

    def no_space(self) -> NoSpace:
        return NoSpace("the disk is full")

    async def barrier(self) -> int:
        await asyncio.sleep(0)
        return 0


class FixedClocks:
    def __init__(self) -> None:
        self.wall_ms = 1_000_000
        self.trusted = True

    def now_ms(self) -> int:
        return self.wall_ms

    def is_trusted(self) -> bool:
        return self.trusted


class Stage:
    """A leader, and the executor u1, whose messages a test sends and receives."""

    def __init__(self) -> None:
        self.machine = ReplicaMachine()
        self.raft = LoneRaft(self.machine)
        self.clocks = FixedClocks()
        self.proposer = Proposer(self.raft, self.machine, self.clocks)  # type: ignore[arg-type]
        config = MasterConfig(
            keepalive_ttl=Duration("60s"), keepalive_interval=Duration("20s"), keepalive_stretch_max=Duration("6s")
        )
        self.replica = lone_replica(self.machine, self.raft, self.proposer, config)
        self.archive = Mock(blobs=AsyncMock(return_value=[]), has_lost_jobs=False)
        self.leader = Leader(1, self.replica, self.archive, Mock(signing_digest=b""), Mock(key_ids=()))
        self.sent: asyncio.Queue[pb.ExecutorMessage] = asyncio.Queue()
        self.received: list[pb.LeaderMessage] = []
        self.tasks: list[asyncio.Task[None]] = []
        self._numbers = count(1)

    @property
    def state(self) -> State:
        return self.machine.state

    async def begin(self, tasks: int, **capacity: int) -> "Stage":
        """Begin the term, and fill the executor's slots with the tasks of the job `j`."""
        self.tasks.append(asyncio.create_task(self._lead()))
        await asyncio.sleep(0)
        await self.connect(
            pb.Hello(uid="u1", boot_id="b1", name="e1", address="e1:1", slots=tasks, capacity=capacity)
        )
        self.job = await self.start("j", count=tasks)
        await self.until(lambda: len(self.assignments()) == tasks)
        return self

    async def _lead(self) -> None:
        async with self.proposer.leading():
            await self.leader.run()

    async def connect(self, hello: pb.Hello) -> None:
        self.sent = asyncio.Queue()
        self.session = await self.leader.registration.open_session(hello, Caller(STRANGER))
        self.tasks.append(asyncio.create_task(self.leader.session_reader.read(self.session, _drain(self.sent))))
        self.tasks.append(asyncio.create_task(self.listen(self.session)))

    async def listen(self, session: Session) -> None:
        async def write(message: pb.LeaderMessage) -> None:
            self.received += [message, *message.more]

        await session.write_to(write)

    async def start(self, job_id: str, *, delay_ms: int = 0, **fields: Any) -> Call:
        """Start a command. `fields` are those of its task spec."""
        spec = JobSpec(job_id, TaskSpec(Command(("true",)), **fields), delay_ms=delay_ms)
        token = Token(f"client-{next(self._numbers)}", 1, self.proposer.now_ms())
        receipt = await self.proposer.propose(starting.start, admission.admit(spec, "me"), token)
        return self.state.calls[receipt.uid]

    def assignments(self, job_id: str = "") -> list[pb.Assignment]:
        found = [one for message in self.received for one in message.assignments.assignments]
        return [one for one in found if job_id in ("", one.job_id)]

    def event(self, index: int, cause: int = Cause.SUCCEEDED, job_id: str = "j", **fields: Any) -> pb.TaskEvent:
        """Return an event of the newest assignment of a task."""
        *_, newest = (one for one in self.assignments(job_id) if one.start <= index < one.stop)
        return pb.TaskEvent(fence=newest.fence, start=index, stop=index + 1, cause=cause, **fields)

    def send(self, seq: int, *events: pb.TaskEvent, may_wait: bool = False) -> None:
        self.sent.put_nowait(pb.ExecutorMessage(events=pb.Events(seq=seq, events=events, may_wait=may_wait)))

    async def report(self, *events: pb.TaskEvent) -> None:
        """Send events, and wait until they are acknowledged."""
        seq = 1_000 + next(self._numbers)
        self.send(seq, *events)
        await self.until(lambda: seq in self.acks())

    def heartbeat(self, seq: int, **fields: Any) -> None:
        self.sent.put_nowait(pb.ExecutorMessage(heartbeat=pb.Heartbeat(seq=seq, **fields)))

    def acks(self) -> list[int]:
        self.session.flush()  # the newest acknowledgement waits for another message
        return [one.events_ack.seq for one in self.received if one.HasField("events_ack")]

    def leases(self) -> list[int]:
        return [one.lease_grant.seq for one in self.received if one.HasField("lease_grant")]

    async def until(self, condition: Callable[[], object]) -> None:
        async with asyncio.timeout(WITHIN_S):
            while not condition():
                if self.tasks[0].done():
                    self.tasks[0].result()
                await asyncio.sleep(0.001)

    async def end(self) -> None:
        self.raft.open.set()
        for task in self.tasks:
            task.cancel()
        await asyncio.gather(*self.tasks, return_exceptions=True)


async def _drain(queue: asyncio.Queue[pb.ExecutorMessage]) -> AsyncIterator[pb.ExecutorMessage]:
    while True:
        yield await queue.get()
