"""One cluster per pytest process, shared by all tests of the Python API, the command line and REST.

These tests must not damage the cluster. A test that kills processes or needs other settings belongs in tests/system.

Clients, commands and REST requests use the token of a submitter in the project TENANT, because an administrator
passes checks that users do not. Only tests of administration use the fixture `admin`.

The cluster is never empty: it has a project, a schedule and two jobs that belong to no test. Everything else is
deleted after each test, so the order of the tests does not matter.
"""

from collections.abc import Iterator
from contextlib import suppress

import pytest

import tiflow
from tests.support.calls import spec_of, start_command
from tests.support.cluster import Cluster, eventually
from tiflow.testing import eager

RESIDENT = "resident"  #: the name of the project and of the schedule that belong to no test
TENANT = "tenant"


@pytest.fixture(scope="session")
def shared_cluster() -> Iterator[tuple[Cluster, tiflow.Client]]:
    config = {"http": {"allowed-hosts": ["jobs.example"]}}
    with Cluster(masters=3, executors=2, master_config=config, shared=True) as cluster:
        client = cluster.client(token=cluster.admin_token())
        client.projects.set(TENANT)
        client.projects.set(RESIDENT)
        finished = start_command(client, ["true"], project=RESIDENT)
        finished.wait()
        client.schedules.create(RESIDENT, spec_of(client.job(finished.id)), "@yearly", paused=True)
        start_command(client, ["true"], project=RESIDENT, selectors=["nowhere"]).pause()
        yield cluster, client


@pytest.fixture(scope="session")
def tenant_token(shared_cluster: tuple[Cluster, tiflow.Client]) -> str:
    return shared_cluster[1].tokens.create("ada", "submitter", projects=[TENANT])


@pytest.fixture
def cluster(
    shared_cluster: tuple[Cluster, tiflow.Client], tenant_token: str, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Cluster]:
    """Three masters, and two executors with one slot each."""
    cluster, client = shared_cluster
    cluster.user_token = tenant_token
    monkeypatch.setenv("TIFLOW_TOKEN", tenant_token)
    yield cluster
    cluster.close_clients(keep=client)
    for schedule in client.schedules.list():
        if schedule.project != RESIDENT:
            client.schedules.delete(schedule.name)
    eventually(lambda: not remove_jobs(client), within_s=60)
    for project in client.projects.list():
        if project.name not in (RESIDENT, TENANT, "default"):
            client.projects.delete(project.name)


@pytest.fixture
def client(request: pytest.FixtureRequest) -> Iterator[tiflow.Client]:
    """The current client. It is connected to the cluster, unless the parameter of the fixture is "eager"."""
    if getattr(request, "param", "cluster") == "eager":
        connection = eager()
    else:
        connection = tiflow.connect(request.getfixturevalue("cluster").master_addrs)
    with connection as connected:
        yield connected


@pytest.fixture
def admin(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the test call as an administrator, whose current project is the default one."""
    cluster.user_token = ""
    monkeypatch.delenv("TIFLOW_TOKEN")


def remove_jobs(client: tiflow.Client) -> list[str]:
    """Cancel the running jobs of tests, and delete their ended jobs. Return the ids of the jobs that were found."""
    jobs = [job for job in client.jobs(limit=1_000) if job.project != RESIDENT]
    for job in jobs:
        with suppress(tiflow.NotFound):  # executors of `concurrent.futures` delete their own jobs
            if job.ended:
                client.job(job.id).delete()
            else:
                client.job(job.id).cancel()
    return [job.id for job in jobs]
