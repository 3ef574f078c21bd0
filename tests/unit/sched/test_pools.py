"""Open jobs: groups are added and dropped, tasks are canceled, and the client may be gone."""

from typing import Any

import pytest
from msgspec import msgpack

from tests.unit.sched.support import KEPT, POLICY, Cluster
from tiflow.errors import FailedPrecondition, NotFound, Rejected, ResourceExhausted
from tiflow.sched.apply.machine import Machine
from tiflow.sched.plan.duties import due
from tiflow.sched.plan.planner import plan
from tiflow.sched.query.tasks import results, tasks
from tiflow.sched.state.commands import (
    AddGroup,
    AppendCalls,
    CancelJob,
    CancelTasks,
    CloseGroups,
    DeleteSecret,
    ExpireExecutor,
    PauseJob,
    Place,
    PlaceTasks,
    PutSecret,
    RerunLost,
    SubmitJob,
)
from tiflow.sched.state.model import Job, JobState, Secret, TaskState
from tiflow.sched.state.snapshot import decode_state, encode_state
from tiflow.spec.model import GroupSpec, JobSpec, Python


@pytest.fixture
def cluster() -> Cluster:
    return Cluster()


def open_job(cluster: Cluster, **fields: Any) -> Job:
    return cluster.apply(SubmitJob(JobSpec("pool", (), open=True, **fields), "token", cluster.now_ms))


def add(
    cluster: Cluster, job: Job, number: int, *, name: str = "g", count: int = 1, drop: tuple[str, ...] = ()
) -> Job:
    spec = GroupSpec(
        name, Python("", attached=True, functions=(b"f",)), count, (msgpack.encode([b""] * count),), retry=POLICY
    )
    return cluster.apply(AddGroup(job.uid, number, spec, drop))


def test_an_open_job_ends_when_it_is_sealed_and_its_tasks_have_ended(cluster):
    job, executor = open_job(cluster), cluster.register()
    assert cluster.status(job) is JobState.WAITING
    add(cluster, job, 1)

    cluster.event(cluster.place(job, executor, 0, 1), "succeeded")
    assert cluster.status(job) is JobState.RUNNING, "more groups may be added"
    cluster.apply(CloseGroups(job.uid))

    assert cluster.status(job) is JobState.SUCCEEDED
    assert cluster.state.jobs[job.id].ended_at_ms
    with pytest.raises(FailedPrecondition, match="accepts no more groups: it is succeeded"):
        add(cluster, job, 2, name="late")


def test_calls_are_appended_once_even_to_a_group_that_has_ended(cluster):
    job, executor = open_job(cluster), cluster.register()
    add(cluster, job, 1)
    cluster.event(cluster.place(job, executor, 0, 1), "succeeded")

    for _ in range(2):
        cluster.apply(AppendCalls(job.uid, 2, "g", msgpack.encode([b"a", b"b"])))
    cluster.apply(CloseGroups(job.uid))

    assert msgpack.decode(cluster.state.groups[job.uid, "g"].spec.items[0]) == [b"", b"a", b"b"]
    assert cluster.status(job) is JobState.RUNNING
    cluster.event(cluster.place(job, executor, 1, 3), "succeeded")
    assert cluster.status(job) is JobState.SUCCEEDED


@pytest.mark.parametrize(
    ("group", "items", "drop"),
    [
        ("missing", b"\x91\x00", ()),
        ("g", b"\x91\x00", ("g",)),
        ("g", b"\x90", ()),
        ("g", b"\x92\x00", ()),
        ("g", msgpack.encode([0] * 64), ()),
        ("g", msgpack.encode([bytes(16 << 10)]), ()),
    ],
    ids=["no group", "dropped", "empty", "damaged", "too many", "too large"],
)
def test_calls_that_cannot_be_appended_change_nothing(cluster, group, items, drop):
    job = add(cluster, open_job(cluster), 1)

    with pytest.raises(Rejected):
        cluster.apply(AppendCalls(job.uid, 2, group, items, drop))

    assert (cluster.state.jobs[job.id].added, cluster.state.groups[job.uid, "g"].count) == (1, 1)


def test_no_calls_are_appended_to_a_group_whose_secret_was_deleted(cluster):
    job, item, work = open_job(cluster), msgpack.encode([b""]), Python("", attached=True, functions=(b"f",))
    cluster.apply(PutSecret(Secret("default/s", "key", b"sealed")))
    cluster.apply(AddGroup(job.uid, 1, GroupSpec("g", work, 1, (item,), retry=POLICY, secrets={"S": "default/s"})))
    cluster.apply(DeleteSecret("default/s"))

    with pytest.raises(NotFound, match="default/s"):
        cluster.apply(AppendCalls(job.uid, 2, "g", item))


def test_a_pool_without_groups_ends_when_it_is_sealed(cluster):
    job = open_job(cluster)

    cluster.apply(CloseGroups(job.uid))
    cluster.apply(CloseGroups(job.uid))

    assert cluster.status(job) is JobState.SUCCEEDED


def test_adding_a_group_again_has_no_effect_even_after_it_was_dropped(cluster):
    job, executor = open_job(cluster), cluster.register()
    add(cluster, job, 1, name="g", count=2)
    before = cluster.state.groups[job.uid, "g"]
    add(cluster, job, 1, name="g", count=2)
    assert cluster.state.groups[job.uid, "g"] == before
    cluster.event(cluster.place(job, executor, 0, 2), "succeeded", results=msgpack.encode([b"1", b"2"]))
    add(cluster, job, 2, name="h", drop=("g",))

    add(cluster, job, 1, name="g", count=2)

    assert [group.name for group in cluster.state.groups_of(job)] == ["h"]
    assert results(cluster.state, job.uid, 0, 10) == []
    with pytest.raises(FailedPrecondition, match="number = 4: must be 3, the next group of job pool"):
        add(cluster, job, 4, name="i")


def test_a_group_that_has_not_ended_is_not_dropped(cluster):
    job, executor = open_job(cluster), cluster.register()
    add(cluster, job, 1, name="g", count=2)
    cluster.place(job, executor, 0, 2)

    add(cluster, job, 2, name="h", drop=("g", "unknown"))

    assert [group.name for group in cluster.state.groups_of(job)] == ["g", "h"]


def test_a_job_fails_if_a_task_of_a_dropped_group_has_failed(cluster):
    job, executor = open_job(cluster), cluster.register()
    add(cluster, job, 1)
    cluster.event(cluster.place(job, executor, 0, 1), "failed", final=True)
    add(cluster, job, 2, name="h", drop=("g",))
    cluster.apply(CancelTasks(job.uid, "h", 0, 1))

    cluster.apply(CloseGroups(job.uid))

    assert cluster.status(job) is JobState.FAILED


def test_closing_drops_the_groups_that_have_ended_and_keeps_their_counts(cluster):
    job, executor = open_job(cluster), cluster.register()
    add(cluster, job, 1)
    cluster.event(cluster.place(job, executor, 0, 1), "succeeded")

    cluster.apply(CloseGroups(job.uid, drop=("g",)))

    assert cluster.status(job) is JobState.SUCCEEDED
    assert (cluster.state.jobs["pool"].dropped, cluster.state.groups) == (1, {})


def test_failures_of_dropped_groups_count_for_max_failures(cluster):
    job, executor = open_job(cluster, max_failures=2), cluster.register()
    add(cluster, job, 1)
    cluster.event(cluster.place(job, executor, 0, 1), "failed", final=True)
    add(cluster, job, 2, name="h", drop=("g",))
    add(cluster, job, 3, name="g")

    cluster.event(cluster.place(job, executor, 0, 1), "failed", final=True)

    assert cluster.status(job) is JobState.FAILED
    assert cluster.state.jobs["pool"].failure == "2 tasks failed (max-failures = 2)"


def test_a_paused_pool_without_active_tasks_has_not_ended(cluster):
    job, executor = open_job(cluster), cluster.register()
    add(cluster, job, 1)
    placement = cluster.place(job, executor, 0, 1)
    cluster.apply(PauseJob(job.id))
    cluster.event(placement, "succeeded")

    assert cluster.status(job) is JobState.PAUSED
    cluster.apply(CloseGroups(job.uid))
    assert cluster.status(job) is JobState.SUCCEEDED


def test_the_size_of_a_pool_is_limited(cluster, monkeypatch):
    job = open_job(cluster)
    cluster.limit(pool_groups_max=2)
    add(cluster, job, 1, name="a")
    add(cluster, job, 2, name="b")
    with pytest.raises(ResourceExhausted, match="job pool can have at most 2 groups"):
        add(cluster, job, 3, name="c")
    cluster.limit(pool_groups_max=3)
    cluster.limit(pool_bytes_max=cluster.state.jobs[job.id].added_bytes + 1)
    with pytest.raises(ResourceExhausted, match="bytes at the same time"):
        add(cluster, job, 3, name="c")
    with pytest.raises(FailedPrecondition, match="group b of job pool already exists"):
        add(cluster, job, 3, name="b")
    with pytest.raises(NotFound):
        cluster.apply(AddGroup(999, 1, GroupSpec("g", Python("m:f"))))


def test_only_open_jobs_accept_groups(cluster):
    job = cluster.submit()

    with pytest.raises(FailedPrecondition, match="accepts no more groups"):
        add(cluster, job, 1, name="h")
    assert cluster.apply(CloseGroups(job.uid)) is False
    assert cluster.status(job) is JobState.WAITING


def test_a_canceled_pool_is_canceled_even_if_all_its_tasks_have_succeeded(cluster):
    job, executor = open_job(cluster), cluster.register()
    add(cluster, job, 1)
    cluster.event(cluster.place(job, executor, 0, 1), "succeeded")

    cluster.apply(CancelJob(job.id))

    assert cluster.status(job) is JobState.CANCELED


# The client.


def test_a_job_whose_client_is_gone_fails_even_if_it_is_sealed(cluster):
    pool = open_job(cluster, client_ttl_ms=5_000)
    add(cluster, pool, 1, count=2)
    placement = cluster.place(pool, cluster.register(), 0, 1)
    cluster.apply(CloseGroups(pool.uid))
    other = cluster.submit("needs-none")

    (command,) = due(cluster.state, (), cluster.now_ms, [pool.uid, other.uid, 999])
    assert cluster.apply(command)

    assert cluster.status(pool) is JobState.CANCELING
    assert cluster.state.jobs["pool"].failure == "its client is gone: no request for 5000 ms"
    assert due(cluster.state, (), cluster.now_ms, [pool.uid]) == []
    assert cluster.apply(command) is False, "it has already failed"
    cluster.event(placement, "canceled")
    assert cluster.status(pool) is JobState.FAILED


# Canceled tasks.


def test_waiting_tasks_can_be_canceled_while_the_others_run(cluster):
    job, executor = open_job(cluster), cluster.register(slots=9)
    add(cluster, job, 1, count=9)

    assert cluster.apply(CancelTasks(job.uid, "g", 3, 5)) == ((3, 5),)
    assert cluster.apply(CancelTasks(job.uid, "g", 4, 6)) == ((5, 6),), "task 4 was canceled before"
    assert cluster.apply(CancelTasks(job.uid, "g", 8, 99)) == ((8, 9),)
    assert cluster.apply(CancelTasks(job.uid, "g", 0, 0)) == ()

    places = plan(cluster.state, cluster.now_ms, {executor.uid: 9})
    assert [(place.start, place.stop) for place in places] == [(0, 3), (6, 8)]
    for placement in cluster.apply(PlaceTasks(tuple(places))):
        cluster.event(placement, "succeeded")
    cluster.apply(CloseGroups(job.uid))
    assert cluster.status(job) is JobState.SUCCEEDED
    shown = {(row.start, row.stop): row.state for row in tasks(cluster.state, cluster.state.jobs[job.id], 99)}
    assert shown[3, 6] == shown[8, 9] == "canceled"


def test_an_old_plan_places_only_tasks_that_were_not_canceled(cluster):
    job, executor = open_job(cluster), cluster.register(slots=9)
    add(cluster, job, 1, count=4)
    late = Place(job.uid, "g", 0, 4, 1, executor.uid, executor.incarnation)
    cluster.apply(CancelTasks(job.uid, "g", 1, 3))

    (placement,) = cluster.apply(PlaceTasks((late,)))

    assert placement.left == 0b1001
    assert cluster.state.running(executor.uid) == 2


def test_a_task_that_waits_for_a_retry_can_be_canceled(cluster):
    job, executor = open_job(cluster), cluster.register(slots=9)
    add(cluster, job, 1, count=4)
    cluster.event(cluster.place(job, executor, 0, 4), "failed")

    assert cluster.apply(CancelTasks(job.uid, "g", 1, 2)) == ((1, 2),)

    cluster.now_ms += 5_000
    places = plan(cluster.state, cluster.now_ms, {executor.uid: 9})
    assert [(place.start, place.stop, place.attempt) for place in places] == [(0, 1, 2), (2, 4, 2)]


@pytest.mark.parametrize("kind", ["failed", "canceled", "released", "lost"])
def test_a_running_task_that_is_canceled_with_force_ends_as_canceled(cluster, kind):
    job, executor = open_job(cluster), cluster.register(slots=9)
    add(cluster, job, 1, count=3)
    placement = cluster.place(job, executor, 0, 3)
    assert cluster.apply(CancelTasks(job.uid, "g", 1, 2)) == ()
    assert cluster.state.placements[placement.id].revoked == 0, "without force it continues"

    cluster.apply(CancelTasks(job.uid, "g", 1, 2, force=True))
    assert cluster.state.placements[placement.id].revoked == 0b10
    if kind == "lost":
        cluster.apply(ExpireExecutor(executor.uid, executor.incarnation))
    else:
        cluster.event(placement, kind)

    assert [cluster.task(job, index)[0] for index in range(3)] == ["waiting", "canceled", "waiting"]


def test_a_task_that_is_canceled_with_force_ends_as_canceled_even_if_its_job_is_canceled_afterwards(cluster):
    job, executor = open_job(cluster), cluster.register()
    add(cluster, job, 1)
    placement = cluster.place(job, executor, 0, 1)
    cluster.apply(CancelTasks(job.uid, "g", 0, 1, force=True))
    cluster.apply(CancelJob(job.id))

    cluster.event(placement, "failed")

    assert cluster.task(job)[0] == "canceled"
    assert cluster.status(job) is JobState.CANCELED


def test_a_task_that_succeeds_although_it_was_canceled_has_succeeded(cluster):
    job, executor = open_job(cluster), cluster.register()
    add(cluster, job, 1)
    placement = cluster.place(job, executor, 0, 1)
    cluster.apply(CancelTasks(job.uid, "g", 0, 1, force=True))

    cluster.event(placement, "succeeded", results=KEPT)

    assert cluster.task(job)[0] is TaskState.SUCCEEDED


def test_tasks_that_are_canceled_together_can_end_one_by_one(cluster):
    job, executor = open_job(cluster), cluster.register(slots=9)
    add(cluster, job, 1, count=3)
    placement = cluster.place(job, executor, 0, 3)
    cluster.apply(CancelTasks(job.uid, "g", 0, 2, force=True))

    cluster.event(placement, "canceled", 0, 1)

    assert cluster.state.placements[placement.id].revoked == 0b10
    assert [cluster.task(job, index)[0] for index in range(3)] == ["canceled", "placed", "placed"]


def test_canceling_tasks_of_a_canceled_job_has_no_effect(cluster):
    job, executor = open_job(cluster), cluster.register(slots=9)
    add(cluster, job, 1, count=3)
    placement = cluster.place(job, executor, 0, 2)
    cluster.apply(CancelJob(job.id))

    assert cluster.apply(CancelTasks(job.uid, "g", 0, 3, force=True)) == ()

    assert cluster.state.placements[placement.id].revoked == 0


def test_a_snapshot_contains_pools(cluster):
    job, executor = open_job(cluster), cluster.register(slots=9)
    add(cluster, job, 1, count=250)
    cluster.place(job, executor, 0, 200)
    cluster.apply(CancelTasks(job.uid, "g", 5, 220, force=True))
    restarted = Machine()

    restarted.restore(b"".join(cluster.machine.snapshot()))

    assert restarted.digest() == cluster.machine.digest()
    assert restarted.state.placements == cluster.state.placements
    assert restarted.state.groups_of(job) == cluster.state.groups_of(job)


# Lost results.


def lost(cluster: Cluster, results: bytes = KEPT, **fields: Any) -> Job:
    """Return a running job whose first result was lost with its executor."""
    spec = GroupSpec("g", Python("", attached=True, functions=(b"f",)), 2, (msgpack.encode([b"", b""]),))
    job = cluster.apply(SubmitJob(JobSpec("j", (spec,), **fields), "t", cluster.now_ms))
    executor = cluster.register()
    cluster.event(cluster.place(job, executor, 0, 1), "succeeded", results=results)
    cluster.apply(ExpireExecutor(executor.uid, executor.incarnation))
    return job


def test_a_result_in_a_shared_store_survives_its_executor(cluster):
    job = lost(cluster, msgpack.encode([[1_000, "sha", "file:///shared/1"]]))

    cluster.apply(RerunLost(job.uid, 0, 0))
    assert cluster.task(job)[0] is TaskState.SUCCEEDED

    cluster.apply(RerunLost(job.uid, 0, 0, missing=True))
    assert cluster.task(job) == (TaskState.WAITING, 2)


@pytest.mark.parametrize(("dropped", "rows"), [("a", [1, 2]), ("c", [0, 1])])
def test_an_archive_has_no_rows_of_dropped_groups(cluster: Cluster, dropped: str, rows: list[int]):
    job, executor = open_job(cluster), cluster.register()
    for number, name in enumerate("abc", start=1):
        add(cluster, job, number, name=name)
        place = Place(job.uid, name, 0, 1, 1, executor.uid, executor.incarnation)
        (placement,) = cluster.apply(PlaceTasks((place,)))
        cluster.event(placement, "succeeded", results=KEPT)
    add(cluster, job, 4, name="d", drop=(dropped,))
    cluster.apply(CloseGroups(job.uid, "its client is gone"))

    job = cluster.state.jobs[job.id]
    archive = decode_state(b"".join(encode_state(cluster.state.copy_of(job))))

    assert [number for number, _ in results(archive, job.uid, 0, 9)] == rows
    assert archive.jobs[job.id].result_rows == cluster.state.jobs[job.id].result_rows
    assert cluster.status(job) is JobState.FAILED
