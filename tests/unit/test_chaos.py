"""Tests that `python -m tiflow.chaos` detects wrong counts. tests/system tests it with a real cluster."""

import random
import socket
from collections.abc import Callable
from contextlib import closing
from types import SimpleNamespace
from typing import Any

import pytest

from tiflow import chaos as chaos_module
from tiflow.chaos import Chaos, Violation, main
from tiflow.errors import NotFound, Unavailable
from tiflow.job_types.fake.source import Source


class Cluster:
    """A fake client. Its jobs report the counts of the source, unless a test changes them."""

    def __init__(self, source: Source) -> None:
        self.source = source
        self.admin = self
        self.jobs: dict[str, dict[str, Any]] = {}
        self.failing_calls = 0  #: number of calls that fail before the next one succeeds
        self.unavailable = False
        self.change_status: Callable[[dict[str, Any]], Any] = lambda status: None
        self.change_results: Callable[[dict[tuple[str, int], Any]], Any] = lambda results: None
        self.state = "succeeded"  #: state of jobs that have reached their targets

    def start(self, spec: dict[str, Any], *, id: str) -> None:
        self._respond()
        assert spec["type"] == "fake"
        self.jobs[id] = spec["config"]

    def job(self, id: str) -> Any:
        return SimpleNamespace(
            info=lambda: self.get(id),
            results=lambda details, rerun_lost: self.results(id, rerun_lost=rerun_lost),
            delete=lambda: self.delete(id),
        )

    def get(self, id: str) -> Any:
        self._respond()
        if id not in self.jobs:
            raise NotFound(f"no job {id}")
        members = [SimpleNamespace(name="master", state="running", attempt=1, executor="e1", status={}, error="")]
        statuses = self._statuses(id)
        for number, status in enumerate(statuses):
            self.change_status(status)
            members.append(
                SimpleNamespace(
                    name=f"worker-{number}", state="running", attempt=1, executor="e2", status=status, error=""
                )
            )
        done = all(one["count"] >= self.jobs[id]["target-count"] for one in self._statuses(id))
        state = self.state if done else "running"
        reasons = [SimpleNamespace(summary="why it waits")]
        return SimpleNamespace(id=id, state=state, ended=done, error="", members=members, explanations=reasons)

    def results(self, id: str, *, rerun_lost: bool) -> Any:
        self._respond()
        statuses = self._statuses(id)
        tick = self.jobs[id]["target-tick"]
        results: dict[tuple[str, int], Any] = {
            (f"worker-{number}", 0): {"tick": tick, "revision": status["revision"], "count": status["count"]}
            for number, status in enumerate(statuses)
        }
        count = sum(status["count"] for status in statuses)
        total = {"workers": len(statuses), "ended": len(statuses), "tick": tick * len(statuses), "count": count}
        results["master", 0] = total
        self.change_results(results)
        return [SimpleNamespace(group=group, index=index, value=value) for (group, index), value in results.items()]

    def delete(self, id: str) -> None:
        self._respond()
        del self.jobs[id]

    def executors(self) -> list[Any]:
        self._respond()
        able = SimpleNamespace(state="alive", slots=4, labels={"job-type.fake": "yes"})
        return [able, SimpleNamespace(state="gone", slots=99, labels=able.labels)]

    def _respond(self) -> None:
        if self.failing_calls or self.unavailable:
            self.failing_calls -= 1
            raise Unavailable("no leader")

    def _statuses(self, id: str) -> list[dict[str, Any]]:
        truth = self.source.counts()
        keys = [f"{self.jobs[id]['key-prefix']}{number}" for number in range(self.jobs[id]["worker-count"])]
        nothing = {"count": 0, "revision": 0, "value": ""}
        seen = [{"key": key, "attempt": 2, **truth.get(key, nothing)} for key in keys]
        return [{**one, "kept": one["revision"]} for one in seen]


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> Cluster:
    monkeypatch.setattr(chaos_module, "POLL_S", 0.001)
    monkeypatch.setattr(chaos_module, "READY_S", 0.05)
    return Cluster(Source())


def chaos(cluster: Cluster) -> Chaos:
    client: Any = cluster
    return Chaos(client, cluster.source, "http://h:1", workers=3, within_s=0.05, pause_s=0, seed=1)


def check_job(cluster: Cluster) -> Chaos:
    one = chaos(cluster)
    one.check_job("j", random.Random(0))
    return one


def test_a_job_that_counts_exactly_passes_and_is_deleted(cluster: Cluster, capsys: pytest.CaptureFixture[str]):
    cluster.failing_calls = 3
    one = chaos(cluster)
    one.wait_ready(1)
    one.run(1, 0.2)

    assert one.totals.jobs >= 1
    assert one.totals.changes > 0
    assert cluster.jobs == {}
    assert cluster.source.counts() == {}
    assert capsys.readouterr().out.count("exactly; ") == one.totals.jobs


@pytest.mark.parametrize(
    ("change", "text"),
    [
        (lambda status: status.update(count=status["count"] + 1), "counted"),
        (lambda status: status.update(count=status["count"] - 1), "counted"),
        (lambda status: status.update(value="another"), "counted"),
        (lambda status: status.update(kept=0), "not exact within 0.05 s"),  # the newest counts are not saved
        (lambda status: status.update(revision=0, count=0, value="", kept=0), "not exact within 0.05 s"),
        (lambda status: status.clear(), "not exact within 0.05 s"),
    ],
)
def test_wrong_counts_and_lost_checkpoints_are_detected(
    cluster: Cluster, change: Callable[[dict[str, Any]], Any], text: str
):
    cluster.change_status = change

    with pytest.raises(Violation) as caught:
        check_job(cluster)

    assert text in str(caught.value)
    assert "worker-0: running, attempt 1, on e2" in str(caught.value), "all details"
    assert "why it waits" in str(caught.value)
    assert "j" in cluster.jobs, "the job is not deleted"


@pytest.mark.parametrize(
    "change",
    [
        lambda results: results["master", 0].update(count=1),
        lambda results: results["worker-0", 0].update(tick=1_000),
        lambda results: results["worker-0", 0].update(revision=1),
        lambda results: results.pop(("worker-0", 0)),
    ],
)
def test_wrong_results_are_detected(cluster: Cluster, change: Callable[[dict[tuple[str, int], Any]], Any]):
    cluster.change_results = change

    with pytest.raises(Violation, match="results are"):
        check_job(cluster)


def test_a_failed_job_is_detected(cluster: Cluster):
    cluster.state = "failed"

    with pytest.raises(Violation, match="state is failed, not succeeded"):
        check_job(cluster)


def test_a_lost_job_and_an_unavailable_cluster_are_detected(cluster: Cluster):
    one = chaos(cluster)
    with pytest.raises(Violation, match="rejected: no job j"):
        one._get("j")
    cluster.unavailable = True
    with pytest.raises(Violation, match=r"no response from the cluster within 0\.05 s: no leader"):
        one.run(2, 10)


def test_too_few_slots_are_reported_before_jobs_start(cluster: Cluster):
    chaos(cluster).wait_ready(1)

    with pytest.raises(Violation, match="2 jobs of 3 workers need 8 slots, but 1 executors have only 4"):
        chaos(cluster).wait_ready(2)


def test_the_first_failure_stops_the_other_jobs(cluster: Cluster):
    cluster.change_status = lambda status: status.update(value="another") if "0001-1-" in status["key"] else None

    with pytest.raises(Violation, match="job chaos-00000001-1-0"):
        chaos(cluster).run(3, 3_600)


@pytest.mark.parametrize(
    ("args", "code", "text"),
    [
        (["--duration", "soon"], 2, '--duration = "soon": is not a duration'),
        (["--addr", "0.0.0.0:1"], 2, "--advertise-host: is required"),
        (["--jobs", "0"], 2, "--jobs"),
        (["--master-addrs", "x"], 2, "has no port"),
    ],
)
def test_invalid_options_are_reported_by_name(
    args: list[str], code: int, text: str, capsys: pytest.CaptureFixture[str]
):
    assert main(args) == code
    assert text in capsys.readouterr().err


def test_a_port_in_use_is_reported(capsys: pytest.CaptureFixture[str]):
    with closing(socket.create_server(("127.0.0.1", 0))) as taken:
        assert main(["--addr", f"127.0.0.1:{taken.getsockname()[1]}"]) == 5
    assert "error: --addr: Address already in use" in capsys.readouterr().err
