"""Framework jobs: a job master starts workers, may be replaced, and ends the job."""

from typing import Any

import pytest
from msgspec import msgpack
from msgspec.structs import replace

from tests.unit.sched.support import KEPT, POLICY, Cluster
from tiflow.errors import AlreadyExists, FailedPrecondition, InvalidArgument, NotFound, ResourceExhausted
from tiflow.sched.apply.admission import BOUNDS
from tiflow.sched.apply.machine import Machine
from tiflow.sched.plan.duties import recalled
from tiflow.sched.plan.explain import explain
from tiflow.sched.plan.planner import plan
from tiflow.sched.query.tasks import job_type, task_state
from tiflow.sched.state.commands import (
    AddGroup,
    CancelJob,
    CancelTasks,
    CloseGroups,
    DrainExecutor,
    ExpireExecutor,
    ExpireJob,
    FireSchedule,
    PauseJob,
    Place,
    PlaceTasks,
    PutSchedule,
    RerunLost,
    RestoreJob,
    ResumeJob,
    RetryTasks,
    SetProject,
    StartWorkers,
    StopWorkers,
    SubmitJob,
    TaskEvent,
    TaskEvents,
)
from tiflow.sched.state.model import Executor, Job, JobState, Placement, TaskState
from tiflow.spec.model import MEMBER_RETRY, Command, Framework, GroupSpec, JobSpec, RetryPolicy, advertised


@pytest.fixture
def cluster() -> Cluster:
    return Cluster()


def master_group(**fields: Any) -> GroupSpec:
    return GroupSpec("master", Framework("copy"), **{"retry": POLICY, **fields})


def spec_of(id: str = "j", *, retry: RetryPolicy = POLICY, **fields: Any) -> JobSpec:
    return JobSpec(id, (master_group(retry=retry),), open=True, **fields)


def submit(cluster: Cluster, id: str = "j", **fields: Any) -> Job:
    return cluster.apply(SubmitJob(spec_of(id, **fields), f"token of {id}", cluster.now_ms))


def place(cluster: Cluster, job: Job, executor: Executor, group: str = "master", *, attempt: int = 1) -> Placement:
    count = cluster.state.groups[job.uid, group].count
    whole = Place(job.uid, group, 0, count, attempt, executor.uid, executor.incarnation)
    (placement,) = cluster.apply(PlaceTasks((whole,)))
    return placement


def workers(name: str = "w", count: int = 2, **fields: Any) -> GroupSpec:
    work = fields.pop("work", Framework("copy", "worker"))
    items = (msgpack.encode([b""] * count),)
    return GroupSpec(name, work, count, **{"items": items, "retry": POLICY, **fields})


def start(cluster: Cluster, job: Job, name: str = "w", *, attempt: int = 1, **fields: Any) -> Job:
    return cluster.apply(StartWorkers(job.uid, attempt, workers(name, **fields)))


def stop(cluster: Cluster, job: Job, name: str = "w", *, attempt: int = 1, forget: bool = False) -> bool:
    return cluster.apply(StopWorkers(job.uid, attempt, name, 0, 99, forget))


def state_of(cluster: Cluster, job: Job, group: str, index: int = 0) -> TaskState:
    return task_state(cluster.state, job, group, index)[0]


# The end of the job.


def test_a_job_is_finished_and_its_workers_are_stopped_when_its_job_master_succeeds(cluster):
    job, executor = submit(cluster), cluster.register(slots=9)
    assert cluster.status(job) is JobState.WAITING
    assert list(cluster.state.framework) == [job.uid]
    master = place(cluster, job, executor)
    start(cluster, job)
    start(cluster, job, "waits")
    running = place(cluster, job, executor, "w")

    cluster.event(master, "succeeded")

    assert cluster.status(job) is JobState.RUNNING
    assert list(cluster.state.closing) == [job.uid], "the leader stops running workers of these jobs"
    assert state_of(cluster, job, "waits") is TaskState.CANCELED
    assert plan(cluster.state, cluster.now_ms, {executor.uid: 9}) == []
    cluster.event(running, "failed", 0, 1)
    cluster.event(running, "canceled", 1, 2)
    assert cluster.status(job) is JobState.SUCCEEDED
    assert cluster.state.jobs["j"].ended_at_ms
    assert not cluster.state.framework
    assert [state_of(cluster, job, "w", index) for index in range(2)] == ["failed", "canceled"]


def test_a_job_whose_job_master_succeeded_cannot_be_canceled_paused_or_expired_and_does_not_fail(cluster):
    job, executor = submit(cluster, job_timeout_ms=10, max_failures=1), cluster.register(slots=9)
    master = place(cluster, job, executor)
    start(cluster, job)
    running = place(cluster, job, executor, "w")
    cluster.event(master, "succeeded")
    before = cluster.state.jobs["j"]
    cluster.now_ms += 20

    for command in (CancelJob("j"), PauseJob("j"), ResumeJob("j"), ExpireJob(job.uid)):
        cluster.apply(command)
    assert cluster.state.jobs["j"] == before

    cluster.event(running, "failed")
    assert cluster.status(job) is JobState.SUCCEEDED


def test_a_job_is_finished_if_its_job_master_succeeds_while_it_is_pausing(cluster):
    job, executor = submit(cluster), cluster.register(slots=9)
    master = place(cluster, job, executor)
    start(cluster, job)
    running = place(cluster, job, executor, "w")
    cluster.apply(PauseJob("j"))

    cluster.event(master, "succeeded")

    assert cluster.status(job) is JobState.RUNNING
    cluster.event(running, "canceled")
    assert cluster.status(job) is JobState.SUCCEEDED


def test_a_job_fails_with_the_error_of_its_job_master(cluster):
    job, executor = submit(cluster, retry=RetryPolicy(1)), cluster.register(slots=9)
    master = place(cluster, job, executor)
    start(cluster, job)
    running = place(cluster, job, executor, "w")

    cluster.event(master, "failed", error="ValueError: no such table")

    assert cluster.status(job) is JobState.CANCELING
    assert cluster.state.jobs["j"].failure == "its job master failed: ValueError: no such table"
    cluster.event(running, "succeeded")
    assert cluster.status(job) is JobState.FAILED


def test_the_error_of_a_job_is_that_of_its_job_master_even_if_workers_fail_in_the_same_entry(cluster):
    job, executor = submit(cluster, retry=RetryPolicy(1)), cluster.register(slots=9)
    master = place(cluster, job, executor)
    start(cluster, job)
    running = place(cluster, job, executor, "w")

    events = (
        TaskEvent(running.id, 0, 2, "failed", error="a", final=True),
        TaskEvent(master.id, 0, 1, "failed", error="b"),
    )
    cluster.apply(TaskEvents(executor.uid, executor.incarnation, events))

    assert cluster.status(job) is JobState.FAILED
    assert cluster.state.jobs["j"].failure == "its job master failed: b"


def test_the_error_of_the_job_master_has_priority_over_max_failures(cluster):
    job, executor = submit(cluster, retry=RetryPolicy(1), max_failures=1), cluster.register()

    cluster.event(place(cluster, job, executor), "failed", error="bang")

    assert cluster.state.jobs["j"].failure == "its job master failed: bang"


def test_a_failed_worker_does_not_fail_the_job_unless_max_failures_is_reached(cluster):
    free, limited = submit(cluster, "free"), submit(cluster, "limited", max_failures=2)
    executor = cluster.register(slots=20)
    for job in (free, limited):
        place(cluster, job, executor)
        start(cluster, job)
        cluster.event(place(cluster, job, executor, "w"), "failed", final=True)

    assert cluster.status(free) is JobState.RUNNING
    assert cluster.status(limited) is JobState.CANCELING
    assert cluster.state.jobs["limited"].failure == "2 tasks failed (max-failures = 2)"


def test_failures_of_forgotten_workers_are_counted_once(cluster):
    job, executor = submit(cluster, max_failures=2), cluster.register(slots=9)
    place(cluster, job, executor)
    start(cluster, job, count=3)
    running = cluster.apply(PlaceTasks((Place(job.uid, "w", 0, 1, 1, executor.uid, executor.incarnation),)))
    cluster.event(running[0], "failed", final=True)

    assert stop(cluster, job, forget=True)

    assert cluster.status(job) is JobState.RUNNING
    assert cluster.state.jobs["j"].dropped_failed == 1


def test_a_canceled_job_ends_when_all_its_members_have_ended(cluster):
    job, executor = submit(cluster), cluster.register(slots=9)
    master = place(cluster, job, executor)
    start(cluster, job)
    running = place(cluster, job, executor, "w")

    cluster.apply(CancelJob("j"))

    assert cluster.status(job) is JobState.CANCELING
    cluster.event(master, "succeeded")
    assert cluster.status(job) is JobState.CANCELING, "it was canceled before"
    cluster.event(running, "canceled")
    assert cluster.status(job) is JobState.CANCELED


def test_members_of_a_paused_job_are_stopped_and_placed_again_when_it_is_resumed(cluster):
    job, executor = submit(cluster), cluster.register(slots=9)
    master = place(cluster, job, executor)
    start(cluster, job)
    running = place(cluster, job, executor, "w")
    cluster.apply(PauseJob("j"))
    assert cluster.status(job) is JobState.PAUSING

    for placement in (master, running):
        cluster.event(placement, "canceled")

    assert cluster.status(job) is JobState.PAUSED
    assert list(cluster.state.framework) == [job.uid]
    cluster.apply(ResumeJob("j"))
    places = plan(cluster.state, cluster.now_ms, {executor.uid: 9})
    assert [(one.group, one.start, one.stop, one.attempt) for one in places] == [("master", 0, 1, 2), ("w", 0, 2, 2)]


def test_results_of_members_are_not_computed_again(cluster):
    job, executor = submit(cluster), cluster.register()
    cluster.event(place(cluster, job, executor), "succeeded", results=KEPT)
    cluster.apply(ExpireExecutor(executor.uid, executor.incarnation))

    with pytest.raises(FailedPrecondition, match="cannot be computed again"):
        cluster.apply(RerunLost(job.uid, 0, 0))


# Attempts of the job master.


def test_only_the_running_attempt_of_a_job_master_can_start_and_stop_workers(cluster):
    job, executor = submit(cluster), cluster.register(slots=9)
    with pytest.raises(FailedPrecondition, match="attempt 1 of the job master of job j is not running"):
        start(cluster, job)
    master = place(cluster, job, executor)
    with pytest.raises(FailedPrecondition, match="attempt 2 of the job master of job j is not running"):
        start(cluster, job, attempt=2)
    start(cluster, job)
    cluster.event(master, "failed")
    with pytest.raises(FailedPrecondition, match="attempt 1 of the job master of job j is not running"):
        stop(cluster, job)
    cluster.now_ms += 5_000
    place(cluster, job, executor, attempt=2)

    for command in (start, stop):
        with pytest.raises(FailedPrecondition, match=r"attempt 1 of .* has been replaced by attempt 2"):
            command(cluster, job, "w")
    assert [group.name for group in cluster.state.groups_of(job)] == ["master", "w"]
    start(cluster, job, "late", attempt=2)


def test_only_an_active_framework_job_accepts_workers(cluster):
    plain, job = cluster.submit("plain"), submit(cluster)
    executor = cluster.register(slots=9)
    cluster.place(plain, executor, 0, 1)
    master = place(cluster, job, executor)
    with pytest.raises(FailedPrecondition, match="plain has no job master"):
        start(cluster, plain)
    with pytest.raises(NotFound, match="uid 999"):
        cluster.apply(StartWorkers(999, 1, workers()))
    cluster.apply(CancelJob("j"))
    with pytest.raises(FailedPrecondition, match="accepts no more workers: it is canceling"):
        start(cluster, job)
    cluster.event(master, "canceled")
    with pytest.raises(FailedPrecondition, match="is not running"):
        start(cluster, job)


def test_a_client_cannot_start_or_stop_workers(cluster):
    job, executor = submit(cluster), cluster.register(slots=9)
    place(cluster, job, executor)
    start(cluster, job)
    before = cluster.state.groups_of(job)

    for command in (
        AddGroup(job.uid, 1, GroupSpec("g", Command(("true",)))),
        CloseGroups(job.uid),
        CancelTasks(job.uid, "w", 0, 2, force=True),
    ):
        with pytest.raises(FailedPrecondition, match="only its job master can start and stop its workers"):
            cluster.apply(command)
    assert cluster.state.groups_of(job) == before
    pool = cluster.apply(SubmitJob(JobSpec("pool", (), open=True), "t", cluster.now_ms))
    with pytest.raises(InvalidArgument, match="only the job master"):
        cluster.apply(AddGroup(pool.uid, 1, workers()))


# Start and stop of workers.


def test_starting_existing_workers_has_no_effect(cluster):
    job, executor = submit(cluster), cluster.register(slots=9)
    master = place(cluster, job, executor)
    start(cluster, job)
    running = place(cluster, job, executor, "w")
    cluster.event(master, "canceled")
    place(cluster, job, executor, attempt=2)
    before = cluster.state.groups[job.uid, "w"], cluster.state.jobs["j"]

    start(cluster, job, attempt=2)
    start(cluster, job, attempt=2, retry=RetryPolicy(7))

    assert (cluster.state.groups[job.uid, "w"], cluster.state.jobs["j"]) == before
    assert cluster.state.placements[running.id].attempt == 1
    with pytest.raises(AlreadyExists, match="workers w of job j already exist with a different spec"):
        start(cluster, job, attempt=2, count=3)


@pytest.mark.parametrize(
    ("group", "message"),
    [
        (workers("master"), 'name = "master": is reserved for the job master'),
        (workers(work=Framework("other", "worker")), "must have the type copy and a kind"),
        (workers(work=Framework("copy"), items=(), count=1), "must have the type copy and a kind"),
        (workers(work=Command(("true",))), "must have the type copy and a kind"),
        (workers(items=()), "items: must be set for workers"),
        (workers("a b"), 'name = "a b": must be'),
    ],
)
def test_invalid_workers_are_rejected(cluster, group, message):
    job = submit(cluster)
    place(cluster, job, cluster.register())

    with pytest.raises(InvalidArgument, match=message):
        cluster.apply(StartWorkers(job.uid, 1, group))


def test_workers_are_limited_like_groups_of_pools_and_by_the_quotas_of_the_project(cluster):
    job = submit(cluster)
    place(cluster, job, cluster.register())
    cluster.limit(pool_groups_max=2)
    start(cluster, job)
    with pytest.raises(ResourceExhausted, match="job j can have at most 2 groups"):
        start(cluster, job, "x")
    cluster.limit(pool_groups_max=3)
    cluster.apply(SetProject("default", tasks_max=2))
    with pytest.raises(ResourceExhausted, match="default"):
        start(cluster, job, "x")


def test_waiting_and_running_workers_can_be_stopped(cluster):
    job, executor = submit(cluster), cluster.register(slots=9)
    place(cluster, job, executor)
    start(cluster, job, count=3)
    whole = Place(job.uid, "w", 0, 1, 1, executor.uid, executor.incarnation)
    (running,) = cluster.apply(PlaceTasks((whole,)))

    assert not cluster.apply(StopWorkers(job.uid, 1, "w", 0, 2))

    assert cluster.state.placements[running.id].revoked == 1
    assert [state_of(cluster, job, "w", index) for index in range(3)] == ["placed", "canceled", "waiting"]
    cluster.event(running, "failed")
    assert state_of(cluster, job, "w") is TaskState.CANCELED
    with pytest.raises(InvalidArgument, match="master is the job master"):
        stop(cluster, job, "master")


def test_ended_workers_can_be_forgotten_and_their_name_used_again(cluster):
    job, executor = submit(cluster), cluster.register(slots=9)
    place(cluster, job, executor)
    start(cluster, job)
    running = place(cluster, job, executor, "w")

    assert not stop(cluster, job, forget=True), "they are still running"
    cluster.event(running, "canceled")
    assert not stop(cluster, job), "the group is kept without `forget`"
    assert stop(cluster, job, forget=True)
    assert stop(cluster, job, forget=True), "a repeat gets the same reply"

    assert (job.uid, "w") not in cluster.state.groups
    assert cluster.state.jobs["j"].dropped_canceled == 2
    start(cluster, job, count=5)
    assert stop(cluster, job, forget=True), "no task was placed, so all have ended"
    assert cluster.state.jobs["j"].dropped == 7


# Loss and placement.


def test_a_member_that_ran_for_long_before_it_was_lost_did_not_crash_its_executor(cluster):
    job, attempt = submit(cluster), 0
    for attempt in range(1, 2 * BOUNDS.losses_max):
        executor = cluster.register(boot_id=str(attempt))
        place(cluster, job, executor, attempt=attempt)
        cluster.now_ms += BOUNDS.lost_reset_ms
        cluster.apply(ExpireExecutor(executor.uid, executor.incarnation))
    assert cluster.status(job) is JobState.RUNNING

    for again in range(attempt + 1, attempt + BOUNDS.losses_max):
        executor = cluster.register(boot_id=str(again))
        place(cluster, job, executor, attempt=again)
        cluster.now_ms += BOUNDS.lost_reset_ms - 1
        cluster.apply(ExpireExecutor(executor.uid, executor.incarnation))

    assert cluster.status(job) is JobState.FAILED
    assert cluster.state.jobs["j"].failure == (
        "its job master failed: lost 10 times with its executor (always the same executor); the last one was e"
    )


def test_losses_of_other_tasks_count_however_long_they_ran(cluster):
    job = cluster.submit()
    for attempt in range(1, BOUNDS.losses_max + 1):
        executor = cluster.register(boot_id=str(attempt))
        cluster.place(job, executor, 0, 1, attempt=attempt)
        cluster.now_ms += BOUNDS.lost_reset_ms
        cluster.apply(ExpireExecutor(executor.uid, executor.incarnation))

    assert cluster.status(job) is JobState.FAILED


def test_members_are_never_placed_in_a_backlog(cluster):
    job, executor = submit(cluster), cluster.register(slots=2)
    place(cluster, job, executor)
    start(cluster, job, count=5)

    places = plan(cluster.state, cluster.now_ms, {executor.uid: 1_000})

    assert [(one.start, one.stop) for one in places] == [(0, 1)]
    cluster.apply(PlaceTasks(tuple(places)))
    (reason,) = explain(cluster.state, job.uid, cluster.now_ms, {executor.uid: 1_000})
    assert (reason.candidates, reason.summary) == (0, "w: 4 of 5 tasks wait: 1 of 1 have no free slot")


def test_members_are_placed_on_executors_that_support_their_type(cluster):
    job = submit(cluster)
    place(cluster, job, cluster.register("other"))
    supported = cluster.register("supported", labels={"job-type.copy": "1"})
    start(cluster, job, selectors=(advertised("copy"),))

    places = plan(cluster.state, cluster.now_ms, {"uid-other": 9, supported.uid: 9})

    assert [one.executor for one in places] == [supported.uid]


def test_a_drain_stops_members_at_once_and_other_tasks_at_its_deadline(cluster):
    job, plain = submit(cluster), cluster.submit("plain")
    executor, other = cluster.register("e", slots=9), cluster.register("other")
    short = cluster.place(plain, executor, 0, 1)
    master = place(cluster, job, executor)
    start(cluster, job)
    place(cluster, job, other, "w")
    assert recalled(cluster.state, cluster.now_ms) == {}

    cluster.apply(DrainExecutor("e", 5_000))

    assert recalled(cluster.state, cluster.now_ms) == {executor.uid: (master.id,)}
    assert recalled(cluster.state, cluster.now_ms + 5_000) == {executor.uid: (short.id, master.id)}
    cluster.event(master, "canceled")
    assert recalled(cluster.state, cluster.now_ms) == {}
    assert state_of(cluster, job, "master") is TaskState.WAITING


# Schedules and restored jobs.


def test_a_schedule_starts_framework_jobs(cluster):
    at_ms = cluster.now_ms + 10
    put = PutSchedule("s", replace(spec_of(), id=""), "* * * * *", "UTC", "t", "skip", "skip", at_ms)
    schedule = cluster.apply(put)
    cluster.now_ms = at_ms

    job = cluster.apply(FireSchedule("s", schedule.uid, at_ms, at_ms, "s-1", 0))

    place(cluster, job, cluster.register())
    assert start(cluster, job).added == 1
    assert list(cluster.state.framework) == [job.uid]


def test_a_restored_job_starts_with_its_job_master(cluster):
    cluster.apply(RestoreJob("lost", 1_000))
    cluster.apply(RestoreJob("lost", 1_000, spec_of(), "t"))
    job = cluster.state.jobs["j"]

    assert list(cluster.state.framework) == [job.uid]
    assert [group.name for group in cluster.state.groups_of(job)] == ["master"]


# Views, snapshots and validation.


def test_the_type_of_a_framework_job_is_that_of_its_job_master(cluster):
    assert job_type(submit(cluster)) == "copy"


def test_the_index_of_active_framework_jobs_is_rebuilt_after_a_restart(cluster):
    jobs = [submit(cluster, id) for id in "abcd"]
    executor = cluster.register(slots=9)
    for job in (jobs[2], jobs[0]):
        master = place(cluster, job, executor)
        start(cluster, job)
        place(cluster, job, executor, "w")
        cluster.event(master, "succeeded")
    cluster.apply(CancelJob("d"))
    restarted = Machine()

    restarted.restore(b"".join(cluster.machine.snapshot()))

    assert list(restarted.state.framework) == list(cluster.state.framework) == [job.uid for job in jobs[:3]]
    assert restarted.state.closing == cluster.state.closing == {jobs[0].uid: None, jobs[2].uid: None}


@pytest.mark.parametrize(
    ("spec", "message"),
    [
        (replace(spec_of(), open=False), "open: must be true for a long-running job"),
        (replace(spec_of(), client_ttl_ms=9), "client_ttl_ms must be 0"),
        (replace(spec_of(), groups=(workers("master", 1),)), "must have a single group"),
        (replace(spec_of(), groups=(replace(master_group(), name="g"),)), "must have a single group"),
        (replace(spec_of(), groups=(replace(master_group(), count=2),)), "must have a single group"),
        (replace(spec_of(), groups=(master_group(items=(b"\x91\xc0",)),)), "not for a job master"),
        (replace(spec_of(), groups=(GroupSpec("master", Framework("a b")),)), 'type = "a b": must be'),
        (
            replace(spec_of(), groups=(GroupSpec("master", Framework("x" * 33)),)),
            "type: must have 1 to 32 characters, got 33",
        ),
    ],
)
def test_an_invalid_framework_job_is_rejected(cluster, spec, message):
    with pytest.raises(InvalidArgument, match=message):
        cluster.apply(SubmitJob(spec, "t", cluster.now_ms))


# Failures and restarts.


def test_members_with_unlimited_attempts_are_retried_for_ever_with_a_growing_backoff(cluster):
    job, executor = submit(cluster, retry=MEMBER_RETRY), cluster.register()
    waits = []
    for attempt in range(1, 12):
        cluster.event(place(cluster, job, executor, attempt=attempt), "failed", run_ms=100)
        (retry,) = cluster.state.retries[job.uid, "master"].values()
        waits.append(round((retry.due_at_ms - cluster.state.now_ms) / 1_000))
        cluster.now_ms += 70_000
    assert waits[:3] == [1, 2, 4]
    assert all(54 <= wait <= 66 for wait in waits[6:])
    assert cluster.status(job) is JobState.RUNNING

    cluster.event(place(cluster, job, executor, attempt=12), "failed", run_ms=60_000)

    (retry,) = cluster.state.retries[job.uid, "master"].values()
    assert retry.failures == 1, "it was healthy for a minute"


def test_a_member_with_unlimited_attempts_that_crashes_executors_waits_longer_each_time(cluster):
    job, waits = submit(cluster, retry=MEMBER_RETRY), []
    for attempt in range(1, 15):
        executor = cluster.register(f"e{attempt}", boot_id=str(attempt))
        place(cluster, job, executor, attempt=attempt)
        cluster.apply(ExpireExecutor(executor.uid, executor.incarnation))
        (retry,) = cluster.state.retries[job.uid, "master"].values()
        waits.append(round((retry.due_at_ms - cluster.state.now_ms) / 1_000))
        cluster.now_ms += 70_000

    assert waits[:7] == [0, 0, 0, 0, 1, 2, 4]
    assert min(waits[11:]) >= 54
    assert cluster.status(job) is JobState.RUNNING


def test_a_failed_job_continues_without_workers_that_had_succeeded_or_were_stopped(cluster):
    job, executor = submit(cluster), cluster.register(slots=9)
    master = place(cluster, job, executor)
    start(cluster, job, count=4)
    cluster.apply(StopWorkers(job.uid, 1, "w", 3, 4, False))
    running = cluster.apply(PlaceTasks((Place(job.uid, "w", 0, 3, 1, executor.uid, executor.incarnation),)))[0]
    cluster.event(running, "succeeded", 0, 1)
    cluster.event(master, "failed", final=True)
    cluster.event(running, "canceled", 1, 3)
    assert cluster.status(job) is JobState.FAILED

    with pytest.raises(FailedPrecondition, match="only continue as a whole"):
        cluster.apply(RetryTasks("j", "t", group="w"))
    cluster.apply(RetryTasks("j", "t"))

    assert cluster.status(job) is JobState.RUNNING
    assert list(cluster.state.framework) == [job.uid]
    assert state_of(cluster, job, "master") is TaskState.WAITING
    assert [state_of(cluster, job, "w", index) for index in range(4)] == [
        "succeeded",
        "waiting",
        "waiting",
        "canceled",
    ]
    start(cluster, job, "more", attempt=place(cluster, job, executor, attempt=2).attempt)


def test_a_finished_job_does_not_run_again(cluster):
    job, executor = submit(cluster), cluster.register(slots=9)
    master = place(cluster, job, executor)
    start(cluster, job)
    cluster.event(master, "succeeded")

    with pytest.raises(FailedPrecondition, match="its job master has finished"):
        cluster.apply(RetryTasks("j", "t"))


def test_a_restart_ends_the_backoff_of_the_named_members(cluster):
    job, executor = submit(cluster), cluster.register(slots=9)
    place(cluster, job, executor)
    start(cluster, job, count=3)
    cluster.event(place(cluster, job, executor, "w"), "failed", 0, 3)

    cluster.apply(RetryTasks("j", "t", group="w", tasks=((1, 2),)))

    waits = {
        index: retry.due_at_ms > cluster.state.now_ms
        for retry in cluster.state.retries[job.uid, "w"].values()
        for index in range(retry.index, retry.stop)
    }
    assert waits == {0: True, 1: False, 2: True}
