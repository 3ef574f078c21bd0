"""Jobs that are paused, retried within limits, or fail because of a timeout."""

import re
from pathlib import Path
from typing import Any

import pytest
from msgspec import msgpack
from msgspec.structs import replace

from tests.support.invariants import JOB_TRANSITIONS, TASK_TRANSITIONS
from tests.unit.sched.support import KEPT, POLICY, THREE_ATTEMPTS, Cluster
from tiflow.errors import NotFound
from tiflow.sched.apply.machine import Machine
from tiflow.sched.plan.duties import due, next_due_ms
from tiflow.sched.plan.explain import explain
from tiflow.sched.plan.planner import plan
from tiflow.sched.state.commands import (
    CancelJob,
    DeleteJob,
    ExpireExecutor,
    ExpireJob,
    PauseJob,
    Place,
    PlaceTasks,
    RerunLost,
    ResumeJob,
    SubmitJob,
    TaskEvent,
    TaskEvents,
)
from tiflow.sched.state.model import Job, JobState, TaskState
from tiflow.spec.model import TASK_FAILED, Command, GroupSpec, JobSpec, Python, RetryPolicy

DOCS = Path(__file__).parents[3] / "docs"


@pytest.fixture
def cluster() -> Cluster:
    return Cluster()


def submit(cluster: Cluster, *, count: int = 1, retry: RetryPolicy = POLICY, id: str = "j", **limits: Any) -> Job:
    group = GroupSpec("g", limits.pop("work", Command(("true",))), count, retry=retry)
    return cluster.apply(SubmitJob(JobSpec(id, (group,), **limits), f"token of {id}", cluster.now_ms))


def late(cluster: Cluster) -> list[int]:
    """Return the uids of the jobs whose deadline has passed."""
    return [command.uid for command in due(cluster.state, (), cluster.now_ms) if isinstance(command, ExpireJob)]


# Pause.


def test_tasks_of_a_paused_job_are_not_placed(cluster):
    job, executor = cluster.submit(count=4), cluster.register()
    running = cluster.place(job, executor, 0, 2)
    late_plan = PlaceTasks((Place(job.uid, "g", 2, 4, 1, executor.uid, executor.incarnation),))

    cluster.apply(PauseJob(job.id))

    assert cluster.status(job) is JobState.PAUSING
    assert plan(cluster.state, cluster.now_ms, {executor.uid: 100}) == []
    assert cluster.apply(late_plan) == ()
    (reason,) = explain(cluster.state, job.uid, cluster.now_ms, {executor.uid: 100})
    assert reason.summary == "g: 2 of 4 tasks wait: the job is paused"
    cluster.event(running, "succeeded")
    assert cluster.status(job) is JobState.PAUSED
    cluster.apply(ResumeJob(job.id))
    assert cluster.status(job) is JobState.RUNNING
    assert len(cluster.apply(late_plan)) == 1


def test_a_copy_of_the_jobs_receives_every_change_of_state(cluster):
    job, executor = cluster.submit(count=2), cluster.register()
    states = []

    def record_state() -> None:
        (changed,) = cluster.state.changed_since(cluster.state.revision - 1, 10)
        states.append(str(cluster.status(changed)))

    placement = cluster.place(job, executor, 0, 1)
    record_state()
    cluster.apply(PauseJob(job.id))
    record_state()
    cluster.event(placement, "failed")
    record_state()
    cluster.apply(ResumeJob(job.id))
    record_state()

    assert states == ["running", "pausing", "paused", "running"]


def test_repeated_pause_and_resume_commands_have_no_effect(cluster):
    job = cluster.submit()
    cluster.apply(PauseJob(job.id))
    paused = cluster.state.jobs[job.id]

    cluster.apply(PauseJob(job.id, job.uid))

    assert cluster.state.jobs[job.id] == paused
    cluster.apply(ResumeJob(job.id))
    resumed = cluster.state.jobs[job.id]
    cluster.apply(ResumeJob(job.id))
    assert cluster.state.jobs[job.id] == resumed
    assert cluster.status(job) is JobState.WAITING, "no task was ever placed"


def test_a_pausing_job_ends_if_all_its_tasks_end(cluster):
    job, executor = cluster.submit(), cluster.register()
    placement = cluster.place(job, executor, 0, 1)
    cluster.apply(PauseJob(job.id))

    cluster.event(placement, "succeeded", results=KEPT)

    assert cluster.status(job) is JobState.SUCCEEDED
    cluster.apply(ExpireExecutor(executor.uid, executor.incarnation))
    cluster.apply(RerunLost(job.uid, 0, 0, is_retry=True))
    assert cluster.status(job) is JobState.RUNNING, "the end of the job has ended its pause"


def test_a_task_that_fails_while_its_job_is_pausing_waits_until_it_is_resumed(cluster):
    job, executor = cluster.submit(), cluster.register()
    placement = cluster.place(job, executor, 0, 1)
    cluster.apply(PauseJob(job.id))
    cluster.event(placement, "failed")
    cluster.now_ms += 5_000

    assert cluster.status(job) is JobState.PAUSED
    assert plan(cluster.state, cluster.now_ms, {executor.uid: 100}) == []
    cluster.apply(ResumeJob(job.id))
    assert len(plan(cluster.state, cluster.now_ms, {executor.uid: 100})) == 1


@pytest.mark.parametrize("command", [PauseJob, ResumeJob])
def test_a_job_that_has_ended_or_is_canceled_cannot_be_paused_or_resumed(cluster, command):
    job = cluster.submit(count=2)
    placement = cluster.place(job, cluster.register(), 0, 1)
    for end, state in (
        (lambda: cluster.apply(CancelJob(job.id)), JobState.CANCELING),
        (lambda: cluster.event(placement, "canceled"), JobState.CANCELED),
    ):
        end()
        before = cluster.state.jobs[job.id]
        cluster.apply(command(job.id))
        assert cluster.state.jobs[job.id] == before
        assert cluster.status(job) is state
    with pytest.raises(NotFound):
        cluster.apply(command(job.id, uid=job.uid + 1))


def test_a_job_can_be_canceled_while_it_is_paused_or_waits_for_a_retry(cluster):
    executor = cluster.register(slots=4)
    paused, pausing, waiting = (submit(cluster, id=id, count=2) for id in "abc")
    running = cluster.place(pausing, executor, 0, 1)
    cluster.event(cluster.place(waiting, executor, 0, 2), "failed")
    for job in (paused, pausing):
        cluster.apply(PauseJob(job.id))

    for job in (paused, pausing, waiting):
        cluster.apply(CancelJob(job.id))

    assert [cluster.status(job) for job in (paused, pausing, waiting)] == ["canceled", "canceling", "canceled"]
    cluster.event(running, "canceled")
    assert cluster.status(pausing) is JobState.CANCELED
    for job in (paused, pausing, waiting):
        cluster.apply(DeleteJob(job.id))
        again = cluster.apply(SubmitJob(job.spec, f"another token of {job.id}", cluster.now_ms))
        assert again.uid > job.uid, "its id can be used again"


# Retries.


@pytest.mark.parametrize(
    ("work", "event", "is_retried", "is_retried_with_task_failed"),
    [
        (Command(("x",)), {"exit_code": 3}, True, True),
        (Command(("x",)), {"exit_code": -9}, True, True),
        (Command(("x",)), {"exit_code": 4}, False, False),
        (Command(("x",)), {"exit_code": -11}, False, True),
        (Command(("x",)), {"error": "timed out"}, False, True),
        (Python("a:b"), {"error": "timed out"}, False, True),
        (Python("a:b"), {"error": "its process exited", "exit_code": 3}, False, True),
        (Python("a:b"), {"error": "KeyError: 'x'", "exception": msgpack.encode(b"raised")}, True, True),
        (Python("a:b"), {"error": "ValueError", "exception": msgpack.encode(b"raised"), "final": True}, False, False),
    ],
)
def test_only_the_failures_in_retry_on_are_retried(cluster, work, event, is_retried, is_retried_with_task_failed):
    listed = (3, -9) if isinstance(work, Command) else ("KeyError",)
    executor = cluster.register()
    for retry_on, expected in ((listed, is_retried), ((*listed, TASK_FAILED), is_retried_with_task_failed)):
        job = submit(cluster, id=f"j{len(retry_on)}", work=work, retry=replace(THREE_ATTEMPTS, retry_on=retry_on))

        cluster.event(cluster.place(job, executor, 0, 1), "failed", **event)

        assert cluster.task(job)[0] is (TaskState.WAITING if expected else TaskState.FAILED)


def test_a_task_with_unlimited_attempts_is_retried_for_ever_with_a_growing_backoff(cluster):
    job, executor = submit(cluster, retry=RetryPolicy(0, 1, 2, 60)), cluster.register()
    waits = []
    for attempt in range(1, 12):
        cluster.event(cluster.place(job, executor, 0, 1, attempt=attempt), "failed")
        (retry,) = cluster.state.retries[job.uid, "g"].values()
        waits.append(round((retry.due_at_ms - cluster.state.now_ms) / 1_000))
        cluster.now_ms += 70_000

    assert waits[:3] == [1, 2, 4]
    assert all(54 <= wait <= 66 for wait in waits[6:])
    assert cluster.status(job) is JobState.RUNNING


def test_a_task_with_unlimited_attempts_that_crashes_executors_waits_longer_each_time(cluster):
    job, waits = submit(cluster, retry=RetryPolicy(0, 1, 2, 60)), []
    for attempt in range(1, 15):
        executor = cluster.register(f"e{attempt}", boot_id=str(attempt))
        cluster.place(job, executor, 0, 1, attempt=attempt)
        cluster.apply(ExpireExecutor(executor.uid, executor.incarnation))
        (retry,) = cluster.state.retries[job.uid, "g"].values()
        waits.append(round((retry.due_at_ms - cluster.state.now_ms) / 1_000))
        cluster.now_ms += 70_000

    assert waits[:7] == [0, 0, 0, 0, 1, 2, 4]
    assert min(waits[11:]) >= 54
    assert cluster.status(job) is JobState.RUNNING


def test_a_job_fails_as_soon_as_max_failures_is_reached(cluster):
    job, executor = submit(cluster, count=10, retry=RetryPolicy(1), max_failures=2), cluster.register(slots=4)
    placement = cluster.place(job, executor, 0, 4)
    cluster.event(placement, "failed", 0, 1)
    assert cluster.status(job) is JobState.RUNNING

    cluster.event(placement, "failed", 1, 2)

    assert cluster.status(job) is JobState.CANCELING
    assert list(cluster.state.closing) == [job.uid], "the leader stops running tasks of these jobs"
    assert cluster.state.jobs[job.id].failure == "2 tasks failed (max-failures = 2)"
    cluster.apply(CancelJob(job.id))
    cluster.event(placement, "canceled", 2, 4)
    assert cluster.status(job) is JobState.FAILED, "it had failed before it was canceled"
    assert not cluster.state.closing
    assert [cluster.task(job, index)[0] for index in (0, 2, 9)] == ["failed", "canceled", "canceled"]


def test_a_job_that_fails_early_keeps_no_retries_of_the_same_command(cluster):
    """Otherwise a snapshot would contain them, and plans would check them."""
    job, executor = submit(cluster, count=2, retry=RetryPolicy(2), max_failures=1), cluster.register()
    placement = cluster.place(job, executor, 0, 2)
    events = (TaskEvent(placement.id, 0, 1, "failed"), TaskEvent(placement.id, 1, 2, "failed", final=True))
    cluster.apply(TaskEvents(executor.uid, executor.incarnation, events))

    assert cluster.status(job) is JobState.FAILED
    assert not cluster.state.retries
    assert not cluster.state.queues


# Timeouts.


def test_a_job_that_exceeds_its_timeout_fails(cluster):
    job, executor = submit(cluster, count=3, job_timeout_ms=10_000), cluster.register()
    placement = cluster.place(job, executor, 0, 1)
    assert next_due_ms(cluster.state, cluster.now_ms) == cluster.now_ms + 10_000

    cluster.now_ms += 9_999
    assert not late(cluster)
    assert cluster.apply(ExpireJob(job.uid)) == "", "its deadline has not passed"
    cluster.now_ms += 1
    assert late(cluster) == [job.uid]
    assert cluster.apply(ExpireJob(job.uid)) == "timed out after 10000 ms (deadline)"

    assert cluster.status(job) is JobState.CANCELING
    assert not late(cluster)
    assert cluster.apply(ExpireJob(job.uid)) == "", "it has already failed"
    cluster.event(placement, "released")
    assert cluster.status(job) is JobState.FAILED
    assert next_due_ms(cluster.state, cluster.now_ms) is None


def test_a_job_fails_if_no_task_is_placed_within_its_queue_timeout(cluster):
    waiting, placed = (submit(cluster, id=id, queue_timeout_ms=500) for id in "ab")
    cluster.place(placed, cluster.register(), 0, 1)
    cluster.apply(PauseJob(waiting.id))

    cluster.now_ms += 500

    assert late(cluster) == [waiting.uid]
    assert "without a placed task (expires)" in cluster.apply(ExpireJob(waiting.uid))
    assert cluster.status(waiting) is JobState.FAILED
    assert cluster.apply(ExpireJob(placed.uid)) == ""


def test_deadlines_use_log_time_and_survive_a_restart(cluster):
    job = submit(cluster, job_timeout_ms=10_000, queue_timeout_ms=4_000)
    cluster.now_ms += 3_000
    cluster.submit("other")
    restarted = Machine()

    restarted.restore(b"".join(cluster.machine.snapshot()))

    assert next_due_ms(restarted.state, cluster.now_ms) == cluster.now_ms + 1_000
    assert due(restarted.state, (), cluster.now_ms + 1_000) == [ExpireJob(job.uid)]


def test_a_job_that_has_ended_has_no_deadline_even_if_a_task_runs_again(cluster):
    job, executor = submit(cluster, job_timeout_ms=10_000), cluster.register()
    cluster.event(cluster.place(job, executor, 0, 1), "succeeded", results=KEPT)
    cluster.apply(ExpireExecutor(executor.uid, executor.incarnation))
    cluster.now_ms += 20_000

    cluster.apply(RerunLost(job.uid, 0, 0, is_retry=True))

    assert not late(cluster)
    assert cluster.status(job) is JobState.RUNNING


def test_deadlines_of_deleted_jobs_are_dropped(cluster):
    submit(cluster, id="stays", job_timeout_ms=1)
    for number in range(300):
        submit(cluster, id=f"j{number}", job_timeout_ms=1_000_000)
        cluster.apply(CancelJob(f"j{number}"))
        cluster.apply(DeleteJob(f"j{number}"))

    assert len(list(cluster.state.deadlines)) == 1


# Helpers and documentation.


@pytest.mark.parametrize(("heading", "table"), [("job", JOB_TRANSITIONS), ("task", TASK_TRANSITIONS)])
def test_the_documented_life_cycle_matches_the_code(heading, table):
    text = (DOCS / "concepts/jobs.md").read_text()
    section = text.partition(f"## The states of a {heading}")[2].partition("\n## ")[0]

    rows = re.findall(r"^\| `([^`]+)` \|[^|]*\|([^|]*)\|$", section, re.MULTILINE)

    assert {state: set(re.findall(r"`([^`]+)`", after)) for state, after in rows} == table
