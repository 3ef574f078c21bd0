"""Job masters and workers on real clusters: the workers of a `fake` job count exactly, whichever process dies.

Each worker counts the changes of its key in a source outside of the cluster. After each fault the source changes
again, and each worker must finally have the latest value and the exact count.
"""

import os
import signal
import time
from collections.abc import Callable, Iterator
from random import Random

import pytest
from msgspec import json

from tests.support.cluster import Cluster, eventually
from tests.support.fake_job import WORKERS, FakeJob
from tests.support.mysql import Server

KILLS = int(os.environ.get("TIFLOW_KILLS", "10"))
OUTAGE_S = float(os.environ.get("TIFLOW_OUTAGE_S", "4"))

NewCluster = Callable[..., Cluster]


def test_counts_are_exact_whichever_process_dies(new_cluster: NewCluster):
    """No recovery waits for a lease. `make bench NAME=framework` measures how long the recoveries take."""
    cluster = new_cluster(executors=3, slots=3, master_config={"keepalive-ttl": "600s"})
    with FakeJob(cluster) as job:
        job.wait_running()
        job.assert_exact()
        initial = job.attempts()

        replace_leaders(cluster, job)
        assert job.attempts() == initial, "faults of masters restart no member"

        kill_process_of_job_master(job)
        kill_executor_of_job_master(cluster, job)
        restart_each_executor(cluster, job)
        restart_all_processes(cluster, job)
        assert not {name: member.error for name, member in job.members().items() if name != "master" and member.error}


def replace_leaders(cluster: Cluster, job: FakeJob) -> None:
    for name in cluster.masters:
        cluster.kill(name, signal.SIGTERM)
        cluster.restart(name)
        wait_masters(cluster)
        job.assert_exact()
    cluster.cli("raft", "transfer", check=True)
    job.assert_exact()
    leader = cluster.wait_leader()
    cluster.kill(leader)
    cluster.wait_leader(other_than=leader)
    job.assert_exact()
    cluster.restart(leader)
    wait_masters(cluster)


def wait_masters(cluster: Cluster) -> None:
    """Wait until all masters run. If two were down at the same time, leases would expire for lack of a quorum."""
    eventually(lambda: len(cluster.status()) == len(cluster.masters), within_s=20)
    cluster.wait_leader()


def kill_process_of_job_master(job: FakeJob) -> None:
    """The workers must not be restarted."""
    before = job.attempts()
    job.kill_process("master")
    eventually(lambda: job.attempts()["master"] > before["master"] and job.all_run(), within_s=20)
    job.assert_exact()
    assert job.attempts() == before | {"master": before["master"] + 1}


def kill_executor_of_job_master(cluster: Cluster, job: FakeJob) -> None:
    """Workers on other executors must not be restarted."""
    before = job.attempts()
    host = job.executor_of("master")
    on_host = {name for name, member in job.members().items() if member.executor == host}
    assert len(on_host) < len(before), "some members must run on other executors"
    cluster.kill(host)
    eventually(lambda: job.attempts()["master"] > before["master"] and job.is_in_charge())
    job.assert_exact()
    after = job.attempts()
    assert {name for name in before if after[name] != before[name]} == on_host
    cluster.restart(host)
    cluster.wait_executors(len(cluster.executors))


def restart_each_executor(cluster: Cluster, job: FakeJob) -> None:
    for name in cluster.executors:
        cluster.kill(name, signal.SIGTERM)
        cluster.restart(name)
        cluster.wait_executors(len(cluster.executors))
        job.assert_exact()


def restart_all_processes(cluster: Cluster, job: FakeJob) -> None:
    for sig in signal.SIGTERM, signal.SIGKILL:
        for name in (*cluster.executors, *cluster.masters):
            cluster.signal(name, sig)
        for name in (*cluster.executors, *cluster.masters):
            cluster.wait(name)
        for name in (*cluster.masters, *cluster.executors):
            cluster.restart(name)
        cluster.wait_leader()
        job.assert_exact()


@pytest.mark.mysql
def test_counts_are_exact_after_an_outage_of_the_database(new_cluster: NewCluster, own_server: Server):
    own_server.start()
    url = own_server.create_database("tiflow")
    cluster = new_cluster(executors=3, slots=3, metadata_url=url)
    with FakeJob(cluster) as job:
        job.wait_running()
        job.assert_exact()
        before = job.attempts()

        own_server.kill()
        outage_began_s = time.monotonic()
        job.change()
        eventually(job.counts_are_right, within_s=20)
        leader = cluster.wait_leader()
        cluster.kill(leader)
        cluster.wait_leader(other_than=leader)
        host = job.executor_of("worker-0")
        on_host = {name for name, member in job.members().items() if member.executor == host}
        cluster.kill(host)
        while time.monotonic() - outage_began_s < OUTAGE_S:
            job.change()
            eventually(lambda: job.counts_are_right(may_lag=on_host), within_s=20)
        own_server.start()

        job.assert_exact()
        after = job.attempts()
        assert {name for name in before if after[name] != before[name]} == on_host
        cluster.restart(leader)
        cluster.restart(host)


@pytest.fixture(scope="module")
def shared() -> Iterator[Cluster]:
    """A cluster for tests that do not damage it."""
    with Cluster(masters=3, executors=1, slots=WORKERS + 1) as cluster:
        yield cluster


def test_errors_of_workers_are_shown_and_do_not_change_the_counts(shared: Cluster):
    with FakeJob(shared, **{"inject-error-interval": "700ms"}) as job:

        def all_failed() -> bool:
            job.change(1)
            workers = [member for name, member in job.members().items() if name != "master"]
            return len(workers) == WORKERS and all(member.attempt > 2 and member.error for member in workers)

        eventually(all_failed, within_s=30)
        assert "InjectedError: after 700ms" in job.members()["worker-0"].error
        job.assert_exact()
        assert job.attempts()["master"] == 1


def test_a_paused_job_frees_its_slots_and_continues_from_its_checkpoints(shared: Cluster):
    with FakeJob(shared) as job:
        job.wait_running()
        job.assert_exact()

        job.handle.pause()
        eventually(lambda: job.handle.info().state == "paused")
        assert shared.client().command(["true"], count=5).wait(timeout=20).state == "succeeded"
        job.change()
        job.handle.resume()
        eventually(lambda: set(job.attempts().values()) == {2} and job.all_run(), within_s=20)

        job.assert_exact()


def test_counts_are_exact_however_often_members_are_killed(shared: Cluster):
    """Set TIFLOW_KILLS to a larger number for a soak test. Restarts end the growing backoff."""
    rng = Random(0)
    with FakeJob(shared) as job:
        job.wait_running()
        for number in range(1, KILLS + 1):
            job.change(1)
            running = eventually(lambda: [name for name, one in job.members().items() if one.state == "running"])
            job.kill_process(rng.choice(running))
            if number % 10 == 0:
                job.handle.retry()
                job.wait_running(within_s=30)
                job.assert_exact()
        assert sum(job.attempts().values()) > KILLS // 2, "some were killed twice before the leader noticed"


def test_a_canceled_job_continues_from_its_checkpoints(shared: Cluster):
    with FakeJob(shared) as job:
        job.wait_running()
        job.assert_exact()
        job.handle.cancel()
        assert job.handle.wait(timeout=30).state == "canceled"
        job.change()
        refused = shared.cli("job", "resume", job.handle.id)
        assert (refused.returncode, f"`tiflow job retry {job.handle.id}`" in refused.stderr) == (5, True)

        shared.cli("job", "retry", job.handle.id, check=True)

        job.wait_running()
        job.assert_exact()
        assert set(job.attempts().values()) == {2}

        shared.cli("job", "retry", job.handle.id, "--task", "worker-1", check=True)
        eventually(lambda: job.attempts()["worker-1"] == 3 and job.all_run(), within_s=20)
        assert sum(job.attempts().values()) == 2 * (WORKERS + 1) + 1, "the others were not restarted"


def test_a_job_that_reaches_its_targets_returns_the_totals(shared: Cluster):
    with FakeJob(shared, **{"target-tick": 20, "target-count": 10, "tick-interval": "20ms"}) as job:
        job.change(10)

        assert job.handle.wait(timeout=30).state == "succeeded"

        (result,) = [result for result in job.handle.results(details=True) if result.group == "master"]
        assert result.value == {"workers": WORKERS, "ended": WORKERS, "tick": 20 * WORKERS, "count": 10 * WORKERS}
        assert {member.state for member in job.members().values()} == {"succeeded"}
        refused = shared.cli("job", "retry", job.handle.id)
        assert (refused.returncode, "its job master has finished; submit it again" in refused.stderr) == (5, True)


def test_a_job_whose_source_was_restarted_fails_with_the_reason(shared: Cluster):
    with FakeJob(shared) as job:
        job.wait_running()
        job.assert_exact()

        job.restart_source()

        assert job.handle.wait(timeout=30).state == "failed"
        error = job.handle.info().error
        assert error.startswith("its job master failed: worker-")
        assert error.count("this source was restarted") == 1


def test_masters_serve_the_routes_and_metrics_of_a_job(shared: Cluster):
    with FakeJob(shared) as job:
        job.wait_running()
        job.assert_exact()

        for master in shared.masters:
            shown = json.decode(shared.get(master, f"/api/v1/jobs/{job.handle.id}/workers"))
            assert {name: one["count"] for name, one in shown.items()} == {
                f"worker-{number}": job.changes for number in range(WORKERS)
            }
        leader = shared.wait_leader()

        def ticks() -> list[str]:
            lines = shared.get(leader, "/metrics/jobs").splitlines()
            return [line for line in lines if line.startswith("tiflow_job_fake_tick{")]

        assert len(ticks()) == WORKERS
        job.handle.cancel()
        eventually(lambda: not ticks())


def test_a_job_of_an_unknown_type_waits_and_the_reason_is_shown(shared: Cluster):
    job = shared.client().start({"type": "nonsense", "config": {}}, id="n")

    eventually(lambda: job.info().waiting)
    text = shared.cli("job", "get", job.id).stdout

    assert "job-type.nonsense" in text
    assert "0 of 1" in text
    job.cancel()
