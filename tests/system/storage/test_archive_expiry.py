"""Archived jobs expire on all masters, and a database that was added later answers for them."""

import os
import sqlite3
from contextlib import closing

import pymysql
import pytest

import tiflow
from tests.support.calls import start, start_command, start_map
from tests.support.cluster import eventually, leader_overview
from tests.support.rest import Http
from tests.system.storage.archiving import FAST_EXPIRY

LARGE_ENV = {name: os.urandom(45_000).hex() for name in "AB"}  #: about 100 KB in the archive, which compresses it
#: the loop that expires jobs has a bug, once a file exists
BUG = """
import os, tiflow.master.archive.archive as archive
def forget_old(self):
    if os.path.exists("fail-now"):
        raise KeyError("injected")
archive.Archive.forget_old = forget_old
archive.EXPIRE_INTERVAL_S = 0.1
"""


def archived_ids(cluster, name):
    with closing(sqlite3.connect(cluster.data_dir(name) / "raft/archive.db")) as database:
        if not database.execute("SELECT 1 FROM sqlite_master WHERE name = 'jobs'").fetchall():
            return []  # a master creates its tables with its first record, and a follower may be late
        return [id for (id,) in database.execute("SELECT id FROM jobs ORDER BY uid")]


@pytest.mark.tier(3)
@pytest.mark.mysql
def test_a_database_is_added_to_a_running_cluster_and_keeps_what_expires(new_cluster, mysql):
    config = {"metadata": {"retention": "0s"}, "archive": {"size-max": "150KiB"}}
    cluster = new_cluster(
        masters=3, executors=1, master_config=config, patches=dict.fromkeys(("m1", "m2", "m3"), FAST_EXPIRY)
    )
    client = cluster.client()
    start_command(client, ["false"], id="failed", retries=0).wait(timeout=30)
    start_map(client, "operator:neg", [1], id="succeeded").wait(timeout=30)
    eventually(lambda: leader_overview(client).archived == 2)
    before = client.job("succeeded").info(), list(client.job("succeeded").history().events)

    url = mysql.create_database("added_later")
    for name in cluster.masters:
        cluster.kill(name)
        cluster._processes[name].argv = [*cluster._processes[name].argv, "--metadata-url", url]
        cluster.restart(name)
        cluster.wait_leader()
    for id in ("large", "larger"):  # with different commands, because the archive stores equal templates only once
        start_command(client, ["echo", id], id=id, selectors=["nowhere"], env=LARGE_ENV)
        client.job(id).cancel()

    for name in cluster.masters:
        eventually(lambda name=name: archived_ids(cluster, name) == ["larger"], within_s=30)
    assert [job.id for job in client.jobs()] == ["larger", "large", "succeeded", "failed"]
    assert (client.job("succeeded").info(), list(client.job("succeeded").history().events)) == before
    assert client.job("failed").wait(timeout=30).error
    assert client.job("succeeded").tasks()
    assert client.job("large").info(spec=True).spec.task.env == LARGE_ENV
    for needs_masters in (
        lambda: list(client.job("succeeded").results(details=True)),
        lambda: client.job("failed").retry(),
    ):
        with pytest.raises(tiflow.errors.FailedPrecondition, match="has expired on the masters"):
            needs_masters()
    assert start_command(client, ["true"], id="failed").wait(timeout=30).state == "succeeded"
    only_failed = {"action": "delete", "filter": {"state": ["failed"]}}
    assert Http.of(cluster, "m1").change_matching(only_failed) == ["failed"]
    assert [job.state for job in client.jobs() if job.id == "failed"] == ["succeeded"], "only the older job matches"
    newer = start_command(client, ["true"], id="large")
    newer.wait(timeout=30)
    row = f"SELECT uid FROM added_later.jobs WHERE uid = {newer.uid} AND state = 'succeeded'"
    eventually(lambda: mysql.execute(row))
    with pymysql.connect(user="root", unix_socket=str(mysql.socket_path)) as locker:
        locker.cursor().execute(f"{row} FOR UPDATE")  # the database learns of the deletion late
        newer.delete()
        with pytest.raises(tiflow.NotFound):
            newer.delete()  # a repeated deletion must not hit the older job
        assert client.job("large").info().state == "canceled"
    client.job("succeeded").delete()
    with pytest.raises(tiflow.NotFound):
        client.job("succeeded").info()
    eventually(lambda: not mysql.execute("SELECT uid FROM added_later.jobs WHERE id = 'succeeded'"))


@pytest.mark.tier(2)
def test_archived_jobs_raise_their_own_exceptions_until_their_keep_is_over(new_cluster):
    config = {"metadata": {"retention": "0s"}, "archive": {"keep": "0s"}}
    cluster = new_cluster(masters=1, executors=1, master_config=config, patches={"m1": FAST_EXPIRY})
    client = cluster.client()
    large_key = os.urandom(50_000)  # its exception does not fit into a row
    failed = [
        (start(client, "operator:getitem", {}, "small", id="call"), "small"),
        (start(client, "operator:getitem", {}, large_key, id="large"), large_key),
        (start_map(client, "operator:getitem", [{1: 1}, {}], [1, 2], id="map"), 2),
    ]
    kept = start(client, "operator:neg", 1, id="kept", keep="1h")
    expiring = [start(client, "operator:neg", 1), start(client, "operator:getitem", {}, 1, keep=0)]

    eventually(lambda: leader_overview(client).pruned == 6, within_s=60)
    # The file lags behind the state, so it may lack the last two jobs merely because they are not written yet.
    eventually(lambda: leader_overview(client).archived == 4)
    eventually(lambda: sorted(archived_ids(cluster, "m1")) == ["call", "kept", "large", "map"])

    assert kept.result() == -1
    for job, key in failed:
        with pytest.raises(KeyError) as raised:
            client.job(job.id).result()
        assert raised.value.args == (key,)
        assert "KeyError" in str(raised.value.__cause__)
    for job in expiring:
        with pytest.raises(tiflow.NotFound):
            job.info()


@pytest.mark.tier(2)
def test_a_bug_in_the_loop_that_expires_jobs_stops_the_master(new_cluster):
    cluster = new_cluster(masters=1, executors=0, patches={"m1": BUG})

    (cluster.directory / "fail-now").touch()

    assert cluster.wait_exit("m1") != 0
    assert "injected" in cluster.log("m1")
