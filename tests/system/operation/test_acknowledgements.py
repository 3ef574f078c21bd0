"""Acknowledged failures leave the overview, and deliveries of notifications are listed with their job."""

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import tiflow
from tests.support.calls import start_command
from tests.support.cluster import Cluster, eventually, leader_overview
from tests.support.rest import Http
from tiflow.errors import FailedPrecondition, PermissionDenied

pytestmark = pytest.mark.tier(2)
ARCHIVES_AT_ONCE = {"metadata": {"retention": "0s"}}


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(masters=1, executors=1, slots=2, master_config=ARCHIVES_AT_ONCE) as one:
        yield one


@pytest.fixture
def client(cluster: Cluster) -> tiflow.Client:
    client = cluster.client()
    client.admin.acknowledge_all()
    return client


def problems(client: tiflow.Client) -> list[str]:
    return [f"{one.name} {one.state}" for one in leader_overview(client).problems]


def test_acknowledgements_survive_the_leader_and_later_failures_show_again(new_cluster: Callable[..., Cluster]):
    cluster = new_cluster(executors=2, master_config=ARCHIVES_AT_ONCE)
    client = cluster.client()
    ada = cluster.client(token=client.tokens.create("ada", "submitter"))
    cluster.kill("e2")
    eventually(lambda: problems(client) == ["e2 gone"], 30)
    jobs = [start_command(client, ["false"], id=f"bad{number}") for number in range(7)]
    before = [job.wait() for job in jobs]
    eventually(lambda: leader_overview(client).archived == 7)

    ada.admin.acknowledge_all()
    assert problems(client) == ["e2 gone"]
    with pytest.raises(PermissionDenied, match="role operator"):
        ada.admin.acknowledge_executor("e2")
    cluster.cli("acknowledge", "--executor", "e2", check=True)
    leader = cluster.wait_leader()
    cluster.kill(leader)
    cluster.wait_leader(other_than=leader)

    eventually(lambda: problems(client) == [])
    info = jobs[0].info()
    assert (info.state, info.ended_at_ms, info.acknowledged.by) == ("failed", before[0].ended_at_ms, "ada")
    assert "by ada" in cluster.cli("job", "get", "bad0").stdout
    jobs[0].retry()
    assert jobs[0].wait().acknowledged is None
    assert problems(client) == ["bad0 failed"]


def test_a_failure_after_the_overview_was_read_stays(cluster: Cluster, client: tiflow.Client):
    start_command(client, ["false"], id="seen").wait()
    revision = leader_overview(client).revision
    start_command(client, ["false"], id="unseen").wait()

    Http.of(cluster)("POST", "overview/acknowledge-all", {"revision": revision})
    Http.of(cluster)("POST", "overview/acknowledge", {"name": "unseen", "revision": revision})

    assert problems(client) == ["unseen failed"]


def test_an_older_run_does_not_replace_an_acknowledged_one(client: tiflow.Client, tmp_path: Path):
    (tmp_path / "job.toml").write_text('argv = ["false"]')
    client.schedules.create("night", tiflow.load_job(tmp_path / "job.toml"), "@yearly")
    client.schedules.trigger("night").wait()
    newer = client.schedules.trigger("night")
    newer.wait()
    assert problems(client) == [f"{newer.id} failed"]

    client.admin.acknowledge(newer.id)
    assert problems(client) == []
    newer.delete()
    assert problems(client) == []


def test_a_failing_job_shows_again_when_another_task_fails(client: tiflow.Client, tmp_path: Path):
    script = f"until [ -e {tmp_path}/{{index}} ]; do sleep 0.05; done; false"
    job = start_command(client, ["sh", "-c", script], count=3, id="slow")
    with pytest.raises(FailedPrecondition, match="slow has no failure to acknowledge"):
        client.admin.acknowledge("slow")
    for index in range(2):
        (tmp_path / str(index)).touch()
        eventually(lambda: problems(client) == ["slow failing"])
        client.admin.acknowledge("slow")
        assert problems(client) == []
    job.cancel()
    job.wait()


def test_a_schedule_that_could_not_start_is_acknowledged(client: tiflow.Client, tmp_path: Path):
    client.projects.set("full", tasks=1)
    (tmp_path / "job.toml").write_text('argv = ["true"]\ncount = 2')
    client.schedules.create("tick", tiflow.load_job(tmp_path / "job.toml"), "* * * * * *", project="full")
    eventually(lambda: problems(client) == ["full:tick blocked"])

    problem, *_ = eventually(lambda: [one for one in client.admin.acknowledge("full:tick") if one.acknowledged])

    eventually(lambda: [one for one in leader_overview(client).problems if one.revision > problem.revision])
    client.schedules.delete("full:tick")


def test_a_tenant_acknowledges_and_sees_only_its_own_failures(cluster: Cluster, client: tiflow.Client):
    tenants = []
    for name in ("red", "blue"):
        client.projects.set(name)
        tenants.append(cluster.client(token=client.tokens.create(name, "submitter", projects=[name])))
        start_command(tenants[-1], ["false"], id="load").wait()
    red, blue = tenants

    with pytest.raises(PermissionDenied):
        red.admin.acknowledge("blue:load")
    red.admin.acknowledge_all()

    assert (problems(red), problems(blue), problems(client)) == ([], ["load failed"], ["blue:load failed"])
    assert [one.name for one in leader_overview(red).acknowledged] == ["load"]
    assert leader_overview(blue).acknowledged == ()


def test_a_delivery_that_keeps_failing_stays_with_its_job_and_is_acknowledged_for_good(
    client: tiflow.Client, tmp_path: Path
):
    hook = {"url": "http://127.0.0.1:1/", "backoff": "50ms"}
    job = start_command(client, ["test", "-e", str(tmp_path / "fixed")], id="fixed", retries=0, on_failure=hook)
    job.wait()
    delivery = client.job(job.info().follow_up.id)
    (tmp_path / "fixed").touch()
    job.retry()
    assert job.wait().state == "succeeded"
    assert job.info().follow_up.id == delivery.id

    (problem,) = eventually(lambda: leader_overview(client).problems, 30)
    assert (problem.name, problem.state, problem.notification) == ("fixed", "undelivered", delivery.id)
    assert "refused" in problem.reason
    client.admin.acknowledge("fixed")
    attempts = job.info().follow_up.attempts
    eventually(lambda: job.info().follow_up.attempts > attempts + 1, 30)
    assert problems(client) == []
    delivery.cancel()
    delivery.wait()
    delivery.delete()


def test_a_failed_delivery_is_no_job_of_its_own_but_is_noticed(cluster: Cluster, client: tiflow.Client):
    http, counts = Http.of(cluster), leader_overview(client).jobs
    hook = {"url": "http://127.0.0.1:1/", "retries": 1, "backoff": "1ms"}
    job = start_command(client, ["true"], id="report", on_success=hook)
    expected = counts.get("failed"), counts.get("succeeded", 0) + 1

    def check() -> None:
        overview = http("GET", "overview")
        assert (overview["jobs"].get("failed"), overview["jobs"]["succeeded"]) == expected
        assert overview["newest_jobs"][0]["id"] == "report"
        assert [hit["name"] for hit in http("GET", "search?q=report")["hits"]] == ["report"]

    eventually(lambda: (found := job.info().follow_up) and found.state == "failed", 30)
    assert problems(client) == ["report undelivered"]
    check()
    delivery = job.info().follow_up
    assert (delivery.is_notification, delivery.state, delivery.attempts) == (True, "failed", 2)
    eventually(lambda: leader_overview(client).archived == sum(counts.values()) + 2)
    check()
    assert [one.id for one in client.jobs(type="notification")] == [delivery.id]
    client.admin.acknowledge("report")
    assert problems(client) == []
    client.job(delivery.id).delete()
    check()


@pytest.mark.tier(3)
def test_the_failed_deliveries_of_a_schedule_hide_no_job(cluster: Cluster, client: tiflow.Client):
    http = Http.of(cluster)
    start_command(client, ["false"], id="payroll").wait()
    job = {"argv": ["true"], "on-success": {"url": "http://127.0.0.1:1/", "retries": 0}}
    http("POST", "schedules", {"name": "hook", "cron": "* * 1 1 *", "overlap": "allow", "job": job})
    http("POST", "schedules/hook/pause", {})
    http(
        "POST", "schedules/hook/backfill", {"start": "2025-01-01T00:00", "end": "2025-01-01T01:44", "concurrency": 8}
    )
    eventually(lambda: len(http.all("jobs?type=notification&state=failed&q=hook-", "jobs", "id")) == 105, 120)

    assert [one.split()[1] for one in problems(client)] == ["failed", "undelivered"]
