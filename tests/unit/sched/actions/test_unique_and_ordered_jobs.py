"""Jobs that wait for earlier ones, because of `unique` or an ordered limit, and jobs that are withdrawn."""

import pytest

from tests.unit.sched.support import Cluster, own
from tiflow.errors import AlreadyExists, FailedPrecondition, InvalidArgument
from tiflow.master.views.jobs import job_state
from tiflow.sched.actions import cancel_and_pause, limits, ordered_limits, retries, workflows
from tiflow.sched.actions.inputs import InputSource
from tiflow.sched.actions.recovery import code, rebuild
from tiflow.sched.actions.repairs import manual_retries
from tiflow.sched.actions.schedules import definitions
from tiflow.sched.actions.workflows import LeaseHolder
from tiflow.sched.state.calls import Call, CallRequest, Code, Phase
from tiflow.sched.state.cluster import Template
from tiflow.sched.state.options import CallOptions
from tiflow.sched.state.schedules import Schedule
from tiflow.spec.deployed.apps import Timing
from tiflow.spec.limits import LimitSpec
from tiflow.spec.steps import CALL, START, StepSpec

LINE = LimitSpec("default:line", concurrency=1, key="account", ordered=True)


def keys(*accounts: str) -> bytes:
    return limits.encode_keys({"account": accounts})


def running(cluster: Cluster) -> list[int]:
    return [call.uid for call in cluster.running()]


def holder(cluster: Cluster, uid: int) -> LeaseHolder:
    return LeaseHolder(uid, cluster[uid].lease.fence)


@pytest.fixture
def cluster() -> Cluster:
    cluster = Cluster()
    cluster.join(slots=4)
    cluster.function(retries=1)
    cluster.function("ordered", limits=(LINE,), retries=1)
    return cluster


# ---- unique


def test_by_default_a_start_joins_only_the_last_job_in_line_with_equal_arguments(cluster: Cluster) -> None:
    def start(arguments: bytes, function: str = "f") -> int:
        return cluster.start(function, unique="key", arguments=arguments)

    cluster.function("undo")
    cluster.start(unique="kex", arguments=b"old")
    cluster.drain_work()
    line = [start(b"old"), start(b"new"), start(b"old"), start(b"old", "undo"), start(b"old")]
    assert start(b"old") == line[-1]
    assert cluster.start(unique="key", arguments=b"other", overrides=own(if_exists="join")) == line[-1]
    assert [call.uid for call in cluster.drain_work()] == line
    assert len(set(line)) == 5


@pytest.mark.parametrize("items", [None, 1])
def test_one_job_runs_and_one_waits(cluster: Cluster, items: int | None) -> None:
    fields = {"unique": "key", "overrides": own(if_exists="queue"), "items": items}
    first, second, third = (cluster.start(**fields) for _ in range(3))
    assert first != second == third == cluster.start(unique="key", items=items)
    cluster.report(cluster.running()[0], Code.RAISED)
    cluster.elect()
    assert not cluster.running()
    cluster.advance(2_000)
    assert [call.owner or call.uid for call in cluster.drain_work()] == [first, second]


def test_a_replacement_waits_for_the_canceled_job_and_its_repeat_cancels_nothing(cluster: Cluster) -> None:
    fields = {"unique": "key", "overrides": own(if_exists="replace")}
    first, second = cluster.start(**fields), cluster.start(**fields)
    replacing = cluster.starting(**fields)
    receipt = cluster.run(replacing)
    cluster.elect()
    assert (cluster.run(replacing), receipt.is_new) == (receipt, True)
    assert (running(cluster), cluster[second].phase) == ([first], Phase.CANCELED)
    cluster.report(first, Code.STOPPED)
    assert running(cluster) == [receipt.uid]


def test_a_repeated_step_does_not_get_its_canceled_job(cluster: Cluster) -> None:
    workflow = cluster.start(cluster.function("flow", is_workflow=True))
    request = CallRequest("f", id="started")
    cluster.run(workflows.start_job, holder(cluster, workflow), StepSpec(1, START), request)
    cluster.run(cancel_and_pause.cancel, "started")
    with pytest.raises(AlreadyExists, match="was canceled"):  # the step has the same key, as after a retry
        cluster.run(workflows.start_job, holder(cluster, workflow), StepSpec(2, START), request)


def test_a_restore_keeps_keys_and_lines_even_before_the_app_is_deployed(cluster: Cluster) -> None:
    template = Template("app/ordered", "", CallOptions(limits=(LINE,)))
    cluster.deploy("v1", template)
    uids = [cluster.start(unique="key", overrides=own(if_exists="queue")) for _ in range(2)]
    uids += [cluster.start("app/ordered", limit_keys=keys("ann")) for _ in range(2)]

    restored = Cluster()
    restored.run(rebuild.begin, "lost", "origin", cluster.state.next_uid)
    for uid in uids:
        restored.run(rebuild.restore_job, {"calls": [cluster[uid]], **code.code_of(cluster.state, cluster[uid])})
    restored.run(rebuild.finish)
    restored.deploy("v1", template)
    restored.join(slots=4)
    restored.run(rebuild.resume, with_limits=True)
    assert running(restored) == uids[::2]


# ---- ordered limits


def test_calls_keep_their_order_across_functions_priorities_retries_and_lost_executors(cluster: Cluster) -> None:
    cluster.function("urgent", limits=(LimitSpec(LINE.name, key="account"),), priority=90)
    first = cluster.start("ordered", limit_keys=keys("ann"))
    second = cluster.start("urgent", limit_keys=keys("ann"))
    other = cluster.start("ordered", limit_keys=keys("bob"))
    cluster.report(first, Code.RAISED)
    assert running(cluster) == [other]
    cluster.report(other)
    cluster.advance(2_000)
    cluster.lose()
    cluster.elect()
    cluster.join("e1", slots=4)
    assert running(cluster) == [first]

    third = cluster.start("ordered", limit_keys=keys("ann"))
    cluster.report(first, Code.RAISED)
    cluster.run(manual_retries.retry, cluster.id_of(first), 0, "token")
    assert [call.uid for call in cluster.drain_work()] == [second, third, first]


def test_the_items_of_a_map_keep_their_order_also_when_the_map_is_retried(cluster: Cluster) -> None:
    uid = cluster.start("ordered", items=4, limit_keys=keys("ann", "ann", "bob", "ann"))
    assert sorted(call.position for call in cluster.running()) == [0, 2]
    cluster.run(cancel_and_pause.cancel, cluster.id_of(uid))
    cluster.drain_work(code=Code.STOPPED)
    cluster.run(manual_retries.retry, cluster.id_of(uid), 0, "token")
    cluster.report(next(call for call in cluster.running() if call.position == 0), Code.RAISED)
    assert [call.position for call in cluster.drain_work()] == [2]
    cluster.advance(2_000)
    assert [call.position for call in cluster.drain_work()] == [0, 1, 3]


def test_workflows_that_wait_in_each_others_lines_are_a_deadlock(cluster: Cluster) -> None:
    cluster.function("flow", is_workflow=True, limits=(LINE,))
    first, second = (cluster.start("flow", limit_keys=keys(account)) for account in ("ann", "bob"))
    for uid, account in ((first, "bob"), (second, "ann")):
        request = CallRequest("ordered", limit_keys=keys(account))
        cluster.run(workflows.begin_call, holder(cluster, uid), StepSpec(1, CALL), request)
        cluster.run(workflows.suspend, holder(cluster, uid), 1)
    cluster.advance(1_000)
    assert cluster[second].outcome.code is Code.DEADLOCK


def test_a_step_cannot_stand_behind_a_call_that_waits_for_its_workflow(cluster: Cluster) -> None:
    workflow = cluster.start(cluster.function("flow", is_workflow=True))
    cluster.start("ordered", InputSource(workflow), limit_keys=keys("ann"))
    request = CallRequest("ordered", limit_keys=keys("ann"))
    with pytest.raises(FailedPrecondition, match="neither would ever start"):
        cluster.run(workflows.begin_call, holder(cluster, workflow), StepSpec(1, CALL), request)


def test_schedules_and_large_maps_refuse_an_ordered_limit(cluster: Cluster) -> None:
    with pytest.raises(InvalidArgument, match="at most 1000 items"):
        cluster.start("ordered", items=ordered_limits.ITEMS_MAX + 1, limit_keys=keys("ann"))
    schedule = Schedule("nightly", Timing("0 0 * * *", "UTC", "skip", "skip"), CallRequest("ordered"))
    with pytest.raises(InvalidArgument, match="a schedule orders its own runs"):
        cluster.run(definitions.put_schedule, schedule)


# ---- cancel(running=False)


@pytest.mark.parametrize(
    ("answer", "state"),
    [(Code.GIVEN_BACK, "canceled"), (None, "running"), (Code.SUCCEEDED, "succeeded"), (Code.RAISED, "retrying")],
)
def test_the_executor_decides_whether_a_job_is_withdrawn(cluster: Cluster, answer: Code | None, state: str) -> None:
    uid = cluster.start(unique="key")
    cluster.run(cancel_and_pause.withdraw, cluster.id_of(uid))
    assert (job_state(cluster.state, cluster[uid]), cluster[uid].lease.stop) == ("canceling", Code.GIVEN_BACK)
    assert cluster.start(unique="key") != uid
    cluster.elect()
    cluster.report(uid, answer)
    cluster.run(cancel_and_pause.withdraw, cluster.id_of(uid))
    assert job_state(cluster.state, cluster[uid]) == state
    assert bool(cluster[uid].notes) == (state == "canceled")


def test_a_withdrawn_job_that_may_have_begun_on_a_lost_executor_runs_again(cluster: Cluster) -> None:
    uid = cluster.start()
    cluster.run(cancel_and_pause.withdraw, cluster.id_of(uid))
    cluster.lose()
    cluster.join("e1")
    assert (running(cluster), cluster[uid].lease.stop) == ([uid], None)


def test_retries_are_spread_below_the_longest_backoff() -> None:
    options = CallOptions(backoff_ms=1_000, backoff_max_ms=300_000)
    waits_ms = [retries.backoff_ms(Call(uid, CallRequest("f"), 0), options, 20) for uid in range(100)]
    assert 270_000 <= min(waits_ms) < 280_000 < 295_000 < max(waits_ms) <= 300_000
