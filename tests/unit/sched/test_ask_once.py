"""Requests of a job master, and late repeats of them."""

from typing import Any

import pytest

from tests.unit.sched.support import Cluster
from tests.unit.sched.test_framework import place, state_of, submit, workers
from tiflow.errors import FailedPrecondition
from tiflow.sched.state.commands import AskOnce, StartWorkers, StopWorkers
from tiflow.sched.state.model import TaskState


@pytest.fixture
def cluster() -> Cluster:
    return Cluster()


def test_a_late_repeat_of_a_request_of_a_job_master_has_no_effect(cluster: Cluster):
    job, executor = submit(cluster), cluster.register(slots=9)
    place(cluster, job, executor)
    sent: list[AskOnce] = []

    def ask(command: StartWorkers | StopWorkers, settled: int | None = None) -> Any:
        number = len(sent) + 1
        sent.append(AskOnce(number, number if settled is None else settled, command))
        return cluster.apply(sent[-1])

    ask(StartWorkers(job.uid, 1, workers("w")))
    ask(StopWorkers(job.uid, 1, "w", 0, 2))
    assert ask(StopWorkers(job.uid, 1, "w", 0, 2, True)) is True
    assert cluster.apply(sent[2]) is True, "a repeat of the last request gets the same reply"
    assert cluster.apply(sent[0]) is None, "a repeat does not restore a forgotten group"
    assert (job.uid, "w") not in cluster.state.groups

    ask(StartWorkers(job.uid, 1, workers("w", 1)))
    for late in sent[:3]:
        assert cluster.apply(late) is None
    assert state_of(cluster, job, "w") is TaskState.WAITING
    cluster.machine.restore(b"".join(cluster.machine.snapshot()))
    assert cluster.apply(sent[0]) is None, "the number is in the snapshot"

    ask(StartWorkers(job.uid, 1, workers("v")), settled=5)
    ask(StartWorkers(job.uid, 1, workers("u")), settled=5)
    assert cluster.apply(sent[4]).added == 4, "concurrent requests can arrive in any order"


def test_each_attempt_of_a_job_master_has_its_own_numbers(cluster: Cluster):
    job, executor = submit(cluster), cluster.register(slots=9)
    master = place(cluster, job, executor)
    cluster.apply(AskOnce(7, 7, StartWorkers(job.uid, 1, workers("w"))))
    cluster.event(master, "failed")
    cluster.now_ms += 60_000
    place(cluster, job, executor, attempt=2)

    cluster.apply(AskOnce(1, 1, StartWorkers(job.uid, 2, workers("v"))))

    assert (job.uid, "v") in cluster.state.groups
    with pytest.raises(FailedPrecondition):
        cluster.apply(AskOnce(8, 8, StartWorkers(job.uid, 1, workers("u"))))
