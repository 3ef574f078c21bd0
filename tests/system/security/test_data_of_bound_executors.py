"""Two projects on executors of their own: no disk has the other project's data, and each result has two copies."""

import os
import shutil
import signal
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from tests.support import stores
from tests.support.calls import start, start_command, start_map
from tests.support.cluster import Cluster, eventually
from tests.system.faults.blobs import LONG_S, lose
from tiflow.errors import NotFound
from tiflow.rpc.to_executors import ExecutorChannels
from tiflow.security import certificates
from tiflow.security.principal import EXECUTOR, Principal


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    config = {"security": {"ca-key-path": f"{tmp_path}/certificates/ca-key.pem"}}
    with Cluster(masters=1, executors=0, tls=True, data_dir=tmp_path, master_config=config) as cluster:
        for project in ("bank", "blog"):
            cluster.client().projects.set(project)
        yield cluster


def join(cluster: Cluster, name: str, project: str, *options: str) -> None:
    token = cluster.directory / f"{name}.token"
    token.write_text(cluster.client().tokens.create_for_executor(name, projects=[project]))
    cluster.join_executor(name, token, "--slots", "2", *options)


def projects_on(cluster: Cluster, name: str) -> set[str]:
    return {path.parent.name.partition(".")[0] for path in stores.blobs(cluster, name)}


def test_each_project_stays_on_its_executor_and_survives_its_loss(cluster: Cluster):
    join(cluster, "vault", "bank")
    join(cluster, "edge", "blog")
    cluster.wait_executors(2)
    client, small, large = cluster.client(), os.urandom(200_000), os.urandom(2 << 20)
    jobs = [
        (start(client, lambda data: data[::-1], data, project=project), data[::-1])
        for project in ("bank", "blog")
        for data in (small, large)
    ]
    jobs += [
        (start_map(client, lambda data: data * 2, [small], project=one), [small * 2]) for one in ("bank", "blog")
    ]
    for job, _ in jobs:
        job.wait(LONG_S)

    assert (projects_on(cluster, "vault"), projects_on(cluster, "edge")) == ({"bank"}, {"blog"})
    lose(cluster, "vault")
    cluster.cli("executor", "drain", "edge", "--wait", check=True)
    assert cluster.kill("edge", signal.SIGTERM) == 0
    assert "data_not_handed_over" not in cluster.log("edge")
    assert all(job.result(LONG_S) == expected for job, expected in jobs)


def test_an_executor_that_becomes_dedicated_hands_over_the_copies_of_others(cluster: Cluster):
    cluster.add_executor("shared")
    cluster.wait_executors(1)
    data = os.urandom(2 << 20)
    job = start(cluster.client(), len, data, project="bank", selectors=["later"])
    assert projects_on(cluster, "shared") == {"bank"}
    cluster.kill("shared", signal.SIGTERM)
    cluster.add_executor("edge", config={"dedicated": {"projects": ["blog"]}})
    cluster.kill("edge")
    shutil.rmtree(cluster.data_dir("edge"), ignore_errors=True)
    cluster.data_dir("shared").rename(cluster.data_dir("edge"))
    (cluster.data_dir("edge") / "executor.json").unlink()
    shutil.rmtree(next(cluster.data_dir("m1").glob("**/blobs/bank.*")))  # so that `edge` has the only copy

    cluster.restart("m1")
    cluster.restart("edge")

    eventually(lambda: not projects_on(cluster, "edge"), LONG_S)
    join(cluster, "vault", "bank", "--labels", "later=yes")
    assert job.result(LONG_S) == len(data)


def test_an_unbound_executor_that_gets_a_bound_certificate_stops_until_its_directory_is_empty(cluster: Cluster):
    cluster.add_executor("edge")
    start_command(cluster.client(), ["true"], project="bank").wait(LONG_S)

    for path in cluster.certificates.glob("edge*.pem"):
        path.unlink()
    certificates.issue(cluster.certificates, Principal(EXECUTOR, "edge", projects=("blog",)), ["127.0.0.1"], days=1)
    assert cluster.wait_exit("edge")
    assert "has served all projects, but this executor is now bound to blog" in cluster.log("edge")
    cluster.restart("edge")
    assert cluster.wait_exit("edge")

    shutil.rmtree(cluster.data_dir("edge"))
    cluster.restart("edge")
    assert start(cluster.client(), abs, -1, project="blog").result(LONG_S) == 1


def test_a_bound_executor_is_not_asked_for_the_logs_of_other_projects(cluster: Cluster):
    join(cluster, "vault", "bank")
    join(cluster, "edge", "blog")
    cluster.wait_executors(2)
    client, asked = cluster.client(), []
    job = start_command(client, ["echo", "secret"], project="bank")
    job.wait(LONG_S)

    def lacks_log(self: object, address: str, uid: str, request: object) -> None:
        asked.append(uid)
        raise NotFound("no log")

    with pytest.MonkeyPatch.context() as patch, suppress(NotFound):
        patch.setattr(ExecutorChannels, "logs", lacks_log)
        list(job.logs())

    assert asked == [one.uid for one in client.admin.executors() if one.name == "vault"]


def test_the_preview_of_a_drain_counts_only_the_executors_of_the_same_project(cluster: Cluster):
    for name, project in {"vault": "bank", "safe": "bank", "edge": "blog"}.items():
        join(cluster, name, project)
    cluster.wait_executors(3)

    previews = [cluster.client().admin.preview_drain(name)[name] for name in ("vault", "edge")]

    assert [preview.other_executors for preview in previews] == [1, 0]
