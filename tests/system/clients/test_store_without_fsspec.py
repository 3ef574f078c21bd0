"""Workers of an app's own interpreter use the shared store, although they lack fsspec."""

import os
import signal
import socket
import threading
from pathlib import Path

import pytest
from msgspec import msgpack

import tiflow
from tests.support.apps import write_app
from tests.support.cluster import SLOWDOWN
from tests.support.wheels import make_wheel
from tiflow.errors import TaskFailed
from tiflow.exec.worker.uploader import _upload

pytestmark = pytest.mark.tier(2)

LONG_S = 60 * SLOWDOWN
VALUES = [bytes([number]) * 100_000 for number in range(4)]
TASKS = """
import os
from importlib.util import find_spec
from tiflow.exec.worker.surroundings import unfinished

@tiflow.task
def make(number):
    assert not find_spec("fsspec")
    if number < 0:
        raise KeyError(bytes(100_000))
    return bytes([number]) * 100_000

@tiflow.task
async def make_async(number):
    return make(number)

@tiflow.task
def read(given):
    assert isinstance(make.submit(-1).exception(), KeyError)
    for function in (make, make_async):
        assert tiflow.gather(function.options(calls_per_worker=4).map(range(8))) == [make(n) for n in range(8)]
    return [given, make.start(1).result(), make.submit(2).result(), *tiflow.gather(make.map([3]))]

@tiflow.workflow
def flow(given):
    return [given, make.start(1).result(), make.submit(2).result(), make(3)]

@tiflow.task
def pids():
    return [os.getpid(), unfinished.uploader_pid, make(0)]

@tiflow.task(calls_per_worker=2)
async def shared_pids():
    return pids()
"""


def deploy(new_cluster, directory: Path, url: str) -> tiflow.Client:
    """Deploy to a new cluster. Only fsspec knows local://, so that protocol stands in for an object store."""
    (directory / "wheels").mkdir()
    make_wheel(directory / "wheels", "shop", "1")
    store = {"results": {"store": url}}
    config = store | {"packages": {"wheels": f"{directory}/wheels"}}
    cluster = new_cluster(masters=1, executors=1, slots=2, master_config=store, executor_config=config)
    cluster.client().apps.deploy(write_app(directory / "app", TASKS, settings='packages = ["shop"]'))
    return tiflow.connect(cluster.master_addrs)


@pytest.mark.parametrize("protocol", ["file", "local"])
def test_results_and_exceptions_are_written_and_read(new_cluster, tmp_path: Path, protocol: str):
    with deploy(new_cluster, tmp_path, f"{protocol}://{tmp_path}/store") as client:
        given = client.function("shop/make").start(0)

        assert client.function("shop/read").start(given).result(LONG_S) == VALUES
        assert client.function("shop/flow").start(given).result(LONG_S) == VALUES
        assert any((tmp_path / "store").glob("cluster-*/*/0.1"))


@pytest.mark.parametrize("name", ["pids", "shared_pids"])
def test_a_call_survives_a_stalled_and_killed_uploader(new_cluster, tmp_path: Path, name: str):
    with deploy(new_cluster, tmp_path, f"local://{tmp_path}/store") as client:
        client.function(f"shop/{name}").start().result(LONG_S)  # a cold start may take longer than the timeout
        pids = client.function(f"shop/{name}").options(timeout=SLOWDOWN / 2)
        worker, uploader, _ = pids.start().result(LONG_S)
        assert uploader, "the uploader must not keep its worker from serving another job"
        os.kill(uploader, signal.SIGSTOP)
        stalled = pids.start()
        with pytest.raises(TaskFailed, match="time"):  # a longer time limit expires in the other slot
            tiflow.task(timeout=SLOWDOWN)(lambda: threading.Event().wait()).start().result(LONG_S)
        os.kill(uploader, signal.SIGKILL)

        assert stalled.result(LONG_S) == [worker, uploader, VALUES[0]]


def test_a_failed_upload_raises_the_error_of_the_store(new_cluster, tmp_path: Path):
    (tmp_path / "file").touch()

    with deploy(new_cluster, tmp_path, f"local://{tmp_path}/file") as client:
        job = client.function("shop/make").start(0)
        with pytest.raises(TaskFailed, match=r"cannot be written to local://.*Not a directory"):
            job.result(LONG_S)


def test_an_upload_ends_although_a_fork_has_a_copy_of_its_connection(tmp_path: Path):
    ours, theirs = socket.socketpair()
    with ours, theirs:
        ours.sendall(f"1 file://{tmp_path}/7/0.1\nx".encode())

        _upload(os.dup(theirs.fileno()))

        ours.setblocking(False)
        assert [ours.recv(100), ours.recv(100)] == [msgpack.encode(()), b""]
