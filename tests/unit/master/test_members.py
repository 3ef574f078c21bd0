"""The leader sends a job master the state of all its workers once, and then only changes."""

import asyncio
from typing import Any

import pytest
from msgspec import msgpack
from msgspec.structs import replace

from tests.unit.exec.test_member_protocol import until
from tests.unit.sched.support import Cluster
from tiflow.daemon import pacing as slices
from tiflow.master.leader.members import MemberTracker
from tiflow.master.sessions.session import Session
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.sched.state.commands import (
    ExpireExecutor,
    Place,
    PlaceTasks,
    StartWorkers,
    StopWorkers,
    SubmitJob,
    TaskEvent,
    TaskEvents,
)
from tiflow.sched.state.model import Executor, Job, Placement
from tiflow.spec.model import DEFAULT_RETRY, MASTER_GROUP, Framework, GroupSpec, JobSpec

CONFIGS = (b"\x91\x80",)  #: an empty configuration
RETRY = replace(DEFAULT_RETRY, attempts=3)


async def fail(uid: int, error: Exception) -> None:
    raise error


class Harness:
    """A tracker, its cluster and its sessions. The job master and two workers run on executor a."""

    def __init__(self) -> None:
        self.cluster = Cluster()
        self.executor: Executor = self.cluster.register("a", slots=9)
        self.sessions: dict[str, Session] = {}
        self.tracker = MemberTracker(7, self.cluster.machine, self.sessions, fail)
        spec = JobSpec("j", (GroupSpec(MASTER_GROUP, Framework("t")),), open=True)
        self.job: Job = self.cluster.apply(SubmitJob(spec, "token", self.cluster.now_ms))
        self.master = self.place(MASTER_GROUP, 0, 1)
        for name in ("w0", "w1"):
            self.start(name)
        self.workers = [self.place(name, 0, 1) for name in ("w0", "w1")]
        self.worker = self.workers[0]
        self.session = self.connect()

    def start(self, name: str) -> None:
        self.cluster.apply(
            StartWorkers(self.job.uid, 1, GroupSpec(name, Framework("t", "kind"), 1, CONFIGS, retry=RETRY))
        )

    def place(self, group: str, start: int, stop: int, attempt: int = 1) -> Placement:
        one = self.executor
        place = Place(self.job.uid, group, start, stop, attempt, one.uid, one.incarnation)
        (placement,) = self.cluster.apply(PlaceTasks((place,)))
        return placement

    def connect(self) -> Session:
        session = self.sessions[self.executor.uid] = Session(self.executor.uid, self.executor.incarnation, 7)
        return session

    def apply_event(self, kind: str, index: int, **fields: Any) -> None:
        event = TaskEvent(self.workers[index].id, 0, 1, kind, **fields)
        self.cluster.apply(TaskEvents(self.executor.uid, self.executor.incarnation, (event,)))

    def report(self, index: int, status: dict[str, Any], *samples: pb.Sample) -> None:
        message = pb.Report(placement=self.workers[index].id, status=msgpack.encode(status), samples=samples)
        self.tracker.take_report(self.session, message)

    def updates(self) -> list[tuple[bool, dict[str, pb.Member]]]:
        list(self.tracker._send_updates())
        messages, self.session._outbox = self.session._outbox, []
        assert all((m.members.term, m.members.placement) == (7, self.master.id) for m in messages)
        return [(m.members.whole, {one.name: one for one in m.members.members}) for m in messages]


@pytest.fixture
def harness() -> Harness:
    return Harness()


def test_the_complete_state_is_sent_once_and_then_only_changes(harness: Harness):
    ((whole, rows),) = harness.updates()
    assert whole
    assert {name: (row.state, row.kind, row.executor) for name, row in rows.items()} == {
        "w0": ("placed", "kind", "a"),
        "w1": ("placed", "kind", "a"),
    }
    assert harness.updates() == []

    harness.apply_event("started", 1)
    harness.report(0, {"n": 1})

    ((whole, rows),) = harness.updates()
    assert not whole
    assert rows["w1"].state == "running"
    assert msgpack.decode(rows["w0"].status) == {"n": 1}
    harness.report(0, {"n": 1})
    assert harness.updates() == [], "an unchanged report causes no update"


def test_the_error_of_a_failed_attempt_is_sent_although_a_retry_follows(harness: Harness):
    harness.updates()
    event = pb.TaskEvent(placement=harness.worker.id, start=0, stop=1, kind="failed", error="ValueError: x")
    harness.tracker.record_ends([event])
    harness.apply_event("failed", 0, error="ValueError: x")

    ((_, rows),) = harness.updates()

    row = rows["w0"]
    assert (row.state, row.attempt, row.failures, row.error) == ("waiting", 2, 1, "ValueError: x")


def test_the_end_of_a_worker_is_sent_with_its_result(harness: Harness):
    harness.updates()
    harness.apply_event("succeeded", 0, results=msgpack.encode([msgpack.encode(42)]))

    ((_, rows),) = harness.updates()

    assert (rows["w0"].state, msgpack.decode(rows["w0"].result)) == ("succeeded", 42)


def test_an_unreadable_result_of_an_older_log_is_sent_as_empty(harness: Harness):
    harness.apply_event("succeeded", 0, results=b"\xc1")

    rows = harness.updates()[0][1]

    assert (rows["w0"].state, rows["w0"].result) == ("succeeded", b"")


def test_a_new_session_receives_the_complete_state(harness: Harness):
    harness.updates()
    harness.session = harness.connect()

    ((whole, rows),) = harness.updates()

    assert whole
    assert set(rows) == {"w0", "w1"}


def test_a_large_update_is_sent_in_parts(harness: Harness, monkeypatch: pytest.MonkeyPatch):
    """A message above the size limit would end the session, and would then be sent again."""
    monkeypatch.setattr("tiflow.master.leader.members.PART_BYTES_MAX", 1_000)
    harness.report(0, {"n": "x" * 800})
    harness.report(1, {"n": "y" * 800})

    list(harness.tracker._send_updates())

    first, last = [message.members for message in harness.session._outbox]
    assert [(part.whole, part.more, [row.name for row in part.members]) for part in (first, last)] == [
        (True, True, ["w0"]),
        (False, False, ["w1"]),
    ]


def test_forgotten_workers_are_no_longer_sent(harness: Harness):
    harness.start("other")
    harness.updates()
    harness.cluster.apply(StopWorkers(harness.job.uid, 1, "other", 0, 2, forget=True))

    ((whole, rows),) = harness.updates()

    assert whole
    assert set(rows) == {"w0", "w1"}


def test_a_job_master_that_does_not_run_gets_no_updates_and_its_reports_are_ignored(harness: Harness):
    harness.updates()
    harness.cluster.apply(ExpireExecutor(harness.executor.uid, harness.executor.incarnation))
    harness.report(0, {"n": 9})

    assert harness.updates() == []
    assert all(
        not member.status for member in harness.tracker.status(harness.cluster.state, harness.cluster.state.jobs["j"])
    )


def test_only_valid_metrics_of_running_attempts_are_shown(harness: Harness):
    good, bad = pb.Sample(name="n", value=2.0, labels={"part": "a"}), pb.Sample(name="no-dash", value=1)
    labeled = [pb.Sample(name="n", labels=labels) for labels in ({"a b": "c"}, {"__name__": "up"}, {"a": "x" * 201})]
    harness.report(1, {}, good, bad, *labeled, pb.Sample(name="n", kind="untold"))

    assert list(harness.tracker.samples()) == [("j", "w1", good)]
    harness.apply_event("succeeded", 1)
    harness.apply_event("succeeded", 0)
    assert list(harness.tracker.samples()) == []


def test_invalid_reports_and_those_of_other_executors_are_ignored(harness: Harness):
    other_session = Session("uid-x", 1, 7)
    harness.tracker.take_report(other_session, pb.Report(placement=harness.worker.id, index=0, status=b"\x80"))
    harness.tracker.take_report(harness.session, pb.Report(placement=harness.worker.id, index=5, status=b"\x80"))
    for status in (b"\xa1\xff", b"\x91" * 16_000 + b"\xc0"):
        harness.tracker.take_report(harness.session, pb.Report(placement=harness.worker.id, index=0, status=status))
    harness.report(0, {"n": "x" * 20_000})

    assert all(
        not member.status for member in harness.tracker.status(harness.cluster.state, harness.cluster.state.jobs["j"])
    )


async def test_other_work_runs_between_the_updates_of_jobs(harness: Harness, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(slices, "SLICE_S", -1.0)
    cluster = harness.cluster
    for id in ("second", "third"):
        harness.job = cluster.apply(SubmitJob(replace(harness.job.spec, id=id), id, cluster.now_ms))
        harness.place(MASTER_GROUP, 0, 1)
    harness.tracker.notify()
    running, outbox = asyncio.create_task(harness.tracker.run()), harness.session._outbox

    await until(lambda: outbox)
    assert len(outbox) == 1
    cluster.apply(SubmitJob(replace(harness.job.spec, id="new"), "new", cluster.now_ms))
    await until(lambda: len(outbox) == 3 or running.done())

    assert running.cancel()
