"""The workers of apps, and of tasks with `recycle_after`, are forks of a process that has imported the program."""

import glob
import os
import signal
import socket
from collections import Counter
from itertools import count

import pytest
from msgspec.structs import replace

from tests.unit.exec.conftest import TASK_TIMEOUT_MS, TIMED_OUT, alive
from tests.unit.exec.fake_leader import assignment, eventually, python
from tiflow.spec.deployed.apps import APP_VARIABLE
from tiflow.spec.model import AppSpec, Program, Python

pytestmark = pytest.mark.tier(2)

APP = """
import asyncio, atexit, os, pathlib, shutil, subprocess, tempfile, time
import numpy.random

HERE = pathlib.Path(__file__).parent
BORN, SEEN, SOURCE, SCRATCH = os.getpid(), [], open(__file__), tempfile.TemporaryDirectory()
atexit.register(lambda: shutil.rmtree(SCRATCH.name))
LOG = open(HERE / "log", "a")
LOG.write("i")

def set_up(): pass

def plain(i):
    SEEN.append(i)
    LOG.write("c")
    return BORN, os.getpid(), len(SEEN), len(SOURCE.read()) > 0, os.path.isdir(SCRATCH.name), numpy.random.random()

async def in_loop(i):
    await asyncio.sleep(0)
    return plain(i)

def crash(i): os.abort()
def exit_quietly(i): os._exit(0)

def hang(i):
    daemon = subprocess.Popen(["sleep", "600"], start_new_session=True)
    (HERE / "new").write_text(f"{BORN} {os.getpid()} {daemon.pid}")
    os.rename(HERE / "new", HERE / "pids")
    time.sleep(600)
"""
OBSTACLES = {
    "the thread poller": "threading.Thread(target=time.sleep, args=(600,), name='poller', daemon=True).start()",
    "an open connection": "DATABASE = socket.socket()",
}


@pytest.fixture
def run(leader, tasks):
    """Run the calls of a new lease, and return their results, or their errors."""
    (tasks / "preloaded.py").write_text(APP)
    fences = count(1)

    async def run(function: str, calls: int = 1, **fields):
        fence = next(fences)
        fields = {"job_uid": 1, "grace_ms": 30_000, "recycle_after": 1} | fields
        leader.assign(python(fence, function, calls, path=[tasks], **fields))
        await leader.until(lambda: len(leader.ends(fence)) == calls)
        return list(leader.results(fence).values()) or [end.error for end in leader.ends(fence).values()]

    return run


async def test_each_fork_starts_from_the_state_after_the_import(start, leader, tasks, run):
    await start(leader)

    plain = await run("preloaded:plain", 3, setup="preloaded:set_up")
    plain += await run("preloaded:in_loop", 2, setup="preloaded:set_up")

    born, pids, seen, has_read, has_scratch, numbers = zip(*plain, strict=True)
    assert (len(set(born)), len(set(pids)), len(set(numbers))) == (1, 5, 5)
    assert (set(seen), set(has_read), set(has_scratch)) == ({1}, {True}, {True})
    assert (tasks / "log").read_text() == "iccccc"

    shared = await run("preloaded:in_loop", 7, recycle_after=3, calls_per_worker=10, worker="w")
    assert len({result[0] for result in shared}) == 1
    assert sorted(Counter(result[1] for result in shared).values()) == [1, 3, 3]


async def test_a_process_with_a_thread_or_a_connection_is_not_forked(start, leader, tasks, run):
    executor = await start(leader)

    for uid, (obstacle, line) in enumerate(OBSTACLES.items(), start=1):
        source = f"import os, socket, threading, time\n{line}\nBORN = os.getpid()\ndef f(i): return BORN, os.getpid()"
        (tasks / f"unsafe{uid}.py").write_text(source)

        first, second = await run(f"unsafe{uid}:f", 2, job_uid=uid)

        assert first[0] == first[1] != second[0] == second[1]
        assert obstacle in executor.logs(uid)["0.1.err"]


async def test_a_fork_crashes_stops_and_dies_like_any_worker(start, leader, tasks, run):
    async def hanging_pids() -> list[int]:
        await eventually((tasks / "pids").exists)
        pids = list(map(int, (tasks / "pids").read_text().split()))
        (tasks / "pids").unlink()
        return pids

    executor = await start(leader)

    for function, error in [("crash", "killed by SIGABRT"), ("exit_quietly", "exit code 0")]:
        await run("preloaded:plain")
        assert error in (await run(f"preloaded:{function}"))[0]

    await run("preloaded:plain")
    assert await run("preloaded:hang", timeout_ms=TASK_TIMEOUT_MS) == [TIMED_OUT]
    assert list(map(alive, await hanging_pids())) == [True, False, False]  # only the server is left

    leader.assign(python(100, "preloaded:hang", path=[tasks], recycle_after=1))
    pids = await hanging_pids()
    executor.signal(signal.SIGKILL)
    await eventually(lambda: not any(map(alive, pids)))


GATED = """
import os, pathlib, time

HERE, BORN = pathlib.Path(__file__).parent, os.getpid()

def wait_at(gate):
    with open(HERE / f"at-{gate}", "a") as file:
        print(os.getpid(), file=file)
    while not (HERE / gate).exists():
        time.sleep(0.005)

print("importing")
wait_at("import")

def pids(i): return BORN, os.getpid()
async def shared(i): return pids(i)

def slow(i):
    wait_at("call")
    return pids(i)
"""


class App:
    """A deployed app whose import, and whose function `slow`, wait until the test opens their gates."""

    def __init__(self, leader, tasks, more: str = "", fork: str = "auto") -> None:
        self.leader, self.tasks, self.fork = leader, tasks, fork
        self.env = {APP_VARIABLE: "app"}
        self.spec = AppSpec(modules=("gated",), shared_as="app")
        (tasks / "gated.py").write_text(GATED + more)

    def call(self, fence: int, function: str = "pids", **fields) -> None:
        self.leader.assign(self.assignment(fence, function, **fields))

    def assignment(self, fence: int, function: str, **fields):
        work = Python(f"gated:{function}", (str(self.tasks),), program=Program("version"), fork=self.fork)
        return assignment(fence, work, 0, 1, env=self.env, app=self.spec, **fields)

    async def arrivals(self, gate: str) -> list[int]:
        path = self.tasks / f"at-{gate}"
        await eventually(lambda: path.exists() and path.read_text())
        return list(map(int, path.read_text().split()))

    def open(self, gate: str) -> None:
        (self.tasks / gate).touch()

    async def result(self, fence: int):
        await self.leader.until(lambda: self.leader.ends(fence))
        (result,) = self.leader.results(fence).values()
        return result


async def test_calls_share_one_import_and_outlive_their_server(start, leader, tasks):
    executor, app = await start(leader, slots=3), App(leader, tasks)
    app.call(1, "slow")
    (server,) = await app.arrivals("import")
    app.call(2, "shared", calls_per_worker=10, worker="w")
    app.call(3, grace_ms=600_000)
    await eventually(lambda: len(glob.glob(f"{executor.data_dir}/work/*/*.token")) == 1 + 3)

    leader.revoke(3)
    await leader.until(lambda: leader.ends(3))
    app.open("import")
    assert (await app.result(2))[0] == server

    (worker,) = await app.arrivals("call")
    os.kill(server, signal.SIGKILL)
    await eventually(lambda: not alive(server))
    app.call(4)
    assert (await app.result(4))[0] != server
    app.open("call")
    assert await app.result(1) == (server, worker)
    assert executor.logs(1)["0.1.out"] == "importing\n"


@pytest.mark.parametrize("moment", ["import", "before", "after_in_child"])
async def test_no_call_is_charged_for_a_server_that_fails(start, leader, tasks, moment):
    await start(leader)
    app = App(leader, tasks, "" if moment == "import" else f"os.register_at_fork({moment}=lambda: os._exit(3))")
    app.call(1)
    (server,) = await app.arrivals("import")

    if moment == "import":
        os.kill(server, signal.SIGKILL)
    app.open("import")

    born, pid = await app.result(1)
    assert born == pid != server


LOOP_SETUP = """
import asyncio, concurrent.futures, threading

def factory(loop, coroutine, **options): return asyncio.Task(coroutine, loop=loop, **options)

async def set_up():
    asyncio.get_running_loop().set_task_factory(factory)
    asyncio.get_running_loop().set_default_executor(concurrent.futures.ThreadPoolExecutor(1, "own"))

async def inspect(i):
    thread = await asyncio.to_thread(threading.current_thread)
    return BORN != os.getpid(), asyncio.get_running_loop().get_task_factory() is factory, thread.name
"""


async def test_a_fork_keeps_the_task_factory_and_the_thread_pool_of_setup(start, leader, tasks):
    await start(leader)
    app = App(leader, tasks, LOOP_SETUP)
    app.open("import")

    app.call(1, "inspect", setup="gated:set_up", calls_per_worker=10, worker="w")
    app.call(2, "inspect", setup="gated:set_up")

    assert await app.result(1) == await app.result(2) == (True, True, "own_0")


FORK_HANDLER = """
import socket

LOG = open(HERE / "log", "a")

def connect():
    global METRICS
    METRICS = socket.socket(type=socket.SOCK_DGRAM)
    METRICS.connect(("127.0.0.1", 9))
    LOG.close()

os.register_at_fork(after_in_child=connect)

def send(i): return METRICS.send(b"sent")
"""


async def test_a_fork_handler_may_open_connections_and_close_files(start, leader, tasks):
    await start(leader)
    app = App(leader, tasks, FORK_HANDLER)
    app.open("import")

    app.call(1, "send")

    assert await app.result(1) == 4


async def test_a_server_leaves_nothing_behind_after_keep_warm(start, leader, tasks):
    executor, app = await start(leader), App(leader, tasks)
    app.open("import")
    app.call(1, keep_warm_ms=1)

    pids = await app.result(1)

    await eventually(
        lambda: not any(map(alive, pids)) and not list(executor.data_dir.glob("work/" + "[0-9]" * 12 + "*"))
    )


async def test_a_server_with_outdated_modules_is_replaced(start, leader, tasks):
    await start(leader)
    app = App(leader, tasks)
    app.open("import")
    app.call(1, recycle_after=1, keep_warm_ms=600_000)
    await app.result(1)

    App(leader, tasks, "def pids(i): return 'edited'")
    app.call(2, recycle_after=1)

    assert await app.result(2) == "edited"


PREFORK = """
import multiprocessing, socket, threading

threading.Thread(target=time.sleep, args=(600,), daemon=True).start()
LOCK, PIPE = multiprocessing.Lock(), os.pipe()
POOL = [socket.create_connection(TCP), socket.socket(socket.AF_UNIX)]
POOL[1].connect(UNIX)
METRICS = socket.socket(type=socket.SOCK_DGRAM)
METRICS.connect(UDP)

def use(i):
    METRICS.send(b"counted")
    return BORN != os.getpid(), [connection.recv(1) for connection in POOL]
"""


async def test_an_app_that_always_forks_inherits_no_connection(start, leader, tasks):
    with (
        socket.create_server(("127.0.0.1", 0)) as tcp,
        socket.create_server(f"\0tiflow-test-{os.getpid()}", family=socket.AF_UNIX) as unix,
        socket.socket(type=socket.SOCK_DGRAM) as udp,
    ):
        udp.bind(("127.0.0.1", 0))
        await start(leader)
        addresses = [one.getsockname() for one in (tcp, unix, udp)]
        app = App(leader, tasks, f"TCP, UNIX, UDP = {addresses}{PREFORK}")
        app.spec = replace(app.spec, forks_anyway="always")
        app.open("import")

        for fence in (1, 2):
            app.call(fence, "use", recycle_after=1)
            assert await app.result(fence) == (True, [b"", b""])  # an inherited connection would block

        senders = {udp.recvfrom(10)[1] for _ in range(2)}
        assert len(senders) == 2


@pytest.mark.parametrize(
    "line",
    [
        "import asyncio; LOOP = asyncio.new_event_loop()",
        "import sqlite3; DB = sqlite3.connect('db.lock')",
        "import tempfile; FILE = tempfile.NamedTemporaryFile(suffix='.lock')",
        "FILE = open('a.lock', 'w+'); os.remove('a.lock')",
        "FILE = open('a.lock', 'w+'); FILE.write('data')",
        "FILE = open('block', 'w+')",
    ],
)
async def test_not_even_an_app_that_always_forks_shares_an_event_loop_or_a_database(start, leader, tasks, line):
    await start(leader)
    app = App(leader, tasks, line)
    app.spec = replace(app.spec, forks_anyway="always")
    app.open("import")

    app.call(1)

    born, pid = await app.result(1)
    assert born == pid


LOCKING = """
import fcntl
LOCK = open(".__shop.lock", "w+")

def hold(i):
    fcntl.flock(LOCK, fcntl.LOCK_EX)
    wait_at("call")

def probe(i):
    try:
        fcntl.flock(LOCK, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return "excluded", BORN != os.getpid()
"""


async def test_an_empty_lock_file_allows_forks_and_excludes_between_them(start, leader, tasks):
    await start(leader, slots=2)
    app = App(leader, tasks, LOCKING)
    app.open("import")
    app.call(1, "hold")
    await app.arrivals("call")

    app.call(2, "probe")

    assert await app.result(2) == ("excluded", True)
    app.open("call")


CLEANUP = """
import atexit, shutil, tempfile
os.environ["TMPDIR"] = tempfile.mkdtemp(dir=HERE)
CACHE = pathlib.Path(os.environ["TMPDIR"], "cache")
(CACHE / "tree").mkdir(parents=True)
for name in ("absolute", "relative", "by_fd"):
    (CACHE / name).touch()
atexit.register(lambda: os.remove(CACHE / "absolute"))
atexit.register(lambda: os.remove(os.path.relpath(CACHE / "relative")))
atexit.register(lambda: os.remove("by_fd", dir_fd=os.open(CACHE, os.O_RDONLY)))
atexit.register(lambda: shutil.rmtree(f"{CACHE}/tree/"))
atexit.register(lambda: os.remove(CACHE / "own"))

def use(i):
    (CACHE / "own").touch()
    return str(CACHE), os.getpid()
"""


async def test_the_exit_of_a_fork_removes_only_its_own_temporary_files(start, leader, tasks):
    await start(leader)
    app = App(leader, tasks, CLEANUP)
    app.open("import")

    app.call(1, "use", recycle_after=1, grace_ms=30_000, keep_warm_ms=600_000)
    cache, worker = await app.result(1)
    await eventually(lambda: not alive(worker))

    assert sorted(os.listdir(cache)) == ["absolute", "by_fd", "relative", "tree"]


COUNTED = """
def counted(i):
    with open(HERE / "calls", "a") as file:
        print(os.environ["TIFLOW_FENCE"], file=file)
    return os.getpid()
"""


@pytest.mark.parametrize("ending", ["loads", "fails", "dies"])
async def test_a_call_takes_the_first_process_that_is_ready(start, leader, tasks, ending):
    executor = await start(leader, slots=2)
    failure = "if (HERE / 'fail').exists(): raise ImportError"
    app = App(leader, tasks, COUNTED + failure, fork="never")
    app.open("import")
    app.call(1, "slow")
    (warm,) = await app.arrivals("call")
    (tasks / "import").unlink()
    app.call(2, "counted", at_most_once=True)
    await eventually(lambda: (tasks / "at-import").read_text().count("\n") == 2)
    _, cold = await app.arrivals("import")

    app.open("call")
    assert await app.result(2) == warm
    assert executor.logs(2)["0.1.out"] == "importing\n"

    # while both slots are needed, the second call waits for the import that has begun, instead of starting another
    (tasks / "call").unlink()
    app.call(3, "slow")
    await eventually(lambda: (tasks / "at-call").read_text().count("\n") == 2)
    held, prefetched = (app.assignment(fence, "counted", template=1, tentative=True) for fence in (4, 5))
    prefetched.spec = b""  # it has the same template
    leader.assign(held, prefetched)
    leader.revoke(5)
    await leader.until(lambda: leader.ends(5))
    assert await app.arrivals("import") == [warm, cold]
    if ending == "fails":
        app.open("fail")
    if ending == "dies":
        os.kill(cold, signal.SIGKILL)
    app.open("import")

    await leader.until(lambda: leader.ends(4))
    if ending == "fails":
        assert "cannot be imported" in leader.ends()[4, 0].error
    else:
        assert (await app.result(4) == cold) == (ending == "loads")
    assert (tasks / "calls").read_text().split() == ["2"] + ["4"] * (ending != "fails")


async def test_an_executor_names_only_real_apps_to_its_leader(start, leader, tasks):
    await start(leader)
    app = App(leader, tasks, fork="never")
    app.open("import")

    for fence, name in enumerate(["x" * 1_000, "shop"], start=1):
        app.env[APP_VARIABLE] = name
        app.call(fence, project="default")
        await app.result(fence)

    await leader.until(lambda: any(beat.apps for beat in leader.beats))
    assert [one.app for beat in leader.beats for one in beat.apps] == ["shop"]


LITTER = """
def litter(i):
    with open(f"{os.environ['TIFLOW_FENCE']}.bin", "wb") as file:
        file.write(bytes(2 << 20))
    return sorted(os.listdir())

def hoard(i):
    litter(i)
    time.sleep(600)
"""


async def test_the_shared_files_of_an_app_are_limited_together(start, leader, tasks):
    await start(leader, slots=1, limits={"disk": "5MiB"})
    app = App(leader, tasks, LITTER)
    app.open("import")
    for fence in (1, 2):
        app.call(fence, "litter")
        files = await app.result(fence)
    assert files == ["1.bin", "2.bin"]

    app.call(3, "hoard")
    await leader.until(lambda: leader.ends(3))
    app.call(4, "litter")

    assert "the files of its app took" in leader.ends()[3, 0].error
    assert await app.result(4) == ["4.bin"]


async def test_the_files_that_an_idle_app_has_left_do_not_keep_its_project_from_the_disk(
    start, leader, tasks, small_disk
):
    await start(leader, data_dir=small_disk / "data", retention={"disk-reserve": "256KiB"})
    app = App(leader, tasks, LITTER.replace("2 << 20", "13 << 19"))
    app.open("import")

    app.call(1, "litter", project="hoarders", keep_warm_ms=600_000)
    await app.result(1)

    await leader.until(lambda: any("hoarders" in beat.full_projects for beat in leader.beats))
    await leader.until(lambda: not leader.beats[-1].full_projects)
    await eventually(lambda: not list(small_disk.glob("data/work/*/*/1.bin")))


LOGGING = """
import asyncio, logging

logging.basicConfig(format="%(message)s")
BOTH = asyncio.Barrier(2)

async def log(i):
    await BOTH.wait()
    logging.info("called")
    await BOTH.wait()
    return BORN != os.getpid(), "TIFLOW_FENCE" in os.environ
"""


async def test_a_log_handler_of_the_imports_keeps_shared_calls_apart(start, leader, tasks):
    executor, app = await start(leader), App(leader, tasks, LOGGING)
    app.open("import")

    for fence in (1, 2):
        app.call(fence, "log", calls_per_worker=10, worker="w")

    for fence in (1, 2):
        assert await app.result(fence) == (True, False)
        assert executor.logs(fence)["0.1.err"] == "called\n"
