"""The registration, expiry and failures of executors."""

import pytest
from msgspec.structs import replace

from tests.unit.sched.support import POLICY, Cluster
from tiflow.errors import (
    AlreadyExists,
    InvalidArgument,
    ResourceExhausted,
)
from tiflow.sched.apply.admission import BOUNDS, admit
from tiflow.sched.apply.machine import Machine
from tiflow.sched.plan.explain import explain
from tiflow.sched.query.tasks import results
from tiflow.sched.state.commands import (
    AddGroup,
    ExpireExecutor,
    Place,
    PlaceTasks,
    RegisterExecutor,
    SetProject,
    SubmitJob,
)
from tiflow.sched.state.commit import State
from tiflow.sched.state.model import APART_MS, JobState, TaskState
from tiflow.spec.model import AMOUNT_MAX, EXECUTOR_FAULT, NOT_STARTED, Command, GroupSpec, JobSpec, RetryPolicy


@pytest.fixture
def cluster() -> Cluster:
    return Cluster()


# Losing executors.


def test_tasks_of_an_expired_executor_wait_again_at_once(cluster):
    job, executor = cluster.submit(count=5), cluster.register()
    cluster.place(job, executor, 0, 5)

    assert cluster.apply(ExpireExecutor(executor.uid, executor.incarnation)) == 5

    assert cluster.task(job, 4) == (TaskState.WAITING, 2)
    assert cluster.state.running(executor.uid) == 0


def test_the_expiry_of_an_older_incarnation_is_ignored(cluster):
    job = cluster.submit()
    old, new = cluster.register(boot_id="1"), cluster.register(boot_id="2")
    cluster.place(job, new, 0, 1)

    cluster.apply(ExpireExecutor(old.uid, old.incarnation))

    assert cluster.state.executors[new.uid].alive
    assert cluster.task(job)[0] is TaskState.PLACED


def test_a_new_process_of_an_executor_ends_the_placements_of_the_old_one(cluster):
    job, old = cluster.submit(), cluster.register(boot_id="1")
    placement = cluster.place(job, old, 0, 1)

    new = cluster.register(boot_id="2")

    assert cluster.task(job) == (TaskState.WAITING, 2)
    assert new.incarnation > old.incarnation
    assert cluster.event(placement, "succeeded") == 1, "events of the old process are ignored"


def test_a_snapshot_can_hold_any_cpu_time_that_an_executor_reports(cluster):
    job, executor = cluster.submit(count=3), cluster.register(slots=3)
    placement = cluster.place(job, executor, 0, 3)
    for index in range(3):
        cluster.event(placement, "succeeded", index, index + 1, cpu_us=(1 << 64) - 1)

    restored = Machine()
    restored.restore(b"".join(cluster.machine.snapshot()))

    assert restored.state.groups[job.uid, "g"].cpu_us == AMOUNT_MAX


def test_registering_twice_is_registering_once(cluster):
    assert cluster.register() == cluster.register()


def test_a_process_whose_lease_expired_can_register_again(cluster):
    old = cluster.register()
    cluster.apply(ExpireExecutor(old.uid, old.incarnation))

    new = cluster.register()

    assert new.alive
    assert new.incarnation > old.incarnation


def test_a_name_is_reserved_only_while_its_executor_is_alive(cluster):
    old = cluster.register("e")
    newcomer = RegisterExecutor("other uid", "b", "e", "h:1", 1)

    with pytest.raises(AlreadyExists, match="executor e already exists: it is alive on e:1"):
        cluster.apply(newcomer)
    cluster.apply(ExpireExecutor(old.uid, old.incarnation))

    assert cluster.apply(newcomer).alive


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"uid": ""}, "uid: must have 1 to 128 characters, got 0"),
        ({"boot_id": ""}, "boot_id: must have 1 to 128 characters, got 0"),
        ({"name": "a b"}, 'name = "a b"'),
        ({"slots": 0}, "slots = 0: must be between 1 and 10000"),
        ({"labels": {"": "x"}}, 'labels = ""'),
        ({"labels": {f"l{n}": "" for n in range(65)}}, "labels: must have 0 to 64 entries, got 65"),
        ({"labels": {"zone": "x" * 257}}, "labels.zone: must have 0 to 256 characters, got 257"),
        ({"version": "1" * 129}, "version: must have 0 to 128 characters, got 129"),
        ({"address": "x" * 301}, "address: must have 1 to 300 characters, got 301"),
        ({"address": ""}, "address: must have 1 to 300 characters, got 0"),
    ],
)
def test_an_invalid_registration_is_rejected(fields, message):
    good = RegisterExecutor("u", "b", "e", "h:1", 1)

    with pytest.raises(InvalidArgument, match=message):
        admit(State(), replace(good, **fields))


@pytest.mark.parametrize(
    ("executors", "error"),
    [
        (9, "lost 5 times with its executor (5 different executors); the last one was e4"),
        (2, "lost 10 times with its executor (2 different executors); the last one was e0"),
        (1, "lost 10 times with its executor (always the same executor); the last one was e0"),
    ],
)
def test_a_task_that_crashes_its_executors_fails_and_they_are_not_excluded(cluster, executors, error):
    job = cluster.submit()
    for number in range(executors):
        cluster.register(f"e{number}")

    while cluster.status(job) is not JobState.FAILED:
        (placement,) = cluster.schedule()
        cluster.crash(cluster.state.executors[placement.executor])

    assert results(cluster.state, job.uid, 0, 1)[0][1].error == error
    assert sum(failures.count for failures in cluster.state.failures.values()) == 2


def test_a_lost_task_waits_some_time_for_another_executor(cluster):
    job, first, second = cluster.submit(), cluster.register("a", slots=1), cluster.register("b", slots=1)
    cluster.place(job, first, 0, 1)
    other = cluster.submit("other")
    cluster.place(other, second, 0, 1)

    cluster.crash(first)

    assert cluster.schedule() == ()
    (reason,) = explain(cluster.state, job.uid, cluster.now_ms, {first.uid: 9, second.uid: 9}, lambda uid, group: 0)
    assert reason.summary == (
        "g: 1 of 1 tasks wait: 1 of 2 have no free slot; 1 of 2 are avoided for 10 s, because tasks were lost there"
    )
    cluster.now_ms += APART_MS
    (placement,) = cluster.schedule()
    assert placement.executor == first.uid


def test_a_lost_task_returns_to_its_executor_if_no_other_one_fits(cluster):
    only, _ = cluster.register("a", capacity={"gpu": 1}), cluster.register("b")
    cluster.submit(resources={"gpu": 1})
    cluster.schedule()

    only = cluster.crash(only)

    (placement,) = cluster.schedule()
    assert placement.executor == only.uid


def test_tasks_that_run_beside_one_that_crashes_its_executors_succeed(cluster):
    """This works even with a single executor: the tasks are lost together only twice."""
    job = cluster.submit(count=4)
    cluster.register(slots=8)

    while cluster.status(job) is not JobState.FAILED:
        cluster.schedule()
        for placement in list(cluster.state.placements_of(job.uid)):
            if placement.start == 0:
                cluster.crash(cluster.state.executors[placement.executor])
        for survivor in list(cluster.state.placements_of(job.uid)):
            cluster.event(survivor, "succeeded")

    group = cluster.state.groups[job.uid, "g"]
    assert (group.succeeded, group.failed) == (3, 1)


def test_a_job_survives_an_executor_that_always_fails_while_all_others_are_busy(cluster):
    sick, healthy = cluster.register("sick", slots=2), cluster.register("healthy", slots=1)
    cluster.place(cluster.submit("long"), healthy, 0, 1)
    job = cluster.submit("victim", count=2)

    for _ in range(300):
        if not cluster.state.excluded_ms(sick, cluster.now_ms) and cluster.schedule():
            sick = cluster.crash(sick)
        cluster.now_ms += 1_000

    assert cluster.status(job) is JobState.RUNNING
    assert max(len(row.lost_on) for row in cluster.state.retries[job.uid, "g"].values()) < 8


def test_an_executor_that_keeps_failing_is_excluded_for_longer_each_time(cluster):
    executor, excluded_s = cluster.register(), []
    for _ in range(10):
        executor = cluster.crash(executor)
        excluded_s.append(cluster.state.excluded_ms(executor, cluster.now_ms) / 1_000)
        cluster.now_ms += 3_000
    assert excluded_s == [0, 0, 10, 20, 40, 80, 160, 320, 600, 600]

    job = cluster.submit()
    cluster.event(cluster.place(job, executor, 0, 1), "succeeded")
    assert cluster.state.excluded_ms(executor, cluster.now_ms) == 0, "a task has succeeded"
    executor = cluster.crash(executor)
    assert cluster.state.excluded_ms(executor, cluster.now_ms) == 600_000, "earlier failures still count"

    cluster.now_ms += 600_000 + BOUNDS.failures_kept_ms
    executor = cluster.crash(executor)
    assert cluster.state.excluded_ms(executor, cluster.now_ms) == 0, "the other failures were too long ago"


@pytest.mark.parametrize("elsewhere", [True, False])
def test_an_executor_on_which_no_task_can_start_is_excluded_if_they_start_elsewhere(cluster, elsewhere):
    good, bad = cluster.register("good", slots=9), cluster.register("bad", slots=9)
    for number in range(BOUNDS.unstarted_jobs):
        assert not cluster.state.excluded_ms(bad, cluster.now_ms)
        job = cluster.submit(f"j{number}", count=3)
        for index in (0, 1):
            cluster.event(cluster.place(job, bad, index, index + 1), "failed", error="no", exit_code=NOT_STARTED)
        if elsewhere:
            cluster.event(cluster.place(job, good, 2, 3), "succeeded")
    last = cluster.submit("last")
    placement = cluster.place(last, bad, 0, 1)
    cluster.now_ms += 2_000

    cluster.event(cluster.place(job, bad, 0, 1, attempt=2), "failed", error="no", exit_code=NOT_STARTED)

    assert bool(cluster.state.excluded_ms(bad, cluster.now_ms)) is elsewhere
    assert not cluster.state.excluded_ms(good, cluster.now_ms)
    cluster.event(placement, "succeeded")
    assert not cluster.state.excluded_ms(bad, cluster.now_ms), "a task has succeeded"


@pytest.mark.parametrize("code", [NOT_STARTED, EXECUTOR_FAULT])
def test_a_task_without_retries_survives_a_few_faults_of_executors(cluster, code):
    executor = cluster.register()
    group = GroupSpec("g", Command(("true",)), retry=RetryPolicy(1, 0, 1, 0))
    job = cluster.apply(SubmitJob(JobSpec("j", (group,)), "token", cluster.now_ms))

    for attempt in range(1, BOUNDS.faults_free + 2):
        assert not cluster.state.groups[job.uid, "g"].failed
        cluster.event(cluster.place(job, executor, 0, 1, attempt=attempt), "failed", error="no", exit_code=code)

    assert cluster.state.groups[job.uid, "g"].failed == 1


def test_a_group_that_can_start_nowhere_excludes_no_executor(cluster):
    executor = cluster.register(slots=9)
    first, added = (GroupSpec(name, Command((name,)), retry=POLICY) for name in ("true", "g"))
    jobs = [cluster.apply(SubmitJob(JobSpec(id, (first,), open=True), id, cluster.now_ms)) for id in "abc"]
    for job in jobs:
        cluster.apply(AddGroup(job.uid, 1, added))
        place = Place(job.uid, "true", 0, 1, 1, executor.uid, executor.incarnation)
        cluster.event(cluster.apply(PlaceTasks((place,)))[0], "succeeded")

    for job in jobs:
        cluster.event(cluster.place(job, executor, 0, 1), "failed", error="no", exit_code=NOT_STARTED)

    assert not cluster.state.excluded_ms(executor, cluster.now_ms)


@pytest.mark.parametrize(
    ("defined", "projects", "excluded_ms"), [("ab", "aaa", 10_000), ("ab", "aab", 80_000), ("a", "aaa", 80_000)]
)
def test_one_project_among_several_cannot_prolong_an_exclusion(cluster, defined, projects, excluded_ms):
    good, bad = cluster.register("good", slots=9), cluster.register("bad", slots=9)
    group = GroupSpec("g", Command(("true",)), count=2, retry=POLICY)
    for name in defined:
        cluster.apply(SetProject(name))

    for number, project in enumerate(projects * 4):
        job = cluster.apply(SubmitJob(JobSpec(f"j{number}", (group,), project=project), f"t{number}", cluster.now_ms))
        cluster.event(cluster.place(job, good, 0, 1), "succeeded")
        cluster.event(cluster.place(job, bad, 1, 2), "failed", error="no", exit_code=NOT_STARTED)

    assert cluster.state.excluded_ms(bad, cluster.now_ms) == excluded_ms


def test_an_executor_that_shuts_down_has_not_failed(cluster):
    executor = cluster.register()

    cluster.apply(ExpireExecutor(executor.uid, executor.incarnation, "it shut down", goodbye=True))

    assert not cluster.state.failures


def test_the_oldest_dead_executors_are_forgotten_when_there_are_too_many(cluster, monkeypatch):
    cluster.limit(executors_dead_max=2)
    found = [cluster.register(name) for name in "abcd"]

    for executor in found:
        cluster.apply(ExpireExecutor(executor.uid, executor.incarnation))

    assert list(cluster.state.executors) == ["uid-c", "uid-d"]


def test_an_executor_can_restart_when_the_maximum_number_is_alive(cluster, monkeypatch):
    cluster.limit(executors_max=1)
    cluster.register("a", boot_id="1")

    with pytest.raises(ResourceExhausted, match="at most 1 executors can be alive"):
        cluster.register("b")
    assert cluster.register("a", boot_id="2").alive
