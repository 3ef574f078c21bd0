"""The jobs that a workflow of an app starts."""

from typing import Any

import pytest
from msgspec.structs import replace

from tests.support.inherited_options import INHERITED
from tests.unit.master.admission.support import call, deploy, workflow
from tests.unit.sched.support import Cluster
from tiflow.master.translation import payloads
from tiflow.master.workflows import step_requests
from tiflow.python.specs import dependent_task_spec
from tiflow.sched.actions.lookup import options_of
from tiflow.sched.state.calls import Call
from tiflow.spec.deployed.call_options import ONLY_DEPLOYED, recorded
from tiflow.spec.model import CallDetails, JobSpec, TaskSpec
from tiflow.spec.option_kinds import INHERITED_FIELDS
from tiflow.spec.options import parsed
from tiflow.spec.steps import JOB, START, StepRequest, StepSpec


def begin(cluster: Cluster, parent: Call, kind: str, options: dict[str, Any]) -> TaskSpec:
    """Let a workflow begin the workflow `ship` with the caller's options, and return what that workflow runs with."""
    parent = cluster[parent.uid]
    own = payloads.task_spec_of(cluster.state, parent)
    task = dependent_task_spec(own, replace(own.work, function="m:ship", deployed=""), options)
    task = replace(task, items=payloads.arguments_of(cluster.state, parent).items)
    job = JobSpec("child", task, open=True, call=recorded(CallDetails(), options, options))
    request = StepRequest(begin=StepSpec(1, kind, "ship"), child=job)
    cluster.run(step_requests.take_steps, step_requests.admit_steps(cluster.state, parent, request))
    return payloads.task_spec_of(cluster.state, cluster[cluster.state.index.jobs["child"]])


def running_parent(cluster: Cluster, **options: Any) -> Call:
    cluster.join()
    deploy(cluster, "a", send=workflow("send"), ship=workflow("ship"))
    parent = call(cluster, **options)
    cluster.report(parent.uid, None)
    return parent


@pytest.mark.parametrize("kind", [JOB, START])
def test_a_run_can_begin_a_workflow_that_a_later_deploy_has_removed(kind: str):
    cluster = Cluster()
    parent = running_parent(cluster, env={"REGION": "eu"})
    deploy(cluster, "b", send=workflow("send"))

    assert begin(cluster, parent, kind, {}).env == {"VERSION": "a", "REGION": "eu"}


def test_a_deployed_child_inherits_the_options_of_its_parents_caller():
    cluster = Cluster()
    options = {name: INHERITED[name] for name in INHERITED_FIELDS if name not in ONLY_DEPLOYED}
    del options["secrets"]  # `env` is merged in the same way, and needs no stored value
    parent = running_parent(cluster, **options)

    child = begin(cluster, parent, JOB, {})

    expected = {name: parsed(options, name) for name in options}
    expected["env"] = expected["env"] | {"VERSION": "a"}
    assert {name: getattr(child, INHERITED_FIELDS[name]) for name in options} == expected


@pytest.mark.parametrize("kind", [JOB, START])
def test_a_deployed_workflow_gets_the_setup_that_another_workflow_has_passed(kind: str):
    cluster = Cluster()

    assert begin(cluster, running_parent(cluster), kind, {"setup": "m:set_up"}).setup == "m:set_up"


def test_a_workflow_can_turn_off_the_warn_after_of_its_child():
    cluster = Cluster()
    cluster.join()
    ship = workflow("ship")
    deploy(cluster, send=workflow("send"), ship=replace(ship, job=replace(ship.job, warn_after_ms=5)))
    parent = call(cluster)
    cluster.report(parent.uid, None)

    begin(cluster, parent, JOB, {"warn_after": None})

    assert options_of(cluster.state, cluster[cluster.state.index.jobs["child"]]).warn_after_ms == 0
