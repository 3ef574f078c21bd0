"""The jobs that a workflow of an app starts."""

import pytest
from msgspec.structs import replace

from tests.unit.master.work.test_named_calls import call, deploy, function
from tests.unit.sched.support import Cluster
from tiflow.master.work import payloads, step_requests
from tiflow.spec.deployed.apps import AppFunction
from tiflow.spec.model import JobSpec
from tiflow.spec.steps import JOB, START, StepRequest, StepSpec


def workflow(name: str) -> AppFunction:
    task = function(name)
    task_spec = task.job.task
    task_spec = replace(task_spec, work=replace(task_spec.work, function=f"m:{name}", runs_as="workflow"))
    return replace(task, target=f"m:{name}", job=JobSpec("", task_spec, open=True))


@pytest.mark.parametrize("kind", [JOB, START])
def test_a_run_can_begin_a_workflow_that_a_later_deploy_has_removed(kind: str):
    cluster = Cluster()
    cluster.join()
    deploy(cluster, "a", send=workflow("send"), ship=workflow("ship"))
    parent = call(cluster, env={"REGION": "eu"})
    cluster.report(parent.uid, None)
    deploy(cluster, "b", send=workflow("send"))

    parent = cluster[parent.uid]
    own = payloads.task_spec_of(cluster.state, parent)
    items = payloads.arguments_of(cluster.state, parent).items
    task = replace(own, work=replace(own.work, function="m:ship", deployed=""), items=items)
    request = StepRequest(begin=StepSpec(1, kind, "ship"), child=JobSpec("child", task, open=True))
    cluster.run(step_requests.take_steps, step_requests.admit_steps(cluster.state, parent, request))

    child = cluster[cluster.state.index.jobs["child"]]
    assert payloads.task_spec_of(cluster.state, child).env == {"VERSION": "a", "REGION": "eu"}
