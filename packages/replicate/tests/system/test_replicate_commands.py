"""`tiflow replicate`, and the status of a job master in other commands. The job type is a stand-in."""

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
import tomlkit

import tiflow
from packages.replicate.tests.system.scripted import AS_REPLICATE, CHECKED, CONFIG, STATE, STOPPED
from tests.support.cluster import SLOWDOWN, Cluster, eventually
from tiflow.cli.main import main
from tiflow.errors import OutcomeUnknown, TiflowError


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(masters=3, executors=1, slots=4, executor_config=AS_REPLICATE) as one:
        yield one


def put(client: tiflow.Client, id: str, **state: Any) -> None:
    eventually(lambda: client.job(id).ask("set", post=state).status == 204, retry=(TiflowError,))


def posts(client: tiflow.Client, id: str) -> list[Any]:
    return json.loads(client.job(id).ask("posts").body)


def start(cluster: Cluster, id: str) -> tiflow.Client:
    client = cluster.client()
    client.start({"type": "replicate", "config": CONFIG}, id=id)
    put(client, id, **STATE)
    eventually(lambda: client.job(id).info().members[0].status)
    return client


@contextmanager
def running(cluster: Cluster, *args: str) -> Iterator[Any]:
    argv = [sys.executable, "-m", "tiflow", *args, "--master-addrs", cluster.master_addrs]
    with subprocess.Popen(argv, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


def test_commands_show_the_status_and_what_the_job_waits_for(cluster: Cluster):
    client = start(cluster, "shown")

    def shown(command: str) -> str:
        return " ".join(cluster.cli(*command.split(), check=True).stdout.split())

    waits = " ".join(STOPPED.split())
    with running(cluster, "job", "wait", "shown") as waiting:
        assert f"progress: copying 250 of 1,000 rows (25%), about 12s left waiting: {waits}" in shown("job get shown")
        assert [job.waiting for job in client.jobs()] == [(STOPPED.splitlines()[0],)]
        assert "hunter2" not in shown("job get shown --spec")
        status = shown("replicate status shown")
        for text in (waits, "lag: 2.5s", "key id = 7 duplicate", "0-1-77", "copy.orders copying 250 of about 1,000"):
            assert text in status
        assert json.loads(shown("replicate status shown --json"))["tables"] == STATE["tables"]
        assert waiting.stderr.readline() == f"waiting: {STOPPED.splitlines()[0]}\n"

        put(client, "shown", end="no\nway")
        assert waiting.communicate(timeout=30 * SLOWDOWN)[0].endswith("its job master failed: no\n  way\n")
    assert not client.job("shown").info().explanations


def test_prechecks_report_all_servers_that_do_not_answer(tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    (file := tmp_path / "job.toml").write_text(tomlkit.dumps({"type": "replicate", "config": CONFIG}))

    assert main(["replicate", "precheck", str(file)]) == 1

    out = capsys.readouterr().out
    assert "error [connection] target" in out
    assert "error [connection] source a" in out
    assert out.endswith("the job cannot start; errors: 2, warnings: 0\n")


def test_a_skip_is_never_repeated(cluster: Cluster):
    client = start(cluster, "skips")
    assert cluster.cli("replicate", "skip", "skips", "--source", "a").stdout == "source a skips: DROP TABLE t\n"

    put(client, "skips", hangs=True)
    with running(cluster, "replicate", "skip", "skips") as skip:
        eventually(lambda: len(posts(client, "skips")) == 2)
        cluster.kill(leader := cluster.wait_leader())
        assert skip.wait(30 * SLOWDOWN) == OutcomeUnknown.exit_code
    assert posts(client, "skips") == [{"source": "a"}, {"source": None}]
    cluster.restart(leader)

    put(client, "skips", status={})
    assert cluster.cli("replicate", "skip", "skips").stderr == "tiflow: error: job skips: no source has stopped\n"


def test_a_resync_waits_for_its_check(cluster: Cluster):
    client = start(cluster, "resyncs")

    with running(cluster, "replicate", "skip", "resyncs", "--resync", "--source", "a") as resync:
        assert "check 1 repairs the tables" in resync.stderr.readline()
        put(client, "resyncs", check=CHECKED)
        assert resync.wait(30 * SLOWDOWN) == 1
    assert posts(client, "resyncs") == [{"source": "a"}]


def test_a_check_is_joined_and_survives_restarts(cluster: Cluster):
    client = start(cluster, "checks")
    assert json.loads(cluster.cli("replicate", "check", "checks", "--no-wait", "--json").stdout)["number"] == 1

    with running(cluster, "replicate", "check", "checks") as check:
        assert check.stderr.readline() == "check 1 is already running\n"
        client.job("checks").pause()
        eventually(lambda: client.job("checks").info().state == "paused")
        cluster.cli("raft", "transfer", check=True)
        client.job("checks").resume()
        put(client, "checks", check=CHECKED)
        out, err = check.communicate(timeout=30 * SLOWDOWN)

    assert check.returncode == 1, err
    assert "shop.orders:\n  id = 7: missing\n  … and 2 more\nshop.log was not checked: it has no primary key" in out
    with running(cluster, "replicate", "check", "checks", "--repair", "--json") as repair:
        assert repair.stderr.readline() == "started check 2\n"
        put(client, "checks", check=CHECKED | {"number": 2, "repair": True, "repaired": 3, "passed": True})
        assert repair.wait(30 * SLOWDOWN) == 0
    assert posts(client, "checks") == [{"repair": False}, {"repair": True}]
