"""Quotas and shares of projects on a cluster of real processes."""

import json
from pathlib import Path
from typing import Any

import pytest

import tiflow
from tests.support.cluster import SLOWDOWN, Cluster, eventually
from tests.support.work import marks, pooled
from tiflow.client.futures import link, runner
from tiflow.errors import ResourceExhausted
from tiflow.spec.data.items import items_encode
from tiflow.spec.deployed.apps import DESCRIBE_APP
from tiflow.spec.model import Command, JobSpec, Python, RetryPolicy, TaskSpec

WORK = str(Path(marks.__file__).parent)
LONG_S = 20 * SLOWDOWN


@pytest.mark.tier(2)
@pytest.mark.usefixtures("admin")
def test_quotas_are_set_shown_and_enforced(cluster: Cluster, tmp_path: Path):
    shown = cluster.cli(
        "project", "set", "team", "--slots", "1", "--jobs", "1", "--weight", "3", "--json", check=True
    )
    assert json.loads(shown.stdout)["slots_max"] == 1
    cluster.cli("project", "set", "team", "--tasks", "50", check=True)
    row = next(line for line in cluster.cli("project", "list", check=True).stdout.splitlines() if "team" in line)
    assert row.split()[:8] == ["team", "3", "0", "1", "0", "50", "0", "1"], "options that are not given are unchanged"

    file = tmp_path / "job.toml"
    file.write_text('argv = ["sleep", "600"]\ncount = 20\nproject = "team"\n')
    cluster.cli("job", "run", "-d", str(file), "--id", "first", check=True)
    client = cluster.client()
    eventually(lambda: client.job("team:first").info().running)
    assert client.job("team:first").info().running == 1, "there are two slots, and the quota is one"
    assert (
        "project team has reached its quota of 1 slots" in cluster.cli("job", "get", "team:first", check=True).stdout
    )

    refused = cluster.cli("job", "run", "-d", str(file), "--id", "second")
    assert (refused.returncode, "1 job has not ended, and its quota is 1 job;" in refused.stderr) == (6, True)
    unknown = file.read_text().replace("team", "unknown")
    file.write_text(unknown)
    assert cluster.cli("job", "run", "-d", str(file)).returncode == 3
    assert cluster.cli("project", "delete", "team").returncode == 5
    client.job("team:first").cancel()
    eventually(lambda: client.job("team:first").info().ended)
    cluster.cli("project", "delete", "team", check=True)
    assert "team" not in [one.name for one in client.projects.list()]


@pytest.mark.tier(2)
def test_a_job_with_one_task_does_not_wait_for_a_job_with_very_many(cluster: Cluster):
    """The short tasks of the large job fill the backlogs of all executors, which are refilled all the time."""
    client = cluster.client()
    items = items_encode([0.002] * 100_000)
    work = TaskSpec(Python("marks:slow", (WORK,)), 100_000, items, retry=RetryPolicy(1))
    many = client.start(JobSpec("many", work))
    eventually(lambda: many.info().succeeded > 500, within_s=30)

    one = client.start(JobSpec("one", TaskSpec(Command(("true",)))))

    assert one.wait(timeout=60).state == "succeeded"
    assert not many.info().ended
    many.cancel()
    eventually(lambda: many.info().ended, within_s=30)


@pytest.mark.tier(2)
@pytest.mark.usefixtures("admin")
def test_calls_that_wait_for_a_quota_delay_no_cancellation(
    cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(runner, "CLIENT_TTL_S", 600)
    client, notes = cluster.client(), tmp_path / "notes"
    client.projects.set("team", tasks=1)
    pool = client.executor(project="team")
    try:
        running = pool.submit(pooled.hold, str(notes), "call", "/nonexistent")
        eventually(lambda: pooled.notes(notes), within_s=LONG_S)
        refused = pool._send(abs, abs, [((1,), {})] * 2, is_wanted=True)
        eventually(lambda: refused[0].part)

        running.cancel(force=True)
        eventually(lambda: "call-stopped" in pooled.notes(notes), within_s=LONG_S)

        for future in refused:
            future.cancel(force=True)
        pool.shutdown(wait=False)
        eventually(lambda: client.job(pool.id).info().ended, within_s=LONG_S)
    finally:
        pool._abort()


@pytest.mark.tier(2)
@pytest.mark.usefixtures("admin")
def test_canceling_calls_makes_room_for_a_later_call(cluster: Cluster, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(runner, "CLIENT_TTL_S", 600)
    client = cluster.client()
    client.projects.set("team", tasks=1)
    with client.executor(project="team", selectors=["nowhere"]) as pool:
        accepted: Any = pool.submit(abs, 1)
        eventually(lambda: accepted.part)
        refused: Any = pool.submit(abs, 2)
        eventually(lambda: refused.part)

        pool.shutdown(cancel_futures=True)

    assert [accepted.cancelled(), refused.cancelled()] == [True, True]


@pytest.mark.tier(2)
@pytest.mark.usefixtures("admin")
def test_idle_jobs_of_earlier_functions_make_room_in_a_quota(cluster: Cluster):
    with cluster.client() as client:
        client.projects.set("team", jobs=1)

        values = [tiflow.task(function, project="team").submit(-2).result(LONG_S) for function in (abs, repr, abs)]

    assert values == [2, "-2", 2]


@pytest.mark.tier(2)
@pytest.mark.usefixtures("admin")
@pytest.mark.parametrize("quota", [{"jobs": 2}, {"tasks": 2}, {"memory_max": "1MiB"}], ids=str)
def test_a_full_project_can_deploy_a_fix(cluster: Cluster, tmp_path: Path, quota: dict[str, Any]):
    (tmp_path / "pyproject.toml").write_text('[tool.tiflow]\napp = "shop"\nmodules = ["work"]\n')
    code = "import tiflow\n@tiflow.task\ndef version(padding): return {}\n"
    (tmp_path / "work.py").write_text(code.format(1))
    with cluster.client() as client:
        client.projects.set("team", **quota)
        broken = client.apps.deploy(tmp_path, project="team")
        later = client.function("shop/version").options(project="team", delay=3_600)
        for size in (30_000, 3_000, 0):  # the last calls fill the gaps
            with pytest.raises(ResourceExhausted):
                list(map(later.start, ["x" * size] * 1_000))
        (tmp_path / "work.py").write_text(code.format(2))

        fixed = client.apps.deploy(tmp_path, project="team")

    assert fixed.version != broken.version


@pytest.mark.usefixtures("admin")
def test_only_one_job_at_a_time_passes_a_quota_as_the_check_of_a_deploy(cluster: Cluster):
    with cluster.client() as client:
        client.projects.set("team", jobs=1)
        tiflow.task(abs, project="team", delay=3_600).start(1)

        def pretend(id: str) -> tiflow.Job[Any]:
            return client.start(JobSpec(id, TaskSpec(Python(DESCRIBE_APP)), project="team", delay_ms=3_600_000))

        first = pretend("first")
        with pytest.raises(ResourceExhausted):
            pretend("second")
        first.cancel()
        first.wait(LONG_S)

        assert not pretend("third").info().ended


@pytest.mark.tier(2)
@pytest.mark.usefixtures("admin")
def test_the_callback_of_a_refused_call_can_cancel_the_others(cluster: Cluster, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(link, "CANCEL_S_MAX", 2 * LONG_S)
    monkeypatch.setattr(runner, "CLIENT_TTL_S", 3 * SLOWDOWN)
    monkeypatch.setattr("tiflow.client.futures.job.CallsJob.split", lambda *_: None)  # both calls fail together
    client = cluster.client()
    client.projects.set("team", tasks=1)
    with client.executor(project="team") as pool:
        first, second = pool._send(abs, abs, [((1,), {})] * 2, is_wanted=True)
        first.add_done_callback(lambda _: second.cancel())

        assert isinstance(second.exception(LONG_S), ResourceExhausted)
