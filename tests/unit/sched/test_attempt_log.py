"""The steps of tasks in the story of a job, and their size."""

import pytest

from tests.unit.sched.support import Cluster
from tiflow.sched.state.attempt_log import add_steps, last_steps, steps_of, steps_of_task
from tiflow.sched.state.commands import CancelJob, DeleteJob
from tiflow.sched.state.model import AttemptLog, Job, TaskStep


@pytest.fixture
def cluster() -> Cluster:
    return Cluster()


def steps_for(cluster: Cluster, job: Job, index: int) -> list[tuple[int, str, str, str, bool]]:
    steps = steps_of_task(cluster.state.attempt_logs[job.uid], "g", index)
    return [(one.attempt, one.kind, one.executor, one.reason, one.again) for one in steps]


def test_the_story_contains_every_attempt_of_a_task_even_if_its_executors_are_gone(cluster):
    job, first, second = cluster.submit(count=2), cluster.register("a"), cluster.register("b")
    cluster.event(cluster.place(job, first, 0, 2), "started", 0, 1)
    cluster.crash(first)
    cluster.event(cluster.place(job, second, 0, 1, attempt=2), "failed", exit_code=3)
    cluster.now_ms += 2_000
    cluster.event(cluster.place(job, second, 0, 1, attempt=3), "succeeded")
    cluster.crash(second)

    assert steps_for(cluster, job, 0) == [
        (1, "placed", "a", "", False),
        (1, "started", "a", "", False),
        (1, "lost", "a", "its lease expired", True),
        (2, "placed", "b", "", False),
        (2, "failed", "b", "exit code 3", True),
        (3, "placed", "b", "", False),
        (3, "succeeded", "b", "", False),
    ]
    revisions = [step.revision for step in steps_of(cluster.state.attempt_logs[job.uid])]
    assert revisions == sorted(revisions)
    assert cluster.state.copy_of(job).attempt_logs == {job.uid: cluster.state.attempt_logs[job.uid]}


def test_a_task_that_is_canceled_while_it_waits_gets_a_step_and_keeps_its_last_attempt(cluster):
    job, executor = cluster.submit(count=4), cluster.register("a")
    cluster.event(cluster.place(job, executor, 0, 1), "failed", exit_code=3)
    running = cluster.place(job, executor, 1, 2)

    cluster.apply(CancelJob(job.id))
    cluster.event(running, "canceled")

    assert steps_for(cluster, job, 0)[-2:] == [
        (1, "failed", "a", "exit code 3", True),
        (1, "canceled", "", "", False),
    ]
    assert steps_for(cluster, job, 1)[-1] == (1, "canceled", "a", "", False)
    assert steps_for(cluster, job, 2) == steps_for(cluster, job, 3) == [(0, "canceled", "", "", False)]
    last = last_steps(cluster.state.attempt_logs[job.uid], [("g", 0), ("g", 3)])
    assert (last["g", 0].executor, last["g", 3].kind) == ("a", "canceled")


def test_merging_steps_does_not_change_the_order_of_the_steps_of_a_task():
    """Two tasks are placed again one after the other, so the second placement could be merged into the first."""

    def step(kind: str, index: int, attempt: int) -> TaskStep:
        return TaskStep(1, 1_000, kind, "g", index, index + 1, attempt, "e")

    steps = [step("placed", 3, 2), step("failed", 4, 1), step("placed", 4, 2)]
    story = add_steps(AttemptLog(1), steps, 100_000, ended=False)

    assert [(one.kind, one.attempt) for one in steps_of_task(story, "g", 4)] == [("failed", 1), ("placed", 2)]


def test_ten_thousand_short_tasks_have_a_short_story(cluster):
    job, executors = cluster.submit(count=10_000), [cluster.register(name, slots=100) for name in "ab"]
    for start in range(0, 10_000, 200):
        rows = [cluster.place(job, one, start + 100 * i, start + 100 * (i + 1)) for i, one in enumerate(executors)]
        for at in range(0, 100, 10):
            for row in rows:
                cluster.event(row, "succeeded", row.start + at, row.start + at + 10)
        cluster.now_ms += 20

    story = cluster.state.attempt_logs[job.uid]
    assert sum(step.stop - step.start for step in steps_of(story) if step.kind == "succeeded") == 10_000
    assert sum(map(len, story.blocks)) < 10_000


@pytest.mark.tier(2)
def test_the_size_of_stories_is_limited_and_dropped_steps_are_counted(cluster):
    cluster.limit(attempt_log_chars_max=10_000, attempt_logs_chars_max=15_000)
    executor, jobs = cluster.register(slots=500), [cluster.submit(id, count=500) for id in "ab"]
    for job in jobs:
        for index in reversed(range(500)):  # so that no steps are merged
            cluster.event(
                cluster.place(job, executor, 499 - index, 500 - index), "failed", error=str(index), final=True
            )

    old, new = (cluster.state.attempt_logs[job.uid] for job in jobs)
    assert (old.blocks, old.newest, old.omitted) == ((), (), len(list(steps_of(new))) + new.omitted)
    assert 0 < new.omitted < 1_000
    assert cluster.state.attempt_log_chars <= 10_000
    cluster.apply(DeleteJob("b"))
    assert list(cluster.state.attempt_logs) == [jobs[0].uid]
