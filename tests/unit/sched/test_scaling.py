"""The executors that groups want: examples, and a simulated autoscaler that acts on the number."""

from collections import Counter
from itertools import count
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from tests.unit.sched.support import POLICY, Cluster
from tiflow.config.executor_groups import parse_executor_groups
from tiflow.errors import InvalidArgument
from tiflow.sched.plan.planner import plan
from tiflow.sched.plan.scaling import ITEMS_LEAD_MS, RETRY_LEAD_MS, Demands, GroupLoad
from tiflow.sched.state.commands import (
    DrainExecutor,
    ExpireExecutor,
    PlaceTasks,
    PutSchedule,
    SetProject,
)
from tiflow.sched.state.model import Executor
from tiflow.spec.model import Command, GroupSpec, JobSpec, PlacementPolicy, Selector

GROUPS = parse_executor_groups(
    {
        "gpu": {"slots": 4, "resources": {"gpu": 2, "cpu": 4}},
        "cpu": {"slots": 4, "resources": {"cpu": 4}},
        "eu": {"slots": 10, "labels": {"zone": "eu", "containers": "yes"}, "resources": {"cpu": 1}},
    }
)


def loads(cluster: Cluster, *unhealthy: str) -> dict[str, GroupLoad]:
    demands = Demands(cluster.state, GROUPS, cluster.now_ms)
    for uid in demands.jobs():
        demands.add(uid)
    return demands.loads(unhealthy)


def wanted(cluster: Cluster) -> dict[str, int]:
    return {name: load.wanted_executors for name, load in loads(cluster).items() if load.wanted_executors}


def start(cluster: Cluster, name: str, ordinal: int = 0, boot_id: str = "b") -> Executor:
    group = next(one for one in GROUPS if one.name == name)
    fields = {"slots": group.slots, "labels": group.labels, "capacity": group.capacity}
    return cluster.register(f"{name}-{ordinal}", boot_id=boot_id, **fields)


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({}, {"cpu": 3}),
        ({"resources": {"gpu": 1_000}}, {"gpu": 5}),
        ({"resources": {"cpu": 3_000}}, {"cpu": 10}),
        ({"resources": {"gpu": 3_000}}, {}),
        ({"selectors": (Selector("group", values=("gpu",)),)}, {"gpu": 3}),
        ({"selectors": (Selector("zone", values=("eu",)),)}, {"eu": 1}),
        ({"selectors": (Selector("zone", values=("us",)),)}, {}),
        ({"selectors": (Selector("python", values=("3.11",)),)}, {"cpu": 3}),
        ({"selectors": (Selector("containers", "exists"),)}, {"eu": 1}),
        ({"placement": PlacementPolicy(max_per_executor=1)}, {"cpu": 10}),
    ],
)
def test_ten_tasks_make_one_suitable_group_grow_from_zero(fields: dict[str, Any], expected: dict[str, int]):
    cluster = Cluster()
    cluster.submit(count=10, **fields)

    assert wanted(cluster) == expected
    assert sum(load.waiting_slots for load in loads(cluster).values()) == (10 if expected else 0)


def test_tasks_that_more_executors_would_not_help_do_not_count():
    cluster = Cluster()
    executor = start(cluster, "cpu")
    pause_s = RETRY_LEAD_MS / 1_000 + 100
    job = cluster.submit("failing", retry=replace(POLICY, backoff_s=pause_s, backoff_max_s=pause_s))
    cluster.event(cluster.place(job, executor, 0, 1), "failed")
    assert wanted(cluster) == {}
    cluster.now_ms += 150_000
    assert wanted(cluster) == {"cpu": 1}

    cluster.submit("a", count=100)
    cluster.submit("b", count=100)
    cluster.apply(SetProject("default", slots_max=8))
    assert loads(cluster)["cpu"] == GroupLoad(executors=1, used_slots=0, waiting_slots=8, wanted_executors=2)
    cluster.submit("urgent", count=8, priority=90, resources={"gpu": 1_000})
    assert wanted(cluster) == {"gpu": 4}


def test_a_group_grows_if_its_free_slots_are_of_no_use_and_shrinks_if_nothing_waits():
    cluster = Cluster()
    small = cluster.submit("small", count=3, resources={"cpu": 1_000})
    for ordinal in range(3):
        cluster.place(small, start(cluster, "cpu", ordinal), ordinal, ordinal + 1)
    assert wanted(cluster) == {"cpu": 1}

    cluster.submit("large", resources={"cpu": 4_000})
    assert wanted(cluster) == {"cpu": 4}

    cluster.apply(DrainExecutor(start(cluster, "cpu", 3).name))
    assert wanted(cluster) == {"cpu": 5}
    assert loads(cluster, start(cluster, "cpu", 4).uid)["cpu"].wanted_executors == 6


def test_running_tasks_are_measured_by_their_executors_and_not_by_the_settings():
    cluster = Cluster()
    job = cluster.submit(count=2, resources={"memory": 1 << 30})
    for index in range(2):
        executor = cluster.register(f"e{index}", slots=4, labels={"group": "cpu"}, capacity={"memory": 1 << 30})
        cluster.place(job, executor, index, index + 1)

    assert wanted(cluster) == {"cpu": 2}


def test_rounding_errors_add_no_executor():
    cluster = Cluster()
    for number in range(20):
        cluster.submit(f"j{number}", selectors=(Selector("zone", values=("eu",)),))

    assert wanted(cluster) == {"eu": 2}


def test_an_executor_starts_before_a_schedule_must_list_its_items():
    cluster = Cluster()
    spec = JobSpec("", (GroupSpec("g", Command(("true",)), count=0, items_glob="/in/*", retry=POLICY),))
    due_ms = cluster.now_ms + ITEMS_LEAD_MS + 1
    cluster.apply(PutSchedule("nightly", spec, "0 3 * * *", "UTC", "token", "skip", "skip", due_ms))
    assert wanted(cluster) == {}

    cluster.now_ms += 2
    assert wanted(cluster) == {"cpu": 1}


@pytest.mark.parametrize(
    ("tables", "message"),
    [
        ({"a": {}}, r"executor-groups.a.slots = 0: must be between 1"),
        ({"a": {"slots": "4"}}, r"executor-groups.a.slots = .4.: must be a whole number"),
        ({"a": {"slot": 4}}, "did you mean slots"),
        ({"slots": 4}, r"must be a table; write \[executor-groups.NAME\]"),
        ({"a b": {"slots": 4}}, "the name .a b. must be"),
        ({"a": {"slots": 4, "labels": {"group": "b"}}}, "must be the name of the group"),
        ({"a": {"slots": 4, "resources": {"memory": "lots"}}}, "executor-groups.a.resources.memory = .lots."),
    ],
)
def test_bad_settings_are_refused(tables: dict[str, Any], message: str):
    with pytest.raises(InvalidArgument, match=message):
        parse_executor_groups(tables)


class Autoscaler:
    """Behaves like a StatefulSet under a HorizontalPodAutoscaler: the highest ordinals are stopped, and each of them
    blocks its ordinal until it has drained. Time is counted in steps."""

    def __init__(self, cluster: Cluster, name: str, window: int) -> None:
        self._cluster, self._name, self._window = cluster, name, window
        self._wishes: list[int] = []
        self._boots = count()
        self.pods: dict[int, Executor] = {}
        self.stopping: set[int] = set()

    def step(self, wish: int) -> None:
        self._wishes.append(min(wish, 20))
        replicas = max(self._wishes[-self._window :])
        self.stopping |= {ordinal for ordinal in self.pods if ordinal >= replicas}
        for ordinal in sorted(self.stopping):
            if not self._cluster.state.active((executor := self.pods[ordinal]).uid):
                self._cluster.apply(ExpireExecutor(executor.uid, executor.incarnation, "stopped", goodbye=True))
                self.stopping.remove(ordinal)
                del self.pods[ordinal]
        for ordinal in range(replicas):
            if ordinal not in self.pods:
                self.pods[ordinal] = start(self._cluster, self._name, ordinal, str(next(self._boots)))

    def targets(self) -> dict[str, int]:
        return {one.uid: one.slots for ordinal, one in self.pods.items() if ordinal not in self.stopping}


JOBS = st.fixed_dictionaries(
    {
        "at": st.integers(0, 12),
        "steps": st.integers(1, 8),
        "count": st.integers(1, 30),
        "resources": st.sampled_from([{}, {"cpu": 1_000}, {"cpu": 3_000}, {"gpu": 1_000}, {"gpu": 2_000}]),
        "placement": st.sampled_from([PlacementPolicy(), PlacementPolicy(max_per_executor=1)]),
    }
)


@pytest.mark.tier(2)
@settings(max_examples=25, deadline=None)
@given(st.lists(JOBS, max_size=4), st.integers(1, 4))
def test_from_zero_to_twenty_executors_and_back_each_task_runs_once(jobs: list[dict[str, Any]], window: int):
    cluster, runs, ends = Cluster(), Counter[tuple[str, int]](), {}
    by_id = {f"j{number}": job for number, job in enumerate([{"at": 0, "steps": 2, "count": 80}, *jobs])}
    scalers = {group.name: Autoscaler(cluster, group.name, window) for group in GROUPS}
    most = 0
    for step in range(100):
        for id, job in by_id.items():
            if job["at"] == step:
                cluster.submit(id, **{key: job[key] for key in job.keys() - {"at", "steps"}})
        for placement in ends.pop(step, ()):
            cluster.event(placement, "succeeded")
        wishes = wanted(cluster)
        for name, scaler in scalers.items():
            scaler.step(wishes.get(name, 0))
        most = max(most, len(scalers["cpu"].pods))
        targets = {uid: slots for scaler in scalers.values() for uid, slots in scaler.targets().items()}
        while places := plan(cluster.state, cluster.now_ms, targets, depth=lambda uid, group: 0):
            for placement in cluster.apply(PlaceTasks(tuple(places))):
                runs.update((placement.job_id, index) for index in range(placement.start, placement.stop))
                ends.setdefault(step + by_id[placement.job_id]["steps"], []).append(placement)
        for name, load in loads(cluster).items():
            pods = len(scalers[name].pods)
            assert not load.waiting_slots or load.wanted_executors > pods or pods == 20, "it would not grow"

    assert runs == {(id, index): 1 for id, job in by_id.items() for index in range(job["count"])}
    assert (most, cluster.state.names) == (20, {})
