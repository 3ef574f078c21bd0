"""A cluster whose only executor is dedicated to the default project and to the label group=gpu."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.apps import write_app
from tests.support.calls import start_command
from tests.support.cluster import Cluster
from tiflow.errors import FailedPrecondition


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(masters=1, executors=0) as cluster:
        dedicated = {"projects": ["default"], "label": "group"}
        cluster.add_executor("e1", labels={"group": "gpu"}, config={"dedicated": dedicated})
        cluster.wait_executors(1)
        cluster.client().projects.set("staging")
        yield cluster


def test_a_job_says_why_it_is_kept_out(cluster: Cluster):
    plain = start_command(cluster.client(), ["true"])
    foreign = start_command(cluster.client(), ["true"], project="staging", selectors=["group=gpu"])

    assert (
        plain.info().explanations[0].reason == "1 of 1 executors are dedicated to tasks with the selector group=gpu"
    )
    assert (
        foreign.info().explanations[0].reason == "1 of 1 executors are dedicated to other projects, or bound to them"
    )


def test_the_list_shows_the_dedication_but_no_foreign_project(cluster: Cluster):
    token = cluster.client().tokens.create("tester", "viewer", projects=["staging"])

    assert "default,group=gpu" in cluster.cli("executor", "list", check=True).stdout
    assert cluster.client(token=token).admin.executors()[0].dedicated_projects == ("(others)",)


def test_a_deploy_is_checked_only_where_its_app_may_run(cluster: Cluster, tmp_path: Path):
    client, source = cluster.client(), "@tiflow.task\ndef one(): return 1"
    selects = 'selectors = ["group"]'
    with pytest.raises(FailedPrecondition, match=r"selector group=gpu.*`selectors` in \[tool.tiflow\]"):
        client.apps.deploy(write_app(tmp_path / "plain", source, app="ml"))
    with pytest.raises(FailedPrecondition, match="dedicated to other projects"):
        client.apps.deploy(
            write_app(tmp_path / "foreign", source, app="ml", settings=f'{selects}\nproject = "staging"')
        )

    client.apps.deploy(write_app(tmp_path / "own", source, app="ml", settings=selects))

    assert client.function("ml/one").start().result(timeout=60) == 1


def test_a_schedule_of_another_project_cannot_read_the_files_of_the_executor(cluster: Cluster, tmp_path: Path):
    job_file = tmp_path / "spy.toml"
    job_file.write_text(
        'id = "spy"\ncron = "0 0 29 2 *"\nargv = ["true"]\n'
        f'project = "staging"\nselectors = ["group"]\nitems-glob = "{tmp_path}/*"'
    )
    cluster.cli("deploy", str(job_file), check=True)

    with pytest.raises(FailedPrecondition, match="no executor that the job may run on"):
        cluster.client().schedules.trigger("staging:spy")
