"""The placement of async calls that share worker processes."""

from collections import Counter
from random import Random

import pytest

from tests.unit.sched.support import Cluster
from tiflow.sched.plan.shared_workers import TURN_MS
from tiflow.sched.state.commands import BlockTasks, SubmitJob
from tiflow.spec.limits import LimitSpec, LimitUse
from tiflow.spec.model import RUN_ALONE, GroupSpec, JobSpec, Program, Python


def submit(cluster, id, count, program="p", **fields):
    group = GroupSpec("g", Python("m:f", program=Program(program)), count, calls_per_worker=10, **fields)
    return cluster.apply(SubmitJob(JobSpec(id, (group,)), f"token of {id}", cluster.now_ms))


def test_stragglers_keep_the_slots_and_the_memory_of_their_processes():
    cluster = Cluster()
    cluster.register(slots=4, capacity={"memory": 200})
    submit(cluster, "a", 20, resources={"memory": 100})
    first, second = cluster.schedule()
    for placement in (first, second):
        cluster.event(placement, "succeeded", placement.start + 1, placement.stop)

    submit(cluster, "other", 1, program="q", resources={"memory": 100})
    assert not cluster.schedule()
    cluster.event(first, "succeeded", first.start, first.start + 1)
    assert [placement.job_id for placement in cluster.schedule()] == ["other"]


def test_calls_that_join_a_process_leave_their_limit_to_a_task_with_a_higher_priority():
    cluster = Cluster()
    cluster.register(slots=2)
    limits = (LimitUse(LimitSpec("mail", 2)),)
    submit(cluster, "newsletter", 100, limits=limits)
    (running,) = cluster.schedule()
    cluster.submit("urgent", priority=60, limits=limits)
    cluster.event(running, "succeeded", 0, 1)

    assert [placement.job_id for placement in cluster.schedule()] == ["urgent"]


def test_the_jobs_of_a_program_share_a_process():
    cluster = Cluster()
    cluster.register(slots=2)
    for number in range(3):
        submit(cluster, f"j{number}", 1)
    placed = cluster.schedule()
    submit(cluster, "late", 1)
    placed += cluster.schedule()

    assert (len(placed), len({placement.worker for placement in placed})) == (4, 1)


def is_refilled(cluster, running):
    """End the next call of a placement, and return whether its process gets another one."""
    index = next(
        index for index in range(running.start, running.stop) if cluster.state.placements[running.id].has(index)
    )
    cluster.event(running, "succeeded", index, index + 1)
    return running.worker in {placement.worker for placement in cluster.schedule()}


LIMITED = {"limits": (LimitUse(LimitSpec("mail", 100)),)}
COMPETITORS = {
    "plain": lambda cluster: cluster.submit("other"),
    "limited": lambda cluster: cluster.submit("other", **LIMITED),
    "shared": lambda cluster: submit(cluster, "other", 1, program="q"),
    "without memory": lambda cluster: cluster.submit("other", resources={"memory": 100}),
}


@pytest.mark.parametrize("own", [{}, LIMITED])
@pytest.mark.parametrize("kind", COMPETITORS)
def test_an_old_process_is_not_refilled_while_another_job_needs_its_slot(kind, own):
    cluster = Cluster()
    cluster.register(slots=1 + (kind == "without memory"), capacity={"memory": 100})
    submit(cluster, "a", 1_000, resources={"memory": 100}, **own)
    (running,) = cluster.schedule()
    COMPETITORS[kind](cluster)

    assert is_refilled(cluster, running)
    cluster.now_ms += TURN_MS
    assert not is_refilled(cluster, running)


def test_an_old_process_is_refilled_if_no_other_job_would_get_its_slot():
    cluster = Cluster()
    cluster.register(slots=1)
    submit(cluster, "a", 1_000)
    (running,) = cluster.schedule()
    submit(cluster, "same-program", 1_000)
    cluster.submit("less-urgent", priority=10)
    cluster.submit("fits-nowhere", resources={"licenses": 1})
    cluster.now_ms += TURN_MS

    assert is_refilled(cluster, running)


def test_a_job_is_not_starved_by_many_jobs_that_share_a_process():
    cluster = Cluster()
    cluster.register(slots=1)
    for number in range(100):
        submit(cluster, f"j{number}", 1_000)
    plain = cluster.submit("plain")

    for _ in range(5):
        for placement in cluster.schedule():
            cluster.event(placement, "succeeded")
        cluster.now_ms += TURN_MS

    assert cluster.status(plain) == "succeeded"


def test_suspects_run_alone_and_a_blocked_process_has_no_slot():
    cluster = Cluster()
    executor = cluster.register(slots=2)
    submit(cluster, "a", 5)
    (shared,) = cluster.schedule()
    cluster.apply(BlockTasks(shared.id, (0, 1, 2, 3, 4)))
    assert cluster.state.active(executor.uid) == 0

    cluster.event(shared, "released", exit_code=RUN_ALONE)
    (alone,) = cluster.schedule()
    assert (alone.worker, alone.stop - alone.start, alone.failures) == ("", 2, 0)


@pytest.mark.tier(2)
@pytest.mark.parametrize("seed", range(10))
def test_random_histories_never_overbook_an_executor_and_end_all_calls(seed):
    cluster, random = Cluster(), Random(seed)
    executor = cluster.register(slots=3, capacity={"memory": 200})
    use = LimitUse(LimitSpec("few", 15))
    options = [{}, {"resources": {"memory": 100}}, {"limits": (use,)}, {"program": "q"}]
    jobs = []
    for step in range(3_000):
        cluster.now_ms += 500
        if step < 100 and random.random() < 0.15:
            jobs.append(submit(cluster, f"j{step}", random.randint(1, 25), **random.choice(options)))
        if step == 50:
            executor = cluster.crash(executor)
        cluster.schedule()
        placements = list(cluster.state.placements.values())
        if step >= 100 and not (placements or cluster.state.usage_of("default").waiting):
            break
        calls = Counter()
        for row in placements:
            memory = cluster.state.placed_spec(row).resources.get("memory", 0)
            for index in range(row.start, row.stop):
                if row.has(index):
                    calls[row.worker or (row.id, index), memory] += 1
        assert len(calls) <= 3
        assert sum(memory for _, memory in calls) <= 200
        assert max(calls.values(), default=0) <= 10
        if placements:
            row = random.choice(placements)
            start = random.randrange(row.start, row.stop)
            kind, code = random.choice([("succeeded", 0)] * 8 + [("released", 0), ("released", RUN_ALONE)])
            cluster.event(row, kind, start, row.stop, exit_code=code)

    assert {cluster.status(job) for job in jobs} == {"succeeded"}
