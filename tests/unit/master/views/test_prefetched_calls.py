"""A prefetched call is a waiting call, wherever users can look."""

from types import SimpleNamespace

import pytest

from tests.unit.master.views.support import Viewed
from tests.unit.sched.runs import Run
from tests.unit.sched.support import own
from tiflow.master.monitoring.durations import percentile
from tiflow.master.monitoring.function_stats import total
from tiflow.master.monitoring.job_metrics import WorkMetrics
from tiflow.master.views.executors import placed_count
from tiflow.master.views.job_index import JobIndex
from tiflow.sched.actions import attempts, cancel_and_pause, maps, retries, submissions, workflows
from tiflow.sched.actions.busy import grace
from tiflow.sched.plan.autoscaling import group_loads
from tiflow.sched.state.calls import CallRequest, Code, Phase
from tiflow.sched.state.cluster import Template
from tiflow.spec.model import ExecutorGroup
from tiflow.spec.steps import CANCEL, StepSpec


@pytest.fixture
def cluster() -> Viewed:
    """One slot, and a function that is known to be short."""
    cluster = Viewed()
    cluster.join(labels={"group": "all"})
    cluster.function()
    cluster.report(cluster.start(), run_us=1_000)
    return cluster


def prefetch(cluster: Viewed, function: str = "f", **fields) -> tuple[int, int]:
    """Return a job that has the slot, and a job behind it."""
    first, second = cluster.start(function), cluster.start(function, **fields)
    assert cluster[second].lease.seat == cluster[first].lease.seat
    return first, second


def test_a_job_waits_until_the_entry_that_ends_the_job_ahead(cluster: Viewed):
    index = JobIndex(cluster.machine)
    first, second = prefetch(cluster)
    cluster.start()

    info, (task,) = cluster.info(second), cluster.tasks(second)
    assert (info.state, info.started_at_ms, info.tasks.running, info.tasks.waiting) == ("waiting", None, 0, 1)
    assert (task.state, task.attempt, task.executor) == ("waiting", 1, "")
    assert [reason.cause for reason in cluster.reasons(second)] == ["executors"]
    assert index.counts() == {"succeeded": 1, "running": 1, "waiting": 2}
    assert (index.tasks_due(), placed_count(cluster.state, "e0")) == ({"default": 2}, 1)

    cluster.advance(30)
    revision = cluster.state.revision
    cluster.report(first, run_us=1_000)

    assert cluster.state.revision == revision + 1
    assert cluster.info(second).started_at_ms == cluster.clock.wall_ms
    assert index.counts() == {"succeeded": 2, "running": 1, "waiting": 1}


def test_one_item_of_a_map_runs_in_each_slot(cluster: Viewed):
    uid = cluster.start(items=3)
    cluster.report(cluster.running()[0], items=0b001)

    assert [task.state for task in cluster.tasks(uid, start=1)] == ["placed", "waiting"]
    assert (cluster.info(uid).tasks.running, cluster.info(uid).tasks.waiting) == (1, 1)


@pytest.mark.parametrize("is_lost", [False, True])
@pytest.mark.parametrize("has_begun", [False, True])
def test_expires_outlives_a_lease_unless_the_call_has_begun(cluster: Viewed, is_lost: bool, has_begun: bool):
    _, uid = prefetch(cluster, overrides=own(expires_ms=100))
    cluster.advance(200)
    assert cluster[uid].stop is None  # only the executor knows
    if has_begun:
        cluster.report(uid, None)

    if is_lost:
        cluster.lose()
    else:
        cluster.report(uid, Code.GIVEN_BACK)

    assert cluster.info(uid).error.endswith("(expires)") != has_begun


@pytest.mark.parametrize("is_workflow", [False, True])
def test_a_canceled_job_has_had_no_attempt_and_needs_no_cleanup(cluster: Viewed, is_workflow: bool):
    cluster.function("g", is_workflow=is_workflow)
    cluster.report(cluster.start("g"), run_us=1_000)
    _, uid = prefetch(cluster, "g")

    cluster.run(cancel_and_pause.cancel, cluster.id_of(uid))
    cluster.report(uid, Code.STOPPED)

    job = cluster[uid]
    assert (job.phase, job.attempt, job.attempts, job.started_at_ms) == (Phase.CANCELED, 0, (), 0)


@pytest.mark.parametrize(("answer", "phase"), [(Code.GIVEN_BACK, Phase.CANCELED), (Code.SUCCEEDED, Phase.SUCCEEDED)])
def test_the_executor_decides_whether_a_future_is_canceled(cluster: Viewed, answer: Code, phase: Phase):
    job = cluster.start(client="laptop")
    first, second = (cluster.run(submissions.submit, job, position, CallRequest("f"), ()) for position in (0, 1))

    cluster.run(submissions.cancel, job, 1, stops_running=False)
    cluster.report(first)
    assert cluster[second].is_prefetched  # or the client would be told that the call has started
    cluster.report(second, answer)

    assert cluster[second].phase is phase


def recall_step(cluster: Viewed) -> tuple[Run, int]:
    """Return a workflow, and the call of its prefetched first step, which the workflow wants to cancel."""
    cluster.start()
    cluster.join("e1")
    run = Run.start(cluster, cluster.function("flow", is_workflow=True))
    cluster.begin_step(run.job, 1)
    call = cluster.run(workflows.recall_step, run.holder, StepSpec(2, CANCEL, needs=(1,)))
    assert cluster[call.uid].lease.stop is Code.GIVEN_BACK
    return run, call.uid


@pytest.mark.parametrize(
    ("answer", "code", "canceled_by"),
    [(Code.GIVEN_BACK, Code.FUTURE_CANCELED, 2), (Code.SUCCEEDED, Code.SUCCEEDED, 0), (None, None, 0)],
)
def test_the_executor_decides_whether_a_step_is_canceled(cluster: Viewed, answer, code, canceled_by: int):
    run, uid = recall_step(cluster)

    cluster.report(uid, answer)
    run.cancel_step(2, 1, stops_running=False)

    assert (run.codes()[1], run.steps[1].canceled_by) == (code, canceled_by)


def test_a_step_that_is_given_back_too_late_for_its_cancellation_runs(cluster: Viewed):
    run, uid = recall_step(cluster)
    run.cancel_step(2, 1, stops_running=False)

    cluster.report(uid, Code.GIVEN_BACK)
    assert cluster.info(run.uid).tasks.failed == 0
    assert cluster.tasks(run.uid)[-1].state == "waiting"
    assert [reason.cause for reason in cluster.reasons(run.uid)] == ["backoff"]
    cluster.advance(attempts.RECALL_MS)

    assert (cluster[uid].phase, cluster[uid].attempt) == (Phase.RUNNING, 1)


@pytest.mark.parametrize("items_ahead", [None, 2])
def test_a_map_expires_behind_other_work_of_its_function(cluster: Viewed, items_ahead: int | None):
    cluster.start(items=items_ahead)
    uid = cluster.start(items=3, overrides=own(expires_ms=100))

    cluster.advance(100)

    assert cluster[uid].outcome.code is Code.EXPIRED


def test_only_the_withdrawn_items_of_a_lease_are_canceled(cluster: Viewed):
    uid = cluster.start(items=4)

    cluster.run(maps.cancel_items, uid, 0, 2, stops_running=False)
    cluster.report(cluster.running()[0], Code.GIVEN_BACK, items=0b1110)
    cluster.drain_work()

    assert (cluster.info(uid).tasks.succeeded, cluster.info(uid).tasks.canceled) == (3, 1)


def test_a_call_does_not_fail_for_the_losses_of_the_call_ahead(cluster: Viewed):
    culprit, waiting = prefetch(cluster)

    for _ in range(retries.LOSSES_MAX):
        cluster.advance(retries.AVOID_MS)
        cluster.lose()
        cluster.join()
        if [call.uid for call in cluster.running()] == [waiting]:
            cluster.report(waiting, run_us=1_000)

    assert (cluster[culprit].phase, cluster[waiting].phase) == (Phase.FAILED, Phase.SUCCEEDED)
    assert len(cluster[waiting].lost_on) == 2


def test_a_call_with_a_unique_key_is_not_prefetched(cluster: Viewed):
    cluster.commit(cluster.starting(), cluster.starting(), cluster.starting(unique="key"))
    cluster.settle()

    assert [call.request.unique for call in cluster.running()] == ["", ""]
    assert len(cluster.drain_work()) == 3


def test_a_prefetched_step_pauses_the_grace_period(cluster: Viewed):
    ahead = cluster.start()
    cluster.join("e1")
    uid = cluster.start(cluster.function("flow", is_workflow=True))
    cluster.run(cancel_and_pause.cancel, cluster.id_of(uid))
    cluster.report(uid, Code.STOPPED)
    cluster.begin_step(cluster[uid], 1)
    cluster.run(workflows.suspend, workflows.LeaseHolder(uid, cluster[uid].lease.fence), 1)
    assert len(cluster.running("e0")) == 2

    assert grace.is_paused(cluster.state, cluster[uid])
    cluster.report(ahead)
    assert not grace.is_paused(cluster.state, cluster[uid])


def test_an_autoscaler_sees_the_waiting_call(cluster: Viewed):
    prefetch(cluster)

    loads = group_loads(cluster.state, cluster.conditions, [], [ExecutorGroup("all", 1, {"group": "all"}, {})], 1)

    assert (loads["all"].waiting_slots, loads["all"].wanted_executors) == (1, 2)


def test_the_time_behind_another_call_counts_once_as_waiting(cluster: Viewed):
    cluster.deploy("v1", Template("app/f"))
    cluster.report(cluster.start("app/f"), run_us=1_000)
    stats = WorkMetrics(cluster.machine, SimpleNamespace(is_leader=True)).stats
    prefetch(cluster, "app/f")

    cluster.advance(5_000)
    cluster.drain_work(run_us=1_000)

    waits_ms = total(stats.periods(cluster.state, "app/f", "hour", cluster.clock.wall_ms), 0).waits_ms
    assert sum(waits_ms) == 2
    assert percentile(waits_ms, 0.99) > 3_000
