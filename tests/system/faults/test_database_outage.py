"""An outage of the metadata database does not affect scheduling, and afterwards no data is missing in the database.

TIFLOW_OUTAGE_S: minimum duration of the outage in seconds (`make test-all ONLY=long-faults`: 60).
"""

import os
import threading
import time
from collections.abc import Callable
from pathlib import Path
from uuid import uuid4

import pytest
import sqlalchemy as sa
from msgspec.structs import replace

from tests.support.calls import start_command, start_map
from tests.support.cluster import SLOWDOWN, Cluster, eventually
from tests.support.mysql import Server
from tests.system.storage.recovery import metadata
from tiflow.client.client import Client
from tiflow.errors import TiflowError
from tiflow.master.archive.rows import job_row, state_of, unpack
from tiflow.master.mirror.erasure import erase_arguments
from tiflow.master.views.history import job_events
from tiflow.meta.connection import PlainConnection
from tiflow.meta.job_records import read_records
from tiflow.meta.tables import JOBS, open_engine
from tiflow.raft.backup import read_member
from tiflow.sched.machine import Machine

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


def check_database(cluster: Cluster, url: str, ids: list[str]) -> None:
    """Compare all rows of the database with the state of the stopped masters."""
    newest = Machine()
    for name in cluster.masters:
        machine = Machine()
        read_member(cluster.data_dir(name) / "raft", machine)
        newest = max(newest, machine, key=lambda one: one.state.revision)
    state, engine = newest.state, open_engine(url)
    with engine.connect() as connection:
        uids = list(connection.scalars(sa.select(JOBS.c.uid)))
        records = [read_records(PlainConnection(connection), [uid])[0] for uid in uids]
    engine.dispose()
    assert set(uids) == set(state.index.jobs.values())
    assert set(ids) <= {record.job.id for record in records}
    for record in records:
        job, stored = state.calls[record.uid], state_of(unpack(record))
        (expected,) = erase_arguments([replace(record, job=job_row(state, job, code=record.code.digest))])
        assert record.job == expected.job
        request = replace(job.request, arguments=b"", preview="", digest=job.request.digest_of_bytes())
        assert (stored.calls[job.uid].request, stored.maps.get(job.uid)) == (request, state.maps.get(job.uid))
        if record.job.id in ids:
            kinds = [event.kind for event in job_events(stored, stored.calls[job.uid])]
            assert kinds == ["submitted", "started", "ended"], record.job.id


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
    ids = [start_command(client, ["true"]).wait(timeout=20).id for _ in range(3)]
    eventually(lambda: metadata(client).state == "unavailable", within_s=20)
    assert "Can't connect to MySQL server" in metadata(client).error
    assert "secret" not in cluster.cli("status", "-o", "wide", check=True).stdout
    assert [job.id for job in client.jobs()] == ids[::-1]
    own_server.start()
    eventually(lambda: metadata(client).state == "available" and metadata(client).behind == 0, within_s=30)
    cluster.stop()
    check_database(cluster, url, ids)
