"""`Job.stack` and `tiflow job logs --stack`: where a running Python task is."""

import asyncio
import ctypes
import json
import os
import re
import signal
import subprocess
import threading
import time
from pathlib import Path
from typing import Any

import pytest

import tiflow
from tests.support.calls import start_command
from tests.support.cluster import Cluster, eventually
from tests.support.rest import Http
from tiflow.errors import FailedPrecondition, NotFound, PermissionDenied

pytestmark = [pytest.mark.tier(2), pytest.mark.usefixtures("client")]


def wait_until_running(job: tiflow.Job[Any], *marks: Path) -> None:
    eventually(lambda: all(map(Path.exists, marks)) and {task.state for task in job.tasks()} == {"running"}, 60)


def test_all_threads_are_shown_and_logged_and_no_child_is_harmed(cluster: Cluster, tmp_path: Path):
    cluster.client(token=cluster.admin_token()).secrets.put("tenant/stack", "hunter2_hunter2")
    os.mkfifo(tmp_path / "end")

    def nap() -> None:
        (tmp_path / "napping").touch()
        time.sleep(600)

    @tiflow.task(secrets={"KEY": "tenant/stack"}, retries=0)
    def busy() -> int:
        nap.__code__ = nap.__code__.replace(co_name=os.environ["KEY"])
        threading.Thread(target=nap, daemon=True).start()
        program = subprocess.Popen(["cat", tmp_path / "end"])
        if os.fork() == 0:
            (tmp_path / "forked").touch()
            time.sleep(600)
        return program.wait()

    job = busy.start()
    wait_until_running(job, tmp_path / "napping", tmp_path / "forked")

    printed = cluster.cli("job", "logs", job.id, "--stack", "--task", "0", check=True).stdout
    assert len(re.findall(r"line \d+ in busy\n", printed)) == 1
    assert "in [secret tenant/stack]" in printed
    assert " in busy\n" in cluster.cli("job", "logs", job.id, "--stderr").stderr
    as_json = json.loads(cluster.cli("job", "logs", job.id, "--stack", "--json").stdout)
    assert as_json["attempt"] == 1
    assert " in busy\n" in Http.of(cluster)("GET", f"jobs/{job.id}/stack?index=0")["text"]
    token = cluster.client(token=cluster.admin_token()).tokens.create("stack-viewer", "viewer")
    with cluster.client(token=token) as viewer, pytest.raises(PermissionDenied):
        viewer.job(f"tenant:{job.id}").stack()
    (tmp_path / "end").write_text(".")
    assert job.result() == 0


def test_a_task_that_is_stuck_in_c_code_with_the_gil_is_shown(tmp_path: Path):
    os.mkfifo(tmp_path / "end")

    @tiflow.task(retries=0)
    def stuck() -> int:
        fd, libc = os.open(tmp_path / "end", os.O_RDWR), ctypes.PyDLL(None)
        (tmp_path / "began").touch()
        return int(libc.read(fd, ctypes.create_string_buffer(1), 1))

    job = stuck.start()
    wait_until_running(job, tmp_path / "began")

    eventually(lambda: job.stack().text.splitlines()[1].endswith(" in stuck"), within_s=60)

    (tmp_path / "end").write_text(".")
    assert job.result() == 1


def test_calls_that_share_a_process_show_its_threads(tmp_path: Path):
    def block(index: int) -> None:
        (tmp_path / str(index)).touch()
        time.sleep(600)

    @tiflow.task(calls_per_worker=2, grace=0.1)
    async def call(index: int) -> None:
        await asyncio.to_thread(block, index)

    job = call.start_map(range(2))
    wait_until_running(job, tmp_path / "0", tmp_path / "1")

    assert " in block\n" in job.stack(1).text


def test_errors_say_why_there_is_no_stack(client: tiflow.Client, tmp_path: Path):
    @tiflow.task(grace=0.1)
    def stop() -> None:
        (tmp_path / "began").touch()
        os.kill(os.getpid(), signal.SIGSTOP)

    command, stopped = start_command(client, ["sleep", "600"]), stop.start()
    wait_until_running(command)
    wait_until_running(stopped, tmp_path / "began")

    with pytest.raises(FailedPrecondition, match="is a command"):
        command.stack()
    with pytest.raises(NotFound, match="the job has 1 tasks"):
        command.stack(1)
    with pytest.raises(FailedPrecondition, match="did not answer within 5 s"):
        eventually(lambda: not stopped.stack(), within_s=60)
    command.cancel()
    command.wait()
    with pytest.raises(FailedPrecondition, match="has no running task"):
        command.stack()
    with pytest.raises(FailedPrecondition, match=r"task 0 of job .* is not running"):
        command.stack(0)
