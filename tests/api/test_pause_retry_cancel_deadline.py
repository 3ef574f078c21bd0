"""Pauses, retries, cancellations and timeouts of jobs, on a cluster of real processes."""

import json
from pathlib import Path

import pytest

import tiflow
from tests.support.calls import start_command, start_map
from tests.support.cluster import Cluster, eventually
from tests.support.work import marks

WORK = [str(Path(marks.__file__).parent)]


@pytest.mark.tier(2)
def test_a_paused_job_starts_nothing_until_it_is_resumed(cluster: Cluster, tmp_path: Path):
    client, gate = cluster.client(), tmp_path / "gate"
    job = start_map(client, "marks:gated", [str(gate)] * 12, path=WORK, id="pausable")
    eventually(lambda: [task.state for task in job.tasks()].count("running") == 2)

    assert "pausable is paus" in cluster.cli("job", "pause", "pausable", check=True).stdout
    assert job.pause().state in ("pausing", "paused")
    gate.touch()
    eventually(lambda: job.info().state == "paused")
    paused = job.info()
    assert start_command(client, ["true"]).wait(timeout=60).state == "succeeded", "other jobs continue"

    assert job.info().succeeded == paused.succeeded < 12
    assert paused.waiting == (f"{12 - paused.succeeded} of 12 tasks wait: the job is paused",)
    shown = cluster.cli("job", "resume", "pausable", "--json", check=True)
    assert json.loads(shown.stdout)["state"] == "running"
    assert job.wait(timeout=20).succeeded == 12


def test_a_retry_runs_only_the_failed_tasks_again(cluster: Cluster, tmp_path: Path):
    script = f"echo {{index}} >> {tmp_path}/ran; [ {{index}} != 3 ] || [ -e {tmp_path}/fixed ]"
    job = start_command(cluster.client(), ["sh", "-c", script], count=5, retries=0)
    assert job.wait(timeout=20).failed == 1
    (tmp_path / "fixed").touch()

    retried = cluster.cli("job", "retry", job.id, "--wait")

    assert (retried.returncode, retried.stderr) == (0, "")
    assert " succeeded: 5 of 5 tasks succeeded" in retried.stdout
    assert sorted((tmp_path / "ran").read_text().split()) == ["0", "1", "2", "3", "3", "4"]
    assert [result.ok for result in job.results(details=True)] == [True] * 5
    assert (
        next(event.by for event in cluster.client().job(job.id).history().events if event.kind == "retried") == "ada"
    )
    again = cluster.cli("job", "retry", job.id)
    assert (again.returncode != 0, "no task to retry" in again.stderr) == (True, True)


def test_a_paused_job_and_one_that_waits_for_a_retry_can_be_canceled(cluster: Cluster):
    client = cluster.client()
    paused = start_map(client, "marks:slow", [0.2] * 5_000, path=WORK, id="paused")
    paused.pause()
    eventually(lambda: paused.info().state == "paused")
    backing_off = start_map(client, "marks:fail", ["x"], path=WORK, retries=2, backoff=60)
    eventually(lambda: "the next retry is due" in "".join(backing_off.info().waiting))

    for job in (paused, backing_off):
        assert job.cancel().state == "canceled"
    client.job("paused").delete()
    assert start_command(client, ["true"], id="paused").wait(timeout=60).state == "succeeded"


def test_final_errors_are_not_retried(cluster: Cluster):
    client = cluster.client()
    command = start_command(client, ["sh", "-c", "exit 3"], retries=4, backoff=0.01, retry_on=(4,))
    python = start_map(client, "marks:fail", ["x"], path=WORK, retries=4, backoff=0.01, retry_on=("KeyError",))
    other = start_command(client, ["sh", "-c", "exit 4"], retries=2, backoff=0.01, retry_on=(4, tiflow.TaskFailed))

    assert [next(job.results(details=True)).attempt for job in (command, python, other)] == [1, 1, 3]


def test_a_job_with_too_many_failures_fails_and_its_other_tasks_are_canceled(cluster: Cluster):
    client = cluster.client()
    script = "test {index} = 0 && exit 1; sleep 600"
    job = start_command(client, ["sh", "-c", script], count=100, retries=0, max_failures=1)

    info = job.wait(timeout=60)

    assert (info.state, info.failed, info.canceled) == ("failed", 1, 99)
    assert info.error == "1 task failed (max-failures = 1): exit code 1"


def test_a_job_that_exceeds_its_deadline_fails(cluster: Cluster, tmp_path: Path):
    (tmp_path / "job.toml").write_text('argv = ["sleep", "600"]\ncount = 5\ndeadline = "1500ms"\n')

    ran = cluster.cli("job", "run", str(tmp_path / "job.toml"), "--id", "late")

    assert ran.returncode == 1
    shown = cluster.cli("job", "get", "late", check=True).stdout
    assert "failed" in shown
    assert "timed out after 1500 ms (deadline)" in shown
    queued = start_command(cluster.client(), ["true"], id="queued", expires=60)
    assert queued.wait(timeout=60).state == "succeeded"
