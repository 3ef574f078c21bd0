"""What the runs of schedules may take from the leader."""

import asyncio
from collections import Counter
from typing import Any

from tests.support.replica import lone_replica
from tests.unit.master.test_proposer import FixedClock, LoneRaft
from tiflow.master.leader.items import PROJECT_RUNS_MAX, RUNS_MAX, ItemReader
from tiflow.master.leader.schedules import ScheduleRunner
from tiflow.master.leader.term import Term
from tiflow.master.replica.proposer import Proposer
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.sched.apply.machine import Machine
from tiflow.sched.state.commands import PutSchedule, RegisterExecutor, SetProject
from tiflow.spec.data.items import items_encode
from tiflow.spec.model import Command, GroupSpec, JobSpec, RetryPolicy

RETRY = RetryPolicy(1, 1.0, 1.0, 1.0)


class Stage:
    """A leader, and an executor whose files each have one line."""

    def __init__(self, line: str) -> None:
        self.machine = Machine()
        self.proposer = Proposer(LoneRaft(self.machine), self.machine, FixedClock())  # type: ignore[arg-type]
        self.proposer.begin_term()
        self.reply = pb.ReadItemsReply(items=items_encode([line]))
        self.active: Counter[str] = Counter()
        self.peak = self.peak_of_project = 0

    def executor(self, _address: str) -> "Stage":
        return self

    async def ReadItems(self, request: pb.ReadItemsRequest, **_: Any) -> pb.ReadItemsReply:
        self.active[request.file] += 1
        self.peak = max(self.peak, self.active.total())
        self.peak_of_project = max(self.peak_of_project, self.active[request.file])
        await asyncio.sleep(0)
        self.active[request.file] -= 1
        return self.reply

    async def add(self, project: str, schedules: int) -> None:
        await self.proposer.propose(SetProject(project))
        work, file = Command(("true",)), f"/{project}"
        group = GroupSpec("g", work, 0, items_file=file, retry=RETRY)
        spec, now_ms = JobSpec("", (group,), project=project), self.proposer.wall_ms()
        for name in (f"{project}{n}" for n in range(schedules)):
            await self.proposer.propose(PutSchedule(name, spec, "* * * * *", "UTC", name, "allow", "skip", now_ms))

    async def fire(self) -> dict[str, str]:
        """Fire all schedules, and return their outcomes."""
        await self.proposer.propose(RegisterExecutor("u1", "b1", "e1", "e1:1", 1))
        items = ItemReader(self.machine, ["u1"], self)  # type: ignore[arg-type]
        term = Term(1, lone_replica(self.machine, proposer=self.proposer))
        async with asyncio.TaskGroup() as tasks:
            term.spawn = tasks.create_task  # type: ignore[method-assign]
            await ScheduleRunner(term, items).fire_due()
        return {name: schedule.note for name, schedule in self.machine.state.schedules.items()}


async def test_a_run_fails_when_the_items_are_too_large_for_a_job():
    stage = Stage("x" * (5 << 20))
    await stage.add("red", schedules=1)

    assert "failed: items: must have at most 4194304 bytes" in (await stage.fire())["red0"]


async def test_few_runs_read_their_items_at_once_and_all_start():
    stage = Stage("x")
    for project in "abcde":
        await stage.add(project, schedules=15)

    assert all(note.startswith("started") for note in (await stage.fire()).values())
    assert (stage.peak, stage.peak_of_project) == (RUNS_MAX, PROJECT_RUNS_MAX)


async def test_runs_stop_at_the_quota_of_their_project():
    stage = Stage("x" * 10_000)
    await stage.add("red", schedules=20)
    await stage.add("blue", schedules=1)
    await stage.proposer.propose(SetProject("red", memory_bytes_max=400_000))

    notes = await stage.fire()

    assert 270_000 <= stage.machine.state.usage["red"].memory_bytes <= 301_000
    assert notes["red19"].startswith("rejected: project red uses")
    assert notes["blue0"].startswith("started")
