"""`on-failure` and `on-success` with secrets, commands and job files."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

import tiflow
from tests.support.calls import start_command
from tests.support.cluster import Cluster, eventually
from tests.support.webhooks import Receiver, receiving


@pytest.fixture
def receiver() -> Iterator[Receiver]:
    with receiving() as server:
        yield server


@pytest.mark.tier(2)
@pytest.mark.usefixtures("admin")
def test_secrets_commands_and_jobs_follow_a_job(cluster: Cluster, receiver: Receiver, tmp_path: Path):
    client = cluster.client()
    client.secrets.put("default/hook", receiver.url.replace("//", "//ada:p%40ss@"))
    (tmp_path / "sent.txt").write_text("sent with the first job: ")
    (tmp_path / "next.toml").write_text("""
        argv = ["sh", "-c", 'cat sent.txt; echo "$TIFLOW_EVENT_TEXT"']
        inputs = ["sent.txt"]
        result = "stdout"
        on-success = "secret:default/hook"
    """)
    (tmp_path / "first.toml").write_text("""
        on-success = "next.toml"
        argv = ["true"]
    """)

    first = client.start(tiflow.load_job(tmp_path / "first.toml", id="first"))
    command = ["sh", "-c", 'echo "$TIFLOW_EVENT" > "$0"', tmp_path / "event.json"]
    stuck = start_command(client, ["true"], selectors=["gpu"], expires=0.01, on_failure=command)

    assert [(result.index, result.state) for result in first.results(details=True)] == [(0, "succeeded")]
    second = client.job(first.info().follow_up.id)
    assert [result.strip() for result in second.results()] == ["sent with the first job: Job first has finished"]
    eventually(lambda: second.info().follow_up.state == "succeeded")
    assert ([event["job_id"] for _, event in receiver.posts], receiver.logins) == (
        [second.id],
        ["Basic YWRhOnBAc3M="],
    )
    eventually(lambda: (found := stuck.info().follow_up) and found.state == "succeeded")
    event = json.loads((tmp_path / "event.json").read_text())
    assert (event["state"], event["started_at_ms"], "expires" in event["error"]) == ("failed", None, True)
    client.secrets.delete("default/hook")
