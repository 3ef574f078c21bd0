"""The masters record who has written the code of each job."""

from collections.abc import Iterator

import pytest

import tiflow
from tests.support.apps import write_app
from tests.support.calls import start_command
from tests.support.cluster import Cluster, eventually
from tiflow.rpc.api.jobs import CloneJob

LIMITED = "submitter:default"
SOURCE = """
@tiflow.task(retries=0)
def echo(value=None):
    return value

@tiflow.task(retries=0, cron="0 0 29 2 *")
def nest():
    return tiflow.connect().start({"argv": ["true"]}).id

@tiflow.task(retries=0, on_failure=echo)
def fail():
    raise ValueError

@tiflow.workflow
def flow():
    tiflow.signal("go").result()
    return echo.start().id
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(masters=1, executors=1, slots=3) as cluster:
        cluster.client().apps.deploy(write_app(tmp_path_factory.mktemp("shop"), SOURCE, app="shop"))
        yield cluster


def client_of(cluster: Cluster, role: str, *projects: str) -> tiflow.Client:
    return cluster.client(token=cluster.client().tokens.create("ada", role, projects=list(projects)))


def author_after_end(job: tiflow.Job) -> str:
    job.wait(timeout=100)
    return job.info().author


def test_a_job_and_its_clone_have_the_rights_of_the_token(cluster: Cluster):
    admin = cluster.client()
    clients = admin, client_of(cluster, "submitter"), client_of(cluster, "submitter", "default")
    jobs = [start_command(client, ["true"]) for client in clients]
    assert list(map(author_after_end, jobs)) == ["admin", "submitter", LIMITED]
    clone = CloneJob(jobs[-1].id, "copy", "copy", jobs[-1].info().submitted_at_ms)
    assert admin.services.masters.call(clone).author == LIMITED


def test_a_submitter_lowers_a_deployed_function_but_a_caller_does_not(cluster: Cluster):
    admin, caller = cluster.client(), client_of(cluster, "caller", "default")
    limited = client_of(cluster, "submitter", "default")
    for client, author in (caller, "admin"), (limited, LIMITED):
        nested = client.function("shop/nest").start().result(timeout=100)
        assert admin.job(nested).info().author == author

        failed = client.function("shop/fail").start()
        follow_up = eventually(lambda failed=failed: failed.info().follow_up, within_s=60)
        assert admin.job(follow_up.id).info().author == author

        flow = admin.function("shop/flow").start()
        client.job(flow.id).signal("go", 1)
        assert admin.job(flow.result(timeout=100)).info().author == author == flow.info().author

    taken = admin.job(limited.function("shop/echo").start(1).id)
    assert author_after_end(admin.function("shop/echo").start(taken)) == LIMITED


def test_a_version_keeps_its_author_whoever_runs_it(cluster: Cluster, tmp_path):
    admin = cluster.client()
    client_of(cluster, "submitter", "default").apps.deploy(write_app(tmp_path, SOURCE, app="blog"))
    (schedule,) = (one for one in admin.schedules.list() if "blog" in one.name)
    for job in admin.function("blog/nest").start(), admin.schedules.trigger(schedule.name):
        assert admin.job(job.result(timeout=100)).info().author == LIMITED == job.info().author
    assert author_after_end(admin.function("blog/echo").start_map([1, 2])) == LIMITED
