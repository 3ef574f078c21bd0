"""Options that take effect in the scheduler and on executors."""

import os

import pytest

import tiflow
from tests.support.calls import start, start_command
from tests.support.cluster import Cluster

pytestmark = pytest.mark.tier(2)


def test_concurrency_limits_the_running_tasks_of_a_job(cluster: Cluster, tmp_path):
    script = 'mkdir "$0" && sleep 0.05 && rmdir "$0"'

    job = start_command(cluster.client(), ["sh", "-c", script, tmp_path / "lock"], count=8, concurrency=1)

    assert job.wait(60).state == "succeeded"


def test_executors_expand_variables(cluster: Cluster):
    client, env = cluster.client(), {"PATH": "/opt/bin:$PATH"}

    assert start_command(client, ["printenv", "PATH"], env=env, result="stdout").result(60).startswith("/opt/bin:/")
    assert start(client, os.getenv, "PATH", env=env).result(60).startswith("/opt/bin:/")
    with pytest.raises(tiflow.TaskFailed, match="MISSING is not set"):
        start(client, os.getenv, "A", env={"A": "$MISSING"}).result(60)
