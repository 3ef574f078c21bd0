"""The second day of long-running jobs: updates, new jobs from old checkpoints, hangs, rolling restarts, kills."""

import os
import signal
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from random import Random

import pytest

import tiflow
from tests.support.cluster import REPOSITORY, SLOWDOWN, Cluster, eventually, leader_overview
from tests.support.fake_job import FakeJob
from tests.support.mysql import Server

KILLS = int(os.environ.get("TIFLOW_KILLS", "10"))
MIRROR = REPOSITORY / "examples" / "mirror"

NewCluster = Callable[..., Cluster]


def test_an_update_with_certificates_changes_only_what_differs(new_cluster: NewCluster, tmp_path: Path):
    cluster = new_cluster(executors=1, slots=5, tls=True)
    with FakeJob(cluster, **{"worker-count": 2}) as job:

        def update(head: str, workers: int) -> str:
            config = f'source-url = "{job._server.url}"\ntick-interval = "100ms"\nworker-count = {workers}'
            (tmp_path / "job.toml").write_text(f'type = "fake"\n{head}\n[config]\n{config}')
            done = cluster.cli("job", "update", job.handle.id, str(tmp_path / "job.toml"))
            return done.stdout + done.stderr

        job.wait_running()
        assert "is up to date" in update("", 2)
        assert "priority: cannot change in an existing job" in update("priority = 1", 3)

        assert update("", 3) == f"updated job {job.handle.id}: config.worker-count\n"
        eventually(lambda: job.attempts() == {"master": 2, "worker-0": 1, "worker-1": 1, "worker-2": 1})

        job.assert_exact()
        update('backoff-max = "5s"', 2)
        cluster.kill(cluster.wait_leader())
        eventually(lambda: job.attempts() == {"master": 3, "worker-0": 2, "worker-1": 2})
        job.assert_exact()
        events = [
            (one.by, one.message)
            for one in cluster.client().job(job.handle.id).history().events
            if one.kind == "updated"
        ]
        assert events == [("ops", "config.worker-count"), ("ops", "config.worker-count, backoff-max")]


def test_a_new_job_continues_an_old_one_even_if_that_is_archived(new_cluster: NewCluster):
    cluster = new_cluster(masters=1, executors=1, slots=5, master_config={"metadata": {"retention": "1s"}})
    client = cluster.client()
    with FakeJob(cluster) as job:
        job.assert_exact()
        old = job.handle
        assert "both jobs would do the same work" in cluster.cli("job", "run", "-d", "--from", old.id).stderr
        old.cancel()
        old.wait()

        cluster.cli("job", "run", "-d", "--from", old.id, "--id", "new", check=True)
        for again in (("run", "-d", "--from"), ("retry",)):
            assert "job new already continues" in cluster.cli("job", *again, old.id).stderr
        old.delete()

        job.handle = client.job("new")
        job.assert_exact()
        job.handle.cancel()
        eventually(lambda: leader_overview(client).archived == 1, within_s=30)
        assert {member.state for member in client.job("new").info().members} == {"canceled"}
        assert client.job("new").retry().uid == job.handle.uid
        eventually(lambda: job.attempts()["master"] == 2)
        job.assert_exact()


def test_stuck_workers_are_shown_and_replaced(new_cluster: NewCluster):
    types = {"job-types": {"hanging": "tests.support.work.hanging:Hanging"}}
    cluster = new_cluster(masters=1, executors=1, slots=6, executor_config=types)
    job, stuck = cluster.client().start({"type": "hanging", "path": [REPOSITORY]}), {}

    def finished() -> bool:
        info = job.info()
        stuck.update({one.name: one for one in info.members if one.state == "stuck"})
        return info.state == "succeeded"

    eventually(finished, within_s=30, every_s=0.2)

    assert {name: one.error.split()[2] for name, one in stuck.items()} == {
        "loop": "heartbeat",
        "frozen": "heartbeat",
        "thread": "progress",
    }
    assert all(one.status == {"at": 7} and 3 <= one.status_age_s < 60 for one in stuck.values()), stuck
    for name in ("loop", "thread"):
        assert "in hang_here" in cluster.cli("job", "logs", job.id, "--task", name, "--attempt", "1").stderr


def test_workers_are_spread_again_after_a_rolling_restart_and_after_a_drain(new_cluster: NewCluster):
    soon = "import tiflow.master.leader.rebalancing as it; it.SETTLE_MS, it.ROUND_S = 500, 0.2"
    cluster = new_cluster(masters=1, executors=2, slots=5, patches={"m1": soon})
    with FakeJob(cluster) as job:

        def spread() -> Counter[str]:
            return Counter(one.executor for name, one in job.members().items() if name != "master")

        for name in cluster.executors:
            job.wait_running()
            cluster.kill(name, signal.SIGTERM)
            eventually(lambda name=name: job.all_run() and name not in spread())
            cluster.restart(name)
        eventually(lambda: spread() == {"e1": 2, "e2": 2})

        cluster.cli("executor", "drain", "e1", "--wait", check=True)
        job.wait_running()
        cluster.cli("executor", "drain", "--undo", "e1", check=True)
        eventually(lambda: spread() == {"e1": 2, "e2": 2})
        job.assert_exact()


@pytest.mark.mysql
def test_the_mirror_is_exact_through_kills_scaling_and_a_failure(new_cluster: NewCluster, own_server: Server):
    """Set TIFLOW_KILLS to a larger number for a soak test. A row that was copied twice would violate the primary key
    in each attempt, so the tables would never be equal."""
    own_server.start()
    url, sql, rng = own_server.create_database("tiflow"), own_server.execute, Random(0)
    for statement in (MIRROR / "setup.sql").read_text().split(";")[:-1]:
        sql(statement)
    types = {"job-types": {"mirror": "mirror:Mirror"}}
    cluster = new_cluster(masters=1, executors=2, slots=3, metadata_url=url, executor_config=types)
    server = url.rpartition("/")[0]
    config = {"source": f"{server}/shop", "target": f"{server}/shop_copy", "table": "orders"}
    job = cluster.client().start({"type": "mirror", "config": config, "path": [MIRROR]}, backoff=0.1, backoff_max=0.1)

    def change() -> None:
        sql(f"UPDATE shop.orders SET amount = amount + 1 WHERE id IN {tuple(rng.sample(range(100_000), 50))}")
        sql(f"DELETE FROM shop.orders WHERE id = {rng.randrange(100_000)}")
        sql(f"REPLACE INTO shop.orders VALUES ({rng.randrange(-100_000, 200_000)}, 1)")

    def equal() -> bool:
        return len({checksum for _, checksum in sql("CHECKSUM TABLE shop.orders, shop_copy.orders")}) == 1

    killed: set[tuple[str, int]] = set()

    def kill_one_at_work() -> bool:
        change()
        member = rng.choice(job.info().members)
        at_work = member.status_age_s is not None and member.status_age_s < 0.3
        at_work = at_work or (member.name == "master" and rng.random() < 0.2)  # it reports only once
        if not at_work or (member.name, member.attempt) in killed or not cluster.signal_member(job.id, member.name):
            return False
        killed.add((member.name, member.attempt))
        return True

    eventually(lambda: sql("SELECT 1 FROM shop_copy.orders LIMIT 1"), within_s=30)
    with pytest.raises(tiflow.errors.InvalidArgument, match="table: cannot change"):
        job.update(config | {"table": "other"})
    for number in range(KILLS):
        eventually(kill_one_at_work, within_s=30, every_s=0.1)
        if number % 10 == 4:
            job.update(config | {"workers": rng.randint(1, 4)})
    eventually(equal, within_s=60, every_s=0.5)
    assert job.info().state == "running"

    job.update(config | {"target": "nonsense"})
    assert job.wait(timeout=30 * SLOWDOWN).state == "failed"
    change()
    assert job.update(config).unchecked
    assert [one.name for one in job.info().members] == ["master"], "no worker may start with the old config"
    began_s = time.monotonic()
    job.retry()
    eventually(equal, within_s=60, every_s=0.2)
    print(f"{KILLS} kills; the failed job had caught up after {time.monotonic() - began_s:.1f} s")
