"""An outage of the masters is neither the fault of an executor nor the failure of a task."""

import os
import signal
from collections.abc import Callable
from pathlib import Path

import pytest

import tiflow
from tests.support.cluster import Cluster, eventually

CONFIG = {"keepalive-ttl": "5s"}


def start_command(path: Path) -> tiflow.Job:
    """Start a command that adds its pid to a file, and sleeps unless the file `release` exists."""
    script = f"echo $$ >> {path}; test -e {path.parent}/release || exec sleep 600"
    job = tiflow.command(["sh", "-c", script]).start()
    eventually(lambda: path.exists() and is_running(path))
    return job


def is_running(path: Path) -> bool:
    return any(Path(f"/proc/{pid}").exists() for pid in path.read_text().split())


@pytest.mark.parametrize("stalls", [1, pytest.param(4, marks=pytest.mark.tier(3))])
def test_stalls_of_the_master_are_not_blamed_on_the_executor(
    new_cluster: Callable[..., Cluster], tmp_path: Path, stalls: int
):
    cluster, path = new_cluster(masters=1, executors=1, master_config=CONFIG), tmp_path / "pids"
    with cluster.client() as client:
        job = start_command(path)

        for _ in range(stalls):
            cluster.pause("m1")
            eventually(lambda: not is_running(path))
            cluster.resume("m1")
            eventually(lambda: is_running(path))

        (executor,) = client.admin.executors()
        assert (executor.failures, executor.trouble) == (0, "")
        assert "during an outage of the masters" in str(job.history())
        job.cancel()


def test_a_command_that_was_killed_for_its_lease_runs_again(new_cluster: Callable[..., Cluster], tmp_path: Path):
    cluster, path = new_cluster(masters=1, executors=1, master_config=CONFIG), tmp_path / "pids"
    with cluster.client():
        job = start_command(path)
        cluster.kill("m1")
        cluster.pause("e1")
        eventually(lambda: not is_running(path))

        (tmp_path / "release").touch()
        cluster.restart("m1")
        cluster.wait_leader()
        cluster.restart("e1")

        assert job.wait(60).state == "succeeded"


def test_a_kill_during_an_outage_does_not_count_as_a_loss(new_cluster: Callable[..., Cluster], tmp_path: Path):
    patches = {"m1": "from tiflow.sched.actions import retries; retries.LOSSES_MAX = 1"}
    cluster = new_cluster(masters=1, executors=1, slots=2, master_config=CONFIG, patches=patches)
    with cluster.client():
        job = start_command(tmp_path / "pids")
        start_command(tmp_path / "other")

        for has_spool in (True, False):
            cluster.kill("m1")
            if has_spool:
                os.kill(int((tmp_path / "other").read_text()), signal.SIGKILL)
            eventually(lambda: not is_running(tmp_path / "pids"))
            cluster.restart("m1")
            eventually(lambda: is_running(tmp_path / "pids"), 60)

        job.cancel()


def test_status_warns_before_the_certificate_of_an_executor_expires(new_cluster: Callable[..., Cluster]):
    prepared = Cluster(masters=1, executors=1, tls=True)
    prepared.patch("e1", "from tiflow.security.tls import Tls; Tls.expires_soon = lambda self: True")
    cluster = new_cluster(prepared)

    eventually(lambda: "the certificate of executor e1" in cluster.cli("status", check=False).stdout)


@pytest.mark.tier(3)
def test_an_executor_that_keeps_falling_silent_needs_attention(new_cluster: Callable[..., Cluster], tmp_path: Path):
    """The command has a long lease, so the executor's incarnation never ends."""
    cluster = new_cluster(masters=1, executors=1, master_config={"keepalive-ttl": "2m"})
    with cluster.client() as client:
        job = start_command(tmp_path / "pids")

        def fall_silent() -> bool:
            silences = cluster.log("m1").count("executor_silent")
            cluster.pause("e1")
            eventually(lambda: cluster.log("m1").count("executor_silent") > silences, within_s=30)
            cluster.resume("e1")
            eventually(lambda: client.admin.executors()[0].connected)
            return client.admin.executors()[0].failures >= 3

        eventually(fall_silent, within_s=120)  # a stall of the master would excuse a silence

        eventually(
            lambda: "executor e1 has a problem: keeps losing its lease" in cluster.cli("status").stdout, within_s=60
        )
        job.cancel()
