"""Async calls that share worker processes (`calls_per_worker`), on a cluster with two slots."""

import asyncio
import logging
import os
import subprocess
import sys
import threading
import time
from pathlib import Path

import pytest

import tiflow
from tests.support.calls import start_command
from tests.support.cluster import Cluster, eventually
from tiflow.errors import InvalidArgument

pytestmark = pytest.mark.tier(2)

SCRIPT = """
import asyncio, dataclasses, os, sys, tiflow

@dataclasses.dataclass
class Price:
    amount: int

    def taxed(self):
        return self.amount + TAX

@tiflow.task(calls_per_worker=10)
async def quote(price, directory):
    open(f"{directory}/{price.amount}", "w").close()
    while len(os.listdir(directory)) < 3:
        await asyncio.sleep(0.01)
    return TAX, Price(price.taxed()), os.getpid()

with tiflow.connect(sys.argv[1]):
    futures = []
    for TAX in (1, 2, 3):
        futures.append(quote.submit(Price(100 * TAX), sys.argv[2]))
    pid = futures[0].result()[2]
    assert tiflow.gather(futures) == [(1, Price(101), pid), (2, Price(202), pid), (3, Price(303), pid)]
"""


@pytest.fixture(scope="module")
def cluster():
    with Cluster(1, 1, 2) as cluster:
        yield cluster


@pytest.fixture(autouse=True)
def client(cluster):
    with tiflow.connect(cluster.master_addrs) as client:
        yield client


async def meet(directory, name, count):
    """Wait until `count` calls have come here."""
    Path(directory, str(name)).touch()  # noqa: ASYNC240
    while len(os.listdir(directory)) < count:  # noqa: ASYNC110
        await asyncio.sleep(0.05)


@tiflow.task(calls_per_worker=40)
async def together(number, directory, count):
    print("before", number)
    await meet(directory, number, count)
    logging.info("after %d", number)
    return os.getpid(), tiflow.current().key, str(number) * 5_000


@tiflow.task(calls_per_worker=10, grace=1)
async def act(what, directory, count):
    if tiflow.current().attempt == 1:
        await meet(directory, what, count)
        if what == "bystander":
            await asyncio.Event().wait()
    if what == "crash":
        os._exit(3)
    if what == "block":
        time.sleep(600)  # noqa: ASYNC251
    if what == "hang":
        await asyncio.Event().wait()
    return tiflow.current().attempt


@tiflow.task(calls_per_worker=10)
async def parent(number):
    return await tiflow.task("math:sqrt").submit(number * number)


@tiflow.workflow
def fan_out(directory):
    return tiflow.gather(together.map(range(8), directory=directory, count=8))


@pytest.mark.parametrize("way", ["map", "start_map", "start", "limited", "steps"])
def test_calls_wait_side_by_side(way, tmp_path):
    directory = str(tmp_path)
    if way == "map":
        results = tiflow.gather(together.map(range(80), directory=directory, count=80), timeout=100)
    elif way == "start_map":
        results = together.start_map(range(80), directory=directory, count=80).result(timeout=100)
    elif way == "limited":
        futures = together.options(concurrency=8).map(range(8), directory=directory, count=8)
        results = tiflow.gather(futures, timeout=100)
    elif way == "start":
        results = tiflow.gather([together.start(number, directory, 8) for number in range(8)], timeout=100)
    else:
        results = fan_out.start(directory).result(timeout=100)

    pids, keys, values = zip(*results, strict=True)
    assert list(values) == [str(number) * 5_000 for number in range(len(results))]
    assert len(set(keys)) == len(results)
    assert len(set(pids)) == (2 if len(results) == 80 else 1)


@pytest.mark.parametrize("way", ["submit", "start"])
def test_different_functions_share_no_process_even_if_they_have_the_same_name(way, tmp_path):
    def wrapped(function, number):
        async def wrapper():
            await meet(tmp_path, function(number), 4)
            return os.getpid()

        return tiflow.task(wrapper, calls_per_worker=10)

    tasks = [wrapped(function, number) for number, function in enumerate([str, str, hex, hex])]
    pids = tiflow.gather([getattr(task, way)() for task in tasks], timeout=100)

    assert pids[0] == pids[1] != pids[2] == pids[3]


def test_each_call_has_its_own_log(tmp_path):
    jobs = [together.start(number, str(tmp_path), 2) for number in range(2)]
    tiflow.gather(jobs, timeout=100)
    for number, job in enumerate(jobs):
        assert b"".join(chunk.data for chunk in job.logs(stream="stdout")) == b"before %d\n" % number
        assert b"".join(chunk.data for chunk in job.logs(stream="stderr")) == b"INFO:root:after %d\n" % number


@pytest.mark.parametrize(("what", "error"), [("crash", "exit code 3"), ("block", "timed out")])
def test_only_the_culprit_is_charged(what, error, tmp_path):
    bystander = act.start("bystander", str(tmp_path), 2)
    eventually(lambda: os.listdir(tmp_path))
    culprit = act.options(timeout=3 if what == "block" else None).start(what, str(tmp_path), 2)

    with pytest.raises(tiflow.TaskFailed, match=error):
        culprit.result(timeout=100)
    assert bystander.result(timeout=100) == 2


def test_a_timeout_or_a_cancellation_leaves_the_other_calls_running(tmp_path):
    neighbor = together.options(calls_per_worker=10).start(0, str(tmp_path), 4)
    canceled = act.options(grace=100).start("bystander", str(tmp_path), 1)
    eventually(lambda: len(os.listdir(tmp_path)) == 2)
    with pytest.raises(tiflow.TaskFailed, match="timed out"):
        act.options(timeout=2, grace=100).start("hang", str(tmp_path), 1).result(timeout=60)
    canceled.cancel()
    with pytest.raises(tiflow.Canceled):
        canceled.result(timeout=60)

    (tmp_path / "x").touch()
    (tmp_path / "y").touch()
    neighbor.result(timeout=60)
    assert [task.attempt for task in neighbor.tasks()] == [1]


def test_calls_can_await_further_tasks():
    assert tiflow.gather(parent.map(range(12)), timeout=100) == list(range(12))


def test_calls_wait_for_jobs_without_a_thread_or_a_connection_each(tmp_path):
    @tiflow.workflow
    def greeter():
        tiflow.publish("greeting", "hello")
        tiflow.request("name").result().reply("ada")

    @tiflow.task(calls_per_worker=20, timeout=100)
    async def listen(number, job_id):
        from tiflow.rpc import loop_channel

        job = tiflow.job(job_id)
        greetings, end = job.follow("greeting"), asyncio.ensure_future(job)
        seen = [await anext(greetings), await job.aget("greeting")]
        await meet(tmp_path / "waiting", number, 12)
        cost = threading.active_count(), len(loop_channel._connections)
        await meet(tmp_path / "counted", number, 12)
        seen += [await job.aask("name", key="once"), await end, await anext(greetings, "end")]
        return seen, cost

    for name in ("waiting", "counted"):
        (tmp_path / name).mkdir()
        (tmp_path / name).chmod(0o777)
    outcomes = tiflow.gather(listen.map(range(12), job_id=greeter.start().id), timeout=100)

    for seen, (threads, connections) in outcomes:
        assert seen == ["hello", "hello", "ada", None, "end"]
        assert threads < 10
        assert connections == 1


def test_a_call_sees_the_globals_and_classes_that_it_was_submitted_with(cluster, tmp_path):
    command = [sys.executable, "-c", SCRIPT, cluster.master_addrs, str(tmp_path)]
    subprocess.run(command, check=True, timeout=100)


def test_the_option_is_refused_where_it_cannot_apply(client):
    with pytest.raises(InvalidArgument, match="calls_per_worker = 40: conflicts with recycle_after = 1"):
        together.options(recycle_after=1)
    with pytest.raises(InvalidArgument, match="calls_per_worker: does not apply to a command"):
        start_command(client, ["true"], calls_per_worker=2)


APP = """
import asyncio, os, tiflow

async def set_up():
    if directory := os.environ.get("GATE"):
        open(f"{directory}/setting-up", "w").close()
        while not os.path.exists(f"{directory}/set-up"):
            await asyncio.sleep(0.05)

@tiflow.task(calls_per_worker=10)
async def wait(directory: str, name: str):
    tiflow.current().report(1, 2, name)
    await asyncio.to_thread(print, name)
    while not os.path.exists(f"{directory}/go"):
        await asyncio.sleep(0.05)
    return os.getpid()
"""


def test_the_calls_of_an_app_share_a_process_and_report_their_own_progress(client, tmp_path):
    (tmp_path / "waiting.py").write_text(APP)
    settings = '[tool.tiflow]\napp = "waiting"\nmodules = ["waiting"]\nsetup = "waiting:set_up"\npackages = []\n'
    (tmp_path / "pyproject.toml").write_text(settings)
    client.apps.deploy(tmp_path)

    wait = client.function("waiting/wait").options(env={"GATE": str(tmp_path)})
    jobs = {"a": wait.start(str(tmp_path), "a")}
    eventually((tmp_path / "setting-up").exists, within_s=100)
    jobs |= {name: wait.start(str(tmp_path), name) for name in "bc"}  # they arrive while `setup` runs the event loop
    for job in jobs.values():
        eventually(lambda job=job: job.tasks()[0].state == "placed" or jobs["a"].info().ended_at_ms)
    (tmp_path / "set-up").touch()

    for name, job in jobs.items():
        eventually(lambda job=job: job.info().progress or job.info().ended_at_ms, within_s=100)
        assert f"message='{name}'" in repr(job.info())
    (tmp_path / "go").touch()

    assert len(set(tiflow.gather(list(jobs.values()), timeout=100))) == 1
    for name, job in jobs.items():
        assert b"".join(chunk.data for chunk in job.logs()) == f"{name}\n".encode()


@tiflow.task(calls_per_worker=10)
async def block_on(how):
    waits = {
        "future": lambda: block_on.submit("").result(),
        "gather": lambda: tiflow.gather([block_on.start("")]),
        "result": lambda: block_on.options(delay="1h").start("").result(),
        "wait": lambda: block_on.start("").wait(),
    }
    if how:
        waits[how]()


@pytest.mark.parametrize("how", ["future", "gather", "result", "wait"])
def test_a_wait_that_would_block_the_shared_event_loop_is_refused(how):
    with pytest.raises(RuntimeError, match="write `await job`"):
        block_on.options(timeout=20, grace=0).start(how).result()


def test_a_call_ends_although_its_task_is_canceled_after_it_has_returned():
    @tiflow.task(calls_per_worker=10, timeout=20, grace=0)
    async def leave_thread():
        loop, canceled = asyncio.get_running_loop(), threading.Event()
        loop.run_in_executor(None, canceled.wait)
        loop.call_soon(asyncio.current_task().cancel)
        loop.call_soon(canceled.set)
        return 5

    assert leave_thread.start().result() == 5


def test_the_report_of_a_plain_thread_ends_with_its_call():
    @tiflow.task(calls_per_worker=10)
    async def report():
        thread = threading.Thread(target=tiflow.current().report, args=(1,))
        thread.start()
        thread.join()
        return os.getpid(), os.stat(os.environ["TIFLOW_PROGRESS_FILE"]).st_size

    assert report.start().result() == report.start().result()
