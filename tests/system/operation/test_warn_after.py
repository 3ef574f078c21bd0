"""`warn_after` works wherever options can be set, and under each leader."""

from pathlib import Path

from tests.support.apps import write_app
from tests.support.calls import start_command
from tests.support.cluster import eventually
from tests.support.rest import Http

TASKS = """
@tiflow.workflow(cron="@every 1s", warn_after=0.1)
def nightly():
    tiflow.sleep("1h")

@tiflow.task
def poll():
    raise tiflow.Snooze("1h", reason="status 429")
"""


def test_overdue_jobs_are_listed_by_the_next_leader_too(new_cluster, tmp_path: Path):
    cluster = new_cluster(executors=1, slots=8)
    client = cluster.client()
    client.apps.deploy(write_app(tmp_path, TASKS, app="shop"))
    job = client.function("shop/poll").options(id="poll", warn_after=0.1).start()
    Http.of(cluster)("POST", "jobs", {"argv": ["sleep", "601"], "warn_after": 0.1})
    (tmp_path / "job.toml").write_text('argv = ["sleep", "602"]\nwarn-after = 0.1\n')
    cluster.cli("job", "run", "-d", str(tmp_path / "job.toml"), check=True)
    cluster.cli("job", "run", "-d", "--set", "warn-after=0.1", "--", "sleep", "603", check=True)
    start_command(client, ["sleep", "604"], warn_after="1h")
    expected = {"shop/nightly", "shop/poll", "sleep 601", "sleep 602", "sleep 603"}

    def overdue() -> set[str]:
        return {one.function for one in client.admin.overview().problems if one.state == "overdue"}

    eventually(lambda: overdue() == expected)
    eventually(lambda: job.info().is_snoozed)
    assert "snoozed" in cluster.cli("job", "list", "--state", "snoozed").stdout
    leader = cluster.wait_leader()
    cluster.kill(leader)
    cluster.wait_leader(other_than=leader)
    job.cancel()
    eventually(lambda: overdue() == expected - {"shop/poll"})
