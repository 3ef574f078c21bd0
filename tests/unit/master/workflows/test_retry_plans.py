"""What the leader checks before it retries a workflow."""

from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from tests.unit.master.admission.support import CODE, call, deploy, function, workflow
from tests.unit.sched.runs import Run
from tests.unit.sched.support import Cluster
from tiflow.errors import FailedPrecondition
from tiflow.master.api.repairs import RepairService
from tiflow.master.views.retry_plan import describe_retry
from tiflow.master.workflows import repairs
from tiflow.sched.actions import archive, workflows
from tiflow.sched.actions.lookup import key_of
from tiflow.sched.actions.repairs.workflow_retries import WorkflowRetry
from tiflow.sched.state.calls import CallRequest, Code
from tiflow.spec.model import Attachment, Blob
from tiflow.spec.steps import START, StepSpec

BLOBS = {letter: Blob(letter * 64, 10) for letter in "ab"}


def deploy_version(cluster: Cluster, letter: str) -> None:
    code = replace(CODE, attachments=(Attachment(BLOBS[letter]),))
    deploy(cluster, letter, code, send=workflow("send"), mail=function("mail"))


@pytest.fixture
def run() -> Run:
    cluster = Cluster()
    cluster.join(slots=3)
    deploy_version(cluster, "a")
    return Run(cluster, call(cluster).uid)


def plan(run: Run, *path: int, keeps_version: bool = False) -> repairs.Plan:
    return repairs.plan_retry(run.cluster.state, run.job, WorkflowRetry(path, keeps_version))


def test_a_step_that_has_canceled_a_child_is_repeated_only_together_with_the_child(run: Run):
    child = run.child(1, "shop/send")
    run.cancel_step(2, 1)
    run.stop_calls()
    child.fail(Code.OWNER_CANCELED)
    run.fail()

    with pytest.raises(FailedPrecondition, match=r"has canceled job .*step 1 or an earlier step"):
        plan(run, 2)
    assert plan(run)
    run.cluster.run(archive.delete_job, child.job.request.id)  # the function has chosen its id
    assert plan(run, 1)


def test_a_step_is_not_repeated_while_the_job_that_it_has_started_is_unfinished(run: Run):
    job_id = StepSpec(1, START, "mail").child_id(key_of(run.cluster.state, run.job))
    run.ask(workflows.start_job, StepSpec(1, START, "mail"), CallRequest("shop/mail", id=job_id))
    run.fail()

    with pytest.raises(FailedPrecondition, match=f"job {job_id} has not ended"):
        plan(run, 1)
    assert plan(run)
    run.cluster.report(run.steps[1].call)
    assert plan(run, 1)


def test_the_plan_counts_many_steps_and_shows_the_new_key_of_a_failed_call_in_a_successful_run(run: Run):
    run.local(1, Code.RAISED)
    for number in range(2, 14):
        run.local(number)
    run.cluster.report(run.uid)

    repair = describe_retry(run.cluster.state, plan(run, 1))
    assert repair.new_keys == 13
    assert repair.plan[0].startswith("Repeated with new idempotency keys: 13 steps between 1 and 13: ")

    run.retry(2)
    run.fail(needs=(1,))
    assert describe_retry(run.cluster.state, plan(run, 1)).new_keys == 1


def test_the_plan_says_that_a_kept_step_has_failed_and_that_a_child_begins_again(run: Run):
    run.local(1, Code.RAISED)
    child = run.child(2, "shop/send")
    run.cluster.report(child.uid)
    run.fail()
    run.cluster.run(archive.delete_job, child.job.request.id)

    kept, repeated, _ = describe_retry(run.cluster.state, plan(run, 2)).plan

    assert kept.endswith("(failed)")
    assert repeated.endswith("(from its beginning)")


@pytest.mark.parametrize(("keeps_version", "letter"), [(True, "a"), (False, "b")])
def test_a_retry_needs_the_code_of_the_version_with_which_it_continues(run: Run, keeps_version: bool, letter: str):
    run.fail()
    deploy_version(run.cluster, "b")
    context = Mock()

    RepairService(context, Mock())._check_stored(run.cluster.state, plan(run, keeps_version=keeps_version))

    context.leader.blobs.check_stored.assert_called_once_with(run.cluster.state, run.job, [BLOBS[letter]])
