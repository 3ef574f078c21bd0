"""Invalid input of clients and executors is refused, or leaves a state that all masters can load and show."""

from contextlib import suppress
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from msgspec.msgpack import encode

from tests.support.garbage import spoiled, spoiled_value
from tests.unit.sched.support import Cluster
from tiflow.errors import Internal, TiflowError
from tiflow.exec.agent.actions import Action, Run
from tiflow.exec.agent.core import Agent
from tiflow.exec.prepare import decode
from tiflow.exec.reports import convert
from tiflow.exec.run.commands import InvalidCommand, expand_command
from tiflow.master.admission import admission, starting
from tiflow.master.executors.assignments import assignment_of
from tiflow.master.executors.task_events import record_event
from tiflow.master.views import jobs
from tiflow.master.views.jobs import first_error
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.rpc.api.codec import decode_request
from tiflow.rpc.api.starts import SubmitJob
from tiflow.sched.actions.duplicates.repeated_starts import Token
from tiflow.spec.causes import Cause
from tiflow.spec.data.items import items_encode
from tiflow.spec.model import Command, JobSpec, Python, Selector, TaskSpec

ITEMS = items_encode(["a", {"k": 1}])
WORKS = (Command(("echo", "{item}")), Python("a:b", ("/x",)), Python("f", functions=(b"f",)))
JOBS = [JobSpec("j", TaskSpec(work, 2, ITEMS, (Selector("zone", "eq", ("a",)),))) for work in WORKS]


def submit(cluster: Cluster, spec: JobSpec) -> int:
    """Start a job. The cluster checks after each entry that a follower and a snapshot have the same state."""
    return cluster.run(starting.start, admission.admit(spec, "me"), Token("client", 1, cluster.now_ms)).uid


@given(st.sampled_from(JOBS).flatmap(spoiled_value))
@example(JOBS[0])
def test_a_job_is_refused_or_can_run(sent: Any):
    cluster = Cluster()
    cluster.join(slots=9, labels={"zone": "a"})
    try:
        request = decode_request(SubmitJob, encode({"spec": sent, "token": "t", "token_at_ms": 1}))
        assert isinstance(request, SubmitJob)
        uid = submit(cluster, request.spec)
    except Internal:
        raise
    except TiflowError:
        assert sent not in JOBS
        return

    jobs.job_info(cluster.state, cluster[uid])
    agent = Agent(9)
    agent.grant(9.0, 0.0)
    for call in cluster.running():
        message, task = assignment_of(cluster.state, call)
        message.spec = task.data
        start(agent.assign([decode.assignment(message)], 1.0))


def start(actions: list[Action]) -> None:
    for run in actions:
        if isinstance(run, Run) and isinstance(run.assignment.spec.work, Command):
            with suppress(InvalidCommand):
                expand_command(run, {})


TASK = TaskSpec(Command(("echo", "{item}")))
ASSIGNMENT = pb.Assignment(fence=1, job_id="j", job_uid=1, spec=encode(TASK), stop=2, attempt=1, items=ITEMS[0])


def with_task_spec(task: Any) -> pb.Assignment:
    message = pb.Assignment()
    message.CopyFrom(ASSIGNMENT)
    message.spec = encode(task)
    return message


@given(spoiled(ASSIGNMENT) | spoiled_value(TASK).map(with_task_spec))
def test_an_executor_refuses_an_assignment_or_reports_its_tasks(message: pb.Assignment):
    message.stop = min(message.stop, message.start + 500)
    agent = Agent(2)
    agent.grant(9.0, 0.0)
    try:
        assignment = decode.assignment(message)
    except TiflowError as error:
        agent.refuse(message.fence, message.start, message.stop, str(error))
    else:
        start(agent.assign([assignment], 1.0))
    agent.drain(2.0)
    while agent.report_queue.sendable:
        convert.events(agent.report_queue.take())


EVENT = pb.TaskEvent(fence=1, stop=1, cause=Cause.SUCCEEDED, results=encode([encode(1)]), run_us=1)


@pytest.mark.tier(2)
@given(spoiled(EVENT))
def test_any_event_leaves_a_job_that_can_be_shown(message: pb.TaskEvent):
    cluster = Cluster()
    executor = cluster.join(labels={"zone": "a"})
    uid = submit(cluster, JOBS[1])
    if message.fence == EVENT.fence:
        message.fence = cluster.running()[0].lease.fence

    cluster.run(record_event, executor=executor.uid, incarnation=executor.incarnation, event=message)

    jobs.job_info(cluster.state, cluster[uid])
    first_error(cluster.state, cluster[uid])
