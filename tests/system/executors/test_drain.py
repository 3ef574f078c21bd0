"""Drains of executors, and the reasons why tasks wait, on a cluster of real processes."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from tests.support.calls import start_command, start_map
from tests.support.cluster import Cluster, eventually
from tests.support.work import marks

WORK = [str(Path(marks.__file__).parent)]

NewCluster = Callable[..., Cluster]


def listed(cluster: Cluster, name: str) -> dict[str, Any]:
    executors = json.loads(cluster.cli("executor", "list", "--json", check=True).stdout)
    found: dict[str, Any] = next(one for one in executors if one["name"] == name)
    return found


def tasks_per_executor(cluster: Cluster, id: str) -> dict[str, int]:
    """Return executor → number of tasks of the job that are placed on it."""
    found: dict[str, int] = {}
    for task in cluster.client().job(id).tasks():
        if task.executor:
            found[task.executor] = found.get(task.executor, 0) + 1
    return found


@pytest.mark.tier(3)
def test_an_executor_stays_drained_under_a_new_leader_and_after_its_own_restart(
    new_cluster: NewCluster,
):
    cluster = new_cluster(masters=3, executors=2, slots=2)
    client = cluster.client()
    spread = {"max_per_executor": 2}
    job = start_map(client, "marks:slow", [600] * 4, path=WORK, placement=spread, id="long")
    eventually(lambda: tasks_per_executor(cluster, "long") == {"e1": 2, "e2": 2})

    drained = json.loads(cluster.cli("executor", "drain", "e1", "--json", check=True).stdout)
    assert (drained["state"], drained["running"], drained["drain_left_ms"]) == ("draining", 2, None)
    assert "draining" in cluster.cli("executor", "list", check=True).stdout

    cluster.kill(cluster.wait_leader())
    cluster.wait_leader()
    assert eventually(lambda: listed(cluster, "e1")["connected"])
    assert listed(cluster, "e1")["state"] == "draining", "the new leader knows the drain"
    cluster.restart("e1")  # its running tasks are lost
    eventually(lambda: listed(cluster, "e1")["connected"] and listed(cluster, "e1")["state"] == "drained")
    eventually(lambda: tasks_per_executor(cluster, "long") == {"e2": 2})
    (reason,) = client.job("long").info().explanations
    assert (reason.waiting, reason.candidates) == (2, 0)
    assert "1 of 2 executors are draining" in reason.summary

    def shown() -> str:
        return cluster.cli("job", "get", "long", check=True).stdout.replace("\n", " ")

    assert "max-per-executor" in shown()
    eventually(lambda: client.job("long").info().explanations[0].summary in shown())  # the reason changes after 10 s

    assert client.admin.undrain("e1").state == "alive"
    eventually(lambda: tasks_per_executor(cluster, "long") == {"e1": 2, "e2": 2})
    assert client.job("long").info().explanations == ()
    job.cancel()


def test_tasks_that_run_at_the_deadline_of_a_drain_are_stopped_and_run_elsewhere(
    new_cluster: NewCluster, tmp_path: Path
):
    cluster = new_cluster(masters=1, executors=2, slots=2)
    client, path = cluster.client(), str(tmp_path / "marks")
    one_each = {"max_per_executor": 1}
    stubborn = start_command(
        client,
        ["sh", "-c", "trap '' TERM; echo on; sleep 600 & wait; sleep 600"],
        count=2,
        retries=0,
        placement=one_each,
    )
    polite = start_map(client, "marks:hold", [[path, 600]] * 2, path=WORK, retries=0)
    eventually(lambda: tasks_per_executor(cluster, stubborn.id) == {"e1": 1, "e2": 1})
    eventually(lambda: tasks_per_executor(cluster, polite.id) == {"e1": 1, "e2": 1})

    done = cluster.cli("executor", "drain", "e1", "--deadline", "1s", "--wait", check=True, timeout_s=60)

    assert "executor e1 is drained; running tasks: 0" in done.stdout
    assert client.admin.drain("e1", deadline=3_600).drain_left_ms == 0, "the deadline cannot be extended"
    assert tasks_per_executor(cluster, polite.id) == {"e2": 1}
    assert (polite.info().failed, stubborn.info().failed) == (0, 0)
    assert client.admin.undrain("e1").drain is False
    eventually(lambda: tasks_per_executor(cluster, polite.id) == {"e1": 1, "e2": 1})
    eventually(lambda: tasks_per_executor(cluster, stubborn.id) == {"e1": 1, "e2": 1})
    attempts = sorted(task.attempt for job in (polite, stubborn) for task in client.job(job.id).tasks())
    assert attempts == [1, 1, 2, 2]
    for job in (polite, stubborn):
        job.cancel()
        assert job.wait(timeout=30).state == "canceled"


def test_an_idle_executor_is_drained_at_once_and_invalid_drains_are_refused(cluster: Cluster):
    client = cluster.client()

    assert "is drained" in cluster.cli("executor", "drain", "e1", "--deadline", "0s", "--wait", check=True).stdout
    assert start_command(client, ["true"], count=4).wait(timeout=20).succeeded == 4
    assert client.admin.executors()[0].running == 0
    assert (
        json.loads(cluster.cli("executor", "drain", "--undo", "e1", "--json", check=True).stdout)["state"] == "alive"
    )
    assert client.admin.undrain("e1").state == "alive"
    missing = cluster.cli("executor", "drain", "e9")
    assert (missing.returncode, missing.stdout) == (3, "")
    assert "executor e9 not found; `tiflow executor list` lists" in missing.stderr
    wrong = cluster.cli("executor", "drain", "e1", "--deadline", "soon")
    assert (wrong.returncode, wrong.stdout) == (2, "")
    assert '--deadline = "soon": is not a duration' in wrong.stderr


def test_tasks_wait_for_the_resources_that_they_need(new_cluster: NewCluster):
    cluster = new_cluster(masters=1, executors=2, slots=4, executor_config={"resources": {"gpu": 2, "cpu": "1500m"}})
    client = cluster.client()
    hungry = start_map(client, "marks:slow", [0.1] * 8, path=WORK, resources={"gpu": 3}, id="hungry")
    fitting = start_map(client, "marks:slow", [600] * 9, path=WORK, resources={"gpu": 1, "cpu": 0.5}, id="fitting")

    eventually(lambda: tasks_per_executor(cluster, "fitting") == {"e1": 2, "e2": 2})
    assert start_map(client, "marks:echo", [1, 2], path=WORK).wait(timeout=20).succeeded == 2, "slots are free"

    reasons = json.loads(cluster.cli("job", "get", "hungry", "--json", check=True).stdout)["explanations"]
    assert reasons[0]["summary"] == "8 of 8 tasks wait: needs gpu=3: 0 of 2 executors have it"
    assert client.job("fitting").info().waiting == ("5 of 9 tasks wait: 2 of 2 executors have no gpu=1 free",)
    capacity = listed(cluster, "e1")["capacity"]
    assert (capacity["cpu"], capacity["gpu"]) == (1_500, 2_000)
    assert capacity["memory"] > 1 << 20, "the default is the memory of this machine"
    for job in (hungry, fitting):
        job.cancel()
