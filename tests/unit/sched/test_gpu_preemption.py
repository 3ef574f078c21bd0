"""The leader preempts for a GPU only if that frees one, on whichever devices the fractions are."""

from itertools import product

import pytest
from hypothesis import assume, given
from hypothesis import strategies as st
from msgspec.structs import replace

from tests.unit.sched.test_reservations import HOUR_MS, PROPERTY, flood, one, preempted, runs_of, wait_ms
from tests.unit.sched.workload import GRACE_MS, Arrival, Replay
from tiflow.sched.state.commands import BlockTasks


def holders(*tasks: tuple[int, bool]) -> list[Arrival]:
    return [one(0, HOUR_MS, cores=0, gpu=gpu, priority=10, preemptible=allows) for gpu, allows in tasks]


def urgent(gpu: int, members: int = 1) -> Arrival:
    return one(1_000, count=members, cores=0, gpu=gpu, priority=90, gang=members > 1)


@pytest.mark.parametrize(
    ("running", "job", "victims"),
    [
        ([(500, True), (500, False)] * 2, urgent(1_000), 0),
        ([(500, True), (500, False)] * 2, urgent(500), 1),
        ([(500, True)] * 4, urgent(1_000), 3),
        ([(500, True), (500, True), (1_000, False)], urgent(1_000), 2),
        ([(1_000, True), (500, False), (500, False)], urgent(1_000), 0),
        ([(500, True)] * 4, urgent(1_000, members=2), 4),
    ],
)
def test_victims_on_two_devices(running: list[tuple[int, bool]], job: Arrival, victims: int) -> None:
    runs = Replay([8], gpus=2).run([*holders(*running), job], 60_000)
    assert len(preempted(runs)) == victims
    assert (wait_ms(runs, job) <= GRACE_MS) == bool(victims)


@pytest.mark.tier(2)
@given(
    st.integers(1, 3),
    st.lists(st.tuples(st.sampled_from([250, 400, 500, 600, 1_000]), st.booleans()), min_size=2, max_size=6),
    st.sampled_from([(300, 1), (500, 1), (750, 1), (1_000, 1), (2_000, 1), (1_000, 2)]),
)
@PROPERTY
def test_after_a_preemption_every_distribution_has_room(
    gpus: int, running: list[tuple[int, bool]], wanted: tuple[int, int]
) -> None:
    need, members = wanted
    assume(1_000 * gpus - need * members < sum(gpu for gpu, _ in running) <= 1_000 * gpus)
    others = holders(*running)
    runs = Replay([8], gpus=gpus).run([*others, urgent(need, members)], 60_000)
    left = [job.gpu for job in others if not preempted(runs_of(runs, job))]
    if len(left) == len(others):
        return
    for devices in product(range(gpus), repeat=len(left)):
        loads = [sum(gpu for gpu, at in zip(left, devices, strict=True) if at == one) for one in range(gpus)]
        fitting = sum(load + min(need, 1_000) <= 1_000 for load in loads)
        assert max(loads) > 1_000 or fitting >= max(1, need // 1_000) * members


def test_nothing_is_preempted_for_the_device_of_a_blocked_task() -> None:
    replay = Replay([8], gpus=2)
    replay.run(holders((1_000, False), (1_000, True)), 0)
    state = replay.machine.state
    (waiter,) = state.placements_of(state.jobs["job-0"].uid)
    replay.apply(BlockTasks(waiter.id, (0,), False))
    assert not preempted(replay.run([urgent(2_000)], 60_000))


def test_borrowers_that_cannot_be_preempted_do_not_starve_the_owner() -> None:
    staying = [replace(job, durations_ms=(20_000,)) for job in holders((500, False), (500, False))]
    borrowers, job = flood(at_ms=100, cores=0, gpu=500, preemptible=True), urgent(1_000)
    runs = Replay([8], gpus=2).run([*staying, borrowers, job], 60_000)
    assert wait_ms(runs, job) <= 20_000 + GRACE_MS
    assert sum(run.start_ms > 5_000 for run in runs_of(runs, borrowers)) > 10
