"""The commands about one job. They run in this process, which saves their start."""

import json
import os
import pty
import re
import shlex
import subprocess
import sys
from collections.abc import Callable, Iterator
from datetime import datetime
from pathlib import Path

import click
import pytest

from tests.support.cluster import Cluster
from tiflow.cli.job import log_printer, results
from tiflow.cli.main import main

Job = Callable[..., tuple[str, str]]
JOB = r"""
argv = ["sh", "-c", '''[ $1 = silent ] && exit; echo first; printf "$1 $TIFLOW_ATTEMPT"
case $1 in bad*) echo "no $1" >&2; exit 3; esac''', "sh", "{item}"]
items = ["good", "bad1", "silent", "bad2"]
retries = 1
backoff = "1ms"
env = {PASSWORD = "hunter2"}
"""


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(masters=1, executors=1, slots=3) as one:
        yield one


@pytest.fixture
def job(cluster: Cluster, capfd: pytest.CaptureFixture[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Job:
    (tmp_path / "job.toml").write_text(JOB)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(log_printer, "POLL_S", 0.05)
    monkeypatch.setattr("tiflow.cli.common.connection._new_client", lambda *_: cluster.client())

    def run(line: str, code: int = 0) -> tuple[str, str]:
        actual = main(["job", *shlex.split(line)])
        out, err = capfd.readouterr()
        assert actual == code, err
        return out, err

    return run


def test_a_failed_job_is_examined(job: Job, cluster: Cluster):
    (executor,) = cluster.executors
    assert job("run job.toml --id j -q", 1)[0] == "j\n"

    assert "example: task 1" in job("get j nope", 3)[0]
    spec = job("get j --spec")[0] + job("get j --spec --json")[0]
    assert (spec.count("PASSWORD"), spec.count("hunter2")) == (2, 0)
    assert job(f"tasks j --state failed,canceled --executor {executor} -q")[0] == "1\n3\n"
    assert "executor other not found" in job("tasks j --executor other", 3)[1]
    assert job("history j --task 3")[0].count("3  exit code 3: no bad2") == 2
    assert job("results j -o table", 1)[0].splitlines()[2].split()[:2] == ["1", "bad1"]
    assert len(list(map(json.loads, job("results j", 1)[0].splitlines()))) == 4

    assert job("logs j --tail 1")[0] == "[1] bad1 2\n[3] bad2 2\n"
    assert job("logs j --task 1 --previous") == ("first\nbad1 1", "no bad1\n")
    assert job("logs j --all --stdout --tail 1") == ("[0] good 1\n[1] bad1 2\n[3] bad2 2\n", "")
    (attempt,) = cluster.client().job("j").history(0, attempts=True).attempts
    written = datetime.fromisoformat(job("logs j --task 0 --timestamps")[0].split()[0])
    assert attempt.placed_at_ms - 2_000 < written.timestamp() * 1_000 < attempt.ended_at_ms + 2_000

    assert sorted(line.split()[2] for line in job("history j --chart --no-headers")[0].splitlines()) == [
        *["failed"] * 4,
        *["succeeded"] * 2,
    ]

    assert job("run -d --from j --id copy")[0] == "copy\n"
    followed = job("logs copy --all -f --stdout")[0].splitlines()
    assert {"[0] good 1", "[1] bad1 2", "[3] bad2 2"} <= set(followed)
    assert followed.count("[0] first") == 1


def test_a_command_prints_the_output_of_all_its_attempts(job: Job):
    assert job("run -- echo -n --json")[0] == "--json"
    out, err = job("run --id tries --set retries=1 --set backoff=1ms -- sh -c 'echo try; exit 3'", 1)
    assert out == "try\ntry\n"
    assert re.fullmatch(r"started job tries\njob tries failed after \S+: .*exit code 3\n", err)
    lines = ["[0] 0", "[1] 1"]
    assert sorted(job("run --id two --set count=2 -- echo {index}")[0].splitlines()) == lines
    assert job("logs two")[0].splitlines() == lines


@pytest.mark.tier(2)
def test_a_terminal_gets_fitted_tables_without_markup(job: Job, cluster: Cluster):
    job("run -d --id marked --set retries=0 -- sh -c 'printf \"[bold]\\033[2J%0200d\" 0 >&2; exit 1'")
    job("wait marked -q", 1)

    def shown(line: str, until: bytes, times: int = 1) -> str:
        ours, theirs = pty.openpty()
        env = os.environ | cluster.client_environment() | {"COLUMNS": "100", "LINES": "24", "TERM": "xterm"}
        with subprocess.Popen([sys.executable, "-m", "tiflow", *line.split()], stdout=theirs, env=env) as process:
            os.close(theirs)
            try:
                data = b""
                while data.count(until) < times:
                    data += os.read(ours, 1 << 16)
            finally:
                process.kill()
                os.close(ours)
        assert b"\x1b[2J" not in data
        return click.unstyle(data.decode(errors="replace"))

    table = shown("job tasks marked", "…".encode())
    assert "exit code 1: [bold]" in table
    assert max(map(len, table.splitlines())) <= 100
    job("run -d --id stuck --set gpu=1 -- true")
    for number in range(4):  # each failure is an alert
        job(f"run --id broken{number} -- sh -c 'exit {number + 2}'", 1)
    first_frame = shown("status --watch", b"press Ctrl-C", times=2)
    assert "Masters" in first_frame
    assert "WAITS FOR" in first_frame
    job("cancel stuck")


def test_a_job_that_cannot_be_placed_is_explained(job: Job, cluster: Cluster, monkeypatch: pytest.MonkeyPatch):
    reason = "needs gpu=1: 0 of 1 executors have it"
    assert reason in job("run job.toml --id gpu --set gpu=1 --dry-run")[0]
    assert job("run -d job.toml --project nope --dry-run -q", 3)[0] == ""
    assert "use -o json" in job("run job.toml --id gpu --output json", 2)[1]
    assert job("run job.toml --id gpu --set gpu=1 --detach") == ("gpu\n", "")
    job("run -d job.toml --id gpu --dry-run", 4)
    assert job("logs gpu") == ("", "these tasks have no output\n")

    said: list[str] = []
    monkeypatch.setattr(results, "FIRST_EXPLANATION_S", 0)
    monkeypatch.setattr(results, "echo", lambda text, err: (said.append(text), cluster.client().job("gpu").cancel()))
    job("results gpu", 1)
    assert reason in said[0]
