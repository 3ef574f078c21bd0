"""The examples that need other packages."""

import os
import subprocess
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import httpx

import tiflow
from tests.support.cluster import REPOSITORY, SLOWDOWN, eventually
from tests.support.ports import free_ports

EXAMPLES = REPOSITORY / "examples"


def test_dask_computes_on_the_cluster(master_addrs: str):
    environment = os.environ | {"TIFLOW_MASTER_ADDRS": master_addrs}
    command = [sys.executable, EXAMPLES / "dask_scheduler.py"]

    assert subprocess.check_output(command, env=environment, timeout=60 * SLOWDOWN).split() == [
        b"499999.5",
        b"328350",
    ]


def test_the_http_server_answers_while_a_task_runs(master_addrs: str, popen: Callable[..., subprocess.Popen]):
    (port,) = free_ports(1)
    environment = os.environ | {"TIFLOW_MASTER_ADDRS": master_addrs}
    server = popen([sys.executable, EXAMPLES / "http_server.py", str(port)], env=environment)

    def get(below: int) -> httpx.Response:
        return httpx.get(f"http://127.0.0.1:{port}/primes/{below}", timeout=60)

    eventually(lambda: get(1), retry=(httpx.ConnectError,))
    with ThreadPoolExecutor() as threads, tiflow.connect(master_addrs) as client:
        slow = threads.submit(get, 999_999_999)
        pool = eventually(lambda: next((job for job in client.jobs() if job.running), None))
        assert get(100).json() == {"primes": 25}
        assert not slow.done()
        client.job(pool.id).cancel()
        assert slow.result().status_code == 503
    assert get(10).json() == {"primes": 4}
    server.terminate()
    assert server.wait(30 * SLOWDOWN) == 0
