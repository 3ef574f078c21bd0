"""The choice of executors for tasks, drains, and the explanation if no executor can take a task."""

from collections import Counter, OrderedDict
from random import Random
from unittest.mock import patch

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.unit.sched.support import Cluster
from tiflow.errors import InvalidArgument, ResourceExhausted
from tiflow.sched.plan import planner
from tiflow.sched.plan.budget import ScanBudget
from tiflow.sched.plan.candidates import distribute_evenly
from tiflow.sched.plan.duties import next_due_ms, recalled
from tiflow.sched.plan.explain import explain
from tiflow.sched.plan.planner import plan
from tiflow.sched.state.commands import (
    DrainExecutor,
    ExpireExecutor,
    Place,
    PlaceTasks,
    RegisterExecutor,
    SubmitJob,
    UndrainExecutor,
)
from tiflow.sched.state.model import Job
from tiflow.sched.state.room import UNLIMITED, Room, addable, needed_at_once
from tiflow.spec.model import Command, GroupSpec, JobSpec, PlacementPolicy, RetryPolicy, Selector
from tiflow.spec.selectors import check_regex, matches, show

DEEP = 512
HOSTILE = "(a|b|ab)*(a|bb)(a|b){40}"


@pytest.fixture
def cluster() -> Cluster:
    return Cluster()


def fill(cluster: Cluster, *, depth: int = 0) -> dict[str, int]:
    """Plan and apply until a plan is empty. Returns: number of tasks by name of the executor."""
    targets = dict.fromkeys(cluster.state.executors, 10_000)
    while places := plan(cluster.state, cluster.now_ms, targets, depth=lambda uid, group: depth):
        assert len(cluster.apply(PlaceTasks(tuple(places)))) == len(places)
    running = {executor.name: cluster.state.running(uid) for uid, executor in cluster.state.executors.items()}
    return {name: count for name, count in running.items() if count}


def reason(cluster: Cluster, job: Job, connected: str = ""):
    uids = [f"uid-{name}" for name in connected] if connected else list(cluster.state.executors)
    (found,) = explain(cluster.state, job.uid, cluster.now_ms, dict.fromkeys(uids, 100), lambda uid, group: 0)
    return found


# Resources.


def test_tasks_are_placed_where_their_resources_are_and_within_the_capacity(cluster):
    cluster.submit(count=10, resources={"gpu": 1})
    cluster.register("plain", slots=4)
    cluster.register("two", slots=4, capacity={"gpu": 2})
    cluster.register("one", slots=4, capacity={"gpu": 1})

    assert fill(cluster, depth=DEEP) == {"two": 2, "one": 1}


def test_cpu_and_memory_are_unlimited_if_the_capacity_is_missing(cluster):
    cluster.submit(count=9, resources={"cpu": 500, "memory": 1 << 30})
    cluster.register("unknown", slots=3)
    cluster.register("known", slots=3, capacity={"cpu": 1_000, "memory": 8 << 30})

    assert fill(cluster) == {"unknown": 3, "known": 2}


def test_resources_do_not_limit_a_backlog_if_tasks_on_all_slots_fit_together(cluster):
    cluster.submit(count=100, resources={"cpu": 500})
    cluster.register("a", slots=2, capacity={"cpu": 1_000})

    assert fill(cluster, depth=9) == {"a": 20}


def test_jobs_with_different_needs_share_the_capacity(cluster):
    cluster.submit("large", count=10, resources={"cpu": 3_000})
    cluster.submit("small", count=10, resources={"cpu": 1_000})
    cluster.submit("none", count=10)
    cluster.register("a", slots=6, capacity={"cpu": 5_000})

    fill(cluster)

    (load,) = cluster.state.loads["uid-a"].values()
    assert needed_at_once(load, 6) <= 5_000
    assert cluster.state.running("uid-a") == 6


def test_places_beyond_the_capacity_are_rejected(cluster):
    job = cluster.submit(count=10, resources={"gpu": 1})
    executor = cluster.register("a", slots=8, capacity={"gpu": 3})
    places = [
        Place(job.uid, "g", start, stop, 1, executor.uid, executor.incarnation) for start, stop in ((0, 2), (2, 4))
    ]

    accepted = cluster.apply(PlaceTasks(tuple(places)))

    assert [(placement.start, placement.stop) for placement in accepted] == [(0, 2)]


def test_the_resources_of_an_ended_task_can_be_used_again(cluster):
    job = cluster.submit(count=2, resources={"gpu": 2})
    executor = cluster.register("a", slots=8, capacity={"gpu": 3})

    for start in (0, 1):
        assert fill(cluster) == {"a": 1}
        (placement,) = cluster.state.placements_on(executor.uid)
        assert placement.start == start
        cluster.event(placement, "succeeded")
    assert not cluster.state.loads
    assert cluster.status(job) == "succeeded"


loads = st.dictionaries(st.integers(1, 6), st.integers(1, 4), max_size=4)


@given(loads, st.integers(1, 5), st.integers(1, 20), st.integers(1, 7))
def test_addable_returns_the_number_of_tasks_that_fit_one_by_one(load, slots, capacity, need):
    capacity += needed_at_once(load, slots)
    tasks = [other for other, count in load.items() for _ in range(count)]
    most = addable(load, slots, capacity, need)

    def fits(count: int) -> bool:
        return sum(sorted([*tasks, *[need] * count], reverse=True)[:slots]) <= capacity

    if most == UNLIMITED:
        assert fits(100)
    else:
        assert fits(most)
        assert not fits(most + 1)
    # the condition that `Room.takes` uses
    assert fits(1) is (need <= capacity - needed_at_once(load, slots - 1))


def test_jobs_with_different_needs_do_not_check_all_executors_each(cluster, monkeypatch):
    for i in range(100):
        cluster.register(f"e{i}", slots=4, capacity={"cpu": 1_000})
    for i in range(100):
        cluster.submit(f"j{i}", count=9, resources={"cpu": 400 + i * 37 % 100})
    scans, takes = [], Room.takes
    monkeypatch.setattr(Room, "takes", lambda room, needs: scans.append(needs) or takes(room, needs))

    assert sum(fill(cluster).values()) == 200
    assert plan(cluster.state, cluster.now_ms, dict.fromkeys(cluster.state.executors, 4)) == []

    assert len(scans) < 8_000, "a check of each executor for each job would be 20,000 in the last two plans"


# Selectors.


@pytest.mark.parametrize(
    ("op", "values", "expected", "shown"),
    [
        ("eq", ("x",), [True, False, False], "k=x"),
        ("neq", ("x",), [False, True, True], "k!=x"),
        ("in", ("x", "z"), [True, False, False], "k in x|z"),
        ("exists", (), [True, True, False], "k"),
        ("regex", ("x.*|z",), [True, False, False], "k~x.*|z"),
    ],
)
def test_selectors(op, values, expected, shown):
    selector = Selector("k", op, values)

    assert [matches((selector,), labels) for labels in ({"k": "x"}, {"k": "yx"}, {})] == expected
    assert show(selector) == shown


def test_several_selectors_must_all_match(cluster):
    selectors = (Selector("n", "regex", ("a.",)), Selector("zone", "eq", ("eu",)), Selector("gpu", "exists"))
    cluster.submit(count=9, selectors=selectors)
    for name, labels in {
        "all": {"n": "a1", "zone": "eu", "gpu": ""},
        "us": {"n": "a1", "zone": "us", "gpu": "x"},
        "b": {"n": "b1", "zone": "eu", "gpu": "x"},
        "cpu": {"n": "a2", "zone": "eu"},
    }.items():
        cluster.register(name, labels=labels)

    assert fill(cluster) == {"all": 2}


@pytest.mark.parametrize("pattern", ["(", "(.*){1,999}x", "((a{1,100}){1,10})", "a" * 257, "", r"(a)\1", "\udc80"])
def test_an_invalid_regex_is_rejected_with_the_field(pattern):
    with pytest.raises(InvalidArgument, match=r"^groups\[0\]\.selectors\[1\]: the regex "):
        check_regex("groups[0].selectors[1]", pattern)


def test_a_regex_that_a_later_leader_cannot_compile_matches_no_label(cluster):
    spec = JobSpec("j", (GroupSpec("g", Command(("true",)), selectors=(Selector("k", "regex", ("(",)),)),))
    job = cluster.apply(SubmitJob(spec, "t", cluster.now_ms, spec_bytes=1))  # admitted by an earlier leader
    cluster.register("a", labels={"k": "("})

    assert fill(cluster) == {}
    assert reason(cluster, job).summary.endswith("needs k~(: 0 of 1 executors have it")


def test_an_expensive_regex_does_not_block_the_leader(cluster, monkeypatch):
    """With backtracking, matching a single one of these labels would practically never end."""
    check_regex("", HOSTILE)
    for i in range(20):
        cluster.submit(f"j{i}", count=10, selectors=(Selector("k", "regex", (f"{HOSTILE}{i}",)),))
    plain = cluster.submit("plain", count=10)
    random = Random(1)
    for i in range(200):
        cluster.register(f"e{i}", labels={"k": "".join(random.choices("ab", k=255)) + "!"})
    regexes = OrderedDict()
    monkeypatch.setattr("tiflow.spec.selectors._regexes", regexes)

    targets, scans = dict.fromkeys(cluster.state.executors, 1), ScanBudget()
    places = [place for _ in range(2) for place in plan(cluster.state, cluster.now_ms, targets, scans=scans)]

    matched = sum(len(regex.known) for regex in regexes.values())
    assert 0 < matched < 400, "two plans try only a few of the 4,000 pairs of a pattern and a label"
    assert {place.uid for place in places} == {plain.uid}


def test_a_plan_uses_the_cached_results_of_an_expensive_regex_from_earlier_plans(cluster, monkeypatch):
    monkeypatch.setattr("tiflow.sched.plan.planner.STEPS_MAX", 1_000)
    job = cluster.submit(selectors=(Selector("k", "regex", ("[ab]+7x*",)),))
    for n in range(200):
        cluster.register(f"e{n}", labels={"k": f"{'ab' * 10}{n}"})
    scans, plans = ScanBudget(), 1

    while not (places := plan(cluster.state, cluster.now_ms, dict.fromkeys(cluster.state.executors, 1), scans=scans)):
        assert scans.cut, "not all labels were matched"
        plans += 1

    assert [(place.uid, place.executor) for place in places] == [(job.uid, "uid-e7")]
    assert 10 < plans < 100


# Preferences.


def test_binpack_prefers_executors_with_the_fewest_free_slots(cluster):
    policy = PlacementPolicy("binpack")
    cluster.submit("other", count=3)
    cluster.register("a", slots=4)
    assert fill(cluster) == {"a": 3}
    cluster.submit(count=3, placement=policy)
    cluster.register("b", slots=4)
    cluster.register("c", slots=8)

    assert fill(cluster) == {"a": 4, "b": 2}


def test_binpack_fills_all_slots_before_any_backlog(cluster):
    cluster.submit(count=11, placement=PlacementPolicy("binpack"))
    cluster.register("a", slots=2)
    cluster.register("b", slots=8)

    assert fill(cluster, depth=3) == {"a": 3, "b": 8}


def test_no_executor_gets_more_tasks_of_a_group_than_max_per_executor(cluster):
    job = cluster.submit(count=9, placement=PlacementPolicy(max_per_executor=2))
    executors = [cluster.register(name, slots=8) for name in "abc"]

    assert fill(cluster, depth=DEEP) == {"a": 2, "b": 2, "c": 2}
    assert reason(cluster, job).summary.endswith("0 of 3 have fewer than 2 tasks of the group")
    place = Place(job.uid, "g", 6, 7, 1, executors[0].uid, executors[0].incarnation)
    assert cluster.apply(PlaceTasks((place,))) == ()


def test_zones_get_even_shares_independent_of_their_size(cluster):
    cluster.submit(count=9, placement=PlacementPolicy(spread_over="zone"))
    for name, zone in {"a1": "a", "a2": "a", "a3": "a", "b1": "b", "none": ""}.items():
        cluster.register(name, slots=8, labels={"zone": zone} if zone else {})

    running = fill(cluster)

    assert (running["a1"], running["a2"], running["a3"], running["b1"], running["none"]) == (1, 1, 1, 3, 3)


def test_running_tasks_count_for_their_zone_and_other_zones_get_the_share_of_a_full_one(cluster):
    job = cluster.submit(count=10, placement=PlacementPolicy(spread_over="zone"))
    a = cluster.register("a", slots=8, labels={"zone": "a"})
    cluster.place(job, a, 0, 3)
    cluster.register("b", slots=2, labels={"zone": "b"})
    cluster.register("c", slots=8, labels={"zone": "c"})

    assert fill(cluster) == {"a": 4, "b": 2, "c": 4}


def test_running_tasks_on_a_full_executor_count_for_its_zone(cluster):
    job = cluster.submit(count=5, placement=PlacementPolicy(spread_over="zone"))
    cluster.place(job, cluster.register("full", slots=3, labels={"zone": "a"}), 0, 3)
    cluster.register("a", slots=8, labels={"zone": "a"})
    cluster.register("b", slots=8, labels={"zone": "b"})

    assert fill(cluster) == {"full": 3, "b": 2}


@given(st.lists(st.integers(0, 9), min_size=1, max_size=6), st.integers(0, 40))
def test_distribute_evenly_makes_the_totals_as_even_as_possible(totals, count):
    added = distribute_evenly(totals, count)
    after = Counter(total + more for total, more in zip(totals, added, strict=True) if more)

    assert sum(added) == count
    assert min(added) >= 0
    if after:  # no increased total exceeds another total by more than one
        assert max(after) - min(total + more for total, more in zip(totals, added, strict=True)) <= 1


# Drained executors.


def test_a_drain_applies_to_the_name_of_an_executor_until_it_ends(cluster):
    cluster.submit(count=9)
    old = cluster.register("a")
    cluster.apply(DrainExecutor("a"))
    cluster.apply(ExpireExecutor(old.uid, old.incarnation))

    again = cluster.apply(RegisterExecutor("another-uid", "b", "a", "a:1", 2))
    assert fill(cluster) == {}
    place = Place(1, "g", 0, 1, 1, again.uid, again.incarnation)
    assert cluster.apply(PlaceTasks((place,))) == ()
    cluster.apply(UndrainExecutor("a"))
    cluster.apply(UndrainExecutor("a"))

    assert fill(cluster) == {"a": 2}


def test_running_tasks_are_recalled_at_the_deadline_which_can_only_become_earlier(cluster):
    job, executor = cluster.submit(count=1, retry=RetryPolicy(attempts=1)), cluster.register("a")
    placement = cluster.place(job, executor, 0, 1)
    start_ms = cluster.now_ms

    cluster.apply(DrainExecutor("a"))
    assert recalled(cluster.state, start_ms + 10**9) == {}, "the drain has no deadline yet"
    ends_ms = [cluster.apply(DrainExecutor("a", ms)).deadline_at_ms for ms in (None, 9_000, 5_000, 8_000, None)]

    assert ends_ms == [0, start_ms + 9_000, start_ms + 5_000, start_ms + 5_000, start_ms + 5_000]
    assert next_due_ms(cluster.state, start_ms) == start_ms + 5_000
    assert recalled(cluster.state, start_ms + 4_999) == {}
    cluster.now_ms = start_ms + 5_000
    assert recalled(cluster.state, cluster.now_ms) == {executor.uid: (placement.id,)}
    cluster.event(placement, "canceled")
    assert recalled(cluster.state, cluster.now_ms) == {}
    assert cluster.task(job) == ("waiting", 2), "a recall does not count as a failure"
    cluster.register("b")
    assert fill(cluster) == {"b": 1}


def test_the_number_of_drained_executors_is_limited(cluster, monkeypatch):
    cluster.limit(drains_max=1)
    cluster.register("a")
    cluster.register("b")
    cluster.apply(DrainExecutor("a"))
    cluster.apply(DrainExecutor("a"))

    with pytest.raises(ResourceExhausted, match="undrain those that no longer exist"):
        cluster.apply(DrainExecutor("b"))
    with pytest.raises(InvalidArgument, match=r"deadline_ms = -1: must be between"):
        cluster.apply(DrainExecutor("a", -1))


# Explanations.


def test_the_explanation_of_waiting_tasks_lists_the_effect_of_each_filter(cluster):
    job = cluster.submit(count=5, resources={"gpu": 1_000}, selectors=(Selector("zone", "in", ("eu", "us")),))
    summaries = [reason(cluster, job).summary]
    for i in range(9):
        cluster.register(f"plain{i}", labels={"zone": "eu"} if i else {})
    for name in "xyz":
        cluster.apply(DrainExecutor(cluster.register(name, labels={"zone": "eu"}).name))
    summaries.append(reason(cluster, job).summary)
    gpu = cluster.register("gpu", slots=3, labels={"zone": "us"}, capacity={"gpu": 2_000})
    summaries.append(reason(cluster, job).summary)
    cluster.place(job, gpu, 0, 2)
    last = reason(cluster, job)

    assert summaries == [
        "g: 5 of 5 tasks wait: no executor is alive",
        "g: 5 of 5 tasks wait: 3 of 12 are draining; needs zone in eu|us: 11 of 12 executors have it;"
        " needs gpu=1: 0 of 12 executors have it",
        "g: 5 of 5 tasks wait: 1 of 13 executors have room; the tasks are about to be placed",
    ]
    assert [(one.name, one.wants, one.removes, one.leaves) for one in last.filters] == [
        ("connected", "a session with the leader", 0, 13),
        ("drain", "not drained", 3, 10),
        ("selector", "zone in eu|us", 1, 9),
        ("capacity", "gpu=1", 12, 1),
        ("slots", "a free slot", 0, 1),
        ("resource", "gpu=1 free", 1, 0),
    ]
    assert (last.executors, last.candidates, last.waiting, last.total) == (13, 0, 3, 5)
    assert (last.cause, last.waits_for) == ("executors", "gpu=1 free")


def test_an_explanation_has_short_forms_that_name_a_need_that_no_executor_meets(cluster):
    job = cluster.submit(resources={"gpu": 1_000})
    assert reason(cluster, job).waits_for == "an executor"
    cluster.register("a")
    cluster.register("b")
    cluster.apply(DrainExecutor("b"))

    found = reason(cluster, job)

    assert (found.reason, found.waits_for) == ("needs gpu=1: 0 of 2 executors have it", "an executor with gpu=1")


def test_the_explanation_includes_executors_without_a_session(cluster):
    job = cluster.submit()
    cluster.register("a")
    cluster.register("b")
    cluster.apply(DrainExecutor("b"))

    assert reason(cluster, job, connected="b").summary == (
        "g: 1 of 1 tasks wait: 1 of 2 have no session with the leader, are stopping, or keep failing;"
        " 1 of 2 are draining"
    )


def test_a_plan_lists_only_the_tasks_of_the_short_jobs_that_it_places(cluster):
    executor = cluster.register(slots=1)
    for number in range(50):
        cluster.submit(f"j{number}")

    with patch.object(planner, "_JobTasks", wraps=planner._JobTasks) as listed:
        places = plan(cluster.state, cluster.now_ms, {executor.uid: DEEP}, depth=lambda uid, group: 4)

    assert listed.call_count == len(places) == 5
