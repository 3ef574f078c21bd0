"""Cancellations, backoffs and timeouts, while leaders die and executors hang."""

import time
from collections.abc import Callable
from pathlib import Path
from tempfile import mkdtemp

from tests.support.calls import start_command
from tests.support.cluster import Cluster, eventually
from tiflow.sched.actions.recovery.outages import AGREEMENT_MS
from tiflow.spec.model import Command, JobSpec, TaskSpec

NewCluster = Callable[..., Cluster]


def cancel_stubborn_job(cluster: Cluster, directory: Path, then: Callable[[], object] = lambda: None) -> None:
    """Cancel a job whose tasks end only if they are killed. Call `then`, and wait for the end of the job."""
    grace_s = 0.5
    ready = Path(mkdtemp(dir=directory))
    ignores = Command(("sh", "-c", "trap '' TERM; : >\"$0\"; while :; do sleep 0.1; done", f"{ready}/{{index}}"))
    task = TaskSpec(ignores, count=2, grace_ms=int(grace_s * 1_000))
    job = cluster.client().start(JobSpec("", task))
    eventually(lambda: len(list(ready.iterdir())) == 2)

    began_s = time.monotonic()
    job.cancel()
    then()

    assert job.wait(timeout=60).state == "canceled"
    assert time.monotonic() - began_s > grace_s


def test_tasks_that_ignore_a_cancellation_are_killed_even_if_the_leader_dies(new_cluster: NewCluster, tmp_path: Path):
    cluster = new_cluster(executors=1, slots=2, master_config={"keepalive-ttl": "600s"})  # no lease ends the tasks

    cancel_stubborn_job(cluster, tmp_path)
    cancel_stubborn_job(cluster, tmp_path, then=lambda: cluster.kill(cluster.wait_leader()))


def test_a_canceled_job_ends_even_if_its_executor_hangs(new_cluster: NewCluster, tmp_path: Path):
    cluster = new_cluster(masters=1, executors=1, slots=2)

    cancel_stubborn_job(cluster, tmp_path, then=lambda: cluster.pause("e1"))

    cluster.resume("e1")


def test_backoffs_and_timeouts_continue_under_a_new_leader(new_cluster: NewCluster):
    cluster = new_cluster(executors=1)
    client = cluster.client()
    queued = start_command(client, ["true"], selectors=["nowhere"], expires=6)
    deadline_ms = queued.info().submitted_at_ms + 6_000
    start_command(client, ["true"], selectors=["nowhere"], expires=3).wait(timeout=60)
    began_s = time.monotonic()
    failing = start_command(client, ["false"], retries=1, backoff=4)
    eventually(lambda: "failed" in [step.kind for step in client.job(failing.id).history().tasks])

    cluster.kill(cluster.wait_leader())

    # An election delays a timer by the error of reading the clocks, and `later` leaves room for that error.
    # A restarted timeout would be three seconds late, which would reverse the order of the two jobs.
    now_ms = start_command(client, ["true"], selectors=["nowhere"]).info().submitted_at_ms
    left_ms = max(deadline_ms - now_ms, 0) + AGREEMENT_MS
    later = start_command(client, ["true"], selectors=["nowhere"], expires=left_ms / 1_000)
    expired = queued.wait(timeout=60)
    assert expired.error == "timed out after 6000 ms without a placed task (expires)"
    assert expired.ended_at_ms <= later.wait(timeout=60).ended_at_ms
    assert failing.wait(timeout=60).state == "failed"
    assert time.monotonic() - began_s > 3.0, "the backoff was not skipped"
    assert next(failing.results(details=True)).attempt == 2
