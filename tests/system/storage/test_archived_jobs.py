"""Archived jobs can be used as before, with and without a metadata database."""

import os
import time
from collections.abc import Callable
from signal import SIGTERM
from typing import Any
from uuid import uuid4

import pytest

from tests.support.calls import failures, start_command, start_map
from tests.support.cluster import Cluster, eventually, leader_overview
from tests.system.storage.archiving import ARCHIVE_ON_DEMAND, archive
from tiflow.client.client import Client
from tiflow.client.jobs import job as job_module
from tiflow.errors import AlreadyExists, FailedPrecondition, NotFound
from tiflow.master.backups import backup_file
from tiflow.rpc.api.starts import SubmitJob
from tiflow.spec.model import Command, JobSpec, TaskSpec

TRUE = TaskSpec(Command(("true",)))


def everything(cluster: Cluster, client: Client) -> dict[str, Any]:
    """Return what a user can read."""
    pages = [client.jobs(limit=2)]
    while pages[-1].next:
        pages.append(client.jobs(limit=2, before_uid=pages[-1].next))
    lines = cluster.get("m1").encode().splitlines(keepends=True)
    metrics = [line for line in lines if line.startswith((b"tiflow_jobs{", b"tiflow_tasks_"))]
    metrics = [line for line in metrics if b"oldest_wait_seconds" not in line]  # this metric grows with time
    found = {"pages": pages, "failed": client.jobs(state="failed"), "metrics": metrics}
    found |= {"counts": leader_overview(client).jobs, "schedules": client.schedules.list()}
    for id in (job.id for job in client.jobs() if job.ended):
        found[id] = (
            client.job(id).info(),
            client.job(id).cancel(),
            client.job(id).tasks(),
            client.job(id).history(),
            failures(client.job(id)),
        )
        found[id] += list(client.job(id).history().events), list(job_module.task_ends(client.job(id)))
    return found


@pytest.mark.tier(3)
@pytest.mark.parametrize("place", ["masters", pytest.param("mysql", marks=pytest.mark.mysql)])
def test_clients_see_no_difference(new_cluster: Callable[..., Cluster], request: pytest.FixtureRequest, place: str):
    url = request.getfixturevalue("mysql").create_database(f"tiflow_{uuid4().hex[:12]}") if place == "mysql" else None
    config = {"metadata": {"retention": "0s"}}
    cluster = new_cluster(
        masters=1, executors=1, slots=2, metadata_url=url, master_config=config, patches={"m1": ARCHIVE_ON_DEMAND}
    )
    client, mended = cluster.client(), cluster.directory / "mended"
    values = [os.urandom(40) for _ in range(700)]
    good = start_map(client, "builtins:bytes", values, id="good")
    good.wait()
    script = f"test {{index}} = 0 -o -e {mended} && echo {{index}} >> {cluster.directory}/ran"
    bad = start_command(client, ["sh", "-c", script], count=2, id="bad", retries=0)
    large = start_map(client, "builtins:bytes", [20_000], id="large")
    submission = SubmitJob(JobSpec("repeated", TRUE), "token", int(time.time() * 1_000))
    repeated = client.services.masters.call(submission)
    client.schedules.create("s", JobSpec("", TRUE), cron="0 0 29 2 *")
    client.schedules.trigger("s")
    for job in client.jobs():
        client.job(job.id).wait(timeout=20)
    start_command(client, ["true"], id="waiting", selectors=["nowhere"])
    before = everything(cluster, client)

    archive(cluster, client, 5)

    assert everything(cluster, client) == before
    assert list(good.results()) == values
    assert client.services.masters.call(submission).uid == repeated.uid
    for job in client.jobs():
        with pytest.raises(AlreadyExists):
            start_command(client, ["true"], id=job.id)

    with pytest.raises(FailedPrecondition, match="no task to retry"):
        client.job("good").retry()
    assert leader_overview(client).archived == 5
    cluster.cli("cluster", "backup", str(cluster.directory / "backup"), check=True)
    restored, archived = backup_file.verify(cluster.directory / "backup", cluster.directory / "restored")
    assert (len(restored.state.index.jobs), sum(restored.state.cluster_row.archived.values())) == (1, archived)

    mended.touch()
    assert client.job("bad").retry().uid == bad.uid
    assert (bad.wait(timeout=20).state, (cluster.directory / "ran").read_text()) == ("succeeded", "0\n1\n")
    cluster.kill("e1", SIGTERM)
    cluster.add_executor("e2")
    assert list(large.results()) == [bytes(20_000)], "it has survived its executor"
    cluster.wait_executors(1)
    eventually(lambda: client.job("waiting").info().waiting == before["pages"][0][0].waiting)
    before = everything(cluster, client)
    archive(cluster, client, 1)
    assert everything(cluster, client) == before

    for id in ("good", "bad", "repeated"):
        job = client.job(id)
        job.delete()
        for call in (lambda id=id: client.job(id), job.info, job.delete, job.retry):
            with pytest.raises(NotFound):
                call()
    assert client.services.masters.call(submission).uid == repeated.uid
    assert leader_overview(client).jobs == {"waiting": 1, "succeeded": 2}
    assert start_command(client, ["true"], id="bad").wait(timeout=20).uid > bad.uid
