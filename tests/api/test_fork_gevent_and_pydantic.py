"""Clients in programs that fork, or use gevent or pydantic."""

import os
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection

import pytest

from tests.support.cluster import REPOSITORY, SLOWDOWN, Cluster

pytestmark = pytest.mark.tier(2)
LONG_S = 40 * SLOWDOWN

FORKS = """
import os, sys, threading, time, tiflow
client = tiflow.connect()
job = tiflow.workflow(lambda: "done").start()
slow = tiflow.task(time.sleep).submit(1)
assert job.result() == "done"
def read():
    while True:
        job.info()
for _ in range(3):
    threading.Thread(target=read, daemon=True).start()
for number in range(200):
    if not os.fork():
        assert job.info().state == "succeeded"
        if number % 50:
            os._exit(0)
        assert tiflow.task(abs).submit(-number).result() == number
        sys.exit()
    assert os.wait()[1] == 0
assert slow.result() is None
"""

#: Each call ends only if another greenlet can run while the program waits for the result.
GEVENT = """
import pathlib, tempfile, time, tiflow
tiflow.connect()
from gevent import monkey; monkey.patch_all()
import gevent
@tiflow.task
def wait_for(gate):
    while not gate.exists():
        time.sleep(0.01)
for start in (wait_for.submit, tiflow.workflow(lambda gate: wait_for(gate)).start):
    with tempfile.TemporaryDirectory() as directory:
        gate = pathlib.Path(directory, "gate")
        pending = start(gate)
        gevent.spawn_later(0.05, gate.touch)
        assert pending.result() is None
"""

PYDANTIC = """
import typing, pydantic, tiflow
T = typing.TypeVar("T")
class Price(pydantic.BaseModel):
    cents: int
class Page(pydantic.BaseModel, typing.Generic[T]):
    items: list[T]
@tiflow.task
def extend(page):
    return Page[Price](items=[*page.items, {"cents": 2}]), isinstance(page, Page[Price])
page = Page[Price](items=[Price(cents=1)])
assert tiflow.gather(extend.map([page] * 4)) == [extend(page)] * 4
"""

#: The first requests of a web server arrive together. Python 3.11 cannot load its build variables in two threads at
#: once, so the first call must not be what loads them.
FIRST_CALLS = """
import sys, tiflow
from concurrent.futures import ThreadPoolExecutor
tiflow.connect()
greet = tiflow.workflow(lambda: "hello")
def refuse_build_variables(event, arguments):
    if event == "import" and arguments[0].startswith("_sysconfigdata"):
        raise AssertionError("a call has loaded the build variables")
sys.addaudithook(refuse_build_variables)
def answer(number):
    return greet.start().result(), tiflow.task(abs).submit(-number).result()
sys.setswitchinterval(1e-6)
with ThreadPoolExecutor(4) as threads:
    assert list(threads.map(answer, range(4))) == [("hello", number) for number in range(4)]
"""
SCRIPTS = {"forks_during_calls": FORKS, "gevent": GEVENT, "pydantic": PYDANTIC, "first_calls": FIRST_CALLS}


@pytest.mark.parametrize("script", SCRIPTS.values(), ids=SCRIPTS)
def test_calls_and_jobs_work(cluster: Cluster, script: str):
    environment = os.environ | cluster.client_environment()
    subprocess.run([sys.executable, "-c", script], env=environment, check=True, timeout=LONG_S)


@pytest.mark.parametrize("kind", ["sync", "gthread", "gevent", "uvicorn.workers.UvicornWorker"])
def test_the_workers_of_gunicorn_use_the_connection_of_their_parent(cluster: Cluster, kind: str):
    app = "web_app:asgi" if "uvicorn" in kind else "web_app:wsgi"
    with socket.create_server(("127.0.0.1", 0)) as port:

        def get(_: int) -> bytes:
            connection = HTTPConnection(*port.getsockname(), timeout=LONG_S)
            connection.request("GET", "/")
            try:
                return connection.getresponse().read()
            finally:
                connection.close()

        with subprocess.Popen(
            [sys.executable, "-m", "gunicorn", "--preload", "-k", kind, "-b", f"fd://{port.fileno()}", app],
            cwd=REPOSITORY / "tests/support/work",
            env=os.environ | cluster.client_environment(),
            pass_fds=[port.fileno()],
        ) as server:
            try:
                with ThreadPoolExecutor() as threads:
                    assert list(threads.map(get, range(3))) == [b"hello 1"] * 3
            finally:
                server.terminate()
