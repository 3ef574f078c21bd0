"""A call in a shared worker begins with its function, and not when the worker gets it."""

import os
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

import tiflow
from tests.support.apps import write_app
from tests.support.cluster import Cluster, eventually

WAIT_S = 120


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(masters=1, executors=1, slots=2) as one:
        yield one


@pytest.fixture
def client(cluster: Cluster) -> Iterator[tiflow.Client]:
    with cluster.client() as one:
        yield one


def most_within(times: list[float], window_s: float) -> int:
    return max(sum(first <= at < first + window_s for at in times) for first in times)


@tiflow.task(calls_per_worker=50, limit=tiflow.Limit("api", rate="3/s"))
async def fetch(blocks: Path | None):
    at = time.monotonic()
    if blocks:
        blocks.touch()  # noqa: ASYNC240
        time.sleep(2.5)  # noqa: ASYNC251  over two windows; a slow machine only makes the worker later
    return at


def test_a_late_worker_keeps_a_rate(client, tmp_path: Path):
    neighbor = fetch.start(tmp_path / "blocks")
    eventually((tmp_path / "blocks").exists, WAIT_S)

    assert most_within(tiflow.gather([neighbor, *fetch.start_many([None] * 6)], timeout=WAIT_S), 1) <= 3


@tiflow.task(batch_size=100, batch_wait="1h", limit=tiflow.Limit("bulk", rate="4/s"))
def send(items):
    return [time.monotonic()] * len(items)


def test_a_batch_keeps_a_rate_and_does_not_wait_for_calls_that_the_rate_holds_back(client):
    assert most_within(tiflow.gather(send.start_many(range(8)), timeout=WAIT_S), 1) <= 4


@tiflow.task(batch_size=3, batch_wait="1h")
def size(items):
    return [len(items)] * len(items)


@pytest.mark.parametrize("key", [None, "items"])
def test_a_rate_that_holds_no_call_back_leaves_batches_full(client, key: str | None):
    limited = size.options(limit=tiflow.Limit(f"roomy-{key}", rate="1/s" if key else "10/s", key=key))
    jobs = []
    for number in range(3):
        jobs.append(limited.start(number))
        eventually(lambda: jobs[-1].info().running or jobs[-1].info().ended, WAIT_S)
        tiflow.task(time.sleep).start(0.2).result(WAIT_S)  # a batch that is wrongly cut short has time to begin

    assert tiflow.gather(jobs, timeout=WAIT_S) == [3, 3, 3]


@tiflow.task(batch_size=2, batch_wait="1h", limit=tiflow.Limit("slow", rate="2/s"))
def meet(items):
    directory = items[0]
    (directory / str(os.getpid())).touch()
    eventually(lambda: len(os.listdir(directory)) == 2, WAIT_S)
    return [tiflow.current().attempt] * len(items)


def test_calls_that_would_waste_a_rate_behind_a_slow_batch_get_another_process(client, tmp_path: Path):
    assert tiflow.gather(meet.start_many([tmp_path] * 4), timeout=WAIT_S) == [1] * 4


APP = """
@tiflow.task(batch_size=2, batch_wait="{wait}")
{prefix}def version(items):
    return ["{wait}"] * len(items)
"""


@pytest.mark.parametrize("prefix", ["", "async "])
def test_a_rollback_takes_back_a_call_that_waits_for_its_batch(client, tmp_path: Path, prefix: str):
    for wait in ("1ms", "1h"):
        client.apps.deploy(write_app(tmp_path, APP.format(wait=wait, prefix=prefix)))
    jobs = client.function("shop/version").start_many(range(3))
    eventually(lambda: sum(job.info().ended for job in jobs) == 2, WAIT_S)
    (odd,) = [job for job in jobs if not job.info().ended]

    client.apps.rollback("shop")

    assert odd.result(WAIT_S) == "1ms"
    assert [task.attempt for task in odd.tasks()] == [1]
