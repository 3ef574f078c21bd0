"""Invalid input of clients and executors is refused, or all masters apply it and have the same state."""

from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from msgspec.msgpack import encode
from structlog.testing import capture_logs

from tests.support.garbage import spoiled, spoiled_value
from tests.support.invariants import check
from tests.unit.master.test_full_queue import Stage
from tests.unit.sched.support import Cluster
from tiflow.errors import TiflowError
from tiflow.exec.agent.actions import Action, Run
from tiflow.exec.agent.core import Agent
from tiflow.exec.reports import convert as executors
from tiflow.exec.run.commands import CannotStart, expand_command
from tiflow.master.leader.dispatch import assignment
from tiflow.master.sessions.task_events import task_event
from tiflow.master.views import jobs
from tiflow.master.views.jobs import first_error
from tiflow.rpc import api
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.rpc.api import decode_request
from tiflow.sched.apply import tasks
from tiflow.sched.apply.machine import Machine
from tiflow.sched.plan import candidates, explain
from tiflow.sched.plan.planner import plan
from tiflow.sched.query.tasks import job_state
from tiflow.sched.state.commands import PlaceTasks, SubmitJob, TaskEvents
from tiflow.sched.state.model import JobState, Placement
from tiflow.spec import selectors
from tiflow.spec.data.items import items_encode
from tiflow.spec.model import Command, GroupSpec, JobSpec, Python, Selector
from tiflow.spec.validate import check_job

ITEMS = items_encode(["a", {"k": 1}])
WORKS = (Command(("echo", "{item}")), Python("a:b", ("/x",)), Python("", attached=True, functions=(b"f",)))
JOBS = [
    JobSpec("j", (GroupSpec("main", work, 2, ITEMS, (Selector("zone", "eq", ("a",)),)),), open=True) for work in WORKS
]


def check_replicas(machine: Machine) -> None:
    """Check that a master that loads a snapshot of this one has the same state."""
    other = Machine()
    other.restore(b"".join(machine.snapshot()))
    check(other.state)
    assert other.digest() == machine.digest()


@given(st.sampled_from(JOBS).flatmap(spoiled_value))
@example(JOBS[0])
def test_a_job_is_refused_or_can_run(sent: Any):
    try:
        request = decode_request(api.SubmitJob, encode({"spec": sent, "token": "t", "token_at_ms": 1}))
        assert isinstance(request, api.SubmitJob)
        spec = request.spec
        check_job(spec)
    except TiflowError:
        return
    cluster = Cluster()
    executor = cluster.register(slots=9, labels={"zone": "a"})
    try:
        job = cluster.apply(SubmitJob(spec, "token", cluster.now_ms))
    except TiflowError:
        return
    check_replicas(cluster.machine)
    jobs.job_info(cluster.state, job)
    agent = Agent(9)
    agent.grant(9.0, 0.0)
    for placement in cluster.apply(PlaceTasks(tuple(plan(cluster.state, cluster.now_ms, {executor.uid: 9})))):
        start(agent.assign([executors.assignment(assignment(cluster.state, placement))], 1.0))


def start(actions: list[Action]) -> None:
    for run in actions:
        if isinstance(run, Run) and isinstance(run.assignment.spec.work, Command):
            with suppress(CannotStart):
                expand_command(run, {})


GROUP = GroupSpec("g", Command(("echo", "{item}")))
ASSIGNMENT = pb.Assignment(placement=1, job_id="j", job_uid=1, group=encode(GROUP), stop=2, attempt=1, items=ITEMS[0])


def with_group(group: Any) -> pb.Assignment:
    message = pb.Assignment()
    message.CopyFrom(ASSIGNMENT)
    message.group = encode(group)
    return message


@given(spoiled(ASSIGNMENT) | spoiled_value(GROUP).map(with_group))
def test_an_executor_refuses_an_assignment_or_reports_its_tasks(message: pb.Assignment):
    message.stop = min(message.stop, message.start + 500)
    agent = Agent(2)
    agent.grant(9.0, 0.0)
    try:
        assignment = executors.assignment(message)
    except TiflowError as error:
        agent.refuse(message.placement, message.start, message.stop, str(error))
    else:
        start(agent.assign([assignment], 1.0))
    agent.drain(2.0)
    while agent.outbox.sendable:
        executors.events(agent.outbox.take())


EVENT = pb.TaskEvent(placement=1, stop=1, kind="succeeded", results=encode([encode(1)]), run_us=1)


@pytest.mark.tier(2)
@given(spoiled(EVENT))
def test_all_masters_apply_an_event_in_the_same_way_and_can_show_the_result(message: pb.TaskEvent):
    cluster = Cluster()
    job, executor = cluster.submit(count=2), cluster.register()
    assert cluster.place(job, executor, 0, 2).id == EVENT.placement

    cluster.apply(TaskEvents(executor.uid, executor.incarnation, (task_event(message),)))

    check_replicas(cluster.machine)
    job = cluster.state.jobs[job.id]
    jobs.job_info(cluster.state, job)
    first_error(cluster.state, job)


@pytest.fixture
async def stage() -> AsyncIterator[Stage]:
    stage = await Stage().begin(1)
    yield stage
    await stage.end()


async def submit(stage: Stage, id: str, **fields: Any) -> None:
    """Submit a job without validation, like a leader whose release has other rules."""
    group = GroupSpec(id, Command(("true",)), **fields)
    await stage.proposer.propose(SubmitJob(JobSpec(id, (group,)), id, stage.proposer.now_ms(), spec_bytes=1))
    stage.leader.wake()


async def test_a_job_that_the_leader_cannot_handle_fails_and_the_others_continue(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
):
    fits = selectors.selects
    monkeypatch.setattr(candidates, "selects", lambda one, label: 1 / 0 if one.key == "bug" else fits(one, label))
    monkeypatch.setattr(explain, "selects", candidates.selects)
    state = stage.machine.state

    with capture_logs() as logs:
        await submit(stage, "buggy", selectors=(Selector("bug", "exists"),))
        await submit(stage, "damaged", items=(b"\xdd\0\0\0\x01\xc0",))
        await submit(stage, "good")
        stage.ended(1, 0)
        await stage.until(lambda: "good" in stage.assigned())
        await stage.until(lambda: all(state.jobs[id].ended_at_ms for id in ("buggy", "damaged")))

    assert [line["event"] for line in logs if line["log_level"] == "error"] == [
        "job_handling_failed",
        "task_assignment_failed",
    ]
    buggy, damaged = state.jobs["buggy"], state.jobs["damaged"]
    assert buggy.failure == "the masters cannot handle this job: ZeroDivisionError: division by zero"
    assert first_error(state, damaged).startswith("the masters cannot handle this job: InvalidField: items: ")
    assert (job_state(state, buggy), job_state(state, damaged)) == (JobState.FAILED, JobState.FAILED)
    assert not stage.tasks[0].done(), "it is still the leader"


def end(placement: Placement) -> pb.TaskEvent:
    return pb.TaskEvent(placement=placement.id, start=placement.start, stop=placement.stop, kind="succeeded")


async def test_a_bug_in_the_state_machine_fails_only_the_job_that_causes_it(monkeypatch: pytest.MonkeyPatch):
    stage = await Stage().begin(3)
    state, place, count_used = stage.machine.state, tasks._place, tasks._count_used
    monkeypatch.setattr(tasks, "_place", lambda d, group, *p: place(d, group, *p) if group.name != "a" else 1 / 0)
    monkeypatch.setattr(tasks, "_count_used", lambda d, row, e: count_used(d, row, e) if row.group != "b" else 1 / 0)
    with capture_logs():
        for id in "abc":
            await submit(stage, id)
        stage.send(1, end(stage.placement))
        await stage.until(lambda: {"b", "c"} <= set(stage.assigned()))
        stage.send(2, *map(end, state.placements.values()))
        await stage.until(lambda: stage.acks() == [1, 2])
    await stage.end()

    states = {id: job_state(state, state.jobs[id]) for id in "jabc"}
    assert states == {"j": "succeeded", "a": "failed", "b": "canceling", "c": "succeeded"}
    assert "Internal: TaskEvents: ZeroDivisionError" in state.jobs["b"].failure
