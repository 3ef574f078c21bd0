"""The options `delay` and `unique`, and queues of calls, on a cluster."""

import operator
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

import tiflow
from tests.support.calls import start_command
from tests.support.cluster import Cluster
from tiflow.errors import InvalidArgument

pytestmark = pytest.mark.tier(2)


@pytest.fixture
def client(cluster: Cluster) -> Iterator[tiflow.Client]:
    with tiflow.connect(cluster.master_addrs) as connected:
        yield connected


def test_a_task_and_a_workflow_start_after_their_delay(client: tiflow.Client):
    @tiflow.workflow(delay=0.5)
    def answer() -> int:
        return 42

    jobs = [tiflow.task(operator.neg).options(delay="500ms").start(1), answer.start()]

    assert tiflow.gather(jobs, timeout=60) == [-1, 42]
    for info in (job.info() for job in jobs):
        assert info.started_at_ms >= info.start_at_ms == info.submitted_at_ms + 500


def test_a_delayed_job_says_when_it_starts_is_joined_and_can_be_canceled(
    client: tiflow.Client, cluster: Cluster, tmp_path: Path
):
    at = datetime.now(UTC).replace(microsecond=0) + timedelta(days=40)
    file = tmp_path / "job.toml"
    file.write_text(f'argv = ["true"]\nunique = "report"\ndelay = {at.isoformat()}\n')
    job = client.start(file)

    assert job.info().start_at_ms == at.timestamp() * 1_000
    assert start_command(client, ["false"], unique="report").id == job.id
    assert "starts in 39d23h" in cluster.cli("job", "get", job.id).stdout
    assert "starts in 39d23h" in cluster.cli("job", "list").stdout

    job.cancel()
    assert job.wait(timeout=60).state == "canceled"
    again = start_command(client, ["true"], unique="report")
    assert again.id != job.id
    assert again.wait(timeout=60).state == "succeeded"


def test_a_time_without_a_zone_is_refused(client: tiflow.Client):
    with pytest.raises(InvalidArgument, match='delay = "2030-05-01T00:00:00": has no time zone'):
        start_command(client, ["true"], delay=datetime.fromisoformat("2030-05-01"))


def test_more_calls_than_the_planner_sees_all_run(client: tiflow.Client):
    negate = tiflow.task(operator.neg).options(delay=datetime.now(UTC) + timedelta(seconds=2))

    jobs = [negate.start(number) for number in range(250)]

    assert tiflow.gather(jobs, timeout=120) == [-number for number in range(250)]
