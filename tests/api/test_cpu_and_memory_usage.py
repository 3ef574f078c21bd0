"""The CPU and the memory that running attempts use, from the executor to everything that shows them."""

import asyncio
import json
import os
import sys
import time
from pathlib import Path

import pytest

import tiflow
from tests.support.calls import start_command
from tests.support.cluster import Cluster, eventually
from tests.support.metrics import samples
from tests.support.rest import Http

pytestmark = [pytest.mark.tier(2), pytest.mark.usefixtures("client")]

MIB = 1 << 20
#: The work is done by a daemon that has left its session and its parent. Its two children share its memory.
DAEMON = """
import os, time
if os.fork() == 0:
    os.setsid()
    if os.fork():
        os._exit(0)
    data = b"x" * (200 << 20)
    if os.fork() and os.fork():
        while True:
            pass
time.sleep(600)
"""


def test_all_descendants_of_a_command_count_once_and_are_shown_everywhere(client: tiflow.Client, cluster: Cluster):
    job = start_command(client, [sys.executable, "-c", DAEMON], cpu=0.5, memory="512MiB")

    def is_busy() -> bool:
        usage = job.info().usage
        return usage is not None and usage.cpu_cores > 0.02 and usage.memory_bytes > 200 * MIB

    eventually(is_busy, within_s=60)

    (task,) = job.tasks()
    assert task.usage is not None
    assert task.usage.memory_bytes < 300 * MIB
    assert (task.usage.requested_cpu_cores, task.usage.requested_memory_bytes) == (0.5, 512 * MIB)
    assert "in use, 512 MiB requested" in cluster.cli("job", "get", job.id).stdout
    assert "of 0.5 cores" in cluster.cli("job", "tasks", job.id).stdout
    executors = {one["name"]: one for one in json.loads(cluster.cli("executor", "list", "--json").stdout)}
    assert executors[task.executor]["usage"]["memory_bytes"] > 200 * MIB
    assert Http.of(cluster)("GET", f"jobs/{job.id}/tasks/0")["task"]["usage"]["memory_bytes"] > 200 * MIB
    metrics = samples(cluster.get(cluster.wait_leader()))
    assert metrics['executors_memory_bytes{kind="used"}'] > 200 * MIB
    assert metrics['executors_cpu_cores{kind="requested"}'] == 0.5
    assert metrics['tasks_memory_bytes{kind="requested",project="tenant"}'] == 512 * MIB
    job.cancel()
    assert job.wait().usage is None
    assert job.tasks()[0].usage is None


@pytest.mark.tier(3)
def test_an_ended_attempt_leaves_no_numbers_to_its_retry(tmp_path: Path):
    @tiflow.task(retries=1, backoff=0.01)
    def load() -> None:
        if tiflow.current().attempt == 2:
            time.sleep(600)
        data = b"x" * (200 * MIB)
        while data and not (tmp_path / "fail").exists():
            time.sleep(0.01)
        os._exit(1)

    job = load.start()
    eventually(lambda: (usage := job.info().usage) and usage.memory_bytes > 200 * MIB, within_s=60)
    (tmp_path / "fail").touch()

    usage = eventually(lambda: (task := job.tasks()[0]).attempt == 2 and task.usage, within_s=60)

    assert usage.memory_bytes < 200 * MIB


def test_calls_that_share_a_process_share_its_usage_and_its_request():
    @tiflow.task(calls_per_worker=4, memory="400MiB")
    async def hold(item: int) -> None:
        data = b"x" * (100 * MIB)
        await asyncio.sleep(600, data)

    job = hold.start_map(range(4))

    eventually(lambda: (usage := job.info().usage) and usage.tasks == 4 and usage.memory_bytes > 400 * MIB, 60)

    tasks = job.tasks()
    processes = len({task.executor for task in tasks})
    assert all(task.usage and 100 * MIB < task.usage.memory_bytes < 200 * MIB for task in tasks)
    assert sum(task.usage.requested_memory_bytes for task in tasks if task.usage) == pytest.approx(
        processes * 400 * MIB
    )
