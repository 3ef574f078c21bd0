"""An outage of the metadata database does not affect scheduling, and afterwards no data is missing in the database.

TIFLOW_OUTAGE_S: minimum duration of the outage in seconds (`make test-all ONLY=long-faults`: 60).
"""

import os
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest
import sqlalchemy as sa

from tests.support.calls import start_map
from tests.support.cluster import SLOWDOWN, Cluster, eventually, leader_overview
from tests.support.mysql import Server
from tiflow.client.client import Client
from tiflow.errors import TiflowError
from tiflow.master.archive.rows import job_row, pack_for_mirror, with_spec
from tiflow.meta.records import JobRow
from tiflow.meta.tables import JOB_ARCHIVES, JOB_EVENTS, JOBS, open_engine
from tiflow.raft.backup import read_member
from tiflow.sched.apply.machine import Machine

OUTAGE_S = float(os.environ.get("TIFLOW_OUTAGE_S", "0"))

pytestmark = pytest.mark.mysql


class Load:
    """A client that submits jobs, waits for them and deletes some. It stops at the first error."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run)
        self.error: Exception | None = None
        self.kept: list[str] = []
        self.slowest_s = 0.0

    def __enter__(self) -> "Load":
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join()

    def _run(self) -> None:
        number = 0
        try:
            while not self._stop.is_set():
                began_s = time.monotonic()
                id, number = f"load-{number}", number + 1
                start_map(self._client, "operator:neg", [number, number], id=id)
                assert self._client.job(id).wait(timeout=30 * SLOWDOWN).state == "succeeded"
                self.slowest_s = max(self.slowest_s, time.monotonic() - began_s)
                if number % 5 == 0:
                    self._client.job(id).delete()
                else:
                    self.kept.append(id)
        except (TiflowError, AssertionError) as error:
            self.error = error

    def check_progress(self) -> None:
        """Wait until more jobs have finished. Fail if there was an error."""
        seen = len(self.kept)
        eventually(lambda: self.error or len(self.kept) > seen + 1, within_s=60)
        assert self.error is None, self.error


def metadata(client: Client) -> Any:
    return leader_overview(client).metadata


def check_database(cluster: Cluster, url: str, ids: list[str]) -> None:
    """Compare all rows of the database with the state of the stopped masters."""
    newest = Machine()
    for name in cluster.masters:
        machine = Machine()
        read_member(cluster.data_dir(name) / "raft", machine)
        newest = max(newest, machine, key=lambda one: one.state.revision)
    state, jobs = newest.state, newest.state.jobs.values()
    engine = open_engine(url)
    with engine.connect() as connection:
        columns = [JOBS.c[name] for name in JobRow.__struct_fields__]
        rows = {row["uid"]: JobRow(**row) for row in connection.execute(sa.select(*columns)).mappings()}
        archives = dict(connection.execute(sa.select(JOB_ARCHIVES.c.uid, JOB_ARCHIVES.c.body)).all())
        history: dict[int, list[str]] = {}
        events = sa.select(JOB_EVENTS.c.uid, JOB_EVENTS.c.kind).order_by(JOB_EVENTS.c.revision, JOB_EVENTS.c.seq)
        for uid, kind in connection.execute(events):
            history.setdefault(uid, []).append(kind)
    engine.dispose()
    assert rows == {job.uid: with_spec(job_row(job, state.groups_of(job)), job) for job in jobs}
    assert archives == {job.uid: pack_for_mirror(state.copy_of(job)) for job in jobs if job.ended_at_ms}
    assert set(ids) <= {row.id for row in rows.values()}
    assert set(history) == set(rows)
    for row in rows.values():
        if row.id in ids:
            assert history[row.uid] == ["submitted", "started", "ended"], row.id


def test_nothing_waits_for_the_database(new_cluster: Callable[..., Cluster], own_server: Server, tmp_path: Path):
    """The server is killed and restarted, and then paused and resumed."""
    own_server.start()
    url = own_server.create_database(f"tiflow_{uuid4().hex[:12]}")
    with_timeouts = f"{url}?read_timeout=2&write_timeout=2"  # to detect a paused server early
    cluster = new_cluster(masters=3, executors=1, slots=2, metadata_url=with_timeouts, data_dir=tmp_path)
    client = cluster.client()
    with Load(client) as load:
        load.check_progress()
        for begin_outage, end_outage in ((own_server.kill, own_server.start), (own_server.pause, own_server.resume)):
            eventually(lambda: metadata(client).state == "available", within_s=60)
            outage_began_s = time.monotonic()
            begin_outage()
            load.check_progress()
            eventually(lambda: metadata(client).state == "unavailable", within_s=60)
            assert metadata(client).behind > 0
            assert metadata(client).error
            leader = cluster.wait_leader()
            cluster.kill(leader)
            cluster.wait_leader(other_than=leader)
            load.check_progress()
            cluster.restart(leader)
            while time.monotonic() - outage_began_s < OUTAGE_S:
                load.check_progress()
            end_outage()
            load.check_progress()
    assert load.error is None, load.error
    eventually(lambda: metadata(client).state == "available" and metadata(client).behind == 0, within_s=60)
    cluster.stop()
    check_database(cluster, url, load.kept)
    print(f"{len(load.kept)} jobs, the slowest took {load.slowest_s:.2f} s")


def test_a_database_may_be_started_after_the_masters(
    new_cluster: Callable[..., Cluster], own_server: Server, tmp_path: Path
):
    own_server.start()
    url = own_server.create_database("late")
    own_server.kill()
    cluster = new_cluster(masters=1, executors=1, metadata_url=url, data_dir=tmp_path)
    client = cluster.client()
    ids = [client.command(["true"]).wait(timeout=20).id for _ in range(3)]
    eventually(lambda: metadata(client).state == "unavailable", within_s=20)
    assert "Can't connect to MySQL server" in metadata(client).error
    assert "secret" not in cluster.cli("status", "-o", "wide", check=True).stdout
    assert [job.id for job in client.jobs()] == ids[::-1]
    own_server.start()
    eventually(lambda: metadata(client).state == "available" and metadata(client).behind == 0, within_s=30)
    cluster.stop()
    check_database(cluster, url, ids)
