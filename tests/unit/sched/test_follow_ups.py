"""The jobs that `on_failure` and `on_success` start. `test_machine` compares them with the model."""

import pytest
from msgspec.structs import replace

from tests.unit.sched.support import KEPT, START_MS, Cluster
from tiflow.errors import InvalidArgument, ResourceExhausted, TiflowError
from tiflow.master.auth.redaction import shown_spec
from tiflow.sched.state.commands import (
    FORMAT,
    CancelJob,
    DeleteJob,
    ExpireExecutor,
    FireSchedule,
    PutSchedule,
    RerunLost,
    RetryTasks,
    SetFormat,
    SetProject,
    SubmitJob,
)
from tiflow.sched.state.model import Job
from tiflow.security.principal import Principal
from tiflow.spec.job_file import parse_job
from tiflow.spec.model import WEBHOOK, Cause, Command, GroupSpec, JobSpec, Python, RetryPolicy

GROUP = GroupSpec("g", Command(("true",)), retry=RetryPolicy(1))
ALARM = JobSpec("", (GROUP,))
SPEC = JobSpec("j", (GROUP,), on_failure=ALARM, on_success=ALARM)


@pytest.fixture
def cluster() -> Cluster:
    cluster = Cluster()
    cluster.apply(SetFormat(FORMAT))
    return cluster


def submit(cluster: Cluster, **fields: object) -> Job:
    spec = replace(SPEC, **fields)
    return cluster.apply(SubmitJob(spec, spec.id, cluster.now_ms))


def causes(cluster: Cluster) -> list[Cause]:
    jobs = sorted(cluster.state.jobs.values(), key=lambda job: job.uid)
    return [cause for job in jobs if (cause := job.spec.groups[0].cause)]


def test_a_failure_is_reported_although_the_quota_is_full_and_the_job_is_deleted(cluster):
    cluster.apply(SetProject("p"))
    job, _ = submit(cluster, project="p"), submit(cluster, id="other", project="p")
    cluster.apply(SetProject("p", jobs_max=1))

    cluster.event(cluster.place(job, cluster.register(), 0, 1), "failed", error="boom")
    follow_up = cluster.state.jobs["j"].follow_up
    cluster.apply(DeleteJob("j"))

    assert causes(cluster) == [Cause("failed", "j", "task g/0: boom", "", START_MS, START_MS, START_MS)]
    assert (follow_up.id, cluster.state.jobs[follow_up.id].spec.project) == (f"j.on-failure-{follow_up.uid}", "p")
    cluster.apply(CancelJob("other"))
    submit(cluster, id="next", project="p")  # the follow-up does not fill the quota


def test_jobs_that_end_in_one_command_get_their_own_ids_and_uids_and_a_canceled_one_gets_none(cluster):
    cluster.limit(losses_max=1)
    executor = cluster.register(slots=3)
    for id in "abc":
        cluster.place(submit(cluster, id=id), executor, 0, 1)
    cluster.apply(CancelJob("c"))
    taken = submit(cluster, id=f"a.on-failure-{cluster.state.revision + 3}")

    cluster.apply(ExpireExecutor(executor.uid, executor.incarnation))

    assert [cause.job_id for cause in causes(cluster)] == ["a", "b"]
    assert cluster.state.jobs[taken.id] == taken
    assert len(cluster.state.job_ids) == 6


def test_each_retry_is_reported_but_not_a_result_that_is_computed_again(cluster):
    job, executor = submit(cluster), cluster.register()
    for attempt in (1, 2):
        cluster.event(cluster.place(job, executor, 0, 1, attempt=attempt), "failed")
        cluster.apply(RetryTasks("j", f"retry {attempt}"))
        assert cluster.state.jobs["j"].follow_up.uid == max(cluster.state.job_ids)
    cluster.event(cluster.place(job, executor, 0, 1, attempt=3), "succeeded", results=KEPT)
    cluster.apply(RerunLost(job.uid, 2, 0, missing=True, is_retry=True))
    cluster.event(cluster.place(job, executor, 0, 1, attempt=4), "succeeded", results=KEPT)

    assert [cause.state for cause in causes(cluster)] == ["failed", "failed", "succeeded"]


def test_all_attempts_of_a_notification_are_one_failure_until_it_is_retried(cluster):
    hook = JobSpec("", (GroupSpec("g", Python(WEBHOOK), retry=RetryPolicy(2)),))
    job, executor = submit(cluster, on_failure=hook), cluster.register()
    cluster.event(cluster.place(job, executor, 0, 1), "failed")
    id = cluster.state.jobs["j"].follow_up.id

    def fail(attempt: int) -> int:
        cluster.now_ms += 3_600_000
        cluster.event(cluster.place(cluster.state.jobs[id], executor, 0, 1, attempt=attempt), "failed")
        return cluster.state.jobs[id].failed_revision

    first = fail(1)
    assert 0 < first == fail(2)
    cluster.apply(RetryTasks(id, "retry"))
    assert fail(3) > first


def test_a_schedule_that_cannot_start_its_job_has_one_active_report(cluster):
    uid = cluster.apply(PutSchedule("s", SPEC, "* * * * *", "UTC", "token", "skip", "skip", 1)).uid

    def fire(at_ms: int) -> int:
        cluster.apply(FireSchedule("s", uid, at_ms, at_ms, f"s-{at_ms}", at_ms + 1, failure="no file"))
        return len(causes(cluster))

    assert [fire(1), fire(2)] == [1, 1]
    cluster.apply(CancelJob(cluster.state.schedules["s"].follow_up.id))
    assert fire(3) == 2
    assert causes(cluster)[0] == Cause("not-started", error="failed: no file", schedule="s", ended_at_ms=START_MS)


def test_retries_cannot_fill_the_masters_with_follow_ups(cluster):
    cluster.apply(SetProject("default", memory_bytes_max=30_000))
    job, executor = submit(cluster), cluster.register()
    cluster.event(cluster.place(job, executor, 0, 1), "failed")
    cluster.apply(RetryTasks("j", "retry"))
    cluster.event(cluster.place(job, executor, 0, 1, attempt=2), "failed")

    assert len(causes(cluster)) == 1
    assert cluster.state.events[job.uid].events[-1].message.startswith("project default uses")


def nested(depth: int) -> JobSpec:
    return replace(ALARM, on_success=nested(depth - 1)) if depth > 1 else ALARM


@pytest.mark.parametrize(
    ("follow_up", "error", "message"),
    [
        (nested(4), InvalidArgument, "at most 3 jobs can follow"),
        (replace(ALARM, project="other"), InvalidArgument, 'on_failure.project = "other"'),
        (replace(ALARM, priority=101), InvalidArgument, "on_failure.priority = 101"),
        (JobSpec("", (replace(GROUP, secrets={"A": "other/db"}),)), TiflowError, "other/db"),
        (JobSpec("", (replace(GROUP, count=0, items_glob="/*"),)), InvalidArgument, "on_failure.items_glob"),
        (JobSpec("", (replace(GROUP, count=11),)), ResourceExhausted, "its quota is 10 tasks"),
    ],
)
def test_a_follow_up_is_checked_when_its_job_is_submitted(cluster, follow_up, error, message):
    cluster.apply(SetProject("default", tasks_max=10))
    with pytest.raises(error, match=message):
        submit(cluster, on_failure=follow_up)


def test_the_url_is_not_shown_with_the_spec():
    spec = parse_job({"argv": ["true"], "on-failure": "https://chat/T0PSECRET"}, "file", None)

    assert "T0PSECRET" in repr(spec)
    assert "T0PSECRET" not in repr(shown_spec(spec, Principal("user", "ada", "viewer")))
