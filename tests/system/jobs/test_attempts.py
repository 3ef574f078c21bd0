"""Attempts and failures, from real executors through a master."""

import re
import signal
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.calls import start_map
from tests.support.cluster import Cluster, eventually
from tests.support.rest import Http

JOB = r"""
argv = ["sh", "-c", '''printf 'reading\ncannot open file /data/%s\n\n' "$1" >&2; echo out
case $1$TIFLOW_ATTEMPT in flaky2) exit 0;; killed?) kill -9 $$;; esac; exit 3''', "sh", "{item}"]
items = ["flaky", "a", "b", "c", "killed"]
retries = 1
backoff = "1ms"
"""


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(masters=1, executors=1, slots=2, master_config={"metadata": {"retention": "0s"}}) as one:
        yield one


@pytest.fixture
def http(cluster: Cluster) -> Http:
    return Http.of(cluster, cluster.masters[0])


def test_executors_know_the_attempts_that_the_history_leaves_out(cluster: Cluster, http: Http):
    items = [f"{index} {'x' * 180}" if index % 2 else "1" for index in range(2_400)]
    with cluster.client() as client:
        job = start_map(client, "builtins:int", items, retries=0)
        job.wait()
        assert client.job(job.id).history().omitted
        assert client.job(job.id).history(index=1).tasks[-1].kind == "failed"
        (attempt,) = client.job(job.id).history(1, attempts=True).attempts
        assert (attempt.outcome, attempt.reason[:10], attempt.exit_code) == ("failed", "ValueError", None)
        assert all(task.executor and task.duration_ms is not None for task in client.job(job.id).tasks())
        assert [one.count for one in client.job(job.id).info(details=True).errors.errors] == [1_200]
    shown = cluster.cli("job", "tasks", job.id, "--state", "failed", "--start", "2", "--limit", "600", check=True)
    assert [int(line.split()[0]) for line in shown.stdout.splitlines()[1:]] == list(range(3, 1_202, 2))
    assert shown.stderr == "for more tasks: --start 1202\n"
    for limit in (2, 50, 5_000):
        bars = http("GET", f"jobs/{job.id}/timeline?limit={limit}")["bars"]
        assert len(bars) <= limit
        ran = [bar for bar in bars if bar["outcome"] != "released"]  # a slow executor returns its backlog
        assert Counter(bar["outcome"] for bar in ran for _ in range(bar["tasks"])) == {
            "succeeded": 1_200,
            "failed": 1_200,
        }
    assert http("GET", f"jobs/{job.id}/timeline?to_ms=1")["bars"] == []


def test_a_worker_that_exits_leaves_the_last_line_of_its_own_task(cluster: Cluster):
    write, exit = "__import__('os').write(2, b'no license')", "__import__('os')._exit(3)"
    with cluster.client() as client:
        job = start_map(client, "builtins:eval", [write, write, exit, f"{write}, {exit}"], retries=0)
        errors = [one.error for one in job.results(details=True) if not one.ok]
    assert errors == ["worker ended with exit code 3", "worker ended with exit code 3: no license"]


def test_running_attempts_are_listed(cluster: Cluster, http: Http):
    http("POST", "jobs", {"id": "long", "argv": ["sleep", "600"], "count": 2})
    path = f"executors/{cluster.executors[0]}/tasks?page_size=1"
    eventually(lambda: http.all(path, "tasks", "job_id", "index", "state") == ["long/0/running", "long/1/running"])
    (attempt,) = http("GET", "jobs/long/tasks/1")["attempts"]
    assert (attempt["outcome"], bool(attempt["started_at_ms"]), attempt["ended_at_ms"]) == ("running", True, None)
    http("POST", "jobs/long/cancel")
    eventually(lambda: http.all("jobs/long/tasks?", "tasks", "state", "exit_code") == ["canceled/-15"] * 2)
    for wrong in ("jobs/long/tasks/2", "jobs/long/tasks/x", "jobs/long/tasks/x/0", "executors/x/tasks"):
        assert http.send("GET", wrong)[0] == 404


def test_failures_are_explained_while_their_executor_is_gone_and_after_it_returns(
    cluster: Cluster, http: Http, tmp_path: Path
):
    (name,) = cluster.executors
    (tmp_path / "job.toml").write_text(JOB)
    run = cluster.cli("job", "run", str(tmp_path / "job.toml"), "--id", "j", check=False)
    line = f"3 \N{MULTIPLICATION SIGN} exit code 3: cannot open file …, all on {name}\n"
    assert line in run.stderr
    logs = cluster.cli("job", "logs", "j", check=True).stderr
    assert re.match(r"output of the 4 failed tasks.*\n\[3\] cannot open file /data/c\n", logs, re.DOTALL)

    cluster.kill(name, signal.SIGTERM)
    eventually(lambda: http("GET", "jobs/j/timeline")["missing"] == {name: f"executor {name} is gone"})
    found = http("GET", "jobs/j/tasks/0")
    assert [(one["executor"], one["reason"], one["duration_ms"]) for one in found["attempts"]] == [
        (name, "exit code 3: cannot open file /data/flaky", None),
        (name, "", None),
    ]
    assert found["task"]["missing"] == found["missing"][name]
    assert sum(bar["tasks"] for bar in http("GET", "jobs/j/timeline")["bars"]) == 10
    assert line in cluster.cli("job", "get", "j").stdout
    assert f"unknown: executor {name} is gone" in cluster.cli("job", "tasks", "j").stderr

    cluster.restart(name)
    eventually(lambda: not http("GET", "jobs/j/timeline")["missing"])
    assert http.all("jobs/j/tasks?", "tasks", "attempt", "exit_code") == ["2/0", "2/3", "2/3", "2/3", "2/-9"]
    first, second = http("GET", "jobs/j/tasks/0")["attempts"]
    assert first["placed_at_ms"] <= first["started_at_ms"] <= first["ended_at_ms"] <= second["ended_at_ms"]
    assert (first["exit_code"], first["duration_ms"] > 0) == (3, True)
