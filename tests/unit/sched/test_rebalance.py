"""The workers of a job are spread evenly, and again after a rolling restart."""

from collections import Counter

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.unit.sched.support import Cluster
from tiflow.sched.plan.rebalance import members_per_executor, search_worker_to_move
from tiflow.sched.state.commands import StartWorkers, SubmitJob
from tiflow.spec.data.items import items_encode
from tiflow.spec.model import MEMBER_RETRY, Framework, GroupSpec, JobSpec, PlacementPolicy


def worker_to_move(*arguments):
    return next(filter(None, search_worker_to_move(*arguments)), None)


def start(cluster: Cluster, id: str, workers: int, **policy: object) -> None:
    master = GroupSpec("master", Framework("t"), retry=MEMBER_RETRY)
    job = cluster.apply(SubmitJob(JobSpec(id, (master,), open=True), id, cluster.now_ms))
    run(cluster)
    for number in range(workers):
        spec = GroupSpec(
            f"w{number}",
            Framework("t", "w"),
            items=items_encode([{}]),
            retry=MEMBER_RETRY,
            placement=PlacementPolicy(**policy),
        )
        cluster.apply(StartWorkers(job.uid, 1, spec))
    run(cluster)


def run(cluster: Cluster) -> None:
    for placement in cluster.schedule():
        cluster.event(placement, "started")
    cluster.now_ms += 1_000


def rebalance(cluster: Cluster) -> int:
    """Move workers as the leader does. Return the number of moves."""
    state, moves = cluster.state, 0
    targets = {uid: one.slots for uid, one in state.executors.items()}
    arrivals = {uid: one.registered_at_ms for uid, one in state.executors.items()}
    for job in list(state.jobs.values()):
        while placement := worker_to_move(state, job, targets, arrivals, members_per_executor(state)):
            cluster.event(placement, "canceled")
            run(cluster)
            moves += 1
    return moves


def counts(cluster: Cluster) -> list[int]:
    found = Counter(row.executor for row in cluster.state.placements.values() if row.group != "master")
    return [found[uid] for uid in sorted(cluster.state.executors)]


@pytest.mark.tier(2)
@settings(max_examples=50, deadline=None)
@given(slots=st.lists(st.integers(13, 60), min_size=2, max_size=5), workers=st.integers(1, 12))
def test_workers_are_even_after_executors_have_joined_and_none_moves_twice(slots: list[int], workers: int):
    cluster = Cluster()
    cluster.register("e0", slots=slots[0])
    start(cluster, "j", workers)
    for number, size in enumerate(slots[1:], start=1):
        cluster.register(f"e{number}", slots=size)

    assert rebalance(cluster) == workers - counts(cluster)[0]
    assert max(counts(cluster)) - min(counts(cluster)) <= 1


def test_jobs_with_one_worker_are_spread_too_unless_they_want_to_be_packed():
    cluster = Cluster()
    cluster.register("e0", slots=20)
    for id in "abc":
        start(cluster, id, 1)
    start(cluster, "packed", 4, strategy="binpack")
    cluster.register("e1", slots=20)

    rebalance(cluster)

    assert counts(cluster) == [4, 3]


def test_placement_policies_apply_to_all_workers_of_a_kind():
    cluster = Cluster()
    for name, zone in (("e0", "a"), ("e1", "b"), ("e2", "b")):
        cluster.register(name, slots=20, labels={"zone": zone})

    start(cluster, "zones", 8, spread_over="zone")
    assert counts(cluster) == [4, 2, 2]

    start(cluster, "apart", 5, max_per_executor=1)
    assert (counts(cluster), rebalance(cluster)) == ([5, 3, 3], 0)


def test_a_worker_does_not_move_to_an_emptier_executor_that_is_older_than_its_placement():
    cluster = Cluster()
    cluster.register("e0", slots=20)
    start(cluster, "j", 4)
    emptier = cluster.register("e1", slots=20)
    newer = cluster.register("e2", slots=20)
    state = cluster.state
    (job,) = state.jobs.values()
    targets = dict.fromkeys(state.executors, 20) | {newer.uid: 0}

    def moves(emptier_since_ms: int) -> bool:
        arrivals = {emptier.uid: emptier_since_ms, newer.uid: cluster.now_ms}
        return worker_to_move(state, job, targets, arrivals, members_per_executor(state)) is not None

    assert moves(cluster.now_ms)
    assert not moves(min(row.placed_at_ms for row in state.placements_of(job.uid)) - 1)
