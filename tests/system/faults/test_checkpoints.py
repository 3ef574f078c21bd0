"""Checkpoints and published values in common patterns, while executors and leaders die.

The tests share a cluster with TLS, so each test starts again what it has killed.
"""

import asyncio
import signal
import sqlite3
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

import tiflow
from tests.support.apps import write_app
from tests.support.cluster import SLOWDOWN, Cluster, eventually

WAIT_S = 60 * SLOWDOWN
ROWS, BATCH_ROWS = 12_000, 500
PART_ROWS = ROWS // 4

EXPORT = """
import threading

@tiflow.task(grace="1m")
def export(attempts):
    attempt = tiflow.current()
    done = [*(attempt.checkpoint or []), {version}]
    if len(done) == attempts:
        return done
    try:
        tiflow.publish("running", len(done))
        threading.Event().wait()
    finally:
        attempt.save(done)

@tiflow.workflow
def exports(attempts):
    return export(attempts)
"""


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(masters=3, executors=2, slots=4, tls=True, executor_config={"drain-timeout": "100ms"}) as cluster:
        yield cluster


@pytest.fixture
def client(cluster: Cluster) -> Iterator[tiflow.Client]:
    cluster.wait_executors(2)
    with cluster.client(timeout=WAIT_S) as client:
        yield client


def kill_leader(cluster: Cluster) -> None:
    leader = cluster.wait_leader()
    cluster.kill(leader)
    cluster.wait_leader(other_than=leader)
    cluster.restart(leader)


def kill_executors(cluster: Cluster) -> None:
    for name in cluster.executors:
        cluster.kill(name)
    for name in cluster.executors:
        cluster.restart(name)


def test_a_checkout_hands_its_payment_link_to_a_web_request(cluster: Cluster, client: tiflow.Client):
    @tiflow.task
    def create_payment(cart):
        return f"https://pay.example/{cart}/{tiflow.current().fence:0280}"

    @tiflow.task
    def ship(cart):
        tiflow.publish("status", "packed")
        return f"parcel for {cart}"

    @tiflow.workflow
    def checkout(cart):
        tiflow.publish("link", create_payment(cart))
        tiflow.publish("status", "unpaid")
        tiflow.signal("paid").result()
        tiflow.publish("status", "paid")
        parcel = ship(cart)
        tiflow.signal("delivered").result()
        tiflow.publish("status", "delivered")
        return parcel

    def post_checkout(cart):
        return checkout.options(id=f"checkout-{cart}").start(cart).get("link", timeout=WAIT_S)

    link = post_checkout("books")
    job, statuses = client.job("checkout-books"), list[str]()

    def show_statuses() -> None:
        for status in job.follow("status"):
            statuses.append(status)

    with ThreadPoolExecutor(1) as thread:
        reader = thread.submit(show_statuses)
        try:
            eventually(lambda: statuses == ["unpaid"])
            kill_leader(cluster)
            job.signal("paid")
            eventually(lambda: any("signal delivered" in reason for reason in job.info().waiting), WAIT_S)
            kill_executors(cluster)
            job.signal("delivered")
            assert job.result(WAIT_S) == "parcel for books"
        finally:
            if not job.info().ended:
                job.cancel(force=True)  # which ends the reader
        reader.result()

    assert statuses == ["unpaid", "paid", "packed", "delivered"]
    assert len(link) > 300
    assert list(job.follow("link")) == [link]


def test_four_long_tasks_copy_a_table_under_a_coordinating_workflow(
    cluster: Cluster, client: tiflow.Client, tmp_path: Path
):
    """Each task pauses twice between a write and its checkpoint, until the test has caused its faults."""

    def query(statement: str, *values: int) -> list[Any]:
        with closing(sqlite3.connect(tmp_path / "shop.db", timeout=WAIT_S, isolation_level=None)) as database:
            database.execute("PRAGMA synchronous = OFF")
            return database.execute(statement, values).fetchall()

    def copy_batch(after: int, last: int) -> int:
        """Copy the next rows, and return the id of the last of them."""
        until = min(after + BATCH_ROWS, last)
        query("INSERT OR IGNORE INTO copy SELECT * FROM orders WHERE id > ? AND id <= ?", after, until)
        query("INSERT INTO batches VALUES (?, ?)", until, tiflow.current().fence)
        if until % PART_ROWS in (1_000, 2_000):
            eventually((tmp_path / f"after-{until % PART_ROWS}").exists, WAIT_S)
        return until

    @tiflow.task(retries=-1, heartbeat="10m")
    def copy_part(after, last):
        attempt = tiflow.current()
        position = attempt.checkpoint or after
        while position < last:
            position = copy_batch(position, last)
            attempt.save(position)
        return last - after

    @tiflow.workflow
    def copy_table(rows):
        bounds = [rows * part // 4 for part in range(5)]
        copied = 0
        for part in tiflow.as_completed(copy_part.map(bounds[:-1], bounds[1:])):
            copied += part.result()
            tiflow.publish("copied", copied)
        return copied

    def wait_for_pause(offset: int) -> None:
        paused = "SELECT DISTINCT until FROM batches WHERE until % ? = ?"
        eventually(lambda: len(query(paused, PART_ROWS, offset)) == 4, WAIT_S)

    query("CREATE TABLE batches (until, fence)")
    for table in ("orders", "copy"):
        query(f"CREATE TABLE {table} (id INTEGER PRIMARY KEY, data)")
    ids = "WITH RECURSIVE ids(id) AS (SELECT 1 UNION ALL SELECT id + 1 FROM ids WHERE id < ?)"
    query(f"{ids} INSERT INTO orders SELECT id, randomblob(20) FROM ids", ROWS)

    job = copy_table.start(ROWS)
    wait_for_pause(1_000)
    kill_executors(cluster)
    (tmp_path / "after-1000").touch()
    wait_for_pause(2_000)
    leader = cluster.wait_leader()
    cluster.kill(leader)
    (tmp_path / "after-2000").touch()  # so the tasks save while there is no leader

    assert job.result(WAIT_S) == ROWS
    cluster.restart(leader)
    assert query("SELECT * FROM copy") == query("SELECT * FROM orders")
    assert list(job.follow("copied")) == [3_000, 6_000, 9_000, 12_000]
    batches = query("SELECT until, fence FROM batches")
    attempts = len({fence for _, fence in batches})
    assert attempts >= 8
    assert len(batches) <= ROWS // BATCH_ROWS + attempts - 4, "each further attempt repeats at most one batch"


def test_a_task_saves_when_it_is_stopped_and_continues_after_a_deploy_a_drain_and_a_shutdown(
    cluster: Cluster, client: tiflow.Client, tmp_path: Path
):
    """The task has no retries. A workflow stays with its version, but the next attempt of a task uses the newest."""

    def deploy(version: int) -> None:
        cluster.cli("deploy", str(write_app(tmp_path, EXPORT.format(version=version))), check=True)

    def wait_for_attempt(number: int) -> None:
        eventually(lambda: [job.get("running", WAIT_S) for job in jobs] == [number] * 2, WAIT_S)

    client.admin.drain("e2")
    deploy(1)
    jobs = [client.function(f"shop/{name}").start(3) for name in ("export", "exports")]
    wait_for_attempt(1)
    deploy(2)
    client.admin.drain("e1", deadline=0)
    client.admin.undrain("e2")
    wait_for_attempt(2)
    client.admin.undrain("e1")
    cluster.kill("e2", signal.SIGTERM)
    cluster.restart("e2")

    assert tiflow.gather(jobs, WAIT_S) == [[1, 2, 2], [1, 1, 1]]


@pytest.mark.parametrize(
    "options",
    [{"gang": True}, {"recycle_after": 1}, {"calls_per_worker": 3}],
    ids=lambda options: next(iter(options)),
)
def test_each_item_of_a_tenant_has_its_own_checkpoint(cluster: Cluster, client: tiflow.Client, options: Any):
    @tiflow.task(retries=5, backoff=0.001, **options)
    async def two_attempts(item):
        attempt = tiflow.current()
        if saved := attempt.checkpoint:
            for number in range(3):  # the last values are still unsent when the function returns
                tiflow.publish("done", (item, number))
                await asyncio.sleep(0.01)
            return saved
        await attempt.asave(item * 2)
        if attempt.world_size > 1:  # a member that fails stops the others, which must have saved by then
            job = tiflow.connect().job(attempt.job_id)
            eventually(lambda: len(job.info().checkpoints) == 3)
        raise ValueError("once more")

    project = client.projects.set("team").name
    with tiflow.connect(cluster.master_addrs, token=client.tokens.create("ada", "submitter", projects=[project])):
        job = two_attempts.start_map(["a", "b", "c"])

        assert job.result(WAIT_S) == ["aa", "bb", "cc"]
        assert Counter(job.follow("done")) == Counter((item, number) for item in "abc" for number in range(3))
