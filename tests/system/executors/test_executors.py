"""Executors of a real cluster: resource usage, results and logs, full disks, repeated assignments and failures."""

import json
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

from tests.support.calls import start_command, start_map
from tests.support.cluster import Cluster, eventually
from tests.support.task_logs import logs_in
from tests.support.work import marks
from tiflow.errors import NotFound
from tiflow.exec.reports import reporter
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.security.local_key import LocalKey

WORK = [str(Path(marks.__file__).parent)]
BURN = "x = bytearray(80 << 20); x[::4096] = x[::4096]; sum(range(2_000_000))"

NewCluster = Callable[..., Cluster]


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """A file system of 32 MiB."""
    path = tmp_path / "disk"
    path.mkdir()
    if subprocess.run(["mount", "-t", "tmpfs", "-o", "size=32m", "tmpfs", path], check=False).returncode:
        assert not os.environ.get("CI"), "CI must not skip"
        pytest.skip("mounting needs root")
    yield path
    subprocess.run(["umount", "-l", path], check=True)


def test_the_resource_usage_of_tasks_is_shown_for_jobs_and_tasks_and_in_metrics(cluster: Cluster):
    client = cluster.client()
    job = start_command(client, [sys.executable, "-c", BURN], count=2)
    python = start_map(client, "marks:burn", [80] * 2, path=WORK)
    job.wait(timeout=30)
    python.wait(timeout=30)

    for one in (job, python):
        tasks = one.info().tasks
        assert 0.02 < tasks.cpu_s < 20
        assert 80 << 20 < tasks.memory_bytes < 400 << 20
    for task in python.tasks():
        assert task.cpu_s is not None
        assert 0.01 < task.cpu_s < 10
        assert task.memory_bytes is not None
        assert task.memory_bytes > 80 << 20
    shown = cluster.cli("job", "get", python.id, "--json", check=True)
    assert json.loads(shown.stdout)["tasks"]["cpu_s"] > 0.02
    leader = cluster.wait_leader()
    lines = cluster.get(leader).splitlines()
    (line,) = [line for line in lines if line.startswith("tiflow_task_cpu_seconds_total ")]
    assert float(line.split()[1]) > 0.04


def test_results_and_logs_are_deleted_with_their_job(cluster: Cluster):
    client = cluster.client()
    job = start_map(client, "marks:big", [4_096] * 4, path=WORK)
    talking = start_map(client, "marks:talk", ["a"] * 4, path=WORK)
    other = start_map(client, "marks:big", [4_096] * 4, path=WORK)
    for one in (job, talking, other):
        assert one.wait(timeout=20).state == "succeeded"

    def kept(uid: int) -> list[Path | str]:
        directories = map(cluster.data_dir, cluster.executors)
        return [found for one in directories for found in (*one.glob(f"*/{uid}"), *logs_in(one, uid))]

    assert kept(job.uid)
    assert kept(talking.uid)
    client.job(job.id).delete()
    client.job(talking.id).delete()

    eventually(lambda: not kept(job.uid) and not kept(talking.uid))
    assert kept(other.uid)
    assert [len(result) for result in other.results()] == [4_096] * 4


def test_recent_output_of_a_task_can_be_read_and_followed(cluster: Cluster, tmp_path: Path):
    client = cluster.client()
    logged, go = tmp_path / "logged", tmp_path / "go"
    script = f"""
        echo early
        until test -e {logged}; do sleep 0.05; done
        sleep 1  # the shortest time between two time stamps of a log
        echo between
        until test -e {go}; do sleep 0.05; done
        echo late
    """
    job = start_command(client, ["sh", "-c", script])
    eventually(lambda: "early" in cluster.cli("job", "logs", job.id).stdout)
    logged.touch()
    eventually(lambda: "between" in cluster.cli("job", "logs", job.id).stdout)

    recent = cluster.cli("job", "logs", job.id, "--task", "0", "--attempt", "1", "--since", "1h", check=True)
    nothing = cluster.cli("job", "logs", job.id, "--since", "1ms", check=True)
    go.touch()
    followed = cluster.cli("job", "logs", job.id, "-f", check=True)

    assert recent.stdout == "early\nbetween\n"
    assert nothing.stdout == ""
    assert "leave out --since" in nothing.stderr
    assert followed.stdout == "early\nbetween\nlate\n"
    assert cluster.cli("job", "logs", job.id, "--since", "soon").returncode == 2


def test_a_report_of_the_death_of_another_incarnation_changes_nothing(cluster: Cluster):
    client = cluster.client()
    executor = client.admin.executors()[0]
    leader = cluster.wait_leader()
    cluster_id = cluster.status_of(leader).cluster_id

    def report(**hello: Any) -> str:
        message = pb.Hello(uid=executor.uid, gone=True, **hello)
        key = LocalKey.load("executor", executor.name)
        text = reporter.encode_report([cluster.addresses[leader]], message, "", key)
        return reporter.deliver(msgspec.json.decode(text, type=reporter.FinalReport), time.monotonic() + 60)

    for incarnation in (0, executor.incarnation - 1, executor.incarnation + 1):
        assert report(incarnation=incarnation, cluster_id=cluster_id) == "expired"
    assert report(incarnation=executor.incarnation, cluster_id="another").startswith("refused")

    (after,) = (one for one in client.admin.executors() if one.uid == executor.uid)
    assert (after.state, after.incarnation) == ("alive", executor.incarnation)
    assert start_command(client, ["true"]).wait(timeout=60).state == "succeeded"


def test_a_canceled_function_ends_before_its_grace_period_is_over(cluster: Cluster, tmp_path: Path):
    file = tmp_path / "marks"
    job = start_map(cluster.client(), "marks:hold", [[str(file), 600]], path=WORK, grace=600)
    eventually(lambda: marks.read(file))

    job.cancel()

    assert job.wait(timeout=60).state == "canceled"


def test_an_executor_whose_disk_is_full_gets_no_tasks_until_there_is_space(small_disk: Path, new_cluster: NewCluster):
    config = {"retention": {"disk-reserve": "4MiB"}}
    cluster = new_cluster(masters=1, executors=1, executor_config=config)
    cluster.add_executor("e2", data_dir=small_disk / "e2")
    cluster.wait_executors(2)
    client, ballast = cluster.client(), small_disk / "ballast"

    ballast.write_bytes(bytes(29 << 20))
    eventually(lambda: {one.name: one.unhealthy for one in client.admin.executors()} == {"e1": "", "e2": "disk full"})
    job = start_map(client, "marks:whoami", range(200), path=WORK, outputs=[])
    assert set(results := list(job.results())) == {results[0]}
    assert "e2 is alive, unhealthy: disk full" in cluster.cli("executor", "list", check=True).stderr

    ballast.unlink()
    eventually(lambda: not any(one.unhealthy for one in client.admin.executors()))
    more = start_map(client, "marks:slow", [0.2] * 4, path=WORK)
    eventually(lambda: {task.executor for task in more.tasks()} >= {"e1", "e2"})
    assert more.wait(timeout=20).state == "succeeded"


FORGET_FIRST_ASSIGNMENT = """
from tiflow.exec.agent.core import Agent

assign, forgotten = Agent.assign, []

def forget_the_first(self, assignments, now):
    return assign(self, [one for one in assignments if forgotten or forgotten.append(one)], now)

Agent.assign = forget_the_first
"""


def test_an_assignment_that_an_executor_has_forgotten_is_sent_again(new_cluster: NewCluster):
    """Normally the leader sends each assignment only once per session."""
    config = {"keepalive-interval": "100ms"}
    cluster = new_cluster(masters=1, executors=1, master_config=config, patches={"e1": FORGET_FIRST_ASSIGNMENT})

    job = start_command(cluster.client(), ["true"])

    assert job.wait(timeout=20).state == "succeeded"
    eventually(lambda: "session_diverged" in cluster.log("m1"))


#: an excluded executor stays excluded for the whole test, and its lost task avoids it, also on a slow machine
LONG_EXCLUSION = """
from tiflow.sched.actions import executor_exclusion, retries

executor_exclusion.EXCLUDED_MS = retries.AVOID_MS = 600_000
"""


@pytest.mark.tier(3)
def test_an_executor_that_dies_repeatedly_is_excluded_and_its_job_succeeds(new_cluster: NewCluster, tmp_path: Path):
    """The other executor has no free slot. The lost task waits for it, and does not return to the excluded one."""
    ttl = {"keepalive-ttl": "60s"}  # so that the supervisor reports each death before the lease expires
    cluster, go = (
        new_cluster(masters=1, executors=1, master_config=ttl, patches={"m1": LONG_EXCLUSION}),
        tmp_path / "go",
    )
    client, wait = cluster.client(), ["sh", "-c", f"while ! test -e {go}; do sleep 0.05; done"]
    long = start_command(client, wait)
    eventually(lambda: [task.state for task in long.tasks()] == ["running"])
    cluster.add_executor("sick")
    cluster.wait_executors(2)
    job = start_command(client, wait)
    eventually(lambda: [task.state for task in job.tasks()] == ["running"])

    for count in range(1, 4):
        # the supervisor must know the leader, and the leader must know of the death before the executor is restarted
        eventually(lambda count=count: cluster.log("sick").count("session_opened") == count)
        cluster.kill("sick")
        eventually(lambda count=count: count in [one.failures for one in client.admin.executors()])
        cluster.restart("sick")
    cluster.wait_executors(2)
    (excluded,) = [one for one in client.admin.executors() if one.excluded_ms]
    listed = cluster.cli("executor", "list", check=True).stderr
    (task,) = job.tasks()
    go.touch()

    assert (excluded.name, excluded.failures, excluded.running) == ("sick", 3, 0)
    assert "alive, excluded for" in listed
    assert "3 failures, last: its agent died" in listed
    assert (task.state, task.attempt) == ("waiting", 2)
    assert job.wait(timeout=20).state == "succeeded"

    (task,) = job.tasks()
    assert (task.state, task.attempt, task.executor) == ("succeeded", 2, "e1")
    steps = [
        (one.attempt, one.kind, one.executor) for one in client.job(job.id).history().tasks if one.kind != "started"
    ]
    assert steps == [(1, "placed", "sick"), (1, "lost", "sick"), (2, "placed", "e1"), (2, "succeeded", "e1")]
    assert "its agent died" in cluster.cli("job", "history", job.id, "--task", "0", check=True).stdout
    with pytest.raises(NotFound, match="the job has 1 tasks, numbered from 0"):
        client.job(job.id).history(index=7)
