"""The planner: which tasks are placed on which executors, and the explanation for waiting tasks."""

from collections.abc import Callable

import pytest

from tests.unit.sched.support import Cluster
from tiflow.sched.apply.tasks import reusable_slots
from tiflow.sched.plan.budget import PARKED_PER_EVALUATION, ScanBudget
from tiflow.sched.plan.duties import due, next_due_ms
from tiflow.sched.plan.explain import explain
from tiflow.sched.plan.planner import plan
from tiflow.sched.state.commands import CancelJob, ExpireExecutor, Place, PlaceTasks, TaskEvent, TaskEvents
from tiflow.sched.state.model import Executor, Job
from tiflow.spec.model import PlacementPolicy, Selector


@pytest.fixture
def cluster() -> Cluster:
    return Cluster()


def planned(cluster: Cluster, budget: int = 10_000, **targets: int) -> list[Place]:
    return plan(cluster.state, cluster.now_ms, {f"uid-{name}": n for name, n in targets.items()}, budget)


def loads(places: list[Place]) -> dict[str, int]:
    """Return the number of tasks per executor."""
    found: dict[str, int] = {}
    for place in places:
        found[place.executor] = found.get(place.executor, 0) + place.stop - place.start
    return found


def shares(places: list[Place]) -> dict[int, int]:
    """Return the number of tasks per job."""
    found: dict[int, int] = {}
    for place in places:
        found[place.uid] = found.get(place.uid, 0) + place.stop - place.start
    return found


def expire(cluster: Cluster, executor: Executor) -> None:
    cluster.apply(ExpireExecutor(executor.uid, executor.incarnation))


def test_each_executor_gets_an_even_share_as_one_range(cluster):
    cluster.submit(count=30)
    for name in "abc":
        cluster.register(name, slots=16)

    places = planned(cluster, a=16, b=16, c=16)

    assert [(p.executor, p.start, p.stop) for p in places] == [
        ("uid-a", 0, 10),
        ("uid-b", 10, 20),
        ("uid-c", 20, 30),
    ]


def test_all_slots_are_filled_before_any_backlog(cluster):
    cluster.submit(count=10)
    cluster.register("small", slots=2)
    cluster.register("large", slots=8)

    assert loads(planned(cluster, small=100, large=100)) == {"uid-large": 8, "uid-small": 2}


def test_places_for_a_rejected_job_are_not_used_for_another_job_with_its_id(cluster):
    job, executor = cluster.submit(), cluster.register("a")
    places = (Place(0, "g", 0, 1, 1, executor.uid, executor.incarnation),)

    assert cluster.apply(PlaceTasks(places, job.id, "token of a rejected job")) == ()
    assert [row.uid for row in cluster.apply(PlaceTasks(places, job.id, job.token))] == [job.uid]


def test_a_plan_can_use_a_slot_whose_task_is_about_to_end(cluster):
    executor = cluster.register("a", slots=2)
    cluster.place(cluster.submit("first", count=2), executor, 0, 2)
    cluster.submit("next", count=5)

    def depth(uid: int, group: str) -> int:
        return 0

    assert plan(cluster.state, cluster.now_ms, {executor.uid: 9}, depth=depth) == []
    assert loads(plan(cluster.state, cluster.now_ms, {executor.uid: 9}, depth=depth, ending={executor.uid: 1})) == {
        executor.uid: 1
    }


@pytest.mark.parametrize(
    ("ended", "known"),
    [({}, 1), ({"priority": 60}, 0), ({"resources": {"cpu": 1_000}}, 0), ({"kind": "started"}, 0)],
)
def test_a_slot_can_be_reused_before_its_task_has_ended_if_all_waiting_tasks_are_similar(cluster, ended, known):
    """Otherwise a task that becomes ready at that moment, or that needs the same resources, could lose the slot to a
    task with a lower priority."""
    kind = ended.pop("kind", "succeeded")
    executor = cluster.register("a", slots=1)
    placement = cluster.place(cluster.submit("first", **ended), executor, 0, 1)
    cluster.submit("next", count=5)
    event = TaskEvent(placement.id, 0, 1, kind)

    assert reusable_slots(cluster.state, TaskEvents(executor.uid, executor.incarnation, (event, event))) == known

    cluster.submit("urgent", priority=90)
    assert reusable_slots(cluster.state, TaskEvents(executor.uid, executor.incarnation, (event,))) == 0


def test_a_backlog_does_not_exceed_the_target(cluster):
    cluster.submit(count=100)
    cluster.register("a", slots=2)
    cluster.register("b", slots=2)

    assert loads(planned(cluster, a=10, b=3)) == {"uid-a": 10, "uid-b": 3}


def short_only(cluster: Cluster) -> Callable[[int, str], int]:
    """Return a depth of 10 for a job with the id `short`, and 0 for others, whose tasks may run long."""

    def depth(uid: int, group: str) -> int:
        job = cluster.state.job_of(uid)
        assert job is not None
        return 10 if job.id == "short" else 0

    return depth


def test_short_tasks_are_not_queued_behind_long_ones_if_other_slots_become_free(cluster):
    """They would wait for hours, while another executor could run them at once."""
    long, _ = cluster.submit("long", count=3), cluster.submit("short", count=60)
    full, half = cluster.register("full", slots=2), cluster.register("half", slots=2)
    cluster.place(long, full, 0, 2)
    cluster.place(long, half, 2, 3)
    cluster.register("empty", slots=2)
    targets = {"uid-full": 999, "uid-half": 999, "uid-empty": 999}

    places = plan(cluster.state, cluster.now_ms, targets, depth=short_only(cluster))

    assert loads(places) == {"uid-half": 1 + 10, "uid-empty": 2 + 20}, "only slots without a long task have a backlog"


def test_short_tasks_are_not_queued_behind_long_ones_of_the_same_plan(cluster):
    long = cluster.submit("long", count=2, priority=60)
    short = cluster.submit("short", count=60)
    cluster.register("a", slots=3)

    places = plan(cluster.state, cluster.now_ms, {"uid-a": 999}, depth=short_only(cluster))

    assert shares(places) == {long.uid: 2, short.uid: 1 + 10}


def test_slots_that_long_tasks_hold_are_not_reserved_for_waiting_tasks(cluster):
    """Such a slot does not become free soon. A slot with short tasks does if it gets no more backlog."""
    long, short = cluster.submit("long", count=2), cluster.submit("short", count=600)
    cluster.place(long, cluster.register("held", slots=2), 0, 2)
    cluster.place(short, cluster.register("turns", slots=2), 0, 2)
    cluster.submit("waits", count=1)
    targets = {"uid-held": 999, "uid-turns": 999}

    assert plan(cluster.state, cluster.now_ms, targets, depth=short_only(cluster)) == []


def test_an_executor_with_more_long_tasks_than_slots_does_not_affect_how_many_others_are_reserved(cluster):
    long, short = cluster.submit("long", count=5), cluster.submit("short", count=600)
    cluster.place(long, cluster.register("over", slots=2), 0, 5)
    for number, name in enumerate("ab"):
        cluster.place(short, cluster.register(name, slots=2), 8 * number, 8 * number + 8)
    cluster.submit("waits", count=1)
    targets = {"uid-over": 999, "uid-a": 999, "uid-b": 999}

    places = plan(cluster.state, cluster.now_ms, targets, depth=short_only(cluster))

    assert loads(places) == {"uid-b": 22 - 8}, "only one executor is reserved"


def test_the_explanation_for_tasks_behind_long_ones_is_that_there_is_no_free_slot(cluster):
    long, short = cluster.submit("long", count=2), cluster.submit("short", count=60)
    cluster.place(long, cluster.register("full", slots=2), 0, 2)

    (reason,) = explain(cluster.state, short.uid, cluster.now_ms, {"uid-full": 999}, short_only(cluster))

    assert (reason.candidates, reason.summary) == (0, "g: 60 of 60 tasks wait: 1 of 1 have no free slot")


def test_placed_tasks_count_towards_the_target(cluster):
    job = cluster.submit(count=100)
    cluster.place(job, cluster.register("a", slots=4), 0, 3)

    assert loads(planned(cluster, a=4)) == {"uid-a": 1}
    assert planned(cluster, a=3) == []


def test_an_executor_without_a_target_gets_no_tasks(cluster):
    cluster.submit(count=100)
    for name in "ab":
        cluster.register(name)

    assert loads(planned(cluster, a=2, unknown=2)) == {"uid-a": 2}


def test_dead_executors_get_no_tasks(cluster):
    cluster.submit(count=100)
    expire(cluster, cluster.register("a"))

    assert planned(cluster, a=2) == []


def test_adjacent_tasks_with_different_histories_get_separate_placements(cluster):
    """Otherwise `apply`, which stores one history per placement, would reject the place."""
    job, executor = cluster.submit(count=2), cluster.register("a")
    cluster.event(cluster.place(job, executor, 0, 1), "failed")
    cluster.event(cluster.place(job, executor, 1, 2), "released")
    cluster.now_ms += 5_000

    places = planned(cluster, a=2)

    assert sorted((place.start, place.stop) for place in places) == [(0, 1), (1, 2)]
    assert len(cluster.apply(PlaceTasks(tuple(places)))) == 2


def test_a_plan_does_not_exceed_the_maximum_backlog(cluster):
    cluster.submit(count=10_000)
    cluster.register("a", slots=1)

    places = planned(cluster, a=10_000)

    assert loads(places) == {"uid-a": 4_097}
    assert len(cluster.apply(PlaceTasks(tuple(places)))) == len(places) == 9


def test_a_job_of_a_million_tasks_does_not_delay_a_job_of_one(cluster):
    large, small = cluster.submit("large", count=1_000_000), cluster.submit("small")
    cluster.register("a", slots=8)

    assert shares(planned(cluster, a=8)) == {large.uid: 7, small.uid: 1}


def test_jobs_of_equal_priority_share_evenly_and_older_ones_get_the_rest(cluster):
    jobs = [cluster.submit(id, count=100) for id in "xyz"]
    cluster.register("a", slots=11)

    assert shares(planned(cluster, a=11)) == dict(zip((job.uid for job in jobs), (4, 4, 3), strict=True))


def test_slots_that_become_free_one_by_one_are_shared_evenly(cluster):
    large, small = cluster.submit("large", count=1_000_000), cluster.submit("small", count=20)
    cluster.register("a", slots=1)

    for _ in range(40):
        (placement,) = cluster.apply(PlaceTasks(tuple(planned(cluster, a=1))))
        cluster.event(placement, "succeeded")

    done = [cluster.state.groups[job.uid, "g"].succeeded for job in (large, small)]
    assert min(done) >= 18, done


def test_a_plan_has_a_maximum_size_and_the_next_ones_continue(cluster, monkeypatch):
    monkeypatch.setattr("tiflow.sched.plan.planner.PLACES_MAX", 10)
    jobs = [cluster.submit(f"j{i}", count=4) for i in range(25)]
    cluster.register("a", slots=512)
    cluster.event(cluster.place(jobs[0], cluster.register("b"), 0, 4), "released")

    for _ in range(20):
        places = planned(cluster, a=512)
        assert len(places) <= 10
        cluster.apply(PlaceTasks(tuple(places)))

    assert cluster.state.running("uid-a") == 100


def test_slots_that_a_job_cannot_use_are_given_to_the_others(cluster):
    jobs = [cluster.submit(id, count=n) for id, n in (("x", 2), ("y", 100), ("z", 5))]
    cluster.register("a", slots=30)

    assert shares(planned(cluster, a=30)) == dict(zip((job.uid for job in jobs), (2, 23, 5), strict=True))


def test_jobs_with_higher_priority_are_placed_first(cluster):
    low, high = cluster.submit("low", count=10), cluster.submit("high", count=3, priority=60)
    cluster.register("a", slots=5)

    places = planned(cluster, a=5)

    assert places[0].uid == high.uid
    assert shares(places) == {high.uid: 3, low.uid: 2}


def test_a_plan_does_not_exceed_its_budget(cluster):
    cluster.submit(count=100)
    cluster.register("a", slots=50)

    assert loads(planned(cluster, 7, a=50)) == {"uid-a": 7}
    assert planned(cluster, 0, a=50) == []


def test_only_executors_that_match_get_tasks(cluster):
    cluster.submit("gpu", count=4, selectors=(Selector("gpu", "exists"),))
    cluster.register("plain", slots=9)
    cluster.register("gpu", slots=3, labels={"gpu": "a100"})

    assert loads(planned(cluster, plain=9, gpu=3)) == {"uid-gpu": 3}


def test_a_job_that_fits_nowhere_does_not_block_others(cluster):
    cluster.submit("gpu", count=4, selectors=(Selector("gpu", "exists"),))
    plain = cluster.submit("plain", count=4)
    cluster.register("a", slots=4)

    assert shares(planned(cluster, a=4)) == {plain.uid: 4}


def test_due_retries_are_placed_before_new_tasks_and_as_one_range(cluster):
    job, executor = cluster.submit(count=10), cluster.register("a", slots=8)
    placement = cluster.place(job, executor, 0, 4)
    for start, stop in ((2, 4), (0, 2)):
        cluster.event(placement, "released", start, stop)

    places = planned(cluster, a=8)

    assert [(p.start, p.stop, p.attempt) for p in places] == [(0, 4, 2), (4, 8, 1)]


def test_retries_that_are_not_due_are_ignored_and_their_time_is_explained(cluster):
    job, executor = cluster.submit(count=1), cluster.register("a")
    cluster.event(cluster.place(job, executor, 0, 1), "failed")
    due_ms = cluster.state.retries[job.uid, "g"][0].due_at_ms
    look_ms = next_due_ms(cluster.state, cluster.now_ms)
    assert look_ms is not None

    assert due_ms <= look_ms < due_ms + 16
    cluster.now_ms = due_ms - 1
    assert planned(cluster, a=2) == []
    (reason,) = explain(cluster.state, job.uid, cluster.now_ms, {"uid-a": 2})
    assert reason.held == "they failed before; the next retry is due in 1ms"
    assert reason.summary == f"g: 1 of 1 tasks wait: {reason.held}"
    assert (reason.cause, reason.waits_for) == ("backoff", "the next retry")
    cluster.now_ms = look_ms
    assert len(planned(cluster, a=2)) == 1
    assert next_due_ms(cluster.state, cluster.now_ms) is None, "due tasks are not included"


def test_a_plan_that_is_applied_at_once_is_accepted_completely(cluster):
    for id in "abcdef":
        cluster.submit(id, count=1_000)
    for name in "xyz":
        cluster.register(name, slots=4)
    for _ in range(4):
        places = planned(cluster, x=900, y=300, z=5)
        accepted = cluster.apply(PlaceTasks(tuple(places)))
        assert len(accepted) == len(places)
        for placement in accepted[::2]:
            cluster.event(placement, "released", placement.start, placement.start + 1)
            cluster.event(placement, "failed", placement.stop - 1, placement.stop)
        cluster.now_ms += 10_000


def test_a_plan_is_empty_if_no_task_waits(cluster):
    cluster.register("a")

    assert planned(cluster, a=2) == []
    assert next_due_ms(cluster.state, cluster.now_ms) is None
    assert list(explain(cluster.state, 999, cluster.now_ms, {})) == []


def test_tasks_of_a_canceled_job_are_not_planned(cluster):
    job = cluster.submit(count=5)
    cluster.register("a")
    cluster.apply(CancelJob("j"))

    assert planned(cluster, a=2) == []
    assert list(explain(cluster.state, job.uid, cluster.now_ms, {})) == []


def test_only_alive_incarnations_of_executors_are_expired(cluster):
    old, new = cluster.register("a", boot_id="1"), cluster.register("a", boot_id="2")
    other = cluster.register("b")
    expire(cluster, other)

    lost = [(e.uid, e.incarnation) for e in (other, old, new)] + [("unknown", 1)]

    assert due(cluster.state, lost, cluster.now_ms) == [ExpireExecutor(new.uid, new.incarnation, "its lease expired")]


# Jobs for which nothing can be placed.


def unplaceable(cluster: Cluster, count: int) -> list[Job]:
    """Submit jobs that fit on no executor, each because of another selector."""
    return [cluster.submit(f"x{n}", selectors=(Selector("k", "eq", (str(n),)),)) for n in range(count)]


def plan_repeatedly(cluster: Cluster, scans: ScanBudget, plans: int, **targets: int) -> list[Place]:
    """Return the places of several successive plans, without applying them."""
    found: list[Place] = []
    for _ in range(plans):
        found += plan(cluster.state, cluster.now_ms, {f"uid-{k}": n for k, n in targets.items()}, scans=scans)
    return found


def test_a_plan_has_a_limit_of_futile_looks_and_the_next_one_continues(cluster):
    unplaceable(cluster, 30)
    last = cluster.submit("last")
    cluster.register("a", slots=40)
    scans = ScanBudget(cost_max=PARKED_PER_EVALUATION + 4)  # one look, and four jobs that are parked without one

    for n in range(1, 7):
        assert plan_repeatedly(cluster, scans, 1, a=40) == []
        assert scans.cut
        assert len(scans.parking.reasons) == 5 * n

    assert shares(plan_repeatedly(cluster, scans, 1, a=40)) == {last.uid: 1}


def test_no_more_plans_are_needed_when_all_jobs_were_checked(cluster):
    executor = cluster.register("a", slots=31)
    for n in range(30):  # these cannot be parked, because a slot is free
        cluster.place(cluster.submit(f"x{n}", count=2, placement=PlacementPolicy(max_per_executor=1)), executor, 0, 1)
    scans = ScanBudget(cost_max=4 * PARKED_PER_EVALUATION)

    cuts = []
    for _ in range(8):
        assert plan_repeatedly(cluster, scans, 1, a=31) == []
        cuts.append(scans.cut)

    assert cuts == [True] * 7 + [False]


def test_jobs_that_could_not_be_placed_before_get_their_turn_although_others_use_each_slot(cluster):
    jobs, many = unplaceable(cluster, 30), cluster.submit("many", count=10_000)
    cluster.register("a", slots=1)
    scans = ScanBudget(cost_max=4 * PARKED_PER_EVALUATION)
    while not (places := plan_repeatedly(cluster, scans, 1, a=1)):
        pass  # the next plan continues behind the checked jobs
    (placement,) = cluster.apply(PlaceTasks(tuple(places)))

    cluster.register("a", slots=1, boot_id="2", labels={"k": "7"})
    placed: set[int] = set()
    for _ in range(20):
        for placement in cluster.apply(PlaceTasks(tuple(plan_repeatedly(cluster, scans, 1, a=1)))):
            placed.add(placement.uid)
            cluster.event(placement, "succeeded")

    assert placed == {jobs[7].uid, many.uid}


def test_each_priority_and_project_has_its_own_limit_of_looks(cluster):
    for n in range(40):
        cluster.submit(f"x{n}", priority=90, selectors=(Selector("k", "eq", (str(n),)),))
    low = cluster.submit("low")
    cluster.register("a", slots=1)

    assert shares(plan_repeatedly(cluster, ScanBudget(cost_max=8 * PARKED_PER_EVALUATION), 1, a=1)) == {low.uid: 1}
