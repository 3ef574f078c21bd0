"""Guarantees when processes die, hang and are started again."""

import os
import shutil
import signal
import time
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path
from statistics import mode
from typing import Any

import pytest

import tiflow
from tests.support.calls import start_command, start_map
from tests.support.cluster import SLOWDOWN, Cluster, eventually
from tests.support.work import marks
from tiflow.client.jobs import job as job_module
from tiflow.exec.reports import spool
from tiflow.spec.causes import Cause

WORK = [str(Path(marks.__file__).parent)]
TTL_S = 3.0 * SLOWDOWN
CONFIG = {"keepalive-ttl": f"{TTL_S}s", "keepalive-interval": "300ms"}
LONG_LEASE = {"keepalive-ttl": "600s"}  #: so long that the leader can react only to a report of the death

NewCluster = Callable[..., Cluster]


def spans(file: Path) -> dict[tuple[int, int], tuple[float, float]]:
    """Return (index, attempt) → the first and the last time at which the attempt was alive."""
    seen: dict[tuple[int, int], tuple[float, float]] = {}
    for line in marks.read(file):
        key = (line["index"], line["attempt"])
        first, _ = seen.get(key, (line["at"], 0.0))
        seen[key] = (first, line["at"])
    return seen


def assert_no_task_ran_twice_at_once(file: Path) -> None:
    by_task: dict[int, list[tuple[int, float, float]]] = {}
    for (index, attempt), (first, last) in spans(file).items():
        by_task.setdefault(index, []).append((attempt, first, last))
    for index, attempts in by_task.items():
        attempts.sort()
        for (one, _, ended), (two, began, _) in pairwise(attempts):
            assert ended < began, f"task {index}: attempt {one} ended {ended - began:.3f} s after attempt {two} began"


class HeldJob:
    """A job whose tasks run until the test calls `finish`. The constructor returns when all tasks have started."""

    def __init__(self, client: tiflow.Client, directory: Path, count: int, **options: Any) -> None:
        self.file = directory / "marks"
        self.gate = directory / "gate"
        item = [str(self.file), str(self.gate)]
        self.handle = start_map(client, "marks:hold_until", [item] * count, path=WORK, **options)
        eventually(lambda: len(spans(self.file)) == count)

    def executor_of_first_task(self) -> str:
        return self.handle.tasks()[0].executor

    def wait_for_restart_of_first_task(self) -> None:
        eventually(lambda: (0, 2) in spans(self.file), within_s=30)

    def finish(self) -> list[int]:
        """Let the tasks end, and check that no attempts overlapped. Return the last attempt of each task."""
        self.gate.touch()
        attempts = list(self.handle.results())
        assert_no_task_ran_twice_at_once(self.file)
        return attempts


@pytest.mark.tier(1)
def test_the_death_of_the_leader_restarts_no_task_and_new_tasks_start_at_once(
    new_cluster: NewCluster, tmp_path: Path
):
    """The new leader does not wait for any lease. `bench/failover.py` measures the time."""
    cluster = new_cluster(slots=2, master_config=LONG_LEASE)
    client = cluster.client()
    job = HeldJob(client, tmp_path, count=2)

    cluster.kill(cluster.wait_leader())

    assert start_command(client, ["true"]).wait(timeout=60).state == "succeeded"
    cluster.wait_executors(2)
    assert job.finish() == [1, 1], "the running attempts were not restarted"
    assert set(spans(job.file)) == {(0, 1), (1, 1)}


@pytest.mark.tier(1)
def test_the_tasks_of_an_executor_that_is_killed_run_elsewhere_at_once(new_cluster: NewCluster, tmp_path: Path):
    cluster = new_cluster(executors=3, master_config=LONG_LEASE)
    job = HeldJob(cluster.client(), tmp_path, count=2)

    cluster.kill(job.executor_of_first_task())
    job.wait_for_restart_of_first_task()

    assert job.finish() == [2, 1]


def test_an_executor_that_is_killed_can_be_started_again_at_once(new_cluster: NewCluster, tmp_path: Path):
    cluster = new_cluster(executors=1, master_config=LONG_LEASE)
    job = HeldJob(cluster.client(), tmp_path, count=1)

    cluster.kill("e1")
    cluster.restart("e1")
    job.wait_for_restart_of_first_task()

    assert job.finish() == [2]


def finish_while_master_hangs(cluster: Cluster, client: tiflow.Client, directory: Path) -> HeldJob:
    """Run a job whose only task ends on e1 while the only master is paused, and so does not know it."""
    job = HeldJob(client, directory, count=1)
    cluster.pause("m1")
    job.gate.touch()
    path = str(cluster.data_dir("e1") / "journal")
    eventually(lambda: any(event.cause == Cause.SUCCEEDED for batch in spool.read(path)[1] for event in batch.events))
    return job


def test_a_finished_task_is_not_repeated_if_the_agent_dies_before_the_leader_knows_it(
    new_cluster: NewCluster, tmp_path: Path
):
    cluster = new_cluster(masters=1, executors=1, master_config=LONG_LEASE)
    client = cluster.client()
    job = finish_while_master_hangs(cluster, client, tmp_path)

    cluster.kill("e1")
    cluster.resume("m1")
    eventually(lambda: {executor.state for executor in client.admin.executors()} == {"gone"})

    assert job.finish() == [1]
    assert set(spans(job.file)) == {(0, 1)}


def test_a_finished_task_that_the_leader_does_not_know_is_reported_by_the_next_agent(
    new_cluster: NewCluster, tmp_path: Path
):
    cluster = new_cluster(masters=1, executors=1, master_config=LONG_LEASE)
    client = cluster.client()
    job = finish_while_master_hangs(cluster, client, tmp_path)

    cluster.kill_host("e1")
    cluster.resume("m1")
    cluster.restart("e1")
    cluster.wait_executors(1)

    assert job.finish() == [1]
    assert set(spans(job.file)) == {(0, 1)}


def test_a_draining_executor_gets_no_new_tasks(new_cluster: NewCluster, tmp_path: Path):
    cluster = new_cluster(masters=1, executors=2, executor_config={"drain-timeout": "600s"})
    client = cluster.client()
    running = HeldJob(client, tmp_path, count=2)

    cluster.signal("e1", signal.SIGTERM)
    eventually(lambda: {e.name: e.state for e in client.admin.executors()}["e1"] == "draining")
    more = start_map(client, "marks:echo", range(50), path=WORK)

    assert {task.executor for task in more.tasks() if task.executor} <= {"e2"}
    assert running.finish() == [1, 1]
    assert list(more.results()) == list(range(50))
    assert cluster.wait("e1") == 0


@pytest.mark.tier(1)
def test_the_tasks_of_a_host_that_crashed_run_elsewhere_after_the_lease(new_cluster: NewCluster, tmp_path: Path):
    cluster = new_cluster(executors=3, master_config=CONFIG)
    client = cluster.client()
    job = HeldJob(client, tmp_path, count=2)
    executor = job.executor_of_first_task()
    asked_s = time.monotonic()
    (lease_age_ms,) = [one.lease_age_ms for one in client.admin.executors() if one.name == executor]
    renewed_s = asked_s - lease_age_ms / 1_000  # or later; on a busy machine, the last heartbeat may be seconds old

    cluster.kill_host(executor)
    job.wait_for_restart_of_first_task()

    restarted_s, _ = spans(job.file)[0, 2]
    assert restarted_s - renewed_s > TTL_S
    assert job.finish() == [2, 1]


@pytest.mark.tier(1)
def test_the_tasks_of_an_executor_that_hangs_are_killed_before_they_start_elsewhere(
    new_cluster: NewCluster, tmp_path: Path
):
    cluster = new_cluster(executors=3, master_config=CONFIG)
    job = HeldJob(cluster.client(), tmp_path, count=2)
    executor = job.executor_of_first_task()

    cluster.pause(executor)
    job.wait_for_restart_of_first_task()
    cluster.resume(executor)

    assert job.finish() == [2, 1]
    cluster.wait_executors(3)


def test_a_leader_that_hangs_is_replaced_and_is_a_follower_when_it_resumes(new_cluster: NewCluster, tmp_path: Path):
    cluster = new_cluster(master_config=CONFIG)
    client = cluster.client()
    job = HeldJob(client, tmp_path, count=2)
    old = cluster.wait_leader()

    cluster.pause(old)
    old_leases_end_s = time.monotonic() + TTL_S
    cluster.wait_leader(other_than=old)
    assert start_map(client, "marks:echo", range(100), path=WORK).id
    cluster.resume(old)
    eventually(lambda: marks.read(job.file)[-1]["at"] > old_leases_end_s, every_s=0.3)

    assert job.finish() == [1, 1]
    eventually(lambda: cluster.status_of(old).role == "follower")


@pytest.mark.tier(1)
def test_all_masters_killed_at_once_lose_nothing(new_cluster: NewCluster, tmp_path: Path):
    cluster = new_cluster(master_config=CONFIG)
    client, file = cluster.client(), tmp_path / "marks"
    running = start_map(client, "marks:hold", [[str(file), 1.5]] * 4, path=WORK)
    finished = start_map(client, "marks:echo", range(100), path=WORK)
    eventually(lambda: len(spans(file)) >= 1)

    for name in cluster.masters:
        cluster.kill(name)
    for name in cluster.masters:
        cluster.restart(name)
    cluster.wait_leader()

    assert list(finished.results()) == list(range(100))
    assert len([result for result in running.results(details=True) if result.ok]) == 4
    assert_no_task_ran_twice_at_once(file)


def test_a_job_continues_while_one_process_after_the_other_is_killed(new_cluster: NewCluster, tmp_path: Path):
    cluster = new_cluster(master_config=CONFIG)
    client = cluster.client()
    gate = tmp_path / "gate"  # the last task waits for it, so that the job cannot end before the faults
    job = start_map(client, "marks:brief_or_gated", [None] * 599 + [str(gate)], path=WORK)

    for name in (cluster.wait_leader(), "e1"):
        eventually(lambda: job.info().running > 0)
        cluster.kill(name)
        cluster.restart(name)
    gate.touch()
    results = list(job.results(details=True))

    assert [result.index for result in results if result.ok] == list(range(600))
    finishes = [
        index for ended in job_module.task_ends(client.job(job.id)) for index in range(ended.start, ended.stop)
    ]
    assert sorted(finishes) == list(range(600))


def test_lost_results_are_computed_again_on_another_executor(new_cluster: NewCluster):
    cluster = new_cluster(executors=1, master_config=CONFIG)
    client = cluster.client()
    job = start_map(client, "marks:big", [4_096] * 5, path=WORK)
    job.wait(timeout=60)

    cluster.kill("e1")
    cluster.add_executor("e2")
    values = [len(result) for result in job.results(rerun_lost=True)]

    assert values == [4_096] * 5


def test_an_executor_that_stops_releases_tasks_that_have_not_started(new_cluster: NewCluster, tmp_path: Path):
    cluster = new_cluster()
    client, file = cluster.client(), tmp_path / "marks"
    job = start_map(client, "marks:hold", [[str(file), 0.5]] * 6, path=WORK)
    eventually(lambda: len(spans(file)) >= 2)

    assert cluster.kill("e1", signal.SIGTERM) == 0
    results = list(job.results(details=True))

    assert all(result.ok for result in results)
    assert_no_task_ran_twice_at_once(file)
    eventually(lambda: {executor.name: executor.state for executor in client.admin.executors()}["e1"] == "gone")


def test_an_executor_that_stops_releases_tasks_that_run_longer_than_its_drain_timeout(
    new_cluster: NewCluster, tmp_path: Path
):
    cluster = new_cluster(master_config=LONG_LEASE, executor_config={"drain-timeout": "300ms"})
    job = HeldJob(cluster.client(), tmp_path, count=2, grace=600)

    assert cluster.kill(job.executor_of_first_task(), signal.SIGTERM) == 0

    assert job.finish() == [2, 1]


def test_all_results_that_were_lost_with_an_executor_are_computed_again_at_once(new_cluster: NewCluster):
    cluster = new_cluster(executors=2, slots=1)
    client = cluster.client()
    cluster.cli("project", "set", "default", "--data-max", "1", check=True)  # no room for copies
    job = start_map(client, "builtins:bytes", [1_000 + index for index in range(200)])
    job.wait(timeout=60)
    tasks = job.tasks(limit=200)
    busiest = mode(task.executor for task in tasks)  # the executor that was ready first may have run nearly all
    lost = {task.index for task in tasks if task.executor == busiest}

    assert f"only on executor {busiest}: {job.id} ({len(lost)});" in cluster.cli("executor", "drain", busiest).stderr

    cluster.kill(busiest)
    shown = cluster.cli("job", "results", job.id, "--rerun-lost", timeout_s=40)

    assert len(shown.stdout.splitlines()) == 200
    (line,) = shown.stderr.splitlines()
    assert line.startswith(f"results of job {job.id} were lost with executor ")
    assert [event.kind for event in client.job(job.id).history().events].count("ended") == 2
    assert {task.index for task in job.tasks(limit=200) if task.attempt > 1} == lost
    assert len(list(client.job(job.id).results())) == 200, "other readers get the new results"


def first_child(pid: int) -> int:
    return int(Path(f"/proc/{pid}/task/{pid}/children").read_text().split()[0])


@pytest.mark.production
def test_a_supervisor_that_hangs_is_killed_and_its_tasks_run_again(new_cluster: NewCluster, tmp_path: Path):
    cluster = new_cluster(master_config=CONFIG)
    job = HeldJob(cluster.client(), tmp_path, count=2)
    executor = job.executor_of_first_task()
    reaper = first_child(cluster.pid(executor))
    supervisor = first_child(reaper)

    for pid in (reaper, supervisor):  # the reaper would resume the supervisor
        os.kill(pid, signal.SIGSTOP)
    eventually(lambda: not Path(f"/proc/{supervisor}").exists())

    assert job.finish() == [2, 1]
    eventually(lambda: cluster.log(executor).count("executor_registered") >= 2)


def test_commands_fail_in_time_without_a_quorum(new_cluster: NewCluster):
    cluster = new_cluster(executors=0)
    leader = cluster.wait_leader()
    for name in [name for name in cluster.masters if name != leader]:
        cluster.kill(name)

    eventually(lambda: cluster.leader() is None)
    status = cluster.cli("raft", "status", "--json")
    listed = cluster.cli("--master-addrs", cluster.addresses[leader], "job", "list", timeout_s=30)

    assert status.returncode == 1
    assert listed.returncode == 7
    assert ["no quorum" in line for line in listed.stderr.splitlines()] == [True, True]  # a note, then the error


def test_every_master_takes_a_snapshot_and_can_restart_from_it(new_cluster: NewCluster):
    cluster = new_cluster()
    client = cluster.client()
    job = start_map(client, "marks:echo", range(1_000), path=WORK)
    job.wait(timeout=60)

    client.admin.raft_snapshot()
    eventually(lambda: all(status.snapshot_index > 0 for status in cluster.status().values()))
    for name in cluster.masters:
        cluster.kill(name)
    for name in cluster.masters:
        cluster.restart(name)
    cluster.wait_leader()

    assert list(job.results()) == list(range(1_000))


def test_a_master_without_its_data_is_restored_by_its_peers(new_cluster: NewCluster):
    cluster = new_cluster(executors=1)
    client = cluster.client()
    job = start_map(client, "marks:echo", range(100), path=WORK)
    job.wait(timeout=60)
    wiped = min(set(cluster.masters) - {cluster.wait_leader()})
    client.admin.raft_snapshot()

    cluster.kill(wiped)
    shutil.rmtree(cluster.data_dir(wiped))
    logged = len(cluster.log(wiped))
    cluster.restart(wiped)
    eventually(lambda: "raft_member_caught_up" in cluster.log(wiped)[logged:])  # until then, it cannot vote
    cluster.kill(min(set(cluster.masters) - {wiped, cluster.wait_leader()}))

    assert start_command(client, ["true"]).wait(timeout=60).state == "succeeded"
    assert list(job.results()) == list(range(100))


def test_masters_are_restarted_one_by_one_under_load(new_cluster: NewCluster):
    cluster = new_cluster(master_config=CONFIG)
    client = cluster.client()
    job = start_map(client, "marks:slow", [0.02] * 500, path=WORK)

    for name in cluster.masters:
        assert cluster.kill(name, signal.SIGTERM) == 0
        cluster.restart(name)
        eventually(lambda: len(cluster.status()) == 3)
        cluster.wait_leader()

    results = list(job.results(details=True))
    assert [result.state for result in results] == ["succeeded"] * 500
    assert {result.attempt for result in results} == {1}
    assert all("Traceback" not in cluster.log(name) for name in cluster.masters)
