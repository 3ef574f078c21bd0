"""`tiflow dev --sandbox`, and what jobs notice of a sandbox."""

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path

import pytest

import tiflow
from tiflow.exec.sandbox.policy import Kernel, Wish, decide


def test_landlock_is_the_second_choice_if_it_would_forbid_new_files_beside_the_data_directory():
    kernel, wish = Kernel(landlock=6, seccomp=True, mounts=True), Wish("basic", hidden=("/data/tiflow",))

    assert not decide(wish, kernel).mounts
    assert decide(wish._replace(writes_beside=True), kernel).mounts


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_at_level_user_tasks_run_and_their_errors_name_the_sandbox(popen: Callable[..., subprocess.Popen]):
    with tempfile.TemporaryDirectory(dir="/var/tmp") as top:
        options = ["--masters=1", "--executors=1", "--port-base=0", f"--data-dir={top}", "--sandbox=user", "--json"]
        dev = popen([sys.executable, "-m", "tiflow", "dev", *options], stdout=subprocess.PIPE)
        try:
            with tiflow.Client(json.loads(dev.stdout.readline())["master_addrs"]) as client:
                has_own_tmp = client.executors()[0].labels["sandbox"] == "user"
                denied = client.run_command(["touch", "/etc/new"], retries_max=0)
                missing = client.run_python("os:stat", ["/tmp/missing"], retries_max=0)
                (denied_end,), (missing_end,) = (job.results(outcomes=True) for job in (denied, missing))
            readable = {path.name for path in Path(top).iterdir() if path.stat().st_mode & 0o044}
        finally:
            dev.terminate()
            dev.wait()

        assert "Permission denied (sandbox: " in denied_end.error
        assert ("has its own /tmp)" in missing_end.error) == has_own_tmp
        assert readable <= {"dev.json", "plan.json", "lock"}
        assert Path(top).stat().st_mode & 0o077 == 0
