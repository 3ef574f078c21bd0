"""Tasks prefer the executors that have their data."""

from collections import Counter
from types import SimpleNamespace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.unit.sched.support import Cluster
from tiflow.master.leader.sampling import Sampler, near_data, waiting_groups
from tiflow.sched.plan.locality import Holders, no_holders
from tiflow.sched.plan.planner import first_places, plan
from tiflow.sched.state.commands import FORMAT, Place, PlaceTasks, SetFormat
from tiflow.sched.state.model import Job, new_groups
from tiflow.spec.model import Attachment, Blob, Command, GroupSpec, JobSpec, PlacementPolicy, Selector

MIB = 1 << 20


def blob(number: int, size_bytes: int = 5 * MIB) -> Blob:
    return Blob(f"{number:064x}", size_bytes)


def held(where: dict[Blob, str]) -> Holders:
    """Each letter is the name of an executor."""
    return lambda project, one: [f"uid-{name}" for name in where.get(one, "")]


def own(*blobs: Blob) -> tuple[Attachment, ...]:
    """Return an attachment for each task."""
    return tuple(Attachment(one, start=at, stop=at + 1) for at, one in enumerate(blobs))


def cluster_of(slots: int, names: str = "abcd") -> Cluster:
    cluster = Cluster()
    cluster.apply(SetFormat(FORMAT))
    for name in names:
        cluster.register(name, slots=slots, labels={"name": name})
    return cluster


def names(places: Any) -> str:
    """Return the executor of each task."""
    return "".join(one.executor[-1] * (one.stop - one.start) for one in sorted(places, key=lambda one: one.start))


@pytest.fixture(params=["plan", "first places"])
def place(request: pytest.FixtureRequest):
    def place(slots: int, where: dict[Blob, str], **fields: Any) -> str:
        cluster = cluster_of(slots)
        targets = dict.fromkeys(cluster.state.executors, slots)
        if request.param == "first places":
            job = Job("j", 0, JobSpec("j", (GroupSpec("g", Command(("true",)), **fields),)), "token", 0)
            return names(first_places(cluster.state, job, new_groups(job), targets, held(where)))
        cluster.submit(**fields)
        places = plan(cluster.state, cluster.now_ms, targets, holders=held(where))
        assert len(cluster.apply(PlaceTasks(tuple(places)))) == len(places)
        return names(places)

    return place


def test_each_task_goes_to_its_data_and_others_leave_it_the_slot(place):
    blobs = [blob(number) for number in range(6)]
    where = {blobs[1]: "d", blobs[2]: "d", blobs[3]: "a", blobs[4]: "b", blobs[5]: "c"}

    assert place(1, where, count=6, attachments=own(*blobs)) in ("bdca", "cdba")
    assert place(9, where, count=6, attachments=own(*blobs))[1:] == "ddabc"


def test_the_executor_with_most_of_the_data_comes_first_and_small_data_does_not_count(place):
    large, small, halves = blob(1, 500 * MIB), blob(2), (blob(3, MIB // 2), blob(4, MIB // 2))

    assert place(1, {large: "d", small: "c"}, count=3, attachments=(Attachment(small), Attachment(large))) == "dca"
    assert place(1, {halves[0]: "cd", halves[1]: "d"}, count=2, attachments=tuple(map(Attachment, halves))) == "da"


@pytest.mark.parametrize("count", [4, 8])
def test_new_short_calls_take_all_free_slots_before_a_backlog_near_their_data(count):
    cluster = cluster_of(1)
    group = GroupSpec("g", Command(("true",)), count, attachments=(Attachment(blob(1)),))
    job = Job("j", 0, JobSpec("j", (group,)), "token", 0)
    targets = dict.fromkeys(cluster.state.executors, 100)

    places = first_places(cluster.state, job, new_groups(job), targets, held({blob(1): "d"}), own_depth=64)

    assert Counter(names(places)) == dict.fromkeys("abcd", 1)


def test_new_short_calls_take_all_free_slots_before_a_backlog_in_a_small_zone():
    cluster = cluster_of(1, "a")
    cluster.register("b", slots=3, labels={"name": "b"})
    group = GroupSpec("g", Command(("true",)), 4, placement=PlacementPolicy(spread_over="name"))
    job = Job("j", 0, JobSpec("j", (group,)), "token", 0)
    targets = dict.fromkeys(cluster.state.executors, 100)

    places = first_places(cluster.state, job, new_groups(job), targets, own_depth=64)

    assert Counter(names(places)) == {"a": 1, "b": 3}


def test_many_tasks_with_the_same_data_use_all_executors(place):
    counts = Counter(place(100, {blob(1): "cd"}, count=100, attachments=(Attachment(blob(1)),)))

    assert counts == {"a": 21, "b": 21, "c": 29, "d": 29}


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({}, "ddd"),
        ({"selectors": (Selector("name", "eq", ("b",)),)}, "bbb"),
        ({"placement": PlacementPolicy(max_per_executor=1)}, "dab"),
        ({"placement": PlacementPolicy(spread_over="name")}, "abc"),
        ({"placement": PlacementPolicy("binpack")}, "aaa"),
    ],
)
def test_the_rules_of_the_job_come_first(place, fields: dict[str, Any], expected: str):
    assert place(4, {blob(1): "d"}, count=3, attachments=(Attachment(blob(1)),), **fields) == expected


@pytest.mark.tier(2)
@given(
    jobs=st.lists(st.lists(st.integers(0, 3), min_size=1, max_size=12), min_size=1, max_size=3),
    where=st.dictionaries(st.builds(blob, st.integers(0, 3)), st.text("abcdx", max_size=3)),
    slots=st.integers(1, 4),
    depth=st.integers(0, 2),
)
def test_the_same_tasks_are_placed_wherever_the_data_is(jobs: list[list[int]], where, slots: int, depth: int):
    cluster = cluster_of(slots)
    for at, numbers in enumerate(jobs):
        cluster.submit(f"j{at}", count=len(numbers), attachments=own(*map(blob, numbers)))

    def planned(holders: Holders) -> list[Place]:
        targets = dict.fromkeys(cluster.state.executors, 100)
        return plan(cluster.state, cluster.now_ms, targets, depth=lambda uid, group: depth, holders=holders)

    def tasks(places: list[Place]) -> list[tuple[int, int]]:
        return sorted((one.uid, index) for one in places for index in range(one.start, one.stop))

    near = planned(held(where))
    assert tasks(near) == tasks(planned(no_holders))
    assert max(Counter(names(near)).values()) <= slots * (1 + depth)
    assert len(cluster.apply(PlaceTasks(tuple(near)))) == len(near)


def test_the_sample_of_a_large_cluster_has_the_holders_that_can_take_tasks():
    cluster = cluster_of(1, "abcdefghijklmnopqrstuvwxyz")
    cluster.submit(attachments=(Attachment(blob(1)),))
    sessions: Any = {uid: SimpleNamespace(takes_tasks=uid != "uid-y") for uid in cluster.state.executors}
    near = near_data(held({blob(1): "yz"}), waiting_groups(cluster.state))

    assert "".join(uid[-1] for uid in Sampler(sessions).targets(cluster.state, 1, 0, near)) == "abcdefghiz"
