"""Tasks that wait for other jobs occupy no slot and no quota, so that these jobs can run."""

import os
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import tiflow
from tests.support.calls import start, start_command
from tests.support.cluster import SLOWDOWN, Cluster, eventually
from tests.support.work.nested import submit_and_leave, submit_with_kept_client, tree

LONG_S = 60 * SLOWDOWN


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(masters=3, executors=1, slots=2) as cluster:
        yield cluster


def test_recursive_calls_finish_with_a_quota_of_one_slot_and_under_a_new_leader(cluster: Cluster):
    client = cluster.client()
    client.projects.set("default", slots=1)
    try:
        with client.executor() as pool:
            jobs_before = len(client.jobs())
            whole = pool.submit(tree, 2)
            eventually(lambda: len(client.jobs()) > jobs_before + 2)  # three run together only for a moment
            client.admin.transfer_leadership()
            assert whole.result(LONG_S) == 7
    finally:
        client.projects.set("default", slots=0)


def test_calls_that_are_queued_behind_a_waiting_call_run_elsewhere(cluster: Cluster):
    """Short calls come first, so that each worker process gets a large batch."""
    with cluster.client().executor() as pool:
        depths = [0] * 200 + [1] * 3
        assert list(pool.map(tree, depths, timeout=LONG_S)) == [1] * 200 + [3] * 3


def test_commands_can_wait_for_jobs_like_calls(cluster: Cluster):
    script = "import tiflow; print(tiflow.command(['true']).start().wait(%s))"
    client = cluster.client()
    for how in ("", "timeout=60"):
        job = start_command(client, [sys.executable, "-c", script % how], count=2)
        assert job.wait(timeout=LONG_S).succeeded == 2


def test_the_calls_that_a_task_submits_end_before_the_task(cluster: Cluster, tmp_path: Path):
    client = cluster.client()
    for name in ("first", "second"):
        start(client, submit_and_leave, str(tmp_path / name), name == "second").result(LONG_S)

        assert (tmp_path / name).is_dir()
    assert [job.state for job in client.jobs(labels={"function": "mkdir"})] == ["succeeded"] * 2


@pytest.mark.tier(2)
def test_a_client_in_a_cache_serves_later_tasks_whose_calls_end_before_them(cluster: Cluster, tmp_path: Path):
    client, results = cluster.client(), []
    for name in "abc":
        results.append(start(client, submit_with_kept_client, str(tmp_path / name)).result(LONG_S))

        assert (tmp_path / name).is_dir()
    assert len(set(results)) < 3, "no process was used twice"
    assert {size for _, size in results} == {100_000}


@pytest.mark.tier(2)
def test_the_calls_that_a_plain_step_submits_end_before_the_step(cluster: Cluster, tmp_path: Path):
    path = str(tmp_path / "made")

    @tiflow.workflow
    def job():
        tiflow.task(submit_and_leave)(path, False)
        return tiflow.task(os.path.isdir)(path)

    with tiflow.connect(cluster.master_addrs):
        assert job.start().result(LONG_S)
