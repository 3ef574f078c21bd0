"""The behavior that users rely on, with one short test each."""

import pytest
from msgspec import msgpack
from msgspec.structs import replace

from tests.unit.sched.support import KEPT, Cluster
from tiflow.errors import (
    AlreadyExists,
    FailedPrecondition,
    NotFound,
)
from tiflow.sched.apply.admission import BOUNDS
from tiflow.sched.apply.tasks import backoff_ms
from tiflow.sched.query.tasks import newest_rows, results, task_state
from tiflow.sched.state.commands import (
    CancelJob,
    DeleteJob,
    ExpireExecutor,
    Place,
    PlaceTasks,
    SubmitJob,
    TaskEvent,
    TaskEvents,
)
from tiflow.sched.state.model import CHUNK_TASKS, Deleted, JobState, TaskState, progress
from tiflow.spec.model import Command, GroupSpec, JobSpec, RetryPolicy


@pytest.fixture
def cluster() -> Cluster:
    return Cluster()


def test_the_history_of_a_canceled_job_has_only_tasks_that_exist(cluster):
    job = cluster.submit()
    cluster.place(job, cluster.register(), 0, 1)

    cluster.apply(CancelJob(job.id))

    assert [step.kind for step in cluster.state.attempt_logs[job.uid].newest] == ["placed"]


# Resource usage.


def test_the_usage_of_a_group_is_the_sum_of_its_attempts_and_repeated_events_do_not_count(cluster):
    job = cluster.submit("j", count=3, retry=RetryPolicy(attempts=2))
    executor = cluster.register("e")
    placement = cluster.place(job, executor, 0, 3)
    for _ in range(2):
        cluster.event(placement, "failed", start=0, stop=1, cpu_us=5, memory_bytes=900)
        cluster.event(
            placement, "succeeded", start=1, stop=3, results=msgpack.encode([b"a", b"b"]), cpu_us=7, memory_bytes=300
        )
    again = cluster.place(job, executor, 0, 1, attempt=2)
    cluster.event(again, "failed", error="no", cpu_us=10, memory_bytes=40)

    (group,) = cluster.state.groups_of(cluster.state.jobs["j"])
    assert (group.cpu_us, group.memory_bytes) == (22, 900)
    rows = results(cluster.state, job.uid, 0, 10)
    assert [(row.outcome, row.cpu_us, row.memory_bytes) for _, row in rows] == [
        ("succeeded", 7, 300),
        ("failed", 10, 40),
    ]
    wanted = {("g", index): None for index in range(3)}
    found = newest_rows(cluster.state, cluster.state.jobs["j"], wanted)
    assert {key: row.cpu_us for key, row in found.items()} == {("g", 0): 10, ("g", 1): 7, ("g", 2): 7}


# Submission.


def test_the_same_token_returns_the_same_job(cluster):
    job = cluster.submit("j")

    again = cluster.apply(SubmitJob(job.spec, job.token, cluster.now_ms))

    assert (again, len(cluster.state.jobs)) == (job, 1)


def test_another_token_with_the_id_of_an_existing_job_is_rejected(cluster):
    job = cluster.submit("j")

    with pytest.raises(AlreadyExists, match=r'job j already exists; get it with client.job\("j"\).*use another id'):
        cluster.apply(SubmitJob(job.spec, "another", cluster.now_ms))


def test_a_late_repeat_of_a_submission_does_not_run_a_deleted_job_again(cluster):
    job = cluster.submit("j")
    submitted_ms = cluster.now_ms
    cluster.apply(CancelJob("j"))
    cluster.apply(DeleteJob("j"))

    cluster.now_ms += BOUNDS.submit_window_ms + 1

    assert cluster.apply(SubmitJob(job.spec, job.token, submitted_ms)).uid == job.uid
    with pytest.raises(FailedPrecondition, match="older than 24 h"):
        cluster.apply(SubmitJob(job.spec, "a token that the state does not know", submitted_ms))
    assert not cluster.state.jobs


def test_a_late_repeat_of_a_submission_returns_the_job_if_it_still_exists(cluster):
    job = cluster.submit("j")
    submitted_ms = cluster.now_ms

    cluster.now_ms += BOUNDS.submit_window_ms + 1

    assert cluster.apply(SubmitJob(job.spec, job.token, submitted_ms)).uid == job.uid


GROUP = GroupSpec("g", Command(("true",)))


def test_a_rejected_command_changes_only_the_revision(cluster):
    with pytest.raises(NotFound, match="project p not found"):
        cluster.apply(SubmitJob(JobSpec("j", (GROUP,), project="p"), "t", cluster.now_ms))

    assert (cluster.state.revision, cluster.state.jobs, cluster.state.groups) == (1, {}, {})


# Retries.


def test_a_failed_task_runs_again_after_its_backoff(cluster):
    job, executor = cluster.submit(), cluster.register()
    cluster.event(cluster.place(job, executor, 0, 1), "failed", exit_code=1)
    due_ms = cluster.state.retries[job.uid, "g"][0].due_at_ms

    early = Place(job.uid, "g", 0, 1, 2, executor.uid, executor.incarnation)
    cluster.now_ms = due_ms - 1
    assert cluster.apply(PlaceTasks((early,))) == ()

    cluster.now_ms = due_ms
    assert cluster.place(job, executor, 0, 1, attempt=2).failures == 1


def test_a_task_and_its_job_fail_after_the_last_attempt(cluster):
    job, executor = cluster.submit(count=2), cluster.register()
    cluster.event(cluster.place(job, executor, 0, 1), "succeeded")
    for attempt in (1, 2, 3):
        cluster.event(cluster.place(job, executor, 1, 2, attempt=attempt), "failed", error=f"bang {attempt}")
        cluster.now_ms += 10_000

    assert cluster.status(job) is JobState.FAILED
    assert [(row.outcome, row.attempt, row.error) for _, row in results(cluster.state, job.uid, 0, 9)] == [
        ("failed", 3, "bang 3")
    ]


def test_a_final_failure_is_not_retried(cluster):
    job, executor = cluster.submit(), cluster.register()

    cluster.event(cluster.place(job, executor, 0, 1), "failed", final=True, exit_code=127)

    assert cluster.status(job) is JobState.FAILED
    assert results(cluster.state, job.uid, 0, 1)[0][1].error == "exit code 127"


def test_the_backoff_grows_by_the_multiplier_up_to_its_maximum_with_a_jitter_of_ten_percent():
    policy = RetryPolicy(backoff_s=1, backoff_multiplier=2, backoff_max_s=5)

    for failures, expected in ((1, 1_000), (2, 2_000), (3, 4_000)):
        waits = [backoff_ms(policy, 7, index, failures, failures) for index in range(200)]
        assert expected <= min(waits) < expected * 1.02
        assert expected * 1.08 < max(waits) <= expected * 1.1
    for failures in (4, 500):
        assert {backoff_ms(policy, 7, index, failures, failures) for index in range(200)} == {5_000}


def test_a_returned_task_has_no_failures_and_no_losses(cluster):
    job, executor = cluster.submit(), cluster.register()
    placement = cluster.place(job, executor, 0, 1)

    cluster.event(placement, "released")

    assert cluster.task(job) == (TaskState.WAITING, 2)
    again = cluster.place(job, executor, 0, 1, attempt=2)
    assert (again.failures, again.lost_on) == (0, ())


def test_the_remaining_tasks_of_a_placement_wait_as_ranges(cluster):
    job, executor = cluster.submit(count=10), cluster.register()
    placement = cluster.place(job, executor, 0, 10)
    cluster.event(placement, "succeeded", 3, 5)

    cluster.event(placement, "failed")

    rows = cluster.state.retries[job.uid, "g"].values()
    assert [(row.index, row.stop) for row in rows] == [(0, 3), (5, 10)]


def test_a_part_of_a_waiting_range_and_several_adjacent_ranges_can_be_placed(cluster):
    job, executor = cluster.submit(count=10), cluster.register()
    for start, stop in ((0, 4), (4, 10)):
        cluster.event(cluster.place(job, executor, start, stop), "released")

    placement = cluster.place(job, executor, 0, 7, attempt=2)

    assert (placement.start, placement.stop) == (0, 7)
    (row,) = cluster.state.retries[job.uid, "g"].values()
    assert (row.index, row.stop) == (7, 10)


def test_adjacent_tasks_with_different_histories_cannot_be_placed_together(cluster):
    job, executor = cluster.submit(count=2), cluster.register()
    cluster.event(cluster.place(job, executor, 0, 1), "released")
    cluster.event(cluster.place(job, executor, 1, 2), "failed")
    cluster.now_ms += 10_000

    both = Place(job.uid, "g", 0, 2, 2, executor.uid, executor.incarnation)

    assert cluster.apply(PlaceTasks((both,))) == ()


def test_an_event_can_include_tasks_of_two_chunks(cluster):
    job, executor = cluster.submit(count=CHUNK_TASKS + 300), cluster.register()
    for start in range(0, CHUNK_TASKS - 200, 487):
        stop = min(start + 487, CHUNK_TASKS - 200)
        cluster.event(cluster.place(job, executor, start, stop), "succeeded")
    placement = cluster.place(job, executor, CHUNK_TASKS - 200, CHUNK_TASKS + 300)

    cluster.event(placement, "failed", CHUNK_TASKS - 2, CHUNK_TASKS + 2, final=True)
    cluster.event(placement, "succeeded")

    found = [task_state(cluster.state, job, "g", i)[0] for i in (CHUNK_TASKS - 3, CHUNK_TASKS - 1, CHUNK_TASKS)]
    assert found == [TaskState.SUCCEEDED, TaskState.FAILED, TaskState.FAILED]
    assert progress(cluster.state.groups_of(cluster.state.jobs["j"])).failed == 4


# Placement.


def test_a_placed_range_is_not_placed_again(cluster):
    job, executor = cluster.submit(count=4), cluster.register()
    cluster.place(job, executor, 0, 2)

    for start, stop in ((0, 2), (1, 3), (3, 4), (2, 5), (2, 2)):
        place = Place(job.uid, "g", start, stop, 1, executor.uid, executor.incarnation)
        assert cluster.apply(PlaceTasks((place,))) == ()


def test_an_executor_gets_at_most_its_slots_and_its_backlog(cluster):
    cluster.limit(backlog_per_slot_max=512)
    job, executor = cluster.submit(count=2_000), cluster.register(slots=1)
    places = tuple(
        Place(job.uid, "g", start, stop, 1, executor.uid, executor.incarnation)
        for start, stop in ((0, 512), (512, 514), (512, 513), (513, 514))
    )

    accepted = cluster.apply(PlaceTasks(places))

    assert [(row.start, row.stop) for row in accepted] == [(0, 512), (512, 513)]
    assert cluster.state.running(executor.uid) == 513


def test_a_placement_has_at_most_512_tasks(cluster):
    job, executor = cluster.submit(count=2_000), cluster.register()
    place = Place(job.uid, "g", 0, 513, 1, executor.uid, executor.incarnation)

    assert cluster.apply(PlaceTasks((place,))) == ()


def test_no_task_is_placed_on_a_dead_executor_or_an_older_incarnation(cluster):
    job = cluster.submit()
    old, new = cluster.register(boot_id="1"), cluster.register(boot_id="2")
    dead = cluster.register("dead")
    cluster.apply(ExpireExecutor(dead.uid, dead.incarnation))

    for executor in (old, dead, replace(new, uid="unknown")):
        place = Place(job.uid, "g", 0, 1, 1, executor.uid, executor.incarnation)
        assert cluster.apply(PlaceTasks((place,))) == ()


# Events.


def test_the_end_of_a_task_is_recorded_once(cluster):
    job, executor = cluster.submit(count=2), cluster.register()
    placement = cluster.place(job, executor, 0, 2)

    assert cluster.event(placement, "succeeded", 0, 1, results=KEPT) == 0
    assert cluster.event(placement, "succeeded", 0, 1, results=KEPT) == 1
    assert cluster.event(placement, "failed", 0, 1) == 1

    assert progress(cluster.state.groups_of(cluster.state.jobs["j"])).succeeded == 1
    assert len(results(cluster.state, job.uid, 0, 9)) == 1


def test_results_are_ignored_if_some_of_their_tasks_have_already_ended(cluster):
    job, executor = cluster.submit(count=2), cluster.register()
    placement = cluster.place(job, executor, 0, 2)
    cluster.event(placement, "released", 0, 1)

    assert cluster.event(placement, "succeeded", 0, 2, results=msgpack.encode([b"", b""])) == 1
    assert cluster.event(placement, "succeeded", 0, 2) == 0, "an event without results is applied to the other tasks"

    assert progress(cluster.state.groups_of(cluster.state.jobs["j"])).succeeded == 1


def test_events_of_another_executor_are_ignored(cluster):
    job, mine, other = cluster.submit(), cluster.register("mine"), cluster.register("other")
    placement = cluster.place(job, mine, 0, 1)

    assert cluster.event(replace(placement, executor=other.uid, incarnation=other.incarnation), "succeeded") == 1
    assert cluster.event(replace(placement, executor=other.uid), "succeeded") == 1
    assert cluster.event(replace(placement, incarnation=0), "succeeded") == 1


@pytest.mark.parametrize(("start", "stop"), [(-1, 1), (0, 3), (1, 1), (2, 1)])
def test_an_event_beyond_its_placement_is_ignored(cluster, start, stop):
    job, executor = cluster.submit(count=4), cluster.register()
    placement = cluster.place(job, executor, 0, 2)

    event = TaskEvent(placement.id, start, stop, "succeeded")

    assert cluster.apply(TaskEvents(executor.uid, executor.incarnation, (event,))) == 1


def test_each_event_of_a_command_applies_to_the_result_of_the_events_before(cluster):
    job, executor = cluster.submit(count=3), cluster.register()
    placement = cluster.place(job, executor, 0, 3)
    kinds = ((0, 3, "started"), (0, 2, "succeeded"), (1, 3, "failed"), (0, 3, "succeeded"))

    ignored = cluster.apply(
        TaskEvents(executor.uid, executor.incarnation, tuple(TaskEvent(placement.id, *kind) for kind in kinds))
    )

    assert ignored == 1
    assert [cluster.task(job, i)[0] for i in range(3)] == ["succeeded", "succeeded", "waiting"]


def test_a_long_error_is_truncated(cluster):
    job, executor = cluster.submit(), cluster.register()

    cluster.event(cluster.place(job, executor, 0, 1), "failed", error="x" * 5_000, final=True)

    assert results(cluster.state, job.uid, 0, 1)[0][1].error == "x" * 1_000


def test_only_the_first_errors_of_a_group_are_stored_completely(cluster, monkeypatch):
    cluster.limit(errors_whole_max=2)
    job, executor = cluster.submit(count=4), cluster.register(slots=4)
    placement = cluster.place(job, executor, 0, 4)

    for index in range(4):
        cluster.event(placement, "failed", index, index + 1, error=f"{index}" * 2_000, final=True)

    kept = [row.error for _, row in results(cluster.state, job.uid, 0, 9)]
    assert kept == [f"{index}" * chars for index, chars in enumerate((1_000, 1_000, 100, 100))]


# Cancel and delete.


def test_a_cancel_ends_waiting_tasks_at_once_and_running_ones_when_their_executor_reports_it(cluster):
    job, executor = cluster.submit(count=5), cluster.register()
    placement = cluster.place(job, executor, 0, 4)
    cluster.event(placement, "failed", 3, 4)
    cluster.event(placement, "started", 0, 1)

    cluster.apply(CancelJob("j"))
    assert cluster.status(job) is JobState.CANCELING
    assert [cluster.task(job, i)[0] for i in range(5)] == ["running", "placed", "placed", "canceled", "canceled"]

    cluster.event(placement, "canceled", 0, 1)
    cluster.event(placement, "released", 1, 2)
    cluster.event(placement, "succeeded", 2, 3)
    assert cluster.status(job) is JobState.CANCELED
    assert [cluster.task(job, i)[0] for i in range(3)] == ["canceled", "canceled", "succeeded"]
    assert cluster.state.jobs["j"].ended_at_ms == cluster.now_ms


def test_a_canceled_job_whose_tasks_have_all_succeeded_is_finished(cluster):
    job, executor = cluster.submit(), cluster.register()
    placement = cluster.place(job, executor, 0, 1)
    cluster.apply(CancelJob("j"))

    cluster.event(placement, "succeeded")

    assert cluster.status(job) is JobState.SUCCEEDED


def test_a_canceled_job_ends_when_its_executor_is_lost(cluster):
    job, executor = cluster.submit(), cluster.register()
    cluster.place(job, executor, 0, 1)
    cluster.apply(CancelJob("j"))

    cluster.apply(ExpireExecutor(executor.uid, executor.incarnation))

    assert cluster.status(job) is JobState.CANCELED


def test_a_failed_task_of_a_canceled_job_is_not_retried(cluster):
    job, executor = cluster.submit(), cluster.register()
    placement = cluster.place(job, executor, 0, 1)
    cluster.apply(CancelJob("j"))

    cluster.event(placement, "failed", error="killed")

    assert cluster.task(job)[0] is TaskState.FAILED
    assert cluster.status(job) is JobState.CANCELED


def test_canceling_an_ended_job_has_no_effect(cluster):
    job, executor = cluster.submit(), cluster.register()
    cluster.event(cluster.place(job, executor, 0, 1), "succeeded")
    before = cluster.state.jobs["j"]

    cluster.apply(CancelJob("j"))

    assert cluster.state.jobs["j"] == before


def test_only_a_job_that_has_ended_can_be_deleted(cluster):
    job = cluster.submit(count=5_000)
    with pytest.raises(FailedPrecondition, match="j is waiting; cancel it"):
        cluster.apply(DeleteJob("j"))
    cluster.apply(CancelJob("j"))

    cluster.apply(DeleteJob("j", job.uid))
    cluster.apply(DeleteJob("j", job.uid))  # a repeat

    assert not any((cluster.state.jobs, cluster.state.groups, cluster.state.ended, cluster.state.results))
    assert cluster.state.changed_since(0, 9) == [Deleted("j", job.uid, job.uid + 3)]
    with pytest.raises(NotFound):
        cluster.apply(DeleteJob("j"))


def test_a_command_for_a_uid_does_not_affect_a_later_job_with_the_same_id(cluster):
    first = cluster.submit("j")
    cluster.apply(CancelJob("j"))
    cluster.apply(DeleteJob("j"))
    second = cluster.apply(SubmitJob(first.spec, "again", cluster.now_ms))

    with pytest.raises(NotFound, match="job j with uid 1 not found"):
        cluster.apply(CancelJob("j", first.uid))
    cluster.apply(DeleteJob("j", first.uid))

    assert cluster.status(second) is JobState.WAITING
