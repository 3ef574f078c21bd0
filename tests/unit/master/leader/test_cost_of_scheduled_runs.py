"""What the runs of schedules may take from the leader."""

import asyncio
from collections import Counter
from typing import Any
from unittest.mock import Mock

from tests.support.leader import WITHIN_S, FixedClocks, LoneRaft
from tests.support.replica import lone_replica
from tests.unit.master.scheduled import MINUTE_MS, put_schedule
from tiflow.master.executors.term import Term
from tiflow.master.leader.item_reader import PROJECT_RUNS_MAX, RUNS_MAX, ItemReader
from tiflow.master.leader.item_supplier import ItemSupplier
from tiflow.master.replica.machine import ReplicaMachine
from tiflow.master.replica.proposer import Proposer
from tiflow.master.translation import payloads
from tiflow.master.views.schedules import firing_note
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.sched.actions import executors
from tiflow.sched.actions.admin.projects import set_project
from tiflow.sched.plan.demands import Conditions
from tiflow.sched.state.cluster import Executor, Project
from tiflow.spec.data.items import items_encode
from tiflow.spec.deployed.apps import Timing


class Stage:
    """A leader, and an executor whose files all have the same lines."""

    def __init__(self, *lines: str) -> None:
        self.machine = ReplicaMachine()
        self.reply = pb.ReadItemsReply(items=items_encode(lines))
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

    async def fire(self, schedules: dict[Project, int]) -> dict[str, str]:
        """Give each project this many schedules, let them fire, and return their notes."""
        state, clocks = self.machine.state, FixedClocks()
        proposer = Proposer(LoneRaft(self.machine), self.machine, clocks)  # type: ignore[arg-type]
        term = Term(1, lone_replica(self.machine, proposer=proposer))
        term.clocks, term.sessions["u1"] = clocks, Mock()  # type: ignore[assignment]
        supplier = ItemSupplier(term, ItemReader(term, self))  # type: ignore[arg-type]
        self.machine.listeners.append(supplier.follow)
        async with asyncio.timeout(WITHIN_S), proposer.leading(), term.tasks:
            await proposer.propose(executors.register, Executor("u1", "e1", "e1:1", 1, "b1"))
            for project, count in schedules.items():
                await proposer.propose(set_project, project)
                for number in range(count):
                    name = f"{project.name}:s{number}"
                    await proposer.propose(put_schedule, name, Timing("* * * * *"), f"/{project.name}")
            clocks.wall_ms += MINUTE_MS
            term.spawn(supplier.run())
            proposer.start_scheduling(Conditions(()))
            while not all(schedule.last_firing.at_ms for schedule in state.schedules.values()):  # noqa: ASYNC110
                await asyncio.sleep(0.001)
        return {name: firing_note(state, schedule) for name, schedule in state.schedules.items()}


async def test_a_run_has_the_items_that_were_read():
    stage = Stage("a", "b")

    await stage.fire({Project("red"): 1})

    state = stage.machine.state
    (uid,) = state.index.jobs.values()
    arguments = payloads.arguments_of(state, state.calls[uid])
    assert (state.maps[uid].count, arguments.items, arguments.keys_by_item) == (2, items_encode("ab"), True)


async def test_a_run_without_items_has_a_warning():
    notes = await Stage().fire({Project("red"): 1})

    assert notes["red:s0"].endswith("(the job has no tasks: /red is empty)")


async def test_a_run_fails_when_the_items_are_too_large_for_a_job():
    notes = await Stage("x" * (5 << 20)).fire({Project("red"): 1})

    assert "a schedule can read at most 4 MiB of items" in notes["red:s0"]


async def test_few_runs_read_their_items_at_once_and_all_start():
    stage = Stage("x")

    notes = await stage.fire({Project(name): 15 for name in "abcde"})

    assert all(note.startswith("started") for note in notes.values())
    assert (stage.peak, stage.peak_of_project) == (RUNS_MAX, PROJECT_RUNS_MAX)


async def test_runs_stop_at_the_quota_of_their_project():
    stage = Stage("x" * 20_000)

    notes = await stage.fire({Project("red", memory_bytes_max=400_000): 20, Project("blue"): 1})

    assert 270_000 <= stage.machine.state.index.usage["red"].memory_bytes <= 302_000
    assert any(note.startswith("rejected: project red has reached a quota") for note in notes.values())
    assert notes["blue:s0"].startswith("started")
