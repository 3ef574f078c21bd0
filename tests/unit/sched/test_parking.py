"""Jobs that can get no slot do not make plans more expensive, and are placed as soon as they can be."""

import sys
from collections import Counter
from collections.abc import Callable

import pytest

from tests.unit.sched import support
from tiflow.sched.plan.budget import ScanBudget
from tiflow.sched.plan.planner import plan
from tiflow.sched.state.commands import (
    FORMAT,
    CancelJob,
    DrainExecutor,
    PlaceTasks,
    PutSecret,
    SetFormat,
    UndrainExecutor,
)
from tiflow.sched.state.model import Placement, Secret
from tiflow.spec.model import Selector


class Cluster(support.Cluster):
    """Plans like a leader. Executor `small` is idle, and the only slot of `big` is in use."""

    def __init__(self) -> None:
        super().__init__()
        self.apply(SetFormat(FORMAT))
        self.scans = ScanBudget()
        self.keys = {"known"}
        self.small = self.register("small", slots=1, capacity={"memory": 500})
        self.big = self.register("big", slots=1, labels={"k": "big"}, capacity={"memory": 10_000})
        self.hog = self.place(self.submit("hog"), self.big, 0, 1)

    def cycle(self) -> list[Placement]:
        placed: list[Placement] = []
        targets = {uid: executor.slots for uid, executor in self.state.executors.items()}
        while True:
            if places := plan(self.state, self.now_ms, targets, scans=self.scans, keys=self.keys):
                placed += self.apply(PlaceTasks(tuple(places)))
            elif not self.scans.cut:
                return placed


@pytest.fixture(autouse=True)
def _without_checks(monkeypatch):
    monkeypatch.setattr(support, "check", lambda state: None)  # O(jobs) per command


def for_big(cluster: Cluster, n: int, count: int = 1) -> object:
    return cluster.submit(f"x{n}", count=count, selectors=(Selector("k", "in", ("big", str(n))),))


def for_drained(cluster: Cluster, n: int) -> None:
    if not n:
        cluster.apply(DrainExecutor("big"))
        cluster.event(cluster.hog, "succeeded")
    for_big(cluster, n)


def for_memory(cluster: Cluster, n: int) -> None:
    if not n:
        executor = cluster.register("wide", slots=2, capacity={"memory": 10_000})
        cluster.event(cluster.hog, "succeeded")
        cluster.apply(DrainExecutor("big"))
        cluster.hog = cluster.place(cluster.submit("wide", resources={"memory": 9_000}), executor, 0, 1)
    cluster.submit(f"x{n}", resources={"memory": 6_000 + n})


def for_secret(cluster: Cluster, n: int) -> None:
    cluster.apply(PutSecret(Secret("default/s", "unknown", b"x" * 32)))
    cluster.submit(f"x{n}", secrets={"S": "default/s"})


def an_hour_later(cluster: Cluster) -> None:
    cluster.now_ms += 3_600_000


#: how to submit the nth job that must wait, and how to end the reason
REASONS: dict[str, tuple[Callable[[Cluster, int], object], Callable[[Cluster], object]]] = {
    "labels": (
        lambda cluster, n: cluster.submit(f"x{n}", selectors=(Selector("k", "eq", (str(n),)),)),
        lambda cluster: cluster.register("new", labels={"k": "77"}),
    ),
    "resource": (
        lambda cluster, n: cluster.submit(f"x{n}", resources={"gpu": 1}),
        lambda cluster: cluster.register("new", capacity={"gpu": 1}),
    ),
    "slots": (for_big, lambda cluster: cluster.event(cluster.hog, "succeeded")),
    "memory": (for_memory, lambda cluster: cluster.event(cluster.hog, "succeeded")),
    "drain": (for_drained, lambda cluster: cluster.apply(UndrainExecutor("big"))),
    "secret": (for_secret, lambda cluster: cluster.keys.add("unknown")),
    "retry": (
        lambda cluster, n: cluster.event(cluster.place(cluster.submit(f"x{n}"), cluster.small, 0, 1), "failed"),
        an_hour_later,
    ),
}


def with_waiting_jobs(reason: str, count: int) -> Cluster:
    cluster = Cluster()
    for n in range(count):
        REASONS[reason][0](cluster, n)
    assert cluster.cycle() == []
    return cluster


def calls(work: Callable[[], object]) -> int:
    """Return the number of function calls and returns during `work`."""
    events: list[str] = []
    sys.setprofile(lambda frame, event, arg: events.append(event))
    try:
        work()
    finally:
        sys.setprofile(None)
    return len(events)


@pytest.mark.tier(2)
@pytest.mark.parametrize("reason", REASONS)
def test_waiting_jobs_do_not_add_to_the_work_for_another_job(reason):
    def work(count: int) -> int:
        cluster = with_waiting_jobs(reason, count)
        cluster.apply(CancelJob("x5"))
        job = cluster.submit("other")
        found = calls(cluster.cycle)
        assert job.uid in cluster.state.of_job
        return found

    assert work(400) < 1.2 * work(100)


def test_jobs_that_wait_for_an_executor_do_not_add_to_the_work_for_the_next_of_them():
    def work(count: int) -> int:
        cluster = with_waiting_jobs("slots", count)
        cluster.event(cluster.hog, "succeeded")
        return calls(cluster.cycle)

    assert work(400) < 1.2 * work(100)


@pytest.mark.parametrize("reason", REASONS)
def test_a_parked_job_is_placed_when_its_reason_ends(reason):
    cluster = with_waiting_jobs(reason, 100)

    REASONS[reason][1](cluster)

    assert [placement.job_id[0] for placement in cluster.cycle()] == ["x"]


def test_jobs_take_turns_although_many_others_are_parked():
    cluster = with_waiting_jobs("labels", 300)
    for name in "ab":
        cluster.submit(name, count=100)
    for n in (1_000, 1_001):
        for_big(cluster, n, count=100)
    turns, running = Counter[str](), [cluster.hog]

    for _ in range(120):
        cluster.event(running.pop(0), "succeeded")
        running += cluster.cycle()
        turns[running[-1].job_id] += 1

    assert len(turns) == 4
    assert min(turns.values()) >= 10, turns


def test_canceled_jobs_are_forgotten():
    cluster = with_waiting_jobs("slots", 10)
    REASONS["labels"][0](cluster, 10)
    cluster.cycle()

    for n in range(11):
        cluster.apply(CancelJob(f"x{n}"))
    cluster.cycle()

    parking = cluster.scans.parking
    assert (parking.reasons, parking.lists, parking.tests) == ({}, {}, 0)
