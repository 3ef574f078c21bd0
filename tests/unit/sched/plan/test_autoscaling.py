"""The number of executors that an autoscaler is told to run."""

from typing import Any

import pytest

from tests.unit.sched.planning import Site, cpu, keys, limit
from tests.unit.sched.support import own
from tiflow.sched.actions import executors
from tiflow.sched.plan import fit
from tiflow.sched.plan.autoscaling import GroupLoad, group_loads
from tiflow.sched.state.calls import Code
from tiflow.spec.model import ExecutorGroup, Selector

GROUPS = [
    ExecutorGroup("gpu", 8, {"group": "gpu"}, {"gpu": 2_000}),
    ExecutorGroup("cpu", 4, {"group": "cpu"}, {"cpu": 4_000}),
]


@pytest.fixture
def site() -> Site:
    site = Site()
    site.function()
    return site


def loads(site: Site) -> dict[str, GroupLoad]:
    return group_loads(site.state, site.conditions, site.leader.planner.classes_by_function(), GROUPS, site.now_ms)


def wanted(site: Site) -> dict[str, int]:
    return {name: load.wanted_executors for name, load in loads(site).items() if load.wanted_executors}


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, {"cpu": 5}),
        ({"resources": cpu(3)}, {"cpu": 20}),
        ({"resources": (("gpu", 400),)}, {"gpu": 5}),
        ({"resources": (("license", 1),)}, {}),
        ({"selectors": (Selector("group", "eq", ("gpu",)),)}, {"gpu": 3}),
        ({"selectors": (Selector("python", "eq", ("3.12",)),)}, {"cpu": 5}),
        ({"calls_per_worker": 10}, {"cpu": 1}),
        ({"max_per_executor": 2}, {"cpu": 10}),
        ({"gang": True}, {"cpu": 5}),
        ({"limits": (limit("api", 6),)}, {"cpu": 2}),
        ({"limits": (limit("api", per_second=3),)}, {"cpu": 1}),
    ],
)
def test_a_group_grows_for_the_calls_that_it_would_start(site: Site, options: Any, expected: Any) -> None:
    site.start(items=20, overrides=own(**options))

    assert wanted(site) == expected


def test_functions_share_a_quota_and_a_limit(site: Site) -> None:
    for name in "gh":
        site.start(site.function(name, limits=(limit("api", 12),)), items=20)
    assert loads(site)["cpu"].waiting_slots == 12

    site.project("default", slots_max=5)

    assert loads(site)["cpu"].waiting_slots == 5


def test_a_group_keeps_its_busy_executors_while_calls_wait_and_then_shrinks(site: Site) -> None:
    for name in "abc":
        site.join(name, 4, labels={"group": "cpu"})
    site.start_many(13)
    assert loads(site)["cpu"] == GroupLoad(executors=3, used_slots=12, waiting_slots=1, wanted_executors=4)

    site.finish(9)
    assert wanted(site) == {"cpu": 1}
    site.join("idle", 4, labels={"group": "cpu"})
    site.run(executors.drain, "idle")
    assert wanted(site) == {"cpu": 2}
    site.drain_work()
    assert wanted(site) == {}


def test_a_retry_counts_a_minute_before_it_is_due(site: Site) -> None:
    site.join(labels={"group": "cpu"})
    site.report(site.call(retries=1, backoff_ms=100_000), Code.RAISED)
    assert wanted(site) == {}

    site.advance(55_000)

    assert wanted(site) == {"cpu": 1}


@pytest.mark.parametrize("has_keys", [False, True])
def test_many_queues_are_estimated_from_a_sample(site: Site, has_keys: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    site.function("sync", limits=(limit("account", 1, key="account"),))
    if has_keys:
        site.start_all([site.starting("sync", limit_keys=keys(account=n // 2)) for n in range(200)])
    else:
        site.start_all([site.starting(overrides=own(resources=(("memory", 1 + n),))) for n in range(100)])
    checked = []
    monkeypatch.setattr(fit, "class_obstacle", lambda *arguments: checked.append(arguments))

    assert wanted(site) == {"cpu": 25}
    assert len(checked) < 50
