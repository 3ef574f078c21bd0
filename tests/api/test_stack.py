"""`Job.stack` and `tiflow job logs --stack`: where a running Python task is, without disturbing it."""

import asyncio
import ctypes
import json
import os
import signal
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import tiflow
from tests.support.cluster import Cluster, eventually
from tests.support.rest import Http
from tiflow.errors import FailedPrecondition, NotFound
from tiflow.exec.worker import stacks
from tiflow.types import TaskStack

pytestmark = pytest.mark.tier(2)


@pytest.fixture(autouse=True)
def client(cluster: Cluster) -> Iterator[tiflow.Client]:
    with tiflow.connect(cluster.master_addrs) as connected:
        yield connected


def wait_until_running(job: tiflow.Job[Any], *marks: Path) -> None:
    eventually(lambda: all(map(Path.exists, marks)) and {task.state for task in job.tasks()} == {"running"}, 60)


def functions(found: TaskStack) -> list[list[str]]:
    return [[frame.function for frame in stack.frames] for stack in found.stacks]


def test_all_threads_of_a_busy_task_are_shown_without_secrets(cluster: Cluster, tmp_path: Path):
    cluster.client(token=cluster.admin_token()).secrets.put("tenant/stack", "hunter2-hunter2")

    def spin() -> None:
        while True:
            pass

    def nap() -> None:
        time.sleep(600)

    @tiflow.task(secrets={"KEY": "tenant/stack"})
    def busy() -> None:
        for signum in signal.valid_signals() - {signal.SIGKILL, signal.SIGSTOP}:
            signal.signal(signum, lambda *_: os._exit(1))
        if os.fork() == 0:
            nap()
        threading.Thread(target=nap, name=f"uses {os.environ['KEY']}").start()
        (tmp_path / "began").touch()
        spin()

    job = busy.start()
    wait_until_running(job, tmp_path / "began")

    eventually(lambda: functions(job.stack()) == [["busy", "spin"], ["nap"]], within_s=60)
    printed = cluster.cli("job", "logs", job.id, "--stack", "--task", "0").stdout
    assert "thread uses [secret tenant/stack] (most recent call last):" in printed
    assert f"line {nap.__code__.co_firstlineno + 1}, in nap" in printed
    as_json = json.loads(cluster.cli("job", "logs", job.id, "--stack", "--json").stdout)
    assert as_json["stacks"][1] == Http.of(cluster)("GET", f"jobs/{job.id}/stack?index=0")["stacks"][1]
    assert as_json["attempt"] == 1


@pytest.mark.parametrize("library", [ctypes.CDLL, ctypes.PyDLL], ids=["without the GIL", "with the GIL"])
def test_a_system_call_in_c_code_is_not_interrupted(library: type[ctypes.CDLL], tmp_path: Path):
    os.mkfifo(tmp_path / "end")

    @tiflow.task
    def poll() -> int:
        fd = os.open(tmp_path / "end", os.O_RDWR)
        wanted, libc = (ctypes.c_int * 2)(fd, 1), library(None)
        (tmp_path / "began").touch()
        return int(libc.poll(wanted, 1, -1))  # any handled signal makes it fail, even with SA_RESTART

    job = poll.start()
    wait_until_running(job, tmp_path / "began")

    if library is ctypes.PyDLL:  # without the GIL, frames cannot be read safely
        with pytest.raises(FailedPrecondition, match="did not answer within 5 s; an answer needs the GIL"):
            eventually(lambda: not job.stack(), within_s=60)
    else:
        eventually(lambda: functions(job.stack()) == [["poll"]], within_s=60)

    (tmp_path / "end").write_text(".")
    assert job.result() == 1


def test_an_answer_that_fails_does_not_prevent_later_ones(tmp_path: Path):
    class Nameless(threading.Thread):
        @property
        def name(self) -> str:  # type: ignore[override]
            return (tmp_path / "name").read_text()

    @tiflow.task(grace=0.1)
    def wait() -> None:
        Nameless(target=time.sleep, args=(600,), daemon=True).start()
        (tmp_path / "began").touch()
        time.sleep(600)

    job = wait.start()
    wait_until_running(job, tmp_path / "began")

    assert job.stack().notes == ("some stacks could not be read",)
    (tmp_path / "name").touch()
    found = job.stack()
    assert (functions(found), found.notes) == ([["wait"]], ())


@pytest.mark.parametrize("calls_per_worker", [1, 2])
def test_an_async_call_shows_its_own_coroutine(calls_per_worker: int, tmp_path: Path):
    async def first() -> None:
        await asyncio.sleep(600)

    async def second() -> None:
        await asyncio.Event().wait()

    @tiflow.task(calls_per_worker=calls_per_worker)
    async def call(index: int) -> None:
        (tmp_path / str(index)).touch()
        await (first, second)[index]()

    job = call.start_map(range(2))
    wait_until_running(job, tmp_path / "0", tmp_path / "1")

    eventually(lambda: functions(job.stack(0)) == [["call", "first", "sleep"]], within_s=60)
    eventually(lambda: functions(job.stack(1)) == [["call", "second", "wait"]], within_s=60)


def test_the_stacks_of_very_many_threads_are_cut(tmp_path: Path):
    def descend(depth: int, arrived: threading.Barrier) -> None:
        if depth:
            descend(depth - 1, arrived)
        arrived.wait()
        time.sleep(600)

    @tiflow.task(grace=0.1)
    def crowd() -> None:
        arrived = threading.Barrier(31)
        for _ in range(30):
            threading.Thread(target=descend, args=(200, arrived), daemon=True).start()
        arrived.wait()
        (tmp_path / "began").touch()
        time.sleep(600)

    job = crowd.start()
    wait_until_running(job, tmp_path / "began")

    found = job.stack()

    assert functions(found)[0][0] == "crowd"
    assert "only the first 64 KiB" in str(found)
    assert len(str(found)) < 70_000


def test_errors_say_why_there_is_no_stack(client: tiflow.Client, tmp_path: Path):
    @tiflow.task(grace=0.1)
    def stop() -> None:
        (tmp_path / "began").touch()
        os.kill(os.getpid(), signal.SIGSTOP)

    command, stopped = client.command(["sleep", "600"]), stop.start()
    wait_until_running(command)
    wait_until_running(stopped, tmp_path / "began")

    with pytest.raises(FailedPrecondition, match="is a command"):
        command.stack()
    with pytest.raises(NotFound, match="the group has 1 tasks"):
        command.stack(1)
    with pytest.raises(FailedPrecondition, match="did not answer within 5 s"):
        eventually(lambda: not stopped.stack(), within_s=60)
    command.cancel()
    command.wait()
    with pytest.raises(FailedPrecondition, match="has no running task"):
        command.stack()
    with pytest.raises(FailedPrecondition, match=r"task main/0 of job .* is not running"):
        command.stack(0)


def test_a_task_cannot_stall_its_executor_with_a_forged_answer(tmp_path: Path):
    @tiflow.task(grace=0.1)
    def forge() -> None:
        title = b"Thread 0x" + b"0" * 60_000 + b"\n"  # a pattern that backtracks would need minutes
        stacks._answer = lambda request, call: b"Begin %s\n%sEnd %s\n" % (request, title, request)
        (tmp_path / "began").touch()
        time.sleep(600)

    job = forge.start()
    wait_until_running(job, tmp_path / "began")

    assert job.stack().stacks == ()
