"""Reservations, backfilling and preemption, in simulated time."""

from itertools import combinations

import pytest
from hypothesis import HealthCheck, assume, example, given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from tests.support.invariants import check
from tests.unit.sched.test_machine import EXAMPLES
from tests.unit.sched.workload import EPOCH_MS, GRACE_MS, Arrival, Replay, Run
from tiflow.sched.plan.explain import explain
from tiflow.sched.plan.reserver import PATIENCE_MS, REVIEW_EVERY_MS
from tiflow.sched.state.commands import BlockTasks, RegisterExecutor, SetProject
from tiflow.spec.limits import LimitSpec, LimitUse
from tiflow.views.records import Explanation

LONGEST_MS = 10_000  #: of the tasks in the property tests
HOUR_MS = 3_600_000
PROPERTY = settings(
    max_examples=EXAMPLES or 60, derandomize=not EXAMPLES, deadline=None, suppress_health_check=list(HealthCheck)
)


def flood(priority: int = 10, at_ms: int = 0, count: int = 400, **fields: object) -> Arrival:
    """Return a job whose tasks take 1 to 2 s, and never end at the same time."""
    durations_ms = tuple(1_000 + n * 370 % 1_000 + n % 7 for n in range(count))
    return replace(Arrival(at_ms, durations_ms, priority), **fields)


def one(at_ms: int, duration_ms: int = 1_000, count: int = 1, **fields: object) -> Arrival:
    return replace(Arrival(at_ms, (duration_ms,) * count), **fields)


def runs_of(runs: list[Run], job: Arrival) -> list[Run]:
    return [run for run in runs if run.job is job]


def wait_ms(runs: list[Run], job: Arrival) -> int:
    """Return how long the first task of a job has waited; an hour if it has not started."""
    return min((run.start_ms - job.at_ms for run in runs_of(runs, job)), default=HOUR_MS)


def preempted(runs: list[Run]) -> list[Run]:
    return [run for run in runs if run.was_preempted]


def why(replay: Replay, number: int) -> Explanation:
    """Return why the job waits that has arrived as this one."""
    state, now_ms = replay.machine.state, EPOCH_MS + replay.now_ms
    uid, reservations = state.jobs[f"job-{number}"].uid, replay.reserver.reservations
    (found,) = explain(state, uid, now_ms, replay.targets, lambda *_: 0, reservations=reservations)
    return found


# ---- properties


@st.composite
def jobs(draw: st.DrawFn, cores: list[int], priorities: tuple[int, ...], counts: st.SearchStrategy[int]) -> Arrival:
    """Draw a job that fits the idle executors."""
    size = draw(st.integers(0, max(cores)))
    count, is_gang = draw(counts), draw(st.integers(0, 3)) == 0
    if is_gang:
        count = draw(st.integers(1, sum(own // max(1, size) for own in cores)))
    durations_ms = draw(st.lists(st.integers(2_000, LONGEST_MS), min_size=1, max_size=3))
    return Arrival(
        at_ms=draw(st.integers(0, 8_000)),
        durations_ms=tuple(durations_ms[n % len(durations_ms)] - n * 37 % 500 for n in range(count)),
        priority=draw(st.sampled_from(priorities)),
        cores=size,
        gang=is_gang,
        preemptible=draw(st.booleans()),
        timeout_ms=draw(st.sampled_from((0, max(durations_ms)))),
    )


@st.composite
def crowded_clusters(draw: st.DrawFn) -> tuple[list[int], Arrival, list[Arrival]]:
    """Draw executors, a job, and its rivals. Rivals of the same or a lower priority never run out of tasks."""
    cores = draw(st.lists(st.integers(2, 6), min_size=1, max_size=3))
    target = replace(draw(jobs(cores, (50,), st.just(1))), at_ms=9_000)
    rivals = draw(st.lists(jobs(cores, (90,), st.integers(1, 2)), max_size=1))
    for rival in draw(st.lists(jobs(cores, (10, 50, 50), st.just(2_000)), min_size=1, max_size=3)):
        rivals.append(rival)
        if rival.gang:
            rivals += [replace(rival, at_ms=at_ms) for at_ms in range(10_000, 200_000, LONGEST_MS)]
    return cores, target, rivals


@given(crowded_clusters())
@example(([4], one(9_000, cores=4), [flood(50, count=2_000)]))
@example(([2, 2], one(9_000, count=4, gang=True, cores=0), [flood(50, count=2_000, cores=0)]))
@example(([3], one(9_000, cores=2), [flood(50, count=2_000, cores=2)]))
@PROPERTY
def test_a_task_that_fits_an_idle_executor_starts_in_bounded_time(
    cluster: tuple[list[int], Arrival, list[Arrival]],
) -> None:
    """Each rival that is ahead may take its turn, for which the tasks before it must end, too."""
    cores, target, rivals = cluster
    turn_ms = PATIENCE_MS + 2 * (LONGEST_MS + GRACE_MS)
    ahead = sum(rival.at_ms <= target.at_ms for rival in rivals)
    replay = Replay(cores)
    runs = replay.run([target, *rivals], target.at_ms + (ahead + 2) * turn_ms, lambda run: run.job is target)
    assert wait_ms(runs, target) < HOUR_MS
    check(replay.machine.state)


@given(st.data())
@PROPERTY
def test_all_work_ends_and_only_tasks_that_allow_it_are_preempted(data: st.DataObject) -> None:
    """No reservations wait for each other, and no tasks preempt each other forever."""
    cores = data.draw(st.lists(st.integers(2, 6), min_size=1, max_size=3))
    arrivals = data.draw(st.lists(jobs(cores, (10, 50, 90), st.integers(1, 6)), min_size=2, max_size=6))
    replay = Replay(cores)
    runs = replay.run(arrivals, HOUR_MS)
    assert all(job.ended_at_ms and not job.failure for job in replay.machine.state.jobs.values())
    assert all(run.job.preemptible for run in preempted(runs))
    assert len(preempted(runs)) <= sum(cores) * sum(len(job.durations_ms) for job in arrivals)
    assert not any(group.failed for group in replay.machine.state.groups.values())
    for gang in (job for job in arrivals if job.gang):
        starts_ms = [run.start_ms for run in runs_of(runs, gang)]
        assert all(starts_ms.count(start_ms) == len(gang.durations_ms) for start_ms in starts_ms)


@given(st.lists(st.tuples(st.integers(1, 4), st.booleans()), min_size=1, max_size=6), st.integers(1, 12))
@PROPERTY
def test_preemption_stops_as_few_tasks_as_possible(running: list[tuple[int, bool]], cores: int) -> None:
    used = sum(size for size, _ in running)
    assume(used <= 12)
    others = [one(0, HOUR_MS, cores=size, priority=10, preemptible=allows) for size, allows in running]
    urgent = one(1_000, cores=cores, priority=90)
    runs = Replay([12]).run([*others, urgent], 60_000)
    sizes = [size for size, allows in running if allows]
    enough = (n for n in range(len(sizes) + 1) for part in combinations(sizes, n) if 12 - used + sum(part) >= cores)
    fewest = next(enough, None)
    assert len(preempted(runs)) == (fewest or 0)
    assert (wait_ms(runs, urgent) <= GRACE_MS) == (fewest is not None)


# ---- reservations


@pytest.mark.parametrize("limits", [(), (LimitUse(LimitSpec("model", concurrency=5)),)], ids=["plain", "limited"])
@pytest.mark.parametrize(("priority", "patience_ms"), [(100, 0), (10, PATIENCE_MS)])
def test_a_large_task_starts_when_the_running_tasks_have_ended(
    priority: int, patience_ms: int, limits: tuple[LimitUse, ...]
) -> None:
    large = one(5_000, cores=4, priority=priority, limits=limits)
    assert wait_ms(Replay([4], reserves=False).run([flood(), large], 30_000), large) == HOUR_MS
    assert wait_ms(Replay([4]).run([flood(), large], 30_000), large) < patience_ms + 2_000 + 2 * REVIEW_EVERY_MS


def test_only_the_room_that_is_needed_is_kept_free() -> None:
    blockers, large, small = one(0, HOUR_MS, 2, cores=3), one(1_000, cores=6, priority=90), flood(at_ms=2_000)
    replay = Replay([8, 8])
    runs = replay.run([blockers, large, small], 20_000)
    (reserved,) = why(replay, 1).reserved
    assert {run.executor for run in runs_of(runs, small)} == {"e0", "e1"} - {reserved}
    assert f"room is reserved on {reserved}" in why(replay, 1).summary
    assert "1 of 2 executors have reserved their room for job job-1" in why(replay, 2).summary


def test_small_tasks_that_were_placed_together_do_not_count_as_one_large_task() -> None:
    replay = Replay([4])
    replay.run([one(0, HOUR_MS, 4), one(1_000, cores=4, priority=90)], 2_000)
    assert why(replay, 1).reserved == ("e0",)


def test_shared_processes_that_are_in_the_way_get_no_further_calls() -> None:
    calls, large = flood(count=2_000, calls_per_worker=4), one(5_000, cores=2, priority=90)
    assert wait_ms(Replay([2]).run([calls, large], 20_000), large) < 2_000 + 2 * REVIEW_EVERY_MS


def test_room_that_large_tasks_cannot_use_is_not_reserved() -> None:
    large, small = flood(90, cores=2), flood(10)
    runs = Replay([5]).run([large, small], 20_000)
    assert len(runs_of(runs, small)) > 10


def test_a_task_that_fits_nowhere_reserves_nothing() -> None:
    too_large = [one(0, cores=5, priority=90), one(0, count=5, gang=True, priority=90)]
    small = flood(count=4)
    replay = Replay([4])
    assert wait_ms(replay.run([*too_large, small], 20_000), small) == 0
    assert why(replay, 1).reason == "the gang needs room for 5 tasks at once (at most 4 fit, even when idle)"


def test_a_reservation_leaves_an_executor_whose_task_does_not_end() -> None:
    endless, large = one(0, HOUR_MS), one(100, cores=4, priority=90)
    others = one(0, 20_000, cores=4)
    replay = Replay([4, 4])
    runs = replay.run([others, replace(endless, at_ms=50), large, flood(at_ms=200)], 120_000)
    assert wait_ms(runs, large) < 60_000


def test_large_and_small_tasks_of_one_priority_share_the_cluster() -> None:
    small, large = flood(50, count=2_000), flood(50, 1_000, cores=4)
    runs = Replay([4] * 4).run([small, large], 40_000)
    core_ms = [
        sum(run.job.cores * (run.end_ms - run.start_ms) for run in runs_of(runs, job)) for job in (small, large)
    ]
    assert 0.3 < core_ms[0] / sum(core_ms) < 0.7
    assert sum(core_ms) > 0.9 * 16 * 40_000


# ---- backfilling


def test_a_task_borrows_reserved_room_only_if_it_ends_in_time() -> None:
    blocker, large = one(0, 60_000, timeout_ms=60_000), one(1_000, cores=4, priority=90)
    in_time = one(2_000, 10_000, 100, timeout_ms=10_000)
    too_long, unknown = one(2_000, timeout_ms=70_000), one(2_000)
    runs = Replay([4]).run([blocker, large, too_long, unknown, in_time], 60_500)
    assert wait_ms(runs, large) == 59_000
    assert len(runs_of(runs, in_time)) == 3 * 5
    assert not runs_of(runs, too_long) + runs_of(runs, unknown)


def test_no_timeout_ends_in_time_if_the_start_is_unknown() -> None:
    short = one(2_000, timeout_ms=1_000)
    assert not runs_of(Replay([4]).run([one(0, 60_000), one(1_000, cores=4, priority=90), short], 59_000), short)


@pytest.mark.parametrize("priority", [10, 50])
def test_preemptible_tasks_borrow_reserved_room_until_it_is_needed(priority: int) -> None:
    large, borrower = one(1_000, cores=4), one(5_000, HOUR_MS, 3, priority=priority, preemptible=True)
    runs = Replay([4]).run([one(0, 60_000), large, borrower], 100_000)
    assert wait_ms(runs, borrower) <= REVIEW_EVERY_MS
    assert [run.end_ms for run in preempted(runs)] == [60_000 + GRACE_MS] * 3
    assert wait_ms(runs, large) == 59_000 + GRACE_MS


# ---- preemption


def test_the_victim_has_the_lowest_priority_and_loses_the_least_work() -> None:
    old, young, newest = (
        one(at_ms, HOUR_MS, cores=0, priority=priority, preemptible=True)
        for at_ms, priority in ((0, 10), (1_000, 10), (2_000, 20))
    )
    urgent = one(3_000, cores=0)
    runs = Replay([3]).run([old, young, newest, urgent], 60_000)
    assert [run.job for run in preempted(runs)] == [young]
    assert wait_ms(runs, urgent) == GRACE_MS
    assert len(runs_of(runs, young)) == 2


def test_nothing_is_preempted_for_equal_priority_or_while_there_is_room() -> None:
    running = one(0, HOUR_MS, 3, preemptible=True)
    assert not preempted(Replay([4]).run([running, one(1_000, cores=2), one(2_000, priority=90)], 60_000))


def test_a_gang_preempts_only_if_all_members_can_start() -> None:
    gang, victims = one(1_000, count=4, gang=True, priority=90), one(0, HOUR_MS, 3, preemptible=True)
    runs = Replay([2, 2]).run([one(0, 30_000), victims, gang], 60_000)
    assert [run.end_ms for run in preempted(runs)] == [30_000 + GRACE_MS] * 3
    assert wait_ms(runs, gang) == 29_000 + GRACE_MS


def test_a_gang_is_preempted_as_a_whole_and_only_if_no_single_task_suffices() -> None:
    gang, single = one(0, HOUR_MS, 3, gang=True, preemptible=True), one(0, HOUR_MS, preemptible=True)
    runs = Replay([2, 2]).run([gang, single, one(1_000, priority=90), one(20_000, count=2, priority=90)], 60_000)
    assert [run.job for run in runs if run.was_preempted and run.end_ms < 20_000] == [single]
    assert sum(run.job is gang for run in preempted(runs)) == 3


def test_room_that_was_freed_by_preemption_is_not_lent_again() -> None:
    """Two cores are free while the victims stop, and the second urgent task must wait for much longer."""
    victims, urgent = one(10, HOUR_MS, 2, priority=10, preemptible=True), one(5_000, HOUR_MS, 2, cores=4, priority=90)
    later = replace(victims, at_ms=5_500)
    runs = Replay([8]).run([one(0, HOUR_MS, 4), victims, urgent, later], 60_000)
    assert wait_ms(runs, urgent) == GRACE_MS
    assert len(preempted(runs)) == 2


@pytest.mark.parametrize("scarce", ["limit", "quota"])
def test_tasks_preempt_only_as_many_as_their_limits_and_quotas_let_start(scarce: str) -> None:
    replay, fields = with_quota([8], 1), dict[str, object](project="small")
    if scarce == "limit":
        fields = {"limits": (LimitUse(LimitSpec("db", concurrency=1)),)}
    urgent = [one(5_000, 60_000, priority=50 + number, **fields) for number in range(6)]
    assert len(preempted(replay.run([one(0, HOUR_MS, 8, priority=10, preemptible=True), *urgent], 30_000))) == 1


def test_a_large_task_that_waits_for_room_leaves_the_quota_to_others() -> None:
    running = [one(0, HOUR_MS, cores=2), one(0, HOUR_MS, cores=2), one(10, HOUR_MS, priority=10, preemptible=True)]
    large, urgent = one(1_000, cores=4, priority=99, project="small"), one(5_000, priority=90, project="small")
    assert wait_ms(with_quota([4, 1], 1).run([*running, large, urgent], 60_000), urgent) == GRACE_MS


def test_a_lost_task_does_not_preempt_where_it_must_not_run() -> None:
    replay = Replay([1, 2])
    replay.run([one(0, HOUR_MS, cores=2), one(0, HOUR_MS), one(10, HOUR_MS, priority=10, preemptible=True)], 1_000)
    replay.apply(RegisterExecutor("e0", "restarted", "e0", "h:1", 1, capacity={"cpu": 1_000}))
    assert not preempted(replay.run([one(at_ms, cores=9) for at_ms in (1_000, 2_000, 5_000)], 9_000))


# ---- gangs


def with_quota(cores: list[int], slots: int) -> Replay:
    replay = Replay(cores)
    replay.apply(SetProject("small", slots_max=slots))
    return replay


def test_a_gang_that_waits_for_its_quota_keeps_the_quota_free_but_no_executor() -> None:
    own, gang = one(0, 60_000, project="small"), one(1_000, count=4, gang=True, priority=90, project="small")
    later = flood(at_ms=2_000, priority=50, project="small")
    others = one(3_000, HOUR_MS, 50, priority=10, preemptible=True)
    replay = with_quota([4, 4], 4)
    runs = replay.run([own, gang, later, others], 50_000)
    assert (len(runs_of(runs, others)), runs_of(runs, later), preempted(runs)) == (7, [], [])
    assert "keeps the rest of its quota of slots for job job-1" in why(replay, 2).summary
    assert wait_ms(replay.run([], 70_000), gang) == 59_000 + GRACE_MS


def test_no_room_is_reserved_against_the_job_that_a_running_gang_waits_for() -> None:
    """Rank 1 cannot end before rank 0, which cannot end before its child."""
    replay = Replay([4])
    replay.run([one(0, HOUR_MS, 2, gang=True), one(1_000, count=4, gang=True)], 10_000)
    (placement,) = replay.machine.state.placements
    replay.apply(BlockTasks(placement, (0,)))
    child = one(11_000)
    assert wait_ms(replay.run([child], 20_000), child) <= REVIEW_EVERY_MS


def test_two_gangs_take_turns() -> None:
    first, second = (one(0, count=3, gang=True, cores=0) for _ in range(2))
    runs = Replay([2, 2]).run([first, second])
    assert [run.start_ms for run in runs] == [0] * 3 + [1_000] * 3
