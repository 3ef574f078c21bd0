"""`tiflow dev`: what it keeps between starts, and how it stops."""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

import tiflow
from tests.support.calls import start_command
from tests.support.cluster import eventually
from tiflow.errors import NotFound


def test_dev_keeps_its_jobs_and_ignores_the_modules_of_the_current_directory(
    popen: Callable[..., subprocess.Popen], tmp_path: Path
):
    for name in ("secrets.py", "click.py"):
        (tmp_path / name).write_text("raise SystemExit('a module of the project was imported')")

    @contextmanager
    def started(*options: str) -> Iterator[tiflow.Client]:
        argv = [sys.executable, "-P", "-m", "tiflow", "dev", "--masters=1", "--port-base=0", "--json", *options]
        environment = os.environ | {"XDG_DATA_HOME": str(tmp_path / "data")}
        dev = popen(argv, cwd=tmp_path, env=environment, stdout=subprocess.PIPE)
        with tiflow.connect(json.loads(dev.stdout.readline())["master_addrs"]) as client:
            yield client
        dev.terminate()
        assert dev.wait() == 0

    with started("--executors=0") as client:
        id = start_command(client, ["echo", "kept"], result="stdout").id
    with started("--executors=1") as client:
        assert [result.strip() for result in client.job(id).results()] == ["kept"]
    with started("--executors=0", "--fresh") as client, pytest.raises(NotFound):
        client.job(id).info()


def test_ctrl_c_gives_tasks_their_grace_period_and_a_second_one_kills_them(popen, tmp_path: Path):
    options = ["--temporary", "--masters=1", "--executors=1", "--port-base=0", "--json"]
    argv = [sys.executable, "-m", "tiflow", "dev", *options]
    dev = popen(argv, cwd=tmp_path, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
    address = json.loads(dev.stdout.readline())["master_addrs"]
    script = f"trap '' TERM; touch {tmp_path}/ready; while :; do sleep 0.1; done"
    with tiflow.connect(address) as client:
        job = start_command(client, ["sh", "-c", script], grace="1h")
        eventually((tmp_path / "ready").exists)

    dev.send_signal(signal.SIGINT)

    assert any("press Ctrl-C again" in line for line in dev.stderr)
    with tiflow.connect(address) as client:  # the token is still there
        assert client.job(job.id).info().running
    dev.send_signal(signal.SIGINT)
    assert dev.wait(timeout=120) == 0
    assert "killing" not in dev.stderr.read()
