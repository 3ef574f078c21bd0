"""The examples that need other packages, and the programs of docs/compare.md."""

import json
import os
import queue
import shlex
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from unittest import mock

import httpx
import numpy as np
import pytest

import tiflow
from tests.support.cluster import REPOSITORY, SLOWDOWN, eventually
from tests.support.ports import free_ports
from tiflow.client.local_cluster import LocalCluster

EXAMPLES = REPOSITORY / "examples"
Run = Callable[..., str]


@pytest.fixture(params=["tiflow", "dask", "prefect"])
def tool(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture
def environment(tool: str, request: pytest.FixtureRequest) -> dict[str, str]:
    """tiflow and Dask start their own clusters."""
    settings = request.getfixturevalue("prefect_settings") if tool == "prefect" else {}
    return os.environ | settings


@pytest.fixture
def run(tool: str, environment: dict[str, str], tmp_path: Path) -> Run:
    def run(job: str, *arguments: str) -> str:
        command = [sys.executable, EXAMPLES / f"compare/{job}_{tool}.py", *arguments]
        began_s = time.monotonic()
        output = subprocess.check_output(command, cwd=tmp_path, env=environment, text=True, timeout=120 * SLOWDOWN)
        print(f"\n{job} with {tool}: {time.monotonic() - began_s:.1f} s")
        return output

    return run


@contextmanager
def serve(status_of: Callable[[str, bytes], int]) -> Iterator[str]:
    """Answer each request with `status_of(path, body)`, and yield the URL."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(status_of(self.path, self.rfile.read(int(self.headers["Content-Length"] or 0))))
            self.send_header("Content-Length", "0")
            self.end_headers()

        do_POST = do_GET

    class Server(ThreadingHTTPServer):
        request_queue_size = 200

    with Server(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


def test_frames(run: Run, tmp_path: Path):
    run("frames")

    frames = np.load(tmp_path / "frames.npy")
    assert frames.shape == (48, 200, 200)
    assert frames[[0, 47]].mean(axis=(1, 2)) == pytest.approx([0.358, 0.503], abs=0.01)


@pytest.fixture(scope="module")
def logs(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("logs")
    for n in range(20_000):
        (directory / f"{n:05}.log").write_text("INFO all is well\n" * 50 + f"ERROR {n}\n" * (n % 100 == 0))
    return directory


def test_grep(run: Run, logs: Path, tmp_path: Path):
    (tmp_path / "logs").symlink_to(logs)

    assert run("grep") == "".join(f"{tmp_path}/logs/{n:05}.log:ERROR {n}\n" for n in range(0, 20_000, 100))


def test_fetch(run: Run):
    requests = Counter()

    def status_of(path: str, body: bytes) -> int:
        requests[n := int(path[1:])] += 1
        return 200 if requests[n] > n % 5 else 503

    with serve(status_of) as url:
        output = run("fetch", *(f"{url}/{n}" for n in range(100)))

    assert output == f"80 succeeded, 20 failed: {' '.join(f'{url}/{n}' for n in range(4, 100, 5))}\n"
    assert requests == {n: min(n % 5 + 1, 4) for n in range(100)}


def test_nightly(tool: str, environment: dict[str, str], tmp_path: Path, popen: Callable[..., subprocess.Popen]):
    """Each run is started by hand, through the schedule if the tool has one."""
    environment["PATH"] = f"{Path(sys.executable).parent}:{environment['PATH']}"
    events, report = queue.SimpleQueue(), tmp_path / "report.txt"

    def python(line: str) -> int:
        command = [sys.executable, *shlex.split(line)]
        return subprocess.call(command, cwd=tmp_path, env=environment, timeout=60 * SLOWDOWN)

    with serve(lambda path, body: events.put(json.loads(body)) or 200) as url, ExitStack() as stack:
        for file in EXAMPLES.glob(f"compare/nightly_{tool}.*"):
            text = file.read_text().replace("https://chat.example", url).replace("/srv/etl", str(tmp_path))
            (tmp_path / file.name).write_text(text)
        if tool == "tiflow":
            stack.enter_context(mock.patch.dict(os.environ, environment))
            local = LocalCluster()
            stack.callback(local.terminate)
            environment["TIFLOW_MASTER_ADDRS"] = local.address
            settings = '[tool.tiflow]\napp = "etl"\nmodules = ["nightly_tiflow"]\n'
            (tmp_path / "pyproject.toml").write_text(settings)
            assert python("-m tiflow deploy") == 0
            start = partial(python, "-m tiflow job run -d etl/nightly")
        elif tool == "prefect":
            server = popen([sys.executable, "nightly_prefect.py"], cwd=tmp_path, env=environment)
            stack.callback(server.wait, 60)
            stack.callback(server.terminate)
            deployment = f"{environment['PREFECT_API_URL']}/deployments"
            id = eventually(lambda: httpx.get(f"{deployment}/name/nightly/nightly").json().get("id"), within_s=60)
            post = partial(httpx.post, f"{deployment}/{id}/create_flow_run", json={"state": {"type": "SCHEDULED"}})
            start = partial(eventually, lambda: post().is_success)  # the server may refuse while it is busy
        else:
            start = partial(python, "nightly_dask.py")
        (tmp_path / "a.txt").write_text("a")
        (tmp_path / "b.txt").write_text("b")

        began_s = time.monotonic()
        start()
        assert "c.txt" in events.get(timeout=60 * SLOWDOWN)["text"]
        print(f"\nnightly with {tool}: {time.monotonic() - began_s:.1f} s")
        assert not report.exists()

        (tmp_path / "c.txt").write_text("c")
        start()
        eventually(lambda: report.exists() and report.read_text() == "ABC", within_s=60)
        assert events.empty()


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
