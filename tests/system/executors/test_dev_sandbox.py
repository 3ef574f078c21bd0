"""`tiflow dev`: what it keeps between starts, and what jobs notice of its sandbox."""

import json
import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

import tiflow
from tests.support.calls import start_command, start_map
from tests.support.cluster import eventually
from tiflow.errors import NotFound
from tiflow.exec.supervisor.isolation.policy import Kernel, Requirements, decide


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


def test_landlock_is_the_second_choice_if_it_would_forbid_new_files_beside_the_data_directory():
    kernel, wanted = Kernel(landlock=6, seccomp=True, mounts=True), Requirements("basic", hidden=("/data/tiflow",))

    assert not decide(wanted, kernel).mounts
    assert decide(wanted._replace(writes_beside=True), kernel).mounts


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_at_level_user_tasks_run_and_their_errors_name_the_sandbox(popen: Callable[..., subprocess.Popen]):
    with tempfile.TemporaryDirectory(dir="/var/tmp") as top:
        options = ["--masters=1", "--executors=1", "--port-base=0", f"--data-dir={top}", "--sandbox=user", "--json"]
        dev = popen([sys.executable, "-m", "tiflow", "dev", *options], stdout=subprocess.PIPE)
        try:
            with tiflow.connect(json.loads(dev.stdout.readline())["master_addrs"]) as client:
                has_own_tmp = client.admin.executors()[0].labels["sandbox"] == "user"
                denied = start_command(client, ["touch", "/etc/new"], retries=0)
                missing = start_map(client, "os:stat", ["/tmp/missing"], retries=0)
                (denied_end,), (missing_end,) = (job.results(details=True) for job in (denied, missing))
            readable = {path.name for path in Path(top).iterdir() if path.stat().st_mode & 0o044}
        finally:
            dev.terminate()
            dev.wait()

        assert "Permission denied (sandbox: " in denied_end.error
        assert ("has its own /tmp)" in missing_end.error) == has_own_tmp
        assert readable <= {"dev.json", "plan.json", "lock"}
        assert Path(top).stat().st_mode & 0o077 == 0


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
