"""Calls by name follow the current version of their app, with all of its options."""

from typing import Any

import pytest
from msgspec.structs import replace

from tests.unit.sched.support import Cluster
from tiflow.errors import InvalidArgument
from tiflow.master.auth.redaction import shown_spec
from tiflow.master.leader.dispatch import assignment
from tiflow.python.signatures import parameters_of
from tiflow.sched.apply.calls import REBIND_JOBS_MAX, due_rebinds
from tiflow.sched.state.commands import CancelJob, DeployApp, RetryTasks, SubmitJob
from tiflow.sched.state.model import Job
from tiflow.security.principal import Principal
from tiflow.spec.data.items import items_encode
from tiflow.spec.deployed.apps import AppFunction, AppVersion
from tiflow.spec.deployed.call_options import with_caller_options
from tiflow.spec.deployed.calls import called_group, version_of
from tiflow.spec.limits import LimitSpec, LimitUse
from tiflow.spec.model import MASTER_GROUP, Call, GroupSpec, JobSpec, Python
from tiflow.spec.validate import check_job


def send(customer, order=1):
    pass


def deploy(cluster: Cluster, letter: str, name: str = "send", *, durable: bool = False, **fields: Any) -> str:
    work = Python("m:send", deployed=f"shop/{name}", durable=durable)
    group = GroupSpec(MASTER_GROUP if durable else "main", work, items=items_encode([{}]), **fields)
    function = AppFunction("m:send", JobSpec("", (group,), open=durable), parameters_of(send))
    code = GroupSpec("code", Python("", (".",)), env={"VERSION": letter})
    known = cluster.state.apps.get("shop")
    version = AppVersion(letter * 12, code, {name: function})
    cluster.apply(
        DeployApp("shop", version, f"{letter}{cluster.state.revision}", known.current.revision if known else 0)
    )
    return version.id


def submission(cluster: Cluster, id: str, count: int = 1, **options: Any) -> SubmitJob:
    function = cluster.state.apps["shop"].current.version.functions["send"]
    spec = with_caller_options(replace(function.job, id=id, call=Call(1, keys=(("ada",),))), options)
    own = replace(spec.groups[0], count=count, items=items_encode([{}] * count))
    return SubmitJob(replace(spec, groups=(called_group(function, own, spec.call),)), id, cluster.now_ms)


def rebind(cluster: Cluster) -> None:
    while command := due_rebinds(cluster.state):
        cluster.apply(command)


def current(cluster: Cluster, id: str) -> Job:
    return cluster.state.jobs[id]


def test_waiting_tasks_get_the_new_version_while_running_ones_keep_theirs():
    cluster = Cluster()
    cluster.register(slots=2, capacity={"cpu": 2_000})
    old = deploy(cluster, "a", resources={"cpu": 2_000}, timeout_ms=1_000, grace_ms=1)
    cluster.apply(submission(cluster, "map", 3, timeout=7, env={"MODE": "x"}))
    (running,) = cluster.schedule()

    new = deploy(cluster, "b", timeout_ms=2_000, grace_ms=2)
    assert cluster.schedule() == ()
    rebind(cluster)
    group = current(cluster, "map").spec.groups[0]
    assert (group.resources, group.grace_ms, group.timeout_ms) == ({}, 2, 7_000)
    assert group.env == {"VERSION": "b", "MODE": "x"}
    assert current(cluster, "map").version == old
    assert old.encode() in assignment(cluster.state, cluster.state.placements[running.id]).group

    (placed,) = cluster.schedule()
    assert new.encode() in assignment(cluster.state, placed).group
    assert current(cluster, "map").version == new
    cluster.event(running, "succeeded")
    assert cluster.state.loads == {}


def test_a_new_limit_takes_its_keys_from_the_arguments_of_waiting_calls():
    cluster = Cluster()
    deploy(cluster, "a")
    cluster.apply(submission(cluster, "call"))
    limits = (LimitUse(LimitSpec("c", 1, key="customer"), ("-",)), LimitUse(LimitSpec("o", 1, key="order"), ("-",)))
    deploy(cluster, "b", limits=limits)
    rebind(cluster)
    assert [use.keys for use in current(cluster, "call").spec.groups[0].limits] == [("ada",), ("1",)]


def test_a_later_deploy_repairs_a_call_whose_function_was_gone():
    cluster = Cluster()
    deploy(cluster, "a")
    cluster.apply(submission(cluster, "call"))
    deploy(cluster, "b", "sent")
    rebind(cluster)
    assert "shop/send: the app shop has no such function" in current(cluster, "call").spec.call.problem
    deploy(cluster, "c")
    rebind(cluster)
    assert current(cluster, "call").spec.call.problem == ""


def test_a_deploy_writes_no_job_and_the_leader_moves_them_in_slices():
    cluster = Cluster()
    cluster.limit(front_jobs_max=1_000)  # deferred calls move when they are released
    deploy(cluster, "a")
    cluster.replies(*(submission(cluster, f"j{number}") for number in range(REBIND_JOBS_MAX + 1)))
    before = dict(cluster.state.jobs)
    deploy(cluster, "b")
    assert cluster.state.jobs == before
    assert len(due_rebinds(cluster.state).uids) == REBIND_JOBS_MAX


def test_a_workflow_keeps_the_version_of_its_start_until_it_is_retried():
    cluster = Cluster()
    deploy(cluster, "a", durable=True)
    job = cluster.apply(submission(cluster, "flow"))
    started_in = deploy(cluster, "b", durable=True)
    rebind(cluster)
    cluster.register()
    (placement,) = cluster.schedule()
    newest = deploy(cluster, "c", durable=True)
    rebind(cluster)
    assert version_of(current(cluster, "flow").spec) == started_in

    cluster.apply(CancelJob("flow", job.uid, force=True))
    cluster.event(placement, "canceled")
    cluster.apply(RetryTasks("flow", "retry", job.uid))
    assert version_of(current(cluster, "flow").spec) == newest


def test_a_viewer_does_not_get_the_arguments_as_the_keys_of_a_limit():
    cluster = Cluster()
    deploy(cluster, "a", limits=(LimitUse(LimitSpec("per-customer", 1, key="customer")),))
    spec = submission(cluster, "call").spec

    assert "'ada'" in repr(shown_spec(spec, Principal("user", "bob", "submitter")))
    assert "'ada'" not in repr(shown_spec(spec, Principal("user", "bob", "viewer")))


def test_an_isolated_call_does_not_share_a_process_in_a_later_version():
    cluster = Cluster()
    deploy(cluster, "a")
    cluster.apply(submission(cluster, "alone", isolated=True))
    deploy(cluster, "b", calls_per_worker=10)
    rebind(cluster)
    assert current(cluster, "alone").spec.groups[0].calls_per_worker == 1


@pytest.mark.parametrize("path", ["count", "work", "attachments", "retry.bogus", "timeout_ms.x"])
def test_a_caller_can_override_only_options(path: str):
    cluster = Cluster()
    deploy(cluster, "a")
    spec = submission(cluster, "forged", timeout=1).spec
    with pytest.raises(InvalidArgument, match="explicit"):
        check_job(replace(spec, call=replace(spec.call, explicit=(path,))))
