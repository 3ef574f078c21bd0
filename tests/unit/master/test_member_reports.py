"""The leader keeps the reports of members."""

import pytest

from tests.unit.master.test_members import fail
from tests.unit.sched.support import Cluster
from tests.unit.sched.test_framework import place, submit
from tiflow.master.leader.members import MemberTracker
from tiflow.master.sessions.session import Session
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.sched.state.model import Placement


@pytest.fixture
def cluster() -> Cluster:
    return Cluster()


def report(placement: Placement, index: int, status: bytes = b"") -> pb.Report:
    sample = pb.Sample(name="done", value=index)
    return pb.Report(placement=placement.id, index=index, status=status, samples=[sample])


def test_only_reports_of_the_executor_that_runs_the_attempt_are_accepted(cluster: Cluster):
    job, executor = submit(cluster), cluster.register(slots=9)
    running = place(cluster, job, executor)
    tracker = MemberTracker(1, cluster.machine, {}, fail)

    tracker.take_report(Session("uid-other", executor.incarnation, 1), report(running, 0, b"lie"))
    tracker.take_report(Session(executor.uid, executor.incarnation - 1, 1), report(running, 0, b"late"))
    tracker.take_report(Session(executor.uid, executor.incarnation, 1), report(running, 1, b"no such index"))

    assert [member.status for member in tracker.status(cluster.state, cluster.state.jobs["j"])] == [{}]
    assert list(tracker.samples()) == []
