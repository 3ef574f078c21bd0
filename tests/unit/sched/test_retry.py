"""Ended jobs that are retried. `test_machine` tests this in combination with other commands."""

from typing import Any

import pytest

from tests.unit.sched.support import Cluster
from tiflow.errors import FailedPrecondition, InvalidArgument, ResourceExhausted
from tiflow.sched.plan.planner import plan
from tiflow.sched.query.tasks import results
from tiflow.sched.state.commands import CancelJob, ExpireJob, PlaceTasks, RetryTasks, SetProject, SubmitJob
from tiflow.sched.state.model import Executor, Job, JobState, TaskState
from tiflow.spec.model import Command, GroupSpec, JobSpec, RetryPolicy


@pytest.fixture
def cluster() -> Cluster:
    return Cluster()


def submit(cluster: Cluster, count: int = 1, **limits: Any) -> Job:
    group = GroupSpec("a", Command(("true",)), count, retry=RetryPolicy(attempts=1))
    return cluster.apply(SubmitJob(JobSpec("j", (group,), **limits), "token", cluster.now_ms))


def run(cluster: Cluster, executor: Executor, end: str) -> None:
    """Place all tasks that can be placed, and end them with the event `end`."""
    for placement in cluster.apply(plan_all(cluster, executor)):
        cluster.event(placement, end)


def test_failed_tasks_run_again(cluster):
    job, executor = submit(cluster), cluster.register()
    run(cluster, executor, "failed")
    assert cluster.status(job) is JobState.FAILED

    cluster.apply(RetryTasks("j", "t"))

    run(cluster, executor, "succeeded")
    assert cluster.status(job) is JobState.SUCCEEDED
    assert results(cluster.state, job.uid, 0, 10) == [], "the row of the failure was deleted"


def test_the_new_attempt_number_is_higher_than_any_in_the_group(cluster):
    job, executor = cluster.submit(count=3), cluster.register()
    first = cluster.place(job, executor, 0, 3)
    cluster.event(first, "failed", 1, 2)
    for attempt in (2, 3):
        cluster.now_ms += 60_000
        cluster.event(cluster.place(job, executor, 1, 2, attempt=attempt), "failed")
    cluster.apply(CancelJob("j"))
    cluster.event(first, "canceled")

    cluster.apply(RetryTasks("j", "t", tasks=((1, 2),)))

    assert cluster.task(job, 1) == (TaskState.WAITING, 4)
    assert [cluster.task(job, index)[0] for index in (0, 2)] == [TaskState.CANCELED] * 2
    assert cluster.place(job, executor, 1, 2, attempt=4).failures == 0


def test_a_repeated_retry_has_no_effect(cluster):
    job, executor = submit(cluster), cluster.register()
    run(cluster, executor, "failed")
    cluster.apply(RetryTasks("j", "t"))
    run(cluster, executor, "failed")

    cluster.apply(RetryTasks("j", "t"))

    assert cluster.status(job) is JobState.FAILED
    cluster.apply(RetryTasks("j", "another"))
    assert cluster.status(job) is JobState.RUNNING


def test_timeouts_and_max_failures_start_over(cluster):
    job = submit(cluster, count=4, max_failures=2, job_timeout_ms=1_000)
    executor = cluster.register(slots=9)
    (placement,) = cluster.apply(plan_all(cluster, executor))
    cluster.event(placement, "failed", 0, 1, final=True)
    cluster.event(placement, "failed", 1, 2, final=True)
    cluster.event(placement, "canceled", 2, 4)
    assert cluster.status(job) is JobState.FAILED
    cluster.now_ms += 5_000

    cluster.apply(RetryTasks("j", "t", tasks=((1, 4),)))
    placement, *_ = cluster.apply(plan_all(cluster, executor))
    cluster.event(placement, "failed", 1, 2)

    assert cluster.status(job) is JobState.RUNNING, "a failure before the retry does not count"
    assert not cluster.apply(ExpireJob(job.uid))
    cluster.now_ms += 1_000
    assert cluster.apply(ExpireJob(job.uid))


def test_a_retry_is_limited_by_the_quotas_of_the_project(cluster):
    submit(cluster)
    run(cluster, cluster.register(), "failed")
    cluster.apply(SetProject("default", jobs_max=1))
    cluster.submit("other")

    with pytest.raises(ResourceExhausted, match="its quota is 1 job;"):
        cluster.apply(RetryTasks("j", "t"))


def plan_all(cluster: Cluster, executor: Executor) -> PlaceTasks:
    return PlaceTasks(tuple(plan(cluster.state, cluster.now_ms, {executor.uid: 9})))


def test_the_error_of_an_invalid_retry_names_the_reason(cluster):
    submit(cluster, count=2)
    executor = cluster.register(slots=9)

    def error_of(*args: object, **options: object) -> str:
        with pytest.raises((FailedPrecondition, InvalidArgument)) as caught:
            cluster.apply(RetryTasks(*args, **options))
        return str(caught.value)

    assert "job j is waiting; retry it after it has ended" in error_of("j", "t")
    (placement,) = cluster.apply(plan_all(cluster, executor))
    cluster.event(placement, "succeeded", 0, 1)
    cluster.event(placement, "failed", 1, 2)
    assert "no task to retry" in error_of("j", "t", tasks=((0, 1),))
    assert "group c of job j not found; its groups are a" in error_of("j", "t", group="c")
    assert "task = 2: must be between 0 and 1 in group a" in error_of("j", "t", group="a", tasks=((2, 3),))
    cluster.apply(SubmitJob(JobSpec("pool", (), open=True), "p", cluster.now_ms))
    assert "because the client that controls its tasks is gone" in error_of("pool", "t")
