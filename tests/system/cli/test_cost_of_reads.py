"""Reading many tasks or jobs takes few requests, and misses nothing."""

import io
import shlex
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from msgspec import json

import tiflow
from tests.support.calls import start_command
from tests.support.cluster import Cluster, eventually
from tests.support.rest import Http
from tiflow.cli.common import connection
from tiflow.cli.main import main
from tiflow.errors import FailedPrecondition
from tiflow.rpc.api import codec
from tiflow.rpc.api.jobs import FindJobs, WaitJobs
from tiflow.rpc.to_masters import MasterChannel

Run = Callable[..., str]
#: the executor keeps no log of an attempt that has ended, as if its disk were short of space
PRUNES = """
from tiflow.exec.net.server import Server
answer = Server.Attempts
async def prune_and_answer(self, request, context):
    await self._stored_logs.pending.join()
    await self._index.remove_oldest_logs(1e9, {}, 1 << 60, only_files=False)
    return await answer(self, request, context)
Server.Attempts = prune_and_answer
"""


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(masters=1, executors=2) as one:
        yield one


@pytest.fixture
def sent(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """The requests that this process has sent, by name."""
    counts: Counter[str] = Counter()
    encode = codec.encode
    monkeypatch.setattr(codec, "encode", lambda one: (counts.update([type(one).__name__]), encode(one))[1])
    return counts


@pytest.fixture
def run(capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, sent: Counter[str]) -> Run:
    def run(cluster: Cluster, line: str, code: int = 0, stdin: str = "") -> str:
        monkeypatch.setattr(connection, "_new_client", lambda *_: cluster.client())
        monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(stdin.encode())))
        capfd.readouterr()
        sent.clear()
        actual = main(shlex.split(line))
        out, err = capfd.readouterr()
        assert actual == code, err
        return out

    return run


def test_silent_tasks_cost_no_requests_of_their_own(cluster: Cluster, run: Run, sent: Counter[str]):
    @tiflow.task(retries=1, backoff=0.01)
    def check(number: int) -> None:
        attempt = tiflow.current().attempt
        if (number, attempt) in ((7, 1), (300, 1), (301, 2)):
            print(f"attempt {attempt}")
        if number == 999:
            print("x" * 10_000)  # a long log is kept in a file
        if number in (300, 301) and attempt == 1:
            raise ValueError

    with tiflow.connect(cluster.master_addrs):
        job = check.start_map(range(1_000))
        job.wait()
        for options in ("", "--all", "--all --follow"):
            lines = sorted(run(cluster, f"job logs {job.id} {options}").splitlines())
            assert lines == ["[301] attempt 2", "[7] attempt 1", f"[999] {'x' * 10_000}"]
            assert 0 < sent.total() < 40, sent
        assert run(cluster, f"job logs {job.id} --all --previous --stdout") == "[300] attempt 1\n"
        assert run(cluster, f"job logs {job.id} --all --attempt 1 --stdout --tail 1").count("attempt 1") == 2

        assert [task.index for task in job.tasks(limit=1_000) if not task.is_silent] == [7, 301, 999]
        sent.clear()
        assert list(job.logs(300)) == []
        assert sent == {"GetJob": 1, "ListTasks": 1}

    rest, path = Http.of(cluster), f"jobs/{job.id}/logs?task=300"
    status, error = rest.send("GET", path)
    assert (status, "it wrote nothing" in str(error)) == (404, True)
    assert "attempt 1" in str(rest("GET", f"{path}&attempt=1"))


def test_follow_prints_the_attempt_before_a_silent_one(cluster: Cluster):
    script = 'if [ "$TIFLOW_ATTEMPT" = 1 ]; then echo first; exit 1; fi'
    options = ("--set", "retries=1", "--set", "backoff=10ms")
    assert cluster.cli("job", "run", *options, "--", "sh", "-c", script, check=True).stdout == "first\n"


@pytest.mark.parametrize("has_store", [False, True])
def test_a_task_whose_log_is_kept_elsewhere_is_not_silent(new_cluster, run: Run, tmp_path: Path, has_store: bool):
    config = {"results": {"store": f"file://{tmp_path}"}} if has_store else {}
    cluster = new_cluster(
        masters=1, executors=1, master_config=config, executor_config=config, patches={"e1": PRUNES}
    )
    client = cluster.client()
    # without a store, only the end of a failed attempt is kept
    start_command(client, ["sh", "-c", f"echo kept; exit {int(not has_store)}"], id="loud", retries=0).wait()
    assert run(cluster, "job logs loud --all") == "[0] kept\n"
    silent = start_command(client, ["true"])
    silent.wait()
    assert silent.tasks()[0].is_silent


def test_the_error_of_a_stopped_map_does_not_need_all_tasks(cluster: Cluster, sent: Counter[str]):
    @tiflow.task(max_failures=1, retries=0)
    def load(number: int) -> None:
        if number == 3:
            raise ValueError("wrong password")

    with tiflow.connect(cluster.master_addrs):
        failed = load.start_map(range(50_000))
        canceled = load.options(selectors=["nowhere"]).start_map(range(50_000))
        canceled.cancel()
        for job, error in ((failed, ValueError), (canceled, tiflow.Canceled)):
            job.wait()
            sent.clear()
            with pytest.raises(error):
                job.result()
            assert sent["WatchJob"]
            assert sent["ListTasks"] <= 1


@pytest.mark.parametrize("retention", ["1h", "1s"])
def test_waiting_for_ended_jobs_takes_a_request_for_many(new_cluster, run: Run, sent: Counter[str], retention: str):
    @tiflow.task(retries=0)
    def divide(number: int) -> float:
        return 1 / number

    cluster = new_cluster(masters=1, executors=1, master_config={"metadata": {"retention": retention}})
    with tiflow.connect(cluster.master_addrs) as client:
        jobs = divide.start_many(range(250))
        ids, masters = [job.wait().id for job in jobs], client.services.masters
        if retention == "1s":
            eventually(lambda: not any(one.id for one in masters.call(WaitJobs((jobs[0].uid, jobs[-1].uid)))))
        lines = run(cluster, "job wait -", 1, "\n".join(ids)).splitlines()
        assert sent == {"FindJobs": 2}
        assert [line.split()[1] for line in lines] == ids
        assert "ZeroDivisionError" in lines[0]
        assert "divide" in json.decode(run(cluster, f"job wait {ids[0]} default:{ids[1]} -o json", 1))[0]["traceback"]

        assert run(cluster, f"job wait {ids[1]} unknown", tiflow.NotFound.exit_code) == ""
        start_command(client, ["true"], id="later", delay="1h")
        assert run(cluster, f"job wait later {ids[1]} --timeout 100ms", 8).startswith(f"job {ids[1]} succeeded")


def test_waiting_works_with_masters_that_lack_the_request(
    cluster: Cluster, run: Run, monkeypatch: pytest.MonkeyPatch
):
    call = MasterChannel.call

    def refuse(self: MasterChannel, request: Any, **options: Any) -> Any:
        if type(request) is FindJobs:
            raise FailedPrecondition("unknown method")
        return call(self, request, **options)

    monkeypatch.setattr(MasterChannel, "call", refuse)
    ids = [start_command(cluster.client(), ["true"]).id for _ in range(2)]
    assert run(cluster, f"job wait {' '.join(ids)}").count("succeeded") == 2
