"""What an app's `setup` and imports start belongs to the worker process, and not to the call that came first."""

import itertools
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import tiflow
from tests.support.cluster import Cluster, eventually

pytestmark = pytest.mark.tier(2)

Deploy = Callable[..., Callable[[str], Any]]

PRELUDE = """
import asyncio, concurrent.futures, fcntl, os, pathlib, threading, time, tiflow

MARKS = pathlib.Path({marks!r})

def mark(name):
    (MARKS / name).touch()

async def until(name):
    while not (MARKS / name).exists():
        await asyncio.sleep(0.02)

def set_up():
    pass
"""

_numbers = itertools.count()


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(1, 1, 2) as cluster:
        yield cluster


@pytest.fixture
def deploy(cluster: Cluster, tmp_path: Path) -> Iterator[Deploy]:
    """Deploy modules, of which `main` has the `setup`. The result finds a function by its name."""

    def deploy(**modules: str) -> Callable[[str], Any]:
        app, directory = f"app{next(_numbers)}", tmp_path / "app"
        directory.mkdir()
        for name, code in modules.items():
            (directory / f"{name}.py").write_text(PRELUDE.format(marks=str(tmp_path)) + code)
        settings = f'[tool.tiflow]\napp = "{app}"\nmodules = {list(modules)}\nsetup = "main:set_up"\n'
        (directory / "pyproject.toml").write_text(settings)
        client.apps.deploy(directory)
        return lambda name: client.function(f"{app}/{name}")

    with tiflow.connect(cluster.master_addrs) as client:
        yield deploy
        for job in client.jobs(state="running"):
            client.job(job.id).cancel()


def wait_until_placed(*jobs: tiflow.Job[Any]) -> None:
    """A call counts as running only once `setup` has returned."""
    eventually(lambda: all(job.tasks()[0].state == "placed" for job in jobs), within_s=60)


FAILING = """
async def set_up():
    if (MARKS / "down").exists():
        mark("connecting")
        await until("refused")
        raise ConnectionError("the database is down")

@tiflow.task(calls_per_worker=10)
async def work():
    mark("worked")
"""


def test_calls_that_wait_for_a_failing_setup_do_not_run_without_it(deploy: Deploy, tmp_path: Path):
    work = deploy(main=FAILING)("work")
    (tmp_path / "down").touch()
    jobs = [work.start()]
    eventually((tmp_path / "connecting").exists, within_s=60)
    jobs += [work.start(), work.start()]
    wait_until_placed(*jobs)
    (tmp_path / "refused").touch()

    eventually(lambda: all("the database is down" in "".join(job.info().waiting) for job in jobs), within_s=60)
    assert not (tmp_path / "worked").exists()
    (tmp_path / "down").unlink()
    tiflow.gather(jobs, timeout=100)


BACKGROUND = """
requests = asyncio.Queue()

async def serve():
    while True:
        (reply,) = await asyncio.gather(requests.get())  # in a new task each time
        reply.set_result(os.getpid())

async def events():
    try:
        yield
    finally:
        await asyncio.sleep(0.01)

async def read_events():
    async for _ in events():
        await asyncio.Event().wait()

@tiflow.task
async def ask():
    asyncio.create_task(read_events())  # a leftover whose cleanup needs a new task
    await asyncio.sleep(0)
    reply = asyncio.get_running_loop().create_future()
    requests.put_nowait(reply)
    return await reply

@tiflow.task
def close():
    asyncio.get_event_loop().close()
"""

SET_UPS = {
    "async": """
async def set_up():
    global tasks
    tasks = [asyncio.create_task(serve())]
    if (MARKS / "deployed").exists():
        tasks.append(asyncio.create_task(asyncio.to_thread(threading.Event().wait)))
""",
    "plain": """
def set_up():
    global task
    task = asyncio.get_event_loop().create_task(serve())
""",
    "thread": """
def set_up():
    threading.Thread(target=asyncio.run_coroutine_threadsafe, args=(serve(), asyncio.get_event_loop())).start()
""",
    "factory": """
async def set_up():
    asyncio.get_running_loop().set_task_factory(lambda loop, code, **more: asyncio.Task(code, loop=loop, **more))
    asyncio.create_task(serve())
""",
}


@pytest.mark.parametrize(
    ("kind", "calls_per_worker"), [("async", 1), ("async", 10), ("plain", 1), ("thread", 10), ("factory", 10)]
)
def test_the_background_work_of_setup_outlives_calls(deploy, tmp_path: Path, kind: str, calls_per_worker: int):
    ask = deploy(main=BACKGROUND + SET_UPS[kind])("ask").options(calls_per_worker=calls_per_worker, grace=0)
    (tmp_path / "deployed").touch()

    assert len({ask.start().result(timeout=60) for _ in range(3)}) == 1


def test_setup_runs_again_after_a_task_has_closed_the_event_loop(deploy: Deploy):
    function = deploy(main=BACKGROUND + SET_UPS["async"])
    first = function("ask").start().result(timeout=60)
    function("close").start().result(timeout=60)

    assert function("ask").start().result(timeout=60) != first


def test_a_plain_call_is_told_that_the_asyncio_tasks_of_setup_pause(deploy: Deploy):
    job = deploy(main=BACKGROUND + SET_UPS["plain"])("close").start()
    job.result(timeout=60)

    assert b"run only during async calls" in b"".join(chunk.data for chunk in job.logs())


OWN_LOOP = """
def set_up():
    global loop
    loop = asyncio.new_event_loop()
    asyncio.set_event_loop(loop)

@tiflow.task
def has_loop_of_setup():
    return asyncio.get_event_loop() is loop
"""


def test_plain_tasks_keep_the_event_loop_that_a_plain_setup_has_installed(deploy: Deploy):
    assert deploy(main=OWN_LOOP)("has_loop_of_setup").start().result(timeout=60)


OWN_THREADS = """
async def set_up():
    asyncio.get_running_loop().set_default_executor(concurrent.futures.ThreadPoolExecutor(1))

@tiflow.task(calls_per_worker=10)
async def step(number):
    return await asyncio.to_thread(abs, number)

@tiflow.workflow
def flow():
    return tiflow.gather(step.map([-1, -2]))
"""


def test_steps_do_not_occupy_the_default_executor_of_the_user(deploy: Deploy):
    assert deploy(main=OWN_THREADS)("flow").start().result(timeout=100) == [1, 2]


@pytest.mark.parametrize("head", ["def", "async def", "@contextmanager\ndef", "@asynccontextmanager\nasync def"])
@pytest.mark.parametrize("name", ["set_up", "own"])
def test_a_deploy_refuses_a_setup_with_yield(deploy: Deploy, head: str, name: str):
    code = f"from contextlib import *\n{head} {name}(): yield\n@tiflow.task(setup='main:{name}')\ndef work(): pass"

    with pytest.raises(tiflow.errors.InvalidArgument, match=f"setup: main:{name} has `yield`.*atexit"):
        deploy(main=code)


YIELDS_LATER = """
import contextlib

if (MARKS / "deployed").exists():
    @contextlib.contextmanager
    def set_up():
        yield

@tiflow.task(recycle_after=1, env={"NEW": "process"})
def work():
    return hasattr(set_up, "__wrapped__")
"""


def test_a_deployed_version_still_runs_with_a_context_manager_as_its_setup(deploy: Deploy, tmp_path: Path):
    work = deploy(main=YIELDS_LATER)("work")
    (tmp_path / "deployed").touch()

    assert work.start().result(100)


BURST = """
import sqlite3, django.conf, django.db
from tiflow.exec.worker import shared_worker, thread_pool

thread_pool.IDLE_S_MAX = shared_worker.COLLECT_S = 0.5
database = {"ENGINE": "django.db.backends.sqlite3", "NAME": MARKS / "db", "CONN_MAX_AGE": None}
django.conf.settings.configure(DATABASES={"default": database})
together, own, kept = threading.Barrier(5), threading.local(), []

@tiflow.task(calls_per_worker=5, keep_warm="5m")
def plain():
    kept.append(django.db.connection.cursor())  # so the garbage collector cannot close this connection
    own.connection = sqlite3.connect(MARKS / "db")
    together.wait(60)
    return os.getpid()

@tiflow.task(calls_per_worker=5, keep_warm="5m")
async def awaiting():
    return await asyncio.to_thread(plain)
"""


@pytest.mark.parametrize("name", ["plain", "awaiting"])
def test_an_idle_worker_closes_the_connections_of_its_threads(deploy: Deploy, tmp_path: Path, name: str):
    query = deploy(main=BURST)(name)

    def burst() -> set[int]:
        return set(tiflow.gather([query.start() for _ in range(5)], timeout=100))

    (pid,) = burst()
    eventually(lambda: str(tmp_path / "db") not in subprocess.getoutput(f"ls -l /proc/{pid}/fd"), within_s=30)
    assert burst() == {pid}
