"""The state machine, lost results, and views of the state."""

import pytest
from msgspec import msgpack

from tests.unit.sched.support import KEPT, Cluster
from tiflow.base.bitsets import runs
from tiflow.errors import (
    Internal,
    InvalidArgument,
    NotFound,
)
from tiflow.sched.apply import machine
from tiflow.sched.apply.machine import Machine, UnreadableEntry
from tiflow.sched.query.tasks import results, task_state, tasks
from tiflow.sched.state.commands import (
    CancelJob,
    DeleteJob,
    ExpireExecutor,
    RerunLost,
    SubmitJob,
)
from tiflow.sched.state.model import (
    Job,
    JobState,
    TaskState,
)
from tiflow.spec.model import Command, GroupSpec, JobSpec, KeptResult, RetryPolicy


@pytest.fixture
def cluster() -> Cluster:
    return Cluster()


# Lost results.


def lost_result(cluster: Cluster) -> Job:
    """Return a finished job whose only result was lost with its executor."""
    job, executor = cluster.submit(), cluster.register()
    cluster.event(cluster.place(job, executor, 0, 1), "succeeded", results=KEPT)
    cluster.apply(ExpireExecutor(executor.uid, executor.incarnation))
    return job


@pytest.mark.parametrize("fields", [{}, {"missing": True}, {"others_from": 0}])
@pytest.mark.parametrize("last", ["succeeded", "failed"])
def test_reading_a_lost_result_does_not_change_an_ended_job(cluster, fields, last):
    group = GroupSpec("g", Command(("true",)), 2, retry=RetryPolicy(1, 0, 1, 0))
    job = cluster.apply(SubmitJob(JobSpec("j", (group,)), "t", cluster.now_ms))
    executor = cluster.register()
    cluster.event(cluster.place(job, executor, 0, 1), "succeeded", results=KEPT)
    cluster.event(cluster.place(job, executor, 1, 2), last)
    cluster.apply(ExpireExecutor(executor.uid, executor.incarnation))
    ended = cluster.state.jobs["j"]

    cluster.apply(RerunLost(job.uid, 0, 0, **fields))
    assert cluster.state.jobs["j"] == ended
    assert cluster.task(job, 0)[0] is TaskState.SUCCEEDED

    cluster.apply(RerunLost(job.uid, 0, 0, is_retry=True, by="ann"))
    assert cluster.task(job, 0) == (TaskState.WAITING, 2)
    assert [(one.kind, one.by) for one in cluster.state.events[job.uid].events][-1] == ("rerun", "ann")


def test_a_task_whose_result_was_lost_runs_again(cluster):
    job = lost_result(cluster)
    assert cluster.status(job) is JobState.SUCCEEDED

    cluster.apply(RerunLost(job.uid, 0, 0, is_retry=True))

    assert cluster.status(job) is JobState.RUNNING
    assert cluster.task(job) == (TaskState.WAITING, 2)
    assert cluster.state.jobs["j"].ended_at_ms == 0


def test_a_repeated_rerun_has_no_effect_even_after_the_task_has_succeeded_again(cluster):
    job = lost_result(cluster)
    cluster.apply(RerunLost(job.uid, 0, 0, is_retry=True))
    cluster.apply(RerunLost(job.uid, 0, 0, is_retry=True))
    cluster.event(cluster.place(job, cluster.register("f"), 0, 1, attempt=2), "succeeded", results=KEPT)

    cluster.apply(RerunLost(job.uid, 0, 0, is_retry=True))

    assert cluster.status(job) is JobState.SUCCEEDED


def test_a_result_that_is_still_available_is_not_computed_again(cluster):
    job, executor = cluster.submit(count=2), cluster.register()
    inline = msgpack.encode([b"small"])
    cluster.event(cluster.place(job, executor, 0, 1), "succeeded", results=KEPT)
    cluster.event(cluster.place(job, executor, 1, 2), "succeeded", results=inline)

    cluster.apply(RerunLost(job.uid, 0, 0, is_retry=True))  # the executor is alive
    cluster.apply(ExpireExecutor(executor.uid, executor.incarnation))
    cluster.apply(RerunLost(job.uid, 1, 1, is_retry=True))  # the result is in the row

    assert cluster.status(job) is JobState.SUCCEEDED


def test_each_result_of_a_row_can_be_lost_once(cluster):
    job, executor = cluster.submit(count=2), cluster.register()
    both = msgpack.encode([[9_999, "a"], [9_999, "b"]])
    cluster.event(cluster.place(job, executor, 0, 2), "succeeded", results=both)
    cluster.apply(ExpireExecutor(executor.uid, executor.incarnation))
    for index in (0, 1):
        cluster.apply(RerunLost(job.uid, 0, index, is_retry=True))
    other = cluster.register("f")
    cluster.event(cluster.place(job, other, 0, 2, attempt=2), "succeeded", results=both)

    for index in (0, 1):
        cluster.apply(RerunLost(job.uid, 0, index, is_retry=True))

    assert cluster.status(job) is JobState.SUCCEEDED


def test_other_results_that_were_lost_with_the_same_executor_are_computed_again_from_a_row_on(cluster):
    job, first, second = cluster.submit(count=6), cluster.register(), cluster.register("f")
    both = msgpack.encode([[9_999, "a"], [9_999, "b"]])
    cluster.event(cluster.place(job, first, 0, 1), "succeeded", results=KEPT)
    cluster.event(cluster.place(job, first, 1, 3), "succeeded", results=both)
    cluster.event(cluster.place(job, second, 3, 4), "succeeded", results=KEPT)
    cluster.event(cluster.place(job, first, 4, 5), "succeeded", results=msgpack.encode([b"small"]))
    cluster.event(cluster.place(job, first, 5, 6), "succeeded", results=KEPT)
    for executor in (first, second):
        cluster.apply(ExpireExecutor(executor.uid, executor.incarnation))

    cluster.apply(RerunLost(job.uid, 4, 5, others_from=1, is_retry=True))

    again = [index for index in range(6) if cluster.task(job, index)[0] is TaskState.WAITING]
    assert again == [1, 2, 5]


def test_lost_results_of_a_canceled_job_are_not_computed_again(cluster):
    job, executor = cluster.submit(count=2), cluster.register()
    cluster.event(cluster.place(job, executor, 0, 1), "succeeded", results=KEPT)
    cluster.apply(CancelJob("j"))
    cluster.apply(ExpireExecutor(executor.uid, executor.incarnation))

    cluster.apply(RerunLost(job.uid, 0, 0, is_retry=True))

    assert cluster.task(job, 0)[0] is TaskState.SUCCEEDED
    assert cluster.status(job) is JobState.CANCELED


@pytest.mark.parametrize("fields", [{}, {"missing": True}])
def test_a_durable_result_is_not_computed_again_while_its_job_runs(cluster, fields):
    job, executor = cluster.submit(count=3), cluster.register()
    durable = msgpack.encode([KeptResult(9_999, "0" * 64, is_blob=True)])
    cluster.event(cluster.place(job, executor, 0, 1), "succeeded", results=durable)
    cluster.event(cluster.place(job, executor, 1, 2), "succeeded", results=KEPT)
    cluster.apply(ExpireExecutor(executor.uid, executor.incarnation))

    cluster.apply(RerunLost(job.uid, 0, 0, **fields))
    cluster.apply(RerunLost(job.uid, 1, 1, others_from=0))

    assert [cluster.task(job, index)[0] for index in (0, 1)] == [TaskState.SUCCEEDED, TaskState.WAITING]


def test_a_rerun_of_an_unknown_result_is_rejected(cluster):
    job = lost_result(cluster)

    with pytest.raises(NotFound):
        cluster.apply(RerunLost(job.uid, 1, 0))
    with pytest.raises(InvalidArgument, match="task 1 has no successful result in row 0 of job j"):
        cluster.apply(RerunLost(job.uid, 0, 1))


# The machine.


def test_an_unreadable_entry_stops_the_process():
    with pytest.raises(UnreadableEntry, match="needs a newer tiflow"):
        Machine().apply(b"\xff")


def test_an_unreadable_snapshot_does_not_change_the_state(cluster):
    cluster.submit()
    data = b"".join(cluster.machine.snapshot())
    before = cluster.machine.digest()

    for damaged in (data[:-1], data[:3], b"\0\0\0\0", b"\0\0\0\x06" + b"\x92\xa3new\x90"):
        with pytest.raises(UnreadableEntry):
            cluster.machine.restore(damaged)

    assert cluster.machine.digest() == before


def test_a_bug_in_a_handler_is_returned_as_an_error_and_changes_nothing(cluster, monkeypatch):
    def buggy(draft, command):
        draft.closed.append(1 / 0)

    monkeypatch.setitem(machine.HANDLERS, CancelJob, buggy)

    reply = machine._apply_command(cluster.machine, CancelJob("j"))

    assert isinstance(reply.error, Internal)
    assert str(reply.error) == "CancelJob: ZeroDivisionError: division by zero"


def test_a_memory_error_is_not_returned_but_raised(cluster, monkeypatch):
    def hungry(draft, command):
        raise MemoryError

    monkeypatch.setitem(machine.HANDLERS, CancelJob, hungry)

    with pytest.raises(MemoryError):
        machine._apply_command(cluster.machine, CancelJob("j"))


def test_a_snapshot_has_the_state_at_the_time_of_the_call(cluster):
    cluster.submit("a")
    expected = b"".join(cluster.machine.snapshot())

    frames = cluster.machine.snapshot()
    cluster.submit("b")

    assert b"".join(frames) == expected


def test_log_time_never_decreases(cluster):
    cluster.submit("a")
    cluster.now_ms -= 500
    cluster.submit("b")

    assert cluster.state.now_ms == cluster.now_ms + 500
    assert cluster.state.wall_ms == cluster.now_ms


# Changes.


def test_changes_are_returned_once_and_in_the_order_of_the_last_write(cluster):
    a, b, c = (cluster.submit(id) for id in "abc")
    cluster.apply(CancelJob("a"))
    cluster.apply(DeleteJob("a"))
    cluster.apply(CancelJob("b"))

    changed = cluster.state.changed_since(0, 9)

    assert [(record.mod_revision, record.uid) for record in changed] == [(3, c.uid), (5, a.uid), (6, b.uid)]
    assert cluster.state.changed_since(0, 1) == changed[:1]
    assert cluster.state.changed_since(5, 9) == changed[2:]


def test_changes_of_one_revision_are_returned_together(cluster):
    jobs, executor = [cluster.submit(id) for id in "abc"], cluster.register()
    for job in jobs:
        cluster.place(job, executor, 0, 1)
    revision = cluster.state.revision
    for job in jobs:
        cluster.apply(CancelJob(job.id))
    cluster.apply(ExpireExecutor(executor.uid, executor.incarnation))

    assert len(cluster.state.changed_since(revision, 1)) == 3


def test_the_revision_of_a_job_includes_changes_of_its_groups(cluster):
    job, executor = cluster.submit(count=2), cluster.register()
    placement = cluster.place(job, executor, 0, 2)
    record = cluster.state.jobs["j"]

    cluster.event(placement, "succeeded", 0, 1)

    assert cluster.state.jobs["j"] == record
    assert cluster.state.job_revision(record) == cluster.state.revision


# Views.


def test_tasks_are_returned_as_ranges(cluster):
    job, executor = cluster.submit(count=10), cluster.register()
    placement = cluster.place(job, executor, 0, 8)
    cluster.event(placement, "started", 0, 2)
    cluster.event(placement, "succeeded", 1, 3)
    cluster.event(placement, "failed", 6, 7, final=True)
    cluster.event(placement, "released", 7, 8)

    shown = [(row.start, row.stop, row.state, row.attempt) for row in tasks(cluster.state, job, 9)]

    assert shown == [
        (0, 1, "running", 1),
        (3, 6, "placed", 1),
        (7, 8, "waiting", 2),
        (6, 7, "failed", 0),
        (1, 3, "succeeded", 0),
        (8, 10, "waiting", 1),
    ]
    assert len(tasks(cluster.state, job, 2)) == 2


def test_an_unknown_task_index_raises_index_error(cluster):
    job = cluster.submit(count=2)

    with pytest.raises(IndexError, match="task 2 of group"):
        task_state(cluster.state, job, "g", 2)


def test_results_are_returned_from_a_given_row_on(cluster):
    job, executor = cluster.submit(count=3), cluster.register()
    for index in range(3):
        cluster.event(cluster.place(job, executor, index, index + 1), "succeeded", results=KEPT)

    assert [row.start for _, row in results(cluster.state, job.uid, 1, 1)] == [1]
    assert [row.start for _, row in results(cluster.state, job.uid, 1, 9)] == [1, 2]
    assert results(cluster.state, 999, 0, 9) == []


def test_runs_returns_the_ranges_of_set_bits():
    assert list(runs(0b1011_0011, 10)) == [(10, 12), (14, 16), (17, 18)]
    assert list(runs(0, 10)) == []
    assert list(runs((1 << 512) - 1, 5)) == [(5, 517)]


def test_a_job_without_tasks_is_finished_when_it_is_submitted(cluster):
    spec = JobSpec("j", (GroupSpec("g", Command(("true",)), 0),), job_timeout_ms=9)
    job = cluster.apply(SubmitJob(spec, "t", cluster.now_ms))

    assert cluster.status(job) == "succeeded"
    assert cluster.state.jobs["j"].ended_at_ms
