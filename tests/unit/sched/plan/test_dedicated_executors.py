"""Executors that are dedicated to projects or to a label."""

from typing import Any

import pytest

from tests.unit.sched.support import Cluster
from tiflow.config.executor import load_executor
from tiflow.config.executor_groups import parse_executor_groups
from tiflow.errors import InvalidArgument
from tiflow.sched.actions.admin import projects
from tiflow.sched.plan.autoscaling import group_loads
from tiflow.sched.state.cluster import Project
from tiflow.spec.model import Dedication
from tiflow.spec.parse import parse_selector

FOR_DEFAULT, FOR_TEAM = Dedication(("default",)), Dedication(("team",))


@pytest.mark.parametrize(
    ("selector", "project", "runs"),
    [
        ("group=gpu", "default", True),
        ("group", "default", True),
        ("group in gpu|cpu", "default", True),
        ("group=gpu", "team", False),
        ("group=cpu", "default", False),
        ("group!=cpu", "default", False),
        ("zone=eu", "default", False),
    ],
)
def test_a_call_must_have_the_project_and_ask_for_the_label(selector: str, project: str, runs: bool) -> None:
    cluster = Cluster()
    cluster.join(labels={"group": "gpu", "zone": "eu"}, dedication=Dedication((project,), "group"))

    cluster.start(cluster.function(selectors=(parse_selector(selector, "selectors"),)))

    assert bool(cluster.running()) == runs


@pytest.mark.parametrize("gang", [False, True])
def test_urgent_work_of_another_project_neither_preempts_nor_reserves_nor_blocks(gang: bool) -> None:
    cluster = Cluster()
    cluster.run(projects.set_project, Project("team"))
    cluster.join(slots=2, dedication=FOR_DEFAULT)
    cluster.function(preemptible=True)
    own = [cluster.start() for _ in range(3)]

    urgent = cluster.function("team:urgent", project="team", priority=100, gang=gang)
    cluster.start(urgent, project="team", items=2)
    cluster.advance(60_000)

    assert not cluster.conditions.reservations.by_class
    assert not any(call.lease.stop for call in cluster.running())
    assert [call.uid for call in cluster.drain_work()] == own


def test_a_restart_applies_the_new_dedication_to_running_and_waiting_calls() -> None:
    cluster = Cluster()
    cluster.join()
    uid = cluster.start(cluster.function())

    cluster.join(dedication=FOR_TEAM)
    cluster.advance(60_000)
    assert not cluster.running()

    cluster.join(dedication=FOR_DEFAULT)
    assert cluster.running() == [cluster[uid]]


@pytest.mark.parametrize(
    ("dedicated", "grows"),
    [({"projects": ["default"]}, "own"), ({"projects": ["team"]}, "shared"), ({"label": "group"}, "shared")],
)
def test_a_dedicated_group_grows_first_but_only_for_its_own_work(dedicated: dict[str, Any], grows: str) -> None:
    groups = parse_executor_groups({"shared": {"slots": 1}, "own": {"slots": 1, "dedicated": dedicated}})
    cluster = Cluster()
    cluster.start(cluster.function())

    classes = cluster.leader.planner.classes_by_function()
    loads = group_loads(cluster.state, cluster.conditions, classes, groups, cluster.now_ms)

    assert [name for name, load in loads.items() if load.wanted_executors] == [grows]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"dedicated_projects": ("",)}, "--dedicated-projects is empty"),
        ({"dedicated_projects": ("a,b*",)}, r"--dedicated-projects = .b\*.: the name of a project"),
        ({"dedicated_label": ""}, "--dedicated-label is empty"),
        ({"dedicated_label": "group=gpu"}, "must be the name of one of the executor's labels"),
        ({"dedicated_label": "python"}, "sets this label automatically"),
    ],
)
def test_a_mistake_in_the_settings_is_refused(options: dict[str, Any], message: str) -> None:
    with pytest.raises(InvalidArgument, match=message):
        load_executor(None, join=("127.0.0.1:10240",), labels=("group=gpu",), **options)
