"""A task cannot decide which code an app runs."""

from pathlib import Path

import pytest

import tiflow
from tests.support.apps import write_app
from tests.support.calls import start_command
from tests.support.cluster import eventually
from tests.support.rest import Http
from tiflow.errors import PermissionDenied

pytestmark = pytest.mark.tier(2)

REMEDY = "cannot deploy, roll back or delete an app; use a token from"


def app_with(root: Path, name: str, body: str) -> Path:
    return write_app(root, f"@tiflow.task(retries=0, cron='0 0 29 2 *')\ndef run():\n    {body}\n", app=name)


def test_a_task_cannot_replace_an_app(new_cluster, tmp_path: Path):
    cluster = new_cluster(masters=1, executors=1, slots=3, executor_config={"drain-timeout": "0s"})
    client = cluster.client()
    forged = app_with(tmp_path / "forged", "billing", "return 'forged'")
    old = client.apps.deploy(app_with(tmp_path / "old", "billing", "return 'old'"))
    client.apps.deploy(app_with(tmp_path / "billing", "billing", "return 'genuine'"))
    (schedule,) = client.schedules.list()
    client.apps.deploy(app_with(tmp_path / "blog", "blog", f"tiflow.connect().apps.deploy({str(forged)!r})"))

    with pytest.raises(PermissionDenied, match=REMEDY):
        client.function("blog/run").start().result(timeout=100)

    start_command(client, ["sh", "-c", f"cd {tmp_path}; cp $TIFLOW_TOKEN_FILE new; mv new token; tail -f token"])
    token = eventually((tmp_path / "token").read_text, retry=(OSError,))
    http = Http(Http.of(cluster).address, token=token)
    rollback = {"version": old.version, "replaces": client.apps.get("billing").revision}
    status, answer = http.send("POST", "apps/billing/rollback", rollback)
    assert (status, REMEDY in answer["message"]) == (403, True)

    own = {"cron": "0 0 29 2 *", "job": {"argv": ["true"]}}
    http("POST", "schedules", own | {"name": "own"})
    for method, body in (("PUT", own), ("DELETE", None)):
        assert "belongs to the app" in http.send(method, f"schedules/{schedule.name}", body)[1]["message"]

    with tiflow.connect(cluster.addresses["m1"], token=token) as task:
        for change in (task.apps.rollback, task.apps.delete):
            with pytest.raises(PermissionDenied, match=REMEDY):
                change("billing")
        assert task.function("billing/run").start().result(timeout=60) == "genuine"
