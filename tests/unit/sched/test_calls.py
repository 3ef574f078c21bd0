"""Calls by name follow the current version of their app, with all of its options."""

from typing import Any

import pytest
from msgspec.structs import replace

from tests.unit.sched.support import Cluster
from tiflow.errors import InvalidArgument, NotFound, PermissionDenied
from tiflow.master.auth.redaction import shown_spec
from tiflow.master.leader.dispatch import assignment
from tiflow.python.signatures import parameters_of
from tiflow.sched.apply.calls import REBIND_JOBS_MAX, due_rebinds
from tiflow.sched.plan.limit_queues import key_runs
from tiflow.sched.state.commands import CancelJob, DeployApp, RetryTasks, SubmitJob
from tiflow.sched.state.model import Job
from tiflow.security.principal import Principal
from tiflow.spec.data.items import items_encode
from tiflow.spec.deployed.apps import AppFunction, AppVersion
from tiflow.spec.deployed.call_options import with_caller_options
from tiflow.spec.deployed.calls import called_group, version_of
from tiflow.spec.limits import LimitSpec, LimitUse
from tiflow.spec.model import MASTER_GROUP, Call, Command, GroupSpec, JobSpec, Python, RetryPolicy, Selector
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


def test_a_later_deploy_repairs_a_call_whose_function_was_gone(monkeypatch):
    monkeypatch.delattr("difflib.SequenceMatcher")  # it is too slow for `apply`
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


def test_a_caller_cannot_override_an_unlimited_number_of_fields():
    cluster = Cluster()
    deploy(cluster, "a")
    spec = submission(cluster, "forged", timeout=1).spec
    with pytest.raises(InvalidArgument, match="0 to 256"):
        check_job(replace(spec, call=replace(spec.call, explicit=spec.call.explicit * 257)))
    with pytest.raises(InvalidArgument, match=r"at most 256 options and entries of env.* got 300; set them on"):
        submission(cluster, "large", env={f"A{number}": "b" for number in range(300)})


def forged(cluster: Cluster, path: str, **fields: Any) -> SubmitJob:
    """Return a call with five tasks, whose options appear only in `Call.overrides`."""
    command = submission(cluster, "forged", 5)
    overrides = replace(GroupSpec("overrides", Python("m:f")), **fields)
    call = replace(command.spec.call, explicit=(path,), overrides=overrides)
    return replace(command, spec=replace(command.spec, call=call))


@pytest.mark.parametrize(
    ("path", "fields", "error"),
    [
        ("limits", {"limits": (LimitUse(LimitSpec("l", 1), ("a", "b")),)}, "gets its keys from the arguments"),
        ("limits", {"limits": (LimitUse(LimitSpec("l", -1)),)}, "concurrency"),
        ("limits", {"limits": (LimitUse(LimitSpec("job:other/main", 1)),)}, "is reserved"),
        ("retry.retry_on", {"work": Command(("true",)), "retry": RetryPolicy(retry_on=(1,))}, "exception type"),
        ("selectors", {"selectors": tuple(Selector("a", "regex", (str(one),)) for one in range(17))}, "regexes"),
    ],
)
def test_overrides_follow_the_rules_of_a_group(path: str, fields: dict[str, Any], error: str):
    cluster = Cluster()
    deploy(cluster, "a")
    with pytest.raises(InvalidArgument, match=error):
        check_job(forged(cluster, path, **fields).spec)


def test_the_keys_of_a_call_must_fit_its_only_group():
    cluster = Cluster()
    deploy(cluster, "a")
    spec = submission(cluster, "forged", 5).spec
    groups = (*spec.groups, GroupSpec("other", Python("m:f"), 2))
    with pytest.raises(InvalidArgument, match="groups: must have 0 to 1 entries"):
        check_job(replace(spec, groups=groups, call=Call(1, keys=(("a", "b"),))))
    with pytest.raises(InvalidArgument, match="printable"):
        check_job(replace(spec, call=Call(1, keys=(("a" * 65,),))))


def test_overrides_are_checked_together_with_the_function_and_the_state():
    cluster = Cluster()
    deploy(cluster, "a", directory="/data")
    with pytest.raises(InvalidArgument, match="cwd cannot be set"):
        cluster.apply(forged(cluster, "outputs", outputs=("*.csv",)))
    with pytest.raises(PermissionDenied, match="belongs to project other"):
        cluster.apply(forged(cluster, "secrets.A", secrets={"A": "other/a"}))
    with pytest.raises(NotFound, match="limit unknown"):
        cluster.apply(forged(cluster, "limits", limits=(LimitUse(LimitSpec("unknown")),)))


def test_a_caller_cannot_repeat_the_limit_of_the_function():
    cluster, own = Cluster(), LimitUse(LimitSpec("shop/send", 1))
    deploy(cluster, "a", limits=(own,))
    job = cluster.apply(forged(cluster, "limits", limits=(LimitUse(LimitSpec("shop/send", 9)),)))
    assert job.spec.groups[0].limits == (own,)


def test_the_planner_advances_even_if_a_group_has_too_few_keys():
    group = GroupSpec("main", Python("m:f"), 5, limits=(LimitUse(LimitSpec("l", 1), ("a", "b")),))
    assert sum(count for _, count in key_runs(group, 2, 5)) == 3
