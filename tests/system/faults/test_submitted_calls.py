"""Submitted calls and results after the death of leaders, executors, hosts and clients."""

import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import tiflow
from tests.support.calls import start_map
from tests.support.cluster import REPOSITORY, SLOWDOWN, Cluster, eventually
from tests.support.work import marks, pooled
from tests.support.work.pooled import notes, slow_square
from tests.system.faults.delayed_client import DelayedClient

LONG_S = 60 * SLOWDOWN
NewCluster = Callable[..., Cluster]
WORK = [str(Path(marks.__file__).parent)]
CONFIG = {"keepalive-ttl": "3s", "keepalive-interval": "300ms"}
SIZES = [1_000 + number for number in range(8)]

StartClient = Callable[[Cluster], subprocess.Popen[str]]


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(masters=1, executors=1) as cluster:
        yield cluster


def check_map_with_fault(cluster: Cluster, fault: Callable[[], None]) -> None:
    """Run a map of 2,000 calls, and inject a fault after the first 300 results."""
    with cluster.client().executor() as pool:
        results = pool.map(slow_square, range(2_000))
        values = [next(results) for _ in range(300)]

        fault()

        values += results
    assert values == [number * number for number in range(2_000)]


def test_a_map_continues_after_the_leader_was_killed(new_cluster: NewCluster):
    cluster = new_cluster(slots=2)

    check_map_with_fault(cluster, lambda: cluster.kill(cluster.wait_leader()))


def test_a_map_continues_after_an_executor_was_killed(new_cluster: NewCluster):
    cluster = new_cluster(slots=2)

    check_map_with_fault(cluster, lambda: cluster.kill("e1"))


def test_a_map_continues_after_all_masters_were_restarted(new_cluster: NewCluster):
    cluster = new_cluster(slots=2)

    def fault() -> None:
        for name in cluster.masters:
            cluster.kill(name)
        for name in cluster.masters:
            cluster.restart(name)

    check_map_with_fault(cluster, fault)


CLIENT = """
import os, sys, tiflow
from tests.support.work import pooled
from tiflow.client.futures import runner
runner.CLIENT_TTL_S = 2
pool = tiflow.connect(os.environ["TIFLOW_MASTER_ADDRS"]).executor(id="orphan")
futures = [pool.submit(pooled.hold, sys.argv[1], str(number), "/nonexistent") for number in range(10)]
pool.id  # waits until the job exists
print("submitted", flush=True)
futures[0].result()
"""


@pytest.fixture
def start_client(popen: Callable[..., subprocess.Popen[str]], tmp_path: Path) -> StartClient:
    """A function that starts CLIENT, and returns when the client has submitted its calls."""

    def start(cluster: Cluster) -> subprocess.Popen[str]:
        environment = os.environ | {"PYTHONPATH": str(REPOSITORY), "TIFLOW_MASTER_ADDRS": cluster.master_addrs}
        command, pipe = [sys.executable, "-c", CLIENT, str(tmp_path / "notes")], subprocess.PIPE
        process = popen(command, env=environment, stdout=pipe, stderr=pipe, text=True)
        assert process.stdout is not None
        assert process.stdout.readline() == "submitted\n"
        return process

    return start


def test_the_pool_of_a_killed_client_ends(new_cluster: NewCluster, start_client: StartClient, tmp_path: Path):
    """This works also under a new leader, to which that client has never connected."""
    cluster = new_cluster()
    process = start_client(cluster)
    eventually(lambda: len(notes(tmp_path / "notes")) == 2)

    cluster.kill(cluster.wait_leader())
    process.kill()

    client = cluster.client()
    job = eventually(lambda: (found := client.job("orphan").info()).ended and found, within_s=30)
    assert job.state == "failed"
    assert "its client is gone: no request for 2000 ms" in job.error
    assert sorted(notes(tmp_path / "notes")) == ["0", "0-stopped", "1", "1-stopped"], "the other calls never ran"


def test_the_pool_of_a_client_that_was_paused_for_too_long_is_broken(cluster: Cluster, start_client: StartClient):
    process = start_client(cluster)
    process.send_signal(signal.SIGSTOP)
    eventually(lambda: cluster.client().job("orphan").info().ended, within_s=30)

    process.send_signal(signal.SIGCONT)

    _, errors = process.communicate(timeout=LONG_S)
    assert process.returncode == 1
    error = errors.splitlines()[-1]  # calls that were not sent before have another error
    assert re.search(r"job orphan has failed: .*no request for 2000 ms", error), error


# Results.


def kept_by(cluster: Cluster, executor: str) -> list[Path]:
    return [path for path in files_under(cluster.data_dir(executor) / "results") if path.name[0].isdigit()]


def files_under(directory: Path) -> list[Path]:
    """Like rglob, which raises an exception if a directory is removed meanwhile."""
    return [Path(where, name) for where, _, names in os.walk(directory) for name in names]


def test_results_that_were_lost_with_their_host_are_computed_again(new_cluster: NewCluster):
    cluster = new_cluster(master_config=CONFIG)
    delayed = DelayedClient(cluster)
    with delayed.client.executor() as pool:
        futures = [pool.submit(pooled.blob, size) for size in SIZES]
        eventually(lambda: delayed.client.job(pool.id).info().succeeded == len(SIZES))
        holders = [name for name in cluster.executors if kept_by(cluster, name)]

        pool.shutdown(wait=False)
        cluster.kill_host(holders[0])
        delayed.may_fetch.set()

        assert [len(future.result(LONG_S)) for future in futures] == SIZES


def test_a_result_whose_file_is_missing_is_computed_again(cluster: Cluster):
    job = start_map(cluster.client(), "marks:big", [2_560, 2_560], path=WORK)
    job.wait(timeout=LONG_S)
    for path in kept_by(cluster, "e1"):
        path.unlink()

    ended = job.info()
    assert all("lost for good" in result.error for result in job.results(details=True))
    assert job.info() == ended

    results = list(job.results(details=True, rerun_lost=True))

    assert [len(result.value) for result in results] == [2_560, 2_560]
    # A rerun is numbered above all ended attempts of its map, and either rerun may end before the other begins.
    assert sorted(result.attempt for result in results) in ([2, 2], [2, 3])
    job.delete()


@pytest.mark.parametrize("decorator", [tiflow.task, tiflow.workflow])
def test_a_map_computes_its_missing_results_again_for_a_call_that_takes_them(cluster: Cluster, decorator):
    with tiflow.connect(cluster.master_addrs):
        items = tiflow.task(lambda size: bytes(size)).start_map([2_560, 1, 2_561])
        items.wait(timeout=LONG_S)
        for path in kept_by(cluster, "e1"):
            path.unlink()

        sizes = decorator(lambda values: [len(value) for value in values]).start(items)

        assert sizes.result(LONG_S) == [2_560, 1, 2_561]
        assert [task.attempt > 1 for task in items.tasks()] == [True, False, True]
        items.delete()


def test_results_in_a_shared_store_survive_their_host_and_are_deleted_with_their_job(
    new_cluster: NewCluster, tmp_path: Path
):
    store = tmp_path / "store"
    config = {"results": {"store": f"file://{store}"}}
    cluster = new_cluster(master_config=CONFIG | config, executor_config=config)
    delayed = DelayedClient(cluster)
    delayed.may_fetch.set()
    job = start_map(delayed.client, "marks:big", [2_560] * 6, path=WORK)
    job.wait(timeout=LONG_S)
    assert len(files_under(store)) == 6
    assert not kept_by(cluster, "e1")
    cluster.kill_host("e1")

    assert [(len(result.value), result.attempt) for result in job.results(details=True)] == [(2_560, 1)] * 6
    with delayed.client.executor() as pool:
        assert [len(value) for value in pool.map(pooled.blob, SIZES)] == SIZES
    job.delete()

    eventually(lambda: not files_under(store))


def test_a_result_that_is_missing_in_the_shared_store_is_computed_again(new_cluster: NewCluster, tmp_path: Path):
    config = {"results": {"store": f"file://{tmp_path}/store"}}
    cluster = new_cluster(masters=1, executors=1, master_config=config, executor_config=config)
    job = start_map(cluster.client(), "marks:big", [25_600], path=WORK)  # too large for the log
    job.wait(timeout=LONG_S)
    shutil.rmtree(tmp_path / "store")

    (result,) = job.results(details=True, rerun_lost=True)

    assert (len(result.value), result.attempt) == (25_600, 2)


def test_results_are_deleted_with_their_job_even_on_executors_that_were_down(new_cluster: NewCluster):
    cluster = new_cluster(masters=1)
    client = cluster.client()
    jobs = [start_map(client, "marks:big", [2_560] * 4, path=WORK) for _ in range(2)]
    for job in jobs:
        job.wait(timeout=LONG_S)
    assert kept_by(cluster, "e1")
    assert kept_by(cluster, "e2")
    cluster.kill("e2")

    jobs[0].delete()

    stays = {str(jobs[1].uid)}
    eventually(lambda: {path.name for path in (cluster.data_dir("e1") / "results").iterdir()} <= stays)
    cluster.restart("e2")
    eventually(lambda: {path.name for path in (cluster.data_dir("e2") / "results").iterdir()} <= stays, within_s=20)
    assert [len(result) for result in jobs[1].results()] == [2_560] * 4
    list(start_map(client, "marks:slow", [0.3] * 4, path=WORK).results())  # the restarted executor gets tasks, too


def test_a_pool_deletes_results_while_it_is_still_open(cluster: Cluster):
    with cluster.client().executor() as pool:
        for _ in range(20):
            assert len(pool.submit(pooled.blob, 2_000).result(LONG_S)) == 2_000
        pool.submit(pooled.square, 1).result(LONG_S)
        eventually(lambda: len(kept_by(cluster, "e1")) < 3)
    eventually(lambda: not kept_by(cluster, "e1"))


def test_a_pool_needs_a_master():
    with pytest.raises(tiflow.errors.Unavailable, match="no master answered"):
        tiflow.connect("127.0.0.1:9", timeout=0.5).executor().submit(abs, 1).result(LONG_S)
