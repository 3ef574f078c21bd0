"""Reports that nobody waits for share the log entry of the next start, and no other report is delayed."""

import asyncio
from collections.abc import AsyncIterator, Callable
from itertools import count
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from tests.support.leader import Stage
from tiflow.exec.agent.report_queue import ReportQueue
from tiflow.exec.reports import convert
from tiflow.master.admission import admission, starting
from tiflow.master.context import Context
from tiflow.master.executors import task_reports
from tiflow.master.executors.session_reader import BATCHES_PENDING_MAX
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.sched.actions.duplicates.repeated_starts import Token
from tiflow.sched.state.calls import Call, Phase
from tiflow.sched.state.parts import Input
from tiflow.spec.causes import Cause
from tiflow.spec.limits import LimitSpec, LimitUse
from tiflow.spec.model import Command, JobSpec, TaskSpec

TASK = TaskSpec(Command(("true",)))
_numbers = count(1)


@pytest.fixture
async def stage(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Stage]:
    """A leader whose holds never end by themselves, and an executor with three free slots."""
    monkeypatch.setattr(task_reports, "HOLD_S", 3_600)
    monkeypatch.setattr("tiflow.sched.leader.ARCHIVE_EVERY_MS", 3_600_000)
    stage = await Stage().begin(3)
    await stage.report(*map(stage.event, range(3)))
    yield stage
    await stage.end()


async def start(stage: Stage, job_id: str, task: TaskSpec = TASK, **fields: Any) -> Call:
    admitted = admission.admit(JobSpec(job_id, task, is_call=True, **fields), "me")
    token = Token(f"held-{next(_numbers)}", 1, stage.proposer.now_ms())
    receipt = await stage.proposer.propose(starting.start, admitted, token)
    await settle(stage)
    return stage.state.calls[receipt.uid]


async def settle(stage: Stage) -> None:
    """Let the leader do all that needs no timer."""
    for _ in range(50):
        await asyncio.sleep(0)


async def report(stage: Stage, job_id: str, cause: Cause = Cause.SUCCEEDED, *, may_wait: bool = True) -> int:
    seq = next(_numbers)
    batch = pb.Events(seq=seq, events=[stage.event(0, cause, job_id)], may_wait=may_wait)
    stage.sent.put_nowait(pb.ExecutorMessage(events=batch))
    await settle(stage)
    return seq


def has_ended(stage: Stage, job: Call) -> bool:
    return stage.state.calls[job.uid].outcome is not None


async def test_reports_share_the_entry_of_the_next_start_and_are_acknowledged_after_it(stage: Stage):
    job = await start(stage, "first")
    entries = len(stage.raft.entries)
    batches = [await report(stage, "first", Cause.STARTED), await report(stage, "first")]
    stage.session.flush()
    await settle(stage)
    assert len(stage.raft.entries) == entries
    assert not set(batches) & set(stage.acks())

    await start(stage, "second")

    assert len(stage.raft.entries) == entries + 1
    assert stage.state.calls[job.uid].phase is Phase.SUCCEEDED
    await stage.until(lambda: stage.acks()[-1] == batches[-1])


async def test_a_hold_ends_without_another_start(stage: Stage, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(task_reports, "HOLD_S", 0.01)
    job = await start(stage, "first")

    await report(stage, "first")

    await stage.until(lambda: has_ended(stage, job))


@pytest.mark.parametrize(
    "fields",
    [
        {"unique": "key"},
        {"on_success": JobSpec("", TASK)},
        {"task": replace(TASK, limits=(LimitUse(LimitSpec("one", concurrency=1)),))},
        {"task": replace(TASK, lease_ms=600_000)},
    ],
    ids=["key", "follow-up", "limit", "lease"],
)
async def test_the_report_of_a_job_with_consequences_is_not_held(stage: Stage, fields: dict[str, Any]):
    job = await start(stage, "first", **fields)

    await report(stage, "first")

    assert has_ended(stage, job)


@pytest.mark.parametrize(("cause", "may_wait"), [(Cause.CRASHED, True), (Cause.SUCCEEDED, False)])
async def test_a_failure_or_a_full_window_commits_the_earlier_reports_too(stage: Stage, cause: Cause, may_wait: bool):
    first, second = await start(stage, "first"), await start(stage, "second")
    await report(stage, "first")

    await report(stage, "second", cause, may_wait=may_wait)

    assert has_ended(stage, first)
    assert has_ended(stage, second)


async def test_an_item_of_a_map_is_not_held(stage: Stage):
    await stage.start("map", count=2)
    await settle(stage)
    entries = len(stage.raft.entries)

    await report(stage, "map")

    assert len(stage.raft.entries) > entries


def watch(stage: Stage, job: Call) -> None:
    stage.tasks.append(asyncio.create_task(stage.leader.watchers.until(job.uid, lambda: False, 3_600)))


def await_in_stream(stage: Stage, job: Call) -> None:
    stage.leader.clients.awaited[job.uid] = lambda ended: None


def depend(stage: Stage, job: Call) -> None:
    stage.proposer.enqueue(lambda state: state.inputs.put(Input(stage.job.uid, 0, 0, job.uid)))


def need_slot(stage: Stage, job: Call) -> None:
    stage.tasks.append(asyncio.create_task(stage.start("crowd", count=5)))  # type: ignore[arg-type]


def poll(stage: Stage, job: Call) -> None:
    async def barrier(start: object) -> None:
        pass

    raft = SimpleNamespace(barrier=barrier)
    context: Any = SimpleNamespace(leader=stage.leader, proposer=stage.proposer, machine=stage.machine, raft=raft)
    stage.tasks.append(asyncio.create_task(Context.read(context)))  # type: ignore[arg-type]


@pytest.mark.parametrize("wait", [watch, await_in_stream, depend, need_slot])
@pytest.mark.parametrize("is_in_flight", [False, True])
async def test_an_awaited_report_is_not_held(stage: Stage, wait: Callable[[Stage, Call], None], is_in_flight: bool):
    job = await start(stage, "first")
    if is_in_flight:  # the report arrives before the leader's state shows the waiter
        stage.raft.open.clear()
    wait(stage, job)
    await settle(stage)

    await report(stage, "first")
    stage.raft.open.set()
    await settle(stage)

    assert has_ended(stage, job)


@pytest.mark.parametrize("wait", [watch, poll, need_slot])
async def test_a_new_waiter_ends_the_hold(stage: Stage, wait: Callable[[Stage, Call], None]):
    job = await start(stage, "first")
    await report(stage, "first")
    assert not has_ended(stage, job)

    wait(stage, job)
    await settle(stage)

    assert has_ended(stage, job)


async def test_a_bug_in_the_check_of_a_report_does_not_stop_the_leader(stage: Stage, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(task_reports, "stands_alone", Mock(side_effect=KeyError))
    job = await start(stage, "first")

    await report(stage, "first")

    assert has_ended(stage, job)


@pytest.mark.parametrize(("reports", "held"), [(1, BATCHES_PENDING_MAX - 2), (10, 0)])
def test_an_executor_lets_only_small_batches_wait_and_keeps_room_for_two_others(reports: int, held: int):
    queue = ReportQueue()
    for _ in range(2):
        batches = []
        while not queue.pending or queue.sendable:
            for _ in range(reports):
                queue.started(next(_numbers), 0, 1)
            if queue.sendable:
                batches.append(convert.events(queue.take()))
        assert [batch.may_wait for batch in batches] == [True] * held + [False] * 2
        queue.acknowledge(batches[-1].seq)
