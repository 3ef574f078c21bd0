"""Cancellations, backoffs and timeouts, while leaders die and executors hang."""

import time
from collections.abc import Callable
from pathlib import Path
from tempfile import mkdtemp

from tests.support.cluster import SLOWDOWN, Cluster, eventually
from tiflow.spec.model import Command, GroupSpec, JobSpec

NewCluster = Callable[..., Cluster]


def test_tasks_that_ignore_a_cancellation_are_killed_even_if_the_leader_dies_or_the_executor_hangs(
    new_cluster: NewCluster, tmp_path: Path
):
    cluster = new_cluster(executors=1, slots=2, master_config={"keepalive-ttl": "3s", "keepalive-interval": "300ms"})
    client = cluster.client()
    grace_s, lease_s = 0.5, 3 * 1.1 + 0.5

    def seconds_to_cancel(then: Callable[[], object] = lambda: None) -> float:
        ready = Path(mkdtemp(dir=tmp_path))
        ignores = Command(("sh", "-c", "trap '' TERM; : >\"$0\"; while :; do sleep 0.1; done", f"{ready}/{{index}}"))
        group = GroupSpec("main", ignores, count=2, grace_ms=int(grace_s * 1_000))
        job = client.submit(JobSpec("", (group,)))
        eventually(lambda: len(list(ready.iterdir())) == 2)
        began = time.monotonic()
        job.cancel()
        then()
        assert job.wait(timeout_s=30).state == "Canceled"
        return time.monotonic() - began

    assert grace_s < seconds_to_cancel() < grace_s + 5 * SLOWDOWN
    assert seconds_to_cancel(lambda: cluster.kill(cluster.wait_leader())) < grace_s + 5 * SLOWDOWN
    assert seconds_to_cancel(lambda: cluster.pause("e1")) < lease_s + 5 * SLOWDOWN
    cluster.resume("e1")


def test_backoffs_and_timeouts_continue_under_a_new_leader(new_cluster: NewCluster):
    backoff = {"initial-interval": "4s", "max-try-time": 2}
    cluster = new_cluster(executors=1, master_config={"job-backoff": backoff})
    client = cluster.client()
    failing = client.run_command(["false"])
    eventually(lambda: failing.info().waiting)
    began = time.monotonic()
    blocking = client.run_command(["sleep", "600"])
    queued = client.run_command(["true"], queue_timeout_s=2.5)
    eventually(lambda: blocking.info().running)

    cluster.kill(cluster.wait_leader())

    assert queued.wait(timeout_s=15).error == "timed out after 2500 ms without a placed task (queue-timeout)"
    assert time.monotonic() - began < 2.5 + 2.5 * SLOWDOWN, "a new leader does not restart the timeout"
    blocking.cancel()
    assert failing.wait(timeout_s=15).state == "Failed"
    assert 3.0 < time.monotonic() - began < 4.4 + 2.5 * SLOWDOWN
    assert next(failing.results(outcomes=True)).attempt == 2, "as [job-backoff] says"
