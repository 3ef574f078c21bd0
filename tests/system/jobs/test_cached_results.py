"""In a workflow, a `start` with an id that is taken behaves as it does outside a workflow."""

from collections.abc import Iterator
from typing import Any

import pytest

import tiflow
from tests.support.apps import write_app
from tests.support.cluster import Cluster, eventually, leader_overview
from tests.system.storage.archiving import ARCHIVE_ON_DEMAND, archive
from tiflow.errors import AlreadyExists
from tiflow.rpc.api.workflows import ListSteps

APP = """
@tiflow.task
def transform(value):
    return 1 / value if value == 0 else [value]

@tiflow.task
def other(value):
    return value

@tiflow.workflow
def slow(value):
    return tiflow.signal("go").result()

@tiflow.workflow
def nightly(name, id, value, waits=True):
    job = globals()[name].options(id=id).start(value)
    if not waits:
        raise ValueError("gave up")
    return job.is_new, job.result()

@tiflow.workflow
def again(value):
    return again.options(id="again").start(value).result()
"""
MIXED = {"b": {3, "x"}, "a": 1}


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    config = {"metadata": {"retention": "0s"}}
    with Cluster(masters=1, executors=1, slots=2, master_config=config, patches={"m1": ARCHIVE_ON_DEMAND}) as cluster:
        cluster.client().apps.deploy(write_app(cluster.directory / "app", APP))
        yield cluster


def outside(cluster: Cluster, name: str, id: str, value: Any) -> tiflow.Job[Any]:
    return cluster.client().function(f"shop/{name}").options(id=id).start(value)


def inside(cluster: Cluster, *args: Any, **kwargs: Any) -> tiflow.Job[Any]:
    return cluster.client().function("shop/nightly").start(*args, **kwargs)


def check_ended_jobs(cluster: Cluster) -> None:
    reordered = dict(reversed(MIXED.items()))
    for id in ("in", "out"):
        assert inside(cluster, "transform", id, reordered).result(60) == (False, [MIXED])
        assert not outside(cluster, "transform", id, reordered).is_new
    with pytest.raises(ZeroDivisionError):
        inside(cluster, "transform", "failed", 0).result(60)
    for name, id, value, reason in (
        ("transform", "in", 2, "different arguments"),
        ("other", "in", MIXED, "different function"),
        ("slow", "canceled", 1, "was canceled"),
    ):
        with pytest.raises(AlreadyExists, match=reason):
            inside(cluster, name, id, value).result(60)


def test_an_ended_job_is_joined_from_anywhere_and_by_any_version_until_it_is_deleted(cluster: Cluster):
    client = cluster.client()
    assert inside(cluster, "transform", "in", MIXED).result(60) == (True, [MIXED])
    outside(cluster, "transform", "out", MIXED).wait(60)
    outside(cluster, "transform", "failed", 0).wait(60)
    canceled = outside(cluster, "slow", "canceled", 1)
    canceled.cancel()
    canceled.wait(60)
    check_ended_jobs(cluster)

    client.apps.deploy(write_app(cluster.directory / "app", APP.replace("[value]", '"new"')))
    archived = sum(job.ended for job in client.jobs())
    archive(cluster, client, archived)
    check_ended_jobs(cluster)
    assert leader_overview(client).archived >= archived, "a joined job stays in the archive"

    client.job("in").delete()
    assert inside(cluster, "transform", "in", MIXED).result(60) == (True, "new")


def test_a_running_job_outlives_the_workflows_that_have_joined_it(cluster: Cluster):
    job = outside(cluster, "slow", "shared", 1)
    canceled, patient = inside(cluster, "slow", "shared", 1), inside(cluster, "slow", "shared", 1)
    with pytest.raises(ValueError, match="gave up"):
        inside(cluster, "slow", "shared", 1, waits=False).result(60)
    eventually(lambda: len(cluster.client().services.masters.call(ListSteps(canceled.id)).steps) == 2)
    canceled.cancel()
    assert canceled.wait(60).state == "canceled"

    job.signal("go", 7)

    assert (job.result(60), patient.result(60)) == (7, (False, 7))


def test_a_workflow_does_not_join_itself(cluster: Cluster):
    with pytest.raises(AlreadyExists):
        outside(cluster, "again", "again", 1).result(60)
