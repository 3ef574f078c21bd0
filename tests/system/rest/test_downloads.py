"""Logs, results and backups over HTTP, and the limits of what a master relays."""

import json
import os
import signal
from collections.abc import Iterator
from contextlib import closing

import grpc
import pytest

from tests.support.calls import start_command, start_map
from tests.support.cluster import Cluster, eventually
from tests.support.memory import growth_mb
from tests.system.rest.downloads import begin, get
from tiflow.errors import InvalidArgument, Unavailable
from tiflow.master.backups import backup_file
from tiflow.rpc.api.read_relay import ReadExecutor
from tiflow.rpc.executor_calls import REPLIES, call_executor

SSE = {"accept": "text/event-stream"}


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    patches = {"m1": "from tiflow.master.api import read_relay; read_relay.STREAMS_MAX = 2"}
    config = {"metadata": {"retention": "1s"}, "data": {"quota": "1MiB"}}  # no room for copies of results
    with Cluster(masters=1, executors=1, patches=patches, master_config=config) as one:
        yield one


def test_logs_are_followed_and_resumed(cluster, tmp_path):
    os.mkfifo(gate := tmp_path / "gate")
    job = start_command(cluster.client(), ["sh", "-c", rf"printf 'one \303'; cat {gate}; echo error >&2"])
    path = f"jobs/{job.id}/logs"
    with begin(cluster, f"{path}?follow=true", **SSE) as events, begin(cluster, f"{path}?follow=true") as text:
        assert next(line for line in events if line.startswith(b"id")) == b"id: 1-4-\n"
        assert text.read(5) == b"one \xc3"
        assert b"already relaying 2" in get(cluster, path, 503)
        events.close()
        eventually(lambda: get(cluster, path))
        gate.write_bytes(b"\xa4 two")
        assert text.read() in (b"\xa4 twoerror\n", b"error\n\xa4 two")

    assert get(cluster, f"{path}?stream=stdout", **SSE, **{"last-event-id": "1-4-"}).decode() == (
        'id: 1-10-\ndata: {"stream":"stdout","attempt":1,"data":"ä two"}\n\nevent: end\ndata: {}\n\n'
    )
    assert get(cluster, f"{path}?stream=stderr&tail_bytes=3") == b"or\n"
    assert b"the job has 1 tasks" in get(cluster, f"{path}?task=1", 404)
    assert b"only 1 attempts" in get(cluster, f"{path}?attempt=2", 404)


def test_a_reader_that_pauses_does_not_fill_the_memory_of_the_master(cluster):
    job = start_command(cluster.client(), ["head", "-c", "30M", "/dev/zero"])
    job.wait()

    def download() -> int:
        with begin(cluster, f"jobs/{job.id}/logs") as paused:
            assert len(get(cluster, f"jobs/{job.id}/logs")) == 30 << 20
            return len(paused.read())

    assert growth_mb(cluster.pid("m1"), download, 30 << 20) < 16


def test_a_client_that_reaches_the_executor_reads_directly(cluster, monkeypatch):
    monkeypatch.setattr("tiflow.rpc.routes.PROBE_WAIT_S", 30)
    monkeypatch.delattr("tiflow.rpc.to_executors.ReadExecutor")
    assert list(start_map(cluster.client(), "builtins:bytes", [999]).results()) == [bytes(999)]


def test_only_reads_are_relayed_and_only_to_the_registered_executor(cluster):
    client = cluster.client()
    (executor,) = client.admin.executors()
    with pytest.raises(InvalidArgument, match="is not relayed"):
        next(client.services.masters.stream(lambda: ReadExecutor(executor.uid, "ReadItems")))
    with pytest.raises(Unavailable, match="is gone"):
        next(cluster.client(timeout=0.1).services.masters.stream(lambda: ReadExecutor(executor.address, "OwnLog")))
    with closing(grpc.insecure_channel(executor.address)) as channel:
        for method in REPLIES:
            with pytest.raises(grpc.RpcError, match="leads to another executor"):
                next(call_executor(channel, "other", method, b""))


def test_an_archived_job_is_read_until_its_executor_is_gone(cluster, tmp_path):
    cluster.add_executor("leaves", labels={"leaves": "yes"})
    items = ["print('hi')", "'x' * 999", "(1, 2)", "b'x'", "'x' * 2**21", "[0] * 210000", "1 / 0"]
    client = cluster.client()
    start_map(client, "builtins:eval", items, id="values", selectors=["leaves"], retries=0)

    def lines(query: str = "") -> list[dict]:
        return [json.loads(line) for line in get(cluster, f"jobs/values/results?{query}").splitlines()]

    found = lines("follow=true")
    by_index = sorted(found, key=lambda line: line["index"])
    assert [(line["type"], line["value"]) for line in by_index[:6]] == [
        *(("json", None), ("json", "x" * 999), ("pickle", [1, 2])),
        *(("bytes", None), ("large", None), ("large", None)),
    ]
    assert "ZeroDivisionError" in by_index[6]["error"]

    def is_archived() -> bool:
        (tmp_path / "backup").write_bytes(get(cluster, "cluster/backup"))
        with closing(backup_file.BackupReader(tmp_path / "backup")) as backup:
            return "values" not in backup.machine.state.index.jobs

    eventually(is_archived, every_s=0.3)
    assert backup_file.verify(tmp_path / "backup", tmp_path / "scratch")[1] >= 1
    assert lines() == found
    last_row = found[-1]["row"]  # tasks that have ended together share a row
    assert lines(f"from_row={last_row}") == [line for line in found if line["row"] == last_row]
    assert get(cluster, "jobs/values/logs") == b"hi\n"
    assert b"executor_started" in get(cluster, "executors/leaves/log")

    cluster.kill("leaves", signal.SIGTERM)
    assert b"executor leaves, which is gone" in eventually(lambda: get(cluster, "jobs/values/logs", 410))
    get(cluster, "executors/leaves/log", 410)
    lost = [line["index"] for line in lines() if line["type"] == "away" and "--rerun-lost" in line["error"]]
    assert sorted(lost) == [1, 5]
