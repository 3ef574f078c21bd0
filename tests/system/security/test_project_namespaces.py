"""Projects have their own job ids and schedule names, and a deleted project leaves nothing to its successor."""

import os
import re
import sqlite3
import sys
from collections.abc import Callable, Iterator
from contextlib import closing
from itertools import count
from pathlib import Path
from typing import Any

import pytest

import tiflow
from tests.support.apps import write_app
from tests.support.calls import start_command, steps_of
from tests.support.cluster import SLOWDOWN, Cluster, eventually, leader_overview
from tests.support.rest import WAITS, Http
from tiflow.rpc.api.blobs import FindBlobs
from tiflow.rpc.api.schedules import TriggerSchedule
from tiflow.spec.model import Command, JobSpec, TaskSpec

LONG_S = 60 * SLOWDOWN
SPEC = JobSpec("", TaskSpec(Command(("true",))))

pytestmark = pytest.mark.tier(2)
_numbers = count()

Tenant = Callable[..., tiflow.Client]


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    """Ended jobs move to the archive at once."""
    config = {"metadata": {"retention": "0s"}, "data": {"lease": "5s"}}
    with Cluster(masters=1, executors=1, slots=2, master_config=config) as cluster:
        yield cluster


@pytest.fixture
def admin(cluster: Cluster) -> tiflow.Client:
    return cluster.client()


@pytest.fixture
def projects(admin: tiflow.Client) -> tuple[str, str]:
    """Two new projects. The name of the first is a prefix of the name of the second."""
    name = f"team{next(_numbers)}"
    return admin.projects.set(name).name, admin.projects.set(f"{name}.b").name


@pytest.fixture
def tenant(cluster: Cluster, admin: tiflow.Client) -> Tenant:
    return lambda *projects: cluster.client(token=admin.tokens.create("ada", "submitter", projects=projects))


def archived(admin: tiflow.Client, *jobs: tiflow.Job[Any]) -> None:
    for job in jobs:
        job.wait(timeout=LONG_S)
    eventually(lambda: leader_overview(admin).archived == sum(job.ended for job in admin.jobs(limit=1_000)), 30)


def test_each_project_has_its_own_job_with_an_id(admin: tiflow.Client, projects: tuple[str, str], tenant: Tenant):
    script = "import os,tiflow;j=tiflow.connect().job(os.getenv('TIFLOW_JOB_ID'))\nprint(j.info().project, j.id)"
    clients = {name: tenant(name) for name in projects}
    jobs = [
        start_command(one, [sys.executable, "-c", script], id="order-42", result="stdout") for one in clients.values()
    ]
    archived(admin, *jobs)

    for name, client in clients.items():
        assert [job.id for job in client.jobs()] == ["order-42"]
        assert list(client.job("order-42").results()) == [f"{name} order-42\n"]
        assert admin.job(f"{name}:order-42").info().uid == client.job(f"{name}:order-42").info().uid
        with pytest.raises(tiflow.errors.AlreadyExists):
            start_command(client, ["true"], id="order-42")
        assert admin.start(from_job=f"{name}:order-42", id="copy").id == f"{name}:copy"
    with pytest.raises(tiflow.NotFound):
        admin.job("order-42").info()
    with pytest.raises(tiflow.errors.InvalidArgument, match="write PROJECT:order-42"):
        tenant(*projects).job("order-42")
    with pytest.raises(tiflow.errors.InvalidArgument, match="names a project other than"):
        start_command(admin, ["true"], id=f"{projects[0]}:new", project=projects[1])
    first, second = clients.values()
    first.job("order-42").delete()
    assert second.job("order-42").info().state == "succeeded"


def test_an_error_does_not_tell_whether_another_project_has_an_id(projects: tuple[str, str], tenant: Tenant):
    spy, victim = map(tenant, projects)
    own = start_command(spy, ["true"], selectors=["never"])
    start_command(victim, ["true"], id="taken", selectors=["never"])
    victim.schedules.create("taken", SPEC, "@yearly")
    calls: list[Callable[[str], object]] = [
        spy.job,
        lambda id: spy.job(id, uid=0).delete(),
        lambda id: spy.start(from_job=id),
        lambda id: spy.function(id).start(),
        spy.schedules.trigger,
        lambda id: spy.job(id, uid=own.uid).cancel(),
        lambda id: spy.job(id, uid=0).signal("go"),
    ]

    def error(call: Callable[[str], object], id: str) -> str:
        with pytest.raises(tiflow.TiflowError) as raised:
            call(id)
        return re.sub("taken|free", "ID", repr(raised.value))

    for call in calls:
        for prefix in ("", f"{projects[1]}:"):
            assert error(call, f"{prefix}taken") == error(call, f"{prefix}free")
    start_command(spy, ["true"], id="taken-20990101T000000Z", selectors=["never"])


def test_a_submission_token_of_one_project_does_not_affect_another(projects: tuple[str, str], tenant: Tenant):
    runs = []
    for client in map(tenant, projects):
        client.schedules.create("nightly", SPEC, "@yearly")
        runs.append(
            client.services.masters.call(TriggerSchedule("nightly", "guessed", client.services.clock.now_ms()))
        )

    assert tuple(run.project for run in runs) == projects


def test_deployed_functions_with_their_children_and_follow_ups_stay_in_their_project(
    admin: tiflow.Client, projects: tuple[str, str], tenant: Tenant, tmp_path: Path
):
    code = """
import os

@tiflow.workflow
def child():
    return os.environ["TIFLOW_PROJECT"]

@tiflow.workflow(on_success=["true"], cron="@yearly")
def nightly():
    return child.options(id="child").submit().result()
"""
    write_app(tmp_path, code)
    clients = [tenant(name) for name in projects]
    assert clients[0].apps.deploy(tmp_path).name == "shop"
    assert admin.apps.deploy(tmp_path, project=projects[1]).name == f"{projects[1]}:shop"

    for name, client in zip(projects, clients, strict=True):
        job = client.function("shop/nightly").options(id="run").start()
        assert job.result(timeout=LONG_S) == name
        assert (client.job("child").info().parent, steps_of(job).steps[0].child) == ("run", "child")
        follow_up = eventually(lambda job=job: job.info().follow_up)
        assert (follow_up.id.partition("-")[0], client.job(follow_up.id).info().project) == ("run.on", name)
        assert [one.name for one in client.schedules.list()] == ["shop.nightly"]
        assert [one.name for one in client.apps.list()] == ["shop"]
    with pytest.raises(tiflow.NotFound):
        admin.function("shop/nightly").start()


def test_rest_and_the_hints_of_commands_name_the_right_job(
    cluster: Cluster, admin: tiflow.Client, projects: tuple[str, str], monkeypatch: pytest.MonkeyPatch
):
    name, http = projects[0], Http.of(cluster)
    own = Http(http.address, token=admin.tokens.create("ada", "submitter", projects=[name]))
    assert http("POST", "jobs", WAITS | {"id": "same", "project": name})["id"] == f"{name}:same"
    assert http("POST", "jobs", WAITS | {"id": "same"})["id"] == "same"
    assert [own("GET", "jobs/same")["project"], http("GET", f"jobs/{name}:same")["project"]] == [name, name]
    assert own("GET", "jobs?q=team")["jobs"] == [], "a search looks at the id, not at its project"

    monkeypatch.setenv("TIFLOW_PROJECT", name)
    client = cluster.client()
    assert [job.id for job in client.jobs(search="same")] == ["default:same", "same"]

    (cluster.directory / "fails.toml").write_text('argv = ["sh", "-c", "echo mine; false"]\nretries = 0\n')
    done = cluster.cli("job", "run", "fails.toml", "--id", "fails", "--project", name)
    hint = re.search("tiflow (job logs .*)", done.stdout + done.stderr)
    assert hint
    assert "mine" in cluster.cli(*hint[1].split(), check=True).stdout


def test_a_new_project_inherits_nothing_from_a_deleted_one(
    cluster: Cluster, admin: tiflow.Client, projects: tuple[str, str], tenant: Tenant
):
    name, other = projects
    old, both = tenant(name), tenant(name, other)
    for project in projects:
        admin.secrets.put(f"{project}/db", "hunter2")
        admin.schedules.create("nightly", SPEC, "@yearly", project=project)
        archived(admin, start_command(admin, ["true"], id="archived", project=project))
    value = old.put(os.urandom(200_000))
    assert len(value.get()) == 200_000
    waiting = start_command(old, ["true"], id="waiting", selectors=["never"])
    with pytest.raises(tiflow.errors.FailedPrecondition, match="cancel them first"):
        admin.projects.delete(name)
    assert old.admin.whoami().projects == (name,)
    waiting.cancel()

    admin.projects.delete(name)
    admin.projects.set(name)

    with pytest.raises(tiflow.errors.Unauthenticated, match="project that has been deleted"):
        old.admin.whoami()
    assert both.admin.whoami().projects == (other,)
    assert not [token for token in admin.tokens.list() if name in token.projects]
    assert [secret.name for secret in admin.secrets.list()] == [f"{other}/db"]
    new = tenant(name)
    assert (list(new.jobs()), new.schedules.list()) == ([], ())
    assert not [event for event in new.admin.cluster_events(tail=10_000) if event.project]
    for id in ("archived", "waiting"):
        start_command(new, ["true"], id=id, selectors=["never"])
    assert [both.job("archived").info().state, both.schedules.get("nightly").project] == ["succeeded", other]
    blobs = FindBlobs(name, tuple(value._package.blobs()))
    eventually(lambda: not any(new.services.masters.call(blobs).holders), within_s=60)


def test_a_deleted_project_leaves_no_expired_job_in_the_metadata_database(tmp_path: Path):
    def ids(database: Path) -> list[str]:
        with closing(sqlite3.connect(database)) as connection:
            return sorted(id for (id,) in connection.execute("SELECT id FROM jobs"))

    config, mirror = (
        {"metadata": {"retention": "0s"}, "archive": {"keep": "0s", "keep-failed": "0s"}},
        tmp_path / "mirror",
    )
    with Cluster(masters=1, executors=0, metadata_url=f"sqlite:///{mirror}", master_config=config) as cluster:
        admin = cluster.client()
        for name in ("a", "a.b", "b"):
            admin.projects.set(name)
            start_command(admin, ["true"], id="old", project=name).cancel()
        eventually(lambda: (status := leader_overview(admin)).pruned == 3 and not status.archived, within_s=30)

        admin.projects.delete("a")
        admin.projects.set("a")

        assert [job.id for job in admin.jobs()] == ["b:old", "a.b:old"]
        eventually(lambda: ids(mirror) == ["a.b:old", "b:old"])
