"""Attempts with long leases outlast an outage of all masters, and never overlap with their successors."""

import asyncio
import os
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

import tiflow
from tests.support.cluster import Cluster, eventually
from tiflow.exec.agent.lease_expiry import LongLeases

DEFAULTS = {"keepalive-ttl": "auto"}  #: undoes the setting of the test clusters
SHORT = {"keepalive-ttl": "3s", "keepalive-interval": "300ms"}
OUTAGE_S, STALL_S = 60, 20  #: the durations of the faults that the default settings must outlast
#: makes an executor log the number of its attempts that have a long lease
LOG_LONG_LEASES = f"""
from {LongLeases.__module__} import LongLeases

def add_and_log(self, ttls_ms, add=LongLeases.add):
    add(self, ttls_ms)
    print("long leases:", len(self.ttls_s), flush=True)

LongLeases.add = add_and_log
"""


@pytest.fixture
def connected(new_cluster: Callable[..., Cluster]) -> Iterator[Callable[..., Cluster]]:
    """Like `new_cluster`, but tasks start in the newest cluster."""
    with ExitStack() as clients:

        def connect(**options: Any) -> Cluster:
            cluster = new_cluster(**options)
            clients.enter_context(tiflow.connect(cluster.master_addrs))
            return cluster

        yield connect


def beat(path: str) -> bool:
    """Record that this process is alive. Return whether its task must continue."""
    with open(path, "a") as file:
        print(os.getpid(), file=file)
    return not os.path.exists(f"{path}.end")


@tiflow.task
def work(path: str, size: int = 1) -> bytes:
    while beat(path):
        time.sleep(0.2)
    return bytes(size)


@tiflow.task(calls_per_worker=4)
async def shared_work(path: str, size: int = 1) -> bytes:
    while beat(path):  # noqa: ASYNC110
        await asyncio.sleep(0.2)
    return bytes(size)


@tiflow.workflow
def with_local_step(path: str) -> bytes:
    return work(path)


@tiflow.workflow
def with_remote_step(path: str) -> bytes:
    return work.submit(path).result()


def processes(path: Path) -> list[int]:
    """Return the processes that have run a task, and check that each has ended before the next one began."""
    beats = list(map(int, path.read_text().split())) if path.exists() else []
    pids = list(dict.fromkeys(beats))
    assert beats == sorted(beats, key=pids.index), "two attempts have overlapped"
    return pids


def is_dead(path: Path) -> bool:
    return not Path(f"/proc/{processes(path)[-1]}").exists()


def end(*paths: Path) -> None:
    for path in paths:
        path.with_suffix(".end").touch()


def test_with_default_settings_long_tasks_survive_a_minute_without_masters(
    connected: Callable[..., Cluster], tmp_path: Path
):
    """The two clusters share one test, because it takes two minutes."""
    patches = {"e1": LOG_LONG_LEASES}
    clusters = []
    jobs = {}
    for masters in (1, 3):
        clusters.append(connected(masters=masters, executors=1, slots=6, master_config=DEFAULTS, patches=patches))
        for function in (work, shared_work, with_local_step, with_remote_step):
            path = tmp_path / f"{function.__name__}-{masters}"
            jobs[path] = function.start(str(path))
    eventually(lambda: all(map(processes, jobs)), 60)
    eventually(lambda: all("long leases: 4" in cluster.log("e1") for cluster in clusters), 120, every_s=0.5)
    young = work.start(str(tmp_path / "young"))
    eventually(lambda: processes(tmp_path / "young"))

    for cluster in clusters:
        for name in cluster.masters:
            cluster.kill(name)
    time.sleep(OUTAGE_S)
    assert is_dead(tmp_path / "young")
    for cluster in clusters:
        for name in cluster.masters:
            cluster.restart(name)
    eventually(lambda: len(processes(tmp_path / "young")) == 2, 60)
    end(tmp_path / "young", *jobs)

    assert young.result(60) == bytes(1)
    for path, job in jobs.items():
        assert (job.result(60), len(processes(path))) == (bytes(1), 1), path.name


def test_a_stall_of_the_only_master_kills_no_task(connected: Callable[..., Cluster], tmp_path: Path):
    cluster = connected(masters=1, executors=1, master_config=DEFAULTS)
    job = work.start(str(tmp_path / "task"))
    eventually(lambda: processes(tmp_path / "task"))

    cluster.pause("m1")
    time.sleep(STALL_S)
    cluster.resume("m1")
    end(tmp_path / "task")

    assert job.result(60) == bytes(1)
    assert len(processes(tmp_path / "task")) == 1


def test_results_and_timeouts_count_during_an_outage(connected: Callable[..., Cluster], tmp_path: Path):
    cluster = connected(masters=1, executors=1, slots=6, master_config=SHORT)
    paths = small, large, timed, short, shared = [tmp_path / name for name in "abcde"]
    leased = work.options(lease="10m")
    jobs = [leased.start(str(small)), leased.start(str(large), 1 << 20), work.start(str(short))]
    jobs.append(shared_work.start(str(shared)))
    timed_job = leased.options(timeout="10s").start(str(timed))
    eventually(lambda: all(map(processes, paths)), 60)

    cluster.kill("m1")
    eventually(lambda: is_dead(short) and is_dead(shared))
    end(small, large, short, shared)
    eventually(lambda: is_dead(timed), 60)
    cluster.restart("m1")

    assert [len(job.result(60)) for job in jobs] == [1, 1 << 20, 1, 1]
    assert "timed out after 10 s" in timed_job.wait(timeout=60).error
    assert [len(processes(path)) for path in paths] == [1, 1, 1, 2, 2]


def test_a_finished_step_does_not_time_out_while_its_result_waits(connected: Callable[..., Cluster], tmp_path: Path):
    steps = {
        "local": work.options(timeout="15s"),
        "remote": work.options(timeout="15s", lease="5m"),
        "shared": shared_work.options(timeout="15s"),
    }

    @tiflow.workflow
    def run(path: str, size: int, kind: str) -> int:
        return len(steps[kind](path, size))

    cluster = connected(masters=1, executors=1, slots=8, master_config=DEFAULTS)
    cases = {tmp_path / kind: (1 << 20, kind) for kind in steps} | {tmp_path / "inline": (30_000, "remote")}
    jobs = [run.start(str(path), *case) for path, case in cases.items()]
    eventually(lambda: all(map(processes, cases)), 60)
    # This task begins last and never finishes, so its end shows that the timeouts of all steps have passed.
    endless = tmp_path / "endless"
    work.options(timeout="15s").start(str(endless))
    eventually(lambda: processes(endless))

    cluster.kill("m1")
    end(*cases)
    eventually(lambda: is_dead(endless), 60)
    cluster.restart("m1")

    assert [job.result(60) for job in jobs] == [size for size, _ in cases.values()]


def test_each_task_of_a_frozen_agent_moves_when_its_own_lease_ends(connected: Callable[..., Cluster], tmp_path: Path):
    cluster = connected(masters=3, executors=1, slots=3, master_config=SHORT)
    paths = short, medium, long = [tmp_path / name for name in "abc"]
    work.start(str(short))
    work.options(lease="10s").start(str(medium))
    job = work.options(lease="30m").start(str(long))
    eventually(lambda: all(map(processes, paths)), 60)
    cluster.add_executor("e2", slots=3)
    cluster.wait_executors(2)

    cluster.pause("e1")
    eventually(lambda: len(processes(short)) == 2, 60)
    assert "executor e1 does not answer" in cluster.cli("job", "get", job.id).stdout
    cluster.kill(cluster.wait_leader())
    eventually(lambda: len(processes(medium)) == 2, 60)
    cluster.resume("e1")
    cluster.wait_executors(2)
    end(*paths)

    assert job.result(60) == bytes(1)
    assert [len(processes(path)) for path in paths] == [2, 2, 1]


@pytest.mark.parametrize("has_rebooted", [False, True])
def test_an_executor_that_comes_back_without_the_attempt_ends_the_wait(
    connected: Callable[..., Cluster], tmp_path: Path, has_rebooted: bool
):
    (tmp_path / "machine-id").write_text("1")
    patch = "from tiflow.exec.data import copy_detection; "
    patch += f"copy_detection.MACHINE_ID = '{tmp_path}/machine-id'"
    cluster = connected(masters=1, executors=1, master_config=SHORT, patches={"e1": patch})
    job = work.options(lease="1h").start(str(tmp_path / "task"))
    eventually(lambda: processes(tmp_path / "task"))
    cluster.kill_host("e1")
    eventually(lambda: job.info().waiting)
    end(tmp_path / "task")

    if has_rebooted:
        cluster.patch("e1", f"{patch}; copy_detection.MACHINE_FILES = ()")
    cluster.restart("e1")

    assert job.result(60) == bytes(1)
