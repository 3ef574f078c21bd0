"""Limits on concurrency and rate, and the quotas of projects."""

import pytest

from tests.unit.sched.support import Cluster, own
from tiflow.errors import FailedPrecondition, InvalidArgument, NotFound
from tiflow.sched.actions import archive, cancel_and_pause, limits
from tiflow.sched.actions.quotas import QuotaExceeded
from tiflow.sched.state.calls import Code, Phase
from tiflow.sched.state.cluster import KeyParameter, Project, Template
from tiflow.sched.state.options import CallOptions, FollowUp
from tiflow.spec.limits import LimitSpec, Rate

ID = "default:api"


def test_a_limit_is_held_until_the_attempt_has_ended_but_not_during_the_backoff() -> None:
    cluster = Cluster()
    cluster.join(slots=9)
    cluster.function(limits=(LimitSpec(ID, 1),), retries=1)
    first, second, third = (cluster.start() for _ in range(3))
    cluster.report(first, Code.RAISED)
    cluster.run(cancel_and_pause.cancel, cluster.id_of(second))
    assert [call.uid for call in cluster.running()] == [second]

    cluster.report(second, Code.STOPPED)
    assert [call.uid for call in cluster.running()] == [third]


def test_a_rate_counts_from_the_reported_start_and_from_an_attempt_that_may_have_begun() -> None:
    cluster = Cluster(unused_kept_ms=5_000)
    cluster.join(slots=9)
    cluster.function(limits=(LimitSpec(ID, rate=Rate(1, 1_000)),))
    first, second = cluster.start(), cluster.start()
    cluster.advance(3_000)
    cluster.report(first, None)
    cluster.advance(1_000)
    assert cluster[second].phase is Phase.QUEUED
    cluster.advance(1)
    cluster.report(first)
    assert cluster[second].phase is Phase.RUNNING

    cluster.join(slots=9)
    cluster.advance(1_000)
    assert cluster[second].phase is Phase.QUEUED
    cluster.advance(1)
    cluster.report(second)
    cluster.advance(2_000)
    assert not cluster.state.starts


def test_each_item_of_a_map_has_its_own_key_and_a_busy_key_holds_up_no_other() -> None:
    cluster = Cluster()
    cluster.join(slots=9)
    options = CallOptions(limits=(LimitSpec(ID, 1, key="user"),))
    cluster.deploy("v1", Template("app/f", options=options, parameters=(KeyParameter("user", 1),)))
    users = ["ann", "ann", "zoë", "", "ann", "zoë", "bob"]
    cluster.start("app/f", items=7, limit_keys=limits.encode_keys({0: ["same"], 1: users}))
    assert sorted(call.position for call in cluster.running()) == [0, 2, 3, 6]

    assert {call.position: call.holds[0][1] for call in cluster.drain_work()} == dict(enumerate(users))
    with pytest.raises(InvalidArgument, match="argument user"):
        cluster.start("app/f", limit_keys=limits.encode_keys({0: ["same"]}))


def test_a_new_limit_takes_its_keys_from_the_arguments_of_waiting_calls() -> None:
    cluster = Cluster()
    cluster.deploy("v1", Template("app/f"))
    for keys in ({"user": ["ann"]}, {0: ["ann"]}, {}, {0: ["guest"]}):
        cluster.start("app/f", limit_keys=limits.encode_keys(keys))
    options = CallOptions(limits=(LimitSpec(ID, 1, key="user"),))
    cluster.deploy("v2", Template("app/f", options=options, parameters=(KeyParameter("user", 0, "guest"),)))
    cluster.join(slots=9)

    assert sorted(call.holds[0][1] for call in cluster.running()) == ["ann", "guest"]
    assert len(cluster.drain_work()) == 4


def test_set_overrides_apps_which_override_the_newest_script() -> None:
    cluster = Cluster()

    def concurrency() -> int:
        return cluster.state.limits[ID].concurrency

    with pytest.raises(NotFound):
        cluster.function(limits=(LimitSpec(ID),))
    cluster.function("old", limits=(LimitSpec(ID, 1),))
    cluster.function("new", limits=(LimitSpec(ID, 2),))
    assert concurrency() == 2
    cluster.deploy("v1", Template("app/f", options=CallOptions(limits=(LimitSpec(ID, 3),))))
    cluster.start("new", overrides=own(limits=(LimitSpec(ID, 4),)))
    assert concurrency() == 3
    with pytest.raises(FailedPrecondition, match="other values"):
        cluster.deploy("v1", Template("two/f", options=CallOptions(limits=(LimitSpec(ID, 5),))), app="two")
    with pytest.raises(FailedPrecondition, match="has no keys"):
        cluster.function("keyed", limits=(LimitSpec(ID, 3, key="user"),))
    with pytest.raises(NotFound):
        cluster.run(limits.set_limit, "other", ID, concurrency=6)
    cluster.run(limits.set_limit, "default", ID, concurrency=6)
    assert concurrency() == 6
    cluster.run(limits.set_limit, "default", ID, reset=True)
    assert concurrency() == 3


# ---- quotas


def with_quotas(cluster: Cluster, **quotas: int) -> None:
    cluster.run(lambda state: state.projects.put(Project("default", **quotas)))


def fill(cluster: Cluster, function: str = "f") -> list[int]:
    """Start calls until the project refuses them."""
    replies = cluster.commit(*(cluster.starting(function) for _ in range(60)))
    assert isinstance(replies[-1].error, QuotaExceeded)
    return [reply.value.uid for reply in replies if reply.error is None]


def test_a_waiting_call_costs_the_same_in_every_phase() -> None:
    cluster = Cluster()
    cluster.join()
    cluster.function(retries=1)
    uid = cluster.start(delay_ms=10)
    usage = cluster.state.index.usage["default"]
    before = (usage.memory_bytes, usage.waiting, usage.jobs)
    cluster.advance(10)
    cluster.report(uid, Code.RAISED, message="ConnectionError: the mail service is down")
    assert (usage.memory_bytes, usage.waiting, usage.jobs) == before

    cluster.lose()
    cluster.advance(2_000)
    assert (usage.memory_bytes, usage.waiting, usage.jobs) == before


def test_a_full_project_finishes_its_calls_although_they_keep_failing_with_long_errors() -> None:
    cluster = Cluster(checks=False)
    with_quotas(cluster, memory_bytes_max=50_000)
    cluster.function(retries=5, backoff_ms=100)
    uids = fill(cluster)
    cluster.join(slots=60)
    for _ in range(5):
        cluster.commit(*(cluster.reporting(call, Code.RAISED, message="x" * 1_000) for call in cluster.running()))
        cluster.advance(2_000)

    assert sorted(call.uid for call in cluster.running()) == uids


def test_a_project_beyond_its_quota_can_deploy_roll_back_cancel_and_delete_and_disturbs_no_other() -> None:
    cluster = Cluster()
    with_quotas(cluster, memory_bytes_max=50_000)
    cluster.deploy("v1", Template("app/f"))
    uid = fill(cluster, "app/f")[0]
    with_quotas(cluster, memory_bytes_max=15_000)

    cluster.deploy("v2", Template("app/f"))
    cluster.deploy("v1")
    with pytest.raises(QuotaExceeded):
        cluster.deploy("v3", Template("app/f", payload=bytes(15_000)))
    cluster.commit(
        lambda state: cancel_and_pause.cancel(state, cluster.id_of(uid)),
        lambda state: archive.delete_job(state, cluster.id_of(uid)),
    )
    assert uid not in cluster.state.calls

    cluster.join(slots=50)  # the full project drains its backlog
    cluster.run(lambda state: state.projects.put(Project("other")))
    cluster.function("other:f", project="other")
    assert cluster[cluster.start("other:f", project="other")].phase is Phase.RUNNING


def test_the_quotas_of_jobs_and_tasks_apply_to_everything_except_follow_ups() -> None:
    cluster = Cluster()
    cluster.function("notify")
    cluster.function()
    with_quotas(cluster, jobs_max=2, tasks_max=10)
    cluster.start(items=9)
    with pytest.raises(QuotaExceeded, match="--tasks"):
        cluster.start(items=2)
    uid = cluster.start(overrides=own(expires_ms=10, on_failure=FollowUp("notify")))
    for client in ("", "laptop"):
        with pytest.raises(QuotaExceeded, match="--jobs"):
            cluster.start(client=client)

    with_quotas(cluster, jobs_max=1, tasks_max=1)
    cluster.advance(10)
    assert cluster[uid].notes[-1].text in cluster.state.index.jobs


@pytest.mark.parametrize("key", ["", "user"])
def test_a_map_whose_waiting_items_need_their_own_rows_never_fills_its_project(key: str) -> None:
    cluster = Cluster(checks=False)
    with_quotas(cluster, memory_bytes_max=100_000)
    cluster.function(retries=1, backoff_ms=60_000, limits=(LimitSpec(ID, 5, key=key),))
    uid = cluster.start(items=150, limit_keys=limits.encode_keys({"user": [str(item % 2) for item in range(150)]}))
    cluster.join(slots=10)

    codes = {1: Code.RAISED, 2: Code.SUCCEEDED}
    while cluster[uid].phase is not Phase.SUCCEEDED:
        if not cluster.running():
            cluster.advance(70_000)
        assert cluster.running()
        cluster.commit(*(cluster.reporting(call, codes[call.attempt]) for call in cluster.running()))
        cluster.settle()
