"""The metadata database keeps no arguments of ended jobs."""

import time
import zlib
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest

import tiflow
from tests.support.apps import write_app
from tests.support.calls import start, start_command, start_map
from tests.support.cluster import Cluster, eventually, leader_overview
from tests.support.mysql import Server
from tests.support.rest import Http
from tests.system.storage.archiving import FAST_EXPIRY
from tests.system.upgrade import releases
from tiflow.errors import FailedPrecondition
from tiflow.rpc.api.jobs import CloneJob

pytestmark = [pytest.mark.tier(2), pytest.mark.mysql]

SECRET = "IbanDE0212"
#: makes a master write the rows of ended jobs with their arguments, as the releases up to 0.3 did
WITHOUT_ERASURE = """
from tiflow.master.mirror.mirror_source import MirrorSource
from tiflow.meta import projector
MirrorSource.erase = lambda self, records: tuple(records)
projector.ERASED_AT_ONCE = 0
"""
EXPIRING = {"metadata": {"retention": "0s"}, "archive": {"keep": "0s", "keep-failed": "0s"}}
APP = """
@tiflow.task
def report(event): pass

@tiflow.task(limit=tiflow.Limit("accounts", concurrency=1, key="account"))
def echo(account): return account

@tiflow.task(retries=0, unique="{account}", on_failure=report)
def fail(account): raise ValueError("no")

@tiflow.workflow
def child(account): return echo(account)

@tiflow.workflow(limit=tiflow.Limit("flows", concurrency=1, key="account"))
def flow(account):
    child.submit(account).result()
    echo.submit(account)
    raise ValueError("no")
"""


def leaks(mysql: Server, database: str) -> list[tuple[str, object]]:
    """Search every column of every table, including compressed values."""
    found = []
    for (table,) in mysql.execute(f"SHOW TABLES FROM {database}"):
        for row in mysql.execute(f"SELECT * FROM {database}.{table}"):
            for value in row:
                text = repr(value)
                with suppress(TypeError, zlib.error):
                    text = repr(zlib.decompress(value))
                if SECRET in text:
                    found.append((table, text))
    return found


def run_jobs_until_they_expire(client: tiflow.Client, root: Path) -> None:
    client.apps.deploy(write_app(root / "app", APP))
    jobs = [client.function(f"shop/{name}").start(SECRET) for name in ("echo", "fail", "flow")]
    jobs += [
        client.function("shop/echo").start_map([SECRET] * 3),
        start(client, len, SECRET, unique=SECRET, on_failure=f"http://127.0.0.1:1/{SECRET}"),
        start_map(client, partial(max, SECRET), [SECRET, 1], retries=0),
        start_command(client, ["echo", "{item}"], items=[SECRET, SECRET], stdin=SECRET, id="command"),
    ]
    with client.executor(retries=0) as pool:
        assert pool.submit(abs, SECRET).exception()
    for job in jobs:
        job.wait(timeout=60)

    def have_expired() -> bool:
        overview = leader_overview(client)
        return all(job.ended for job in client.jobs()) and overview.pruned > len(jobs) + 2 and not overview.archived

    eventually(have_expired, within_s=60)


def clone(cluster: Cluster, job_id: str) -> tiflow.Job:
    client = cluster.client()
    client.services.masters.call(CloneJob(job_id, f"{job_id}-copy", job_id, int(time.time() * 1_000)))
    return client.job(f"{job_id}-copy")


def check_history(cluster: Cluster) -> None:
    client, http = cluster.client(), Http.of(cluster)
    jobs = list(client.jobs())
    assert {job.type for job in jobs} == {"python", "command", "workflow", "calls"}
    for job in jobs:
        assert client.job(job.id).info(spec=True).state == job.state
        for view in ("", "/tasks", "/events", "/errors", "/timeline", "/grid"):
            http("GET", f"jobs/{job.id}{view}")
    with pytest.raises(FailedPrecondition, match="cannot be cloned; start a new job"):
        clone(cluster, "command")


def test_the_database_keeps_no_arguments_of_ended_jobs(new_cluster, mysql: Server, tmp_path: Path):
    url = mysql.create_database("erased")
    cluster = new_cluster(
        masters=1, executors=1, metadata_url=url, master_config=EXPIRING, patches={"m1": FAST_EXPIRY}
    )
    client = cluster.client()

    run_jobs_until_they_expire(client, tmp_path)

    assert leaks(mysql, "erased") == []
    check_history(cluster)

    job = start(client, len, SECRET, selectors=["nowhere"], keep="1h")
    eventually(lambda: leaks(mysql, "erased"))  # a rebuild needs the arguments
    job.cancel()
    eventually(lambda: not leaks(mysql, "erased"))
    job.retry()
    eventually(lambda: leaks(mysql, "erased"))


@pytest.mark.tier(3)
def test_rows_that_were_written_without_erasure_are_erased(new_cluster, mysql: Server, tmp_path: Path):
    url = mysql.create_database("upgraded")
    patches = {"m1": f"{FAST_EXPIRY}\n{WITHOUT_ERASURE}"}
    cluster = new_cluster(masters=1, executors=1, metadata_url=url, master_config=EXPIRING, patches=patches)
    run_jobs_until_they_expire(cluster.client(), tmp_path)
    assert {table for table, _ in leaks(mysql, "upgraded")} == {"jobs", "job_archives", "job_code"}

    releases.restart(cluster, "m1", FAST_EXPIRY)

    eventually(lambda: not leaks(mysql, "upgraded"), within_s=60)
    check_history(cluster)
