"""Schedules while leaders die."""

from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from tests.support.cluster import Cluster, eventually
from tiflow.spec.model import Command, JobSpec, TaskSpec


def test_a_schedule_starts_one_job_per_time_although_leaders_die(new_cluster: Callable[..., Cluster], tmp_path: Path):
    """The schedule starts a job every second, and each must run exactly once. The leader is killed three times."""
    cluster = new_cluster(master_config={"keepalive-ttl": "600s"})  # a slow election must not restart a task
    client, ran = cluster.client(), tmp_path / "ran"
    ran.touch()
    spec = JobSpec("", TaskSpec(Command(("sh", "-c", f"echo $TIFLOW_JOB_ID >> {ran}"))))
    client.schedules.create("tick", spec, "* * * * * *", overlap="allow")

    for _ in range(3):
        seen = len(ran.read_text().splitlines())
        eventually(lambda seen=seen: len(ran.read_text().splitlines()) >= seen + 2, within_s=30)
        leader = cluster.wait_leader()
        cluster.kill(leader)
        cluster.wait_leader(other_than=leader)
        cluster.restart(leader)
    seen = len(ran.read_text().splitlines())
    eventually(lambda: len(ran.read_text().splitlines()) >= seen + 2, within_s=30)
    client.schedules.pause("tick")

    runs = client.jobs(schedule="tick")
    ids = [run.id for run in reversed(runs)]
    eventually(lambda: all(client.job(id).info().state == "succeeded" for id in ids), within_s=30)
    assert sorted(ran.read_text().splitlines()) == sorted(ids)
    times = [datetime.strptime(id, "tick-%Y%m%dT%H%M%SZ").replace(tzinfo=UTC) for id in ids]
    assert times == [times[0] + timedelta(seconds=number) for number in range(len(times))]
    assert len(times) >= 8


@pytest.mark.tier(2)
def test_a_backfill_continues_under_the_next_leader(new_cluster: Callable[..., Cluster], tmp_path: Path):
    cluster = new_cluster()
    client, ran, gate = cluster.client(), tmp_path / "ran", tmp_path / "gate"
    script = f"echo {{scheduled_date}} $TIFLOW_SCHEDULED_AT >> {ran}; until [ -e {gate} ]; do sleep 0.05; done"
    spec = JobSpec("", TaskSpec(Command(("sh", "-c", script))))
    client.schedules.create("daily", spec, "@daily", timezone="Asia/Tokyo", paused=True)
    client.schedules.backfill("daily", "2025-01-01", "2025-01-05")
    eventually(ran.exists)

    leader = cluster.wait_leader()
    cluster.kill(leader)
    gate.touch()
    cluster.wait_leader(other_than=leader)

    eventually(lambda: client.schedules.get("daily").backfill.state == "ended", within_s=60)
    assert len(client.jobs(schedule="daily")) == 5
    lines = list(dict.fromkeys(ran.read_text().splitlines()))  # a task runs again if its executor's lease has expired
    assert lines == [f"2025-01-0{day} 2025-01-0{day}T00:00:00+09:00" for day in range(1, 6)]
