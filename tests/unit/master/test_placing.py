"""Tasks are placed in the same log entry as the command that makes it possible."""

import asyncio
from typing import Any

import pytest

from tests.support.replica import context_of
from tests.unit.master.test_full_queue import Stage
from tiflow.master.api.jobs import JobService
from tiflow.rpc import api
from tiflow.sched.state.commands import CancelJob, SubmitJob, TaskEvent, TaskEvents
from tiflow.sched.state.model import Job, new_groups
from tiflow.security.principal import Caller, Principal
from tiflow.spec.model import Command, GroupSpec, JobSpec


def job(id: str, count: int) -> JobSpec:
    return JobSpec(id, (GroupSpec("g", Command(("true",)), count),), open=True, client_ttl_ms=60_000)


async def test_tasks_are_assigned_and_the_client_lease_begins_even_if_the_client_disconnects():
    stage = await Stage().begin(1)
    stage.raft.on_applied = lambda listener: None  # type: ignore[attr-defined]
    context = context_of(stage.replica)
    context.set_leader(stage.leader)
    service = JobService(context)
    stage.ended(1, 0)
    await stage.until(lambda: stage.acks() == [1])
    stage.raft.open.clear()

    request = api.SubmitJob(spec=job("k", 1), token="t2", token_at_ms=stage.proposer.now_ms())
    submission = asyncio.create_task(service.submit_job(request, Caller(Principal("user", "me", "admin"))))
    await stage.until(lambda: stage.raft.waiting)
    submission.cancel()
    stage.raft.open.set()

    await stage.until(lambda: stage.assigned() == ["k"] and stage.leader.pool_leases.next_s() is not None)
    await stage.end()


async def test_a_task_is_assigned_before_it_is_revoked(monkeypatch: pytest.MonkeyPatch):
    """Executors ignore revocations of unknown tasks, and would complete the task of a canceled job."""
    stage = await Stage().begin(1)
    stage.ended(1, 0)
    await stage.until(lambda: stage.acks() == [1])
    propose, answered = stage.raft.propose, asyncio.Event()

    async def answer_late(entry: bytes) -> Any:
        replies = await propose(entry)
        await answered.wait()
        return replies

    monkeypatch.setattr(stage.raft, "propose", answer_late)
    new = Job("k", 0, job("k", 1), "t2", 0)
    submitted = asyncio.create_task(stage.proposer.propose(SubmitJob(new.spec, "t2", stage.proposer.now_ms())))
    stage.leader.placer.place_new(new, new_groups(new))
    canceled = asyncio.create_task(stage.proposer.propose(CancelJob("k")))
    await stage.until(lambda: stage.machine.state.closing)
    stage.leader.wake()
    await asyncio.sleep(0.05)
    answered.set()
    await asyncio.gather(submitted, canceled)
    stage.leader.wake()
    await stage.until(lambda: stage.assigned() and any(one.revoke.placements for one in stage.received))

    kinds = [one.WhichOneof("body") for one in stage.received]
    assert kinds.index("assignments") < kinds.index("revoke")
    await stage.end()


async def test_a_free_slot_is_only_filled_once():
    """This holds even if the plan for the slot waits for another plan that is applied after the task has ended."""
    stage = await Stage().begin(2)
    placer, placement = stage.leader.placer._lock, stage.placement
    stage.ended(1, 0)
    await stage.until(lambda: stage.acks() == [1])
    async with placer:
        await stage.proposer.propose(SubmitJob(job("k", 5), "t2", stage.proposer.now_ms()))
        stage.leader.wake()
        await stage.until(lambda: placer._waiters)  # type: ignore[attr-defined]
        ended = TaskEvents("u1", placement.incarnation, (TaskEvent(placement.id, 1, 2, "succeeded"),))
        stage.leader.placer.place_next(ended)
        reported = asyncio.create_task(stage.proposer.propose_internal(ended))
    await reported
    stage.leader.wake()
    await stage.until(lambda: len(stage.assigned()) >= 2)
    await asyncio.sleep(0.05)

    assert stage.machine.state.running("u1") == 2
    await stage.end()
