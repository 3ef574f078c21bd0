"""Calls that wait on an executor behind a call that is much slower than its function usually is."""

import os
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import tiflow
from tests.support.cluster import Cluster, eventually

pytestmark = pytest.mark.tier(2)


@tiflow.task
def send(gate: str = "/") -> None:
    while not os.path.exists(gate):
        time.sleep(0.01)


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    """The tests pause the executor, so that it cannot give the calls back before they have been examined."""
    cluster = Cluster(masters=1, executors=1, slots=1, master_config={"keepalive-ttl": "600s"})
    with cluster, tiflow.connect(cluster.master_addrs):
        yield cluster


def test_jobs_are_listed_as_waiting_and_expire(cluster: Cluster, tmp_path: Path):
    expiring, gate = send.options(expires=2), tmp_path / "gate"
    for _ in range(10):
        send.start().result()
    cluster.pause("e1")
    slow = send.start(str(gate))
    codes = [expiring.start() for _ in range(3)]
    states = [job.info().state for job in codes]
    cluster.resume("e1")

    errors = [job.wait(60).error for job in codes]
    gate.touch()

    assert slow.wait(60).state == "succeeded"
    assert "running" not in states
    assert all(error.endswith("(expires)") for error in errors)


def test_a_future_can_be_canceled(cluster: Cluster, tmp_path: Path):
    gate = tmp_path / "gate"
    for _ in range(10):
        send.submit().result()
    cluster.pause("e1")
    slow, behind = send.submit(str(gate)), send.submit("/")
    eventually(slow.running)
    is_running = behind.running()

    with ThreadPoolExecutor() as pool:
        answer = pool.submit(behind.cancel)
        cluster.resume("e1")
    gate.touch()

    assert (is_running, answer.result()) == (False, True)
    slow.result(60)


@tiflow.workflow
def change_mind(gate: str) -> bool:
    for _ in range(10):
        send.submit().result()
    slow, behind = send.submit(gate), send.submit(gate)
    is_canceled = behind.cancel()
    slow.cancel(force=True)
    behind.cancel(force=True)
    return is_canceled


def test_a_workflow_can_cancel_a_step(new_cluster: Callable[..., Cluster], tmp_path: Path):
    cluster = new_cluster(masters=1, executors=1, slots=2)

    with tiflow.connect(cluster.master_addrs):
        assert change_mind.start(str(tmp_path / "gate")).result(60)
