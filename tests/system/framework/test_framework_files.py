"""Long-running jobs that are started from a job file or by the client."""

import json
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.cluster import Cluster, eventually
from tiflow.errors import FailedPrecondition
from tiflow.rpc.api import CancelTasks

NewCluster = Callable[..., Cluster]

FAKE = """
type = "fake"
retries = 4

[config]
worker-count = 2
target-tick = 5
tick-interval = "50ms"
"""


@pytest.fixture
def cluster(new_cluster: NewCluster) -> Cluster:
    return new_cluster(masters=1, executors=2, slots=2)


def test_a_job_file_is_run_and_its_members_are_shown(cluster: Cluster, tmp_path: Path):
    file = tmp_path / "fake.toml"
    file.write_text(FAKE)

    done = cluster.cli("job", "run", str(file), "--id", "fake", check=True)

    assert "job fake succeeded after" in done.stderr
    assert "'tick': 10" in done.stdout, "the return value of the job master"
    info = json.loads(cluster.cli("job", "get", "fake", "--json", check=True).stdout)
    assert (info["type"], [one["name"] for one in info["members"]]) == ("fake", ["master", "worker-0", "worker-1"])
    assert [one["status"]["tick"] for one in info["members"]] == [10, 5, 5]
    values = {(one.group, one.index): one.value["tick"] for one in cluster.client().job("fake").results(details=True)}
    assert values == {("master", 0): 10, ("worker-0", 0): 5, ("worker-1", 0): 5}


def test_the_reason_why_a_job_waits_names_a_type_that_no_executor_knows(cluster: Cluster):
    client = cluster.client()

    client.start({"type": "fakee"}, id="misspelt")

    (reason,) = client.job("misspelt").info().explanations
    assert reason.summary == "master: 1 of 1 tasks wait: needs job-type.fakee: 0 of 2 executors have it"
    assert client.job("misspelt").cancel().state == "canceled"


def test_a_job_is_paused_and_resumed_with_its_members_and_clients_cannot_cancel_its_workers(cluster: Cluster):
    client = cluster.client()
    job = client.start({"type": "fake", "config": {"worker-count": 2, "tick-interval": "50ms"}}, id="fake")

    def states() -> list[str]:
        return [member.state for member in client.job("fake").info().members]

    def ticks() -> int:
        return min(member.status.get("tick", 0) for member in client.job("fake").info().members)

    eventually(lambda: ticks() > 0, within_s=20)
    assert states() == ["running"] * 3

    job.pause()
    eventually(lambda: job.info().state == "paused", within_s=20)
    assert states() == ["waiting"] * 3
    before = ticks()
    job.resume()

    eventually(lambda: ticks() > before, within_s=20)
    assert states() == ["running"] * 3
    assert [member.attempt for member in client.job("fake").info().members] == [2] * 3
    with pytest.raises(FailedPrecondition, match="only its job master can start and stop its workers"):
        client._masters.call(CancelTasks(uid=job.uid, group="worker", start=0, stop=2, force=True))
    job.cancel()
    assert job.wait(timeout=20).state == "canceled"


def test_workers_ask_each_other_across_executors_and_end_with_their_job_master(new_cluster: NewCluster):
    job_types = {"job-types": {"relay": "tests.support.work.relay:Relay"}}
    cluster = new_cluster(masters=1, executors=0, slots=2, executor_config=job_types)
    cluster.add_executor("e1", labels={"zone": "a"})
    cluster.add_executor("e2", labels={"zone": "b"})
    cluster.wait_executors(2)

    job = cluster.client().start({"type": "relay"})

    for ordered in (True, False):  # the server is stopped with the job master, which is not a failure
        results = {result.group: result.value for result in job.results(details=True, ordered=ordered)}
        assert results == {"master": {"is_correct": True, "server": "e1"}, "client": True}


@pytest.mark.tier(2)
def test_members_are_retried_only_after_the_exceptions_in_retry_on(new_cluster: NewCluster):
    job_types = {"job-types": {"raising": "tests.support.work.raising:Raising"}}
    cluster = new_cluster(masters=1, executors=1, slots=3, executor_config=job_types)

    job = cluster.client().start({"type": "raising"}, retry_on=OSError, backoff=0.01).wait(timeout=60)

    assert job.state == "failed"
    assert job.error.endswith("ValueError: attempt 2: ['KeyError: 2', 'ValueError: 3']")
