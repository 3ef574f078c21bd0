"""`on-failure` and `on-success` on a cluster of real processes, with a real HTTP receiver."""

import json
import socket
import threading
import traceback
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest

import tiflow
from tests.support.cluster import REPOSITORY, Cluster, eventually
from tiflow.exec.worker import webhook
from tiflow.spec.job_file import job_spec


class Receiver(ThreadingHTTPServer):
    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.status = 200
        self.posts: list[tuple[int, dict[str, Any]]] = []  #: with the status of their answers
        self.logins: list[str | None] = []
        self.url = f"http://127.0.0.1:{self.server_port}/T0PSECRET"


class _Handler(BaseHTTPRequestHandler):
    server: Receiver

    def do_POST(self) -> None:
        status, body = self.server.status, self.rfile.read(int(self.headers["Content-Length"]))
        self.server.logins.append(self.headers["Authorization"])
        self.server.posts.append((status, json.loads(body)))
        self.send_response(status)
        self.send_header("Location", "/login")
        self.end_headers()

    def do_GET(self) -> None:
        self.send_response(200)
        self.end_headers()


@pytest.fixture
def receiver() -> Iterator[Receiver]:
    with Receiver() as server:
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        yield server
        server.shutdown()


def test_the_failure_of_a_scheduled_run_is_delivered_after_all_masters_were_killed(
    new_cluster: Callable[..., Cluster], receiver: Receiver
):
    cluster = new_cluster(executors=1)
    client, receiver.status = cluster.client(), 302  # a redirect to a page that says 200
    file = str(REPOSITORY / "examples" / "nightly.toml")
    create = ("deploy", "--id", "nightly", "--cron", "30 2 * * *", "--paused", file)
    cluster.cli(*create, "--on-failure", receiver.url, check=True)
    assert client.schedules.get("nightly").on_failure == "URL"

    run = client.schedules.trigger("nightly")
    eventually(lambda: (found := run.info().follow_up) and "HTTP status 302" in found.reason)
    receiver.status, follow_up = 503, run.info().follow_up.id
    shown = cluster.cli("job", "get", run.id, check=True).stdout
    assert f"tiflow job logs {follow_up}" in shown
    assert "failed: NotDelivered: the receiver answered with HTTP status" in shown
    assert " failed " in cluster.cli("schedule", "list", check=True).stdout
    run.delete()
    leader = cluster.wait_leader()
    cluster.kill(leader)
    cluster.wait_leader(other_than=leader)
    for name in cluster.masters:
        if name != leader:
            cluster.kill(name)
    assert 200 not in dict(receiver.posts)
    for name in cluster.masters:
        cluster.restart(name)
    receiver.status = 200

    assert client.job(follow_up).wait(timeout=60).state == "succeeded"
    status, event = receiver.posts[-1]
    error = "task main/0: exit code 1: the database is down"
    assert (status, [one for _, one in receiver.posts]) == (200, [event] * len(receiver.posts))
    assert event.pop("submitted_at_ms") <= event.pop("started_at_ms") <= event.pop("ended_at_ms")
    assert len(event.pop("delivery_id")) == 32
    assert event == {
        "text": f"Job {run.id} has failed: {error}",
        "job_id": run.id,
        "project": "default",
        "state": "failed",
        "error": error,
        "schedule": "nightly",
    }
    seen = [cluster.log(name) for name in (*cluster.masters, *cluster.executors)]
    seen.append(cluster.cli("job", "logs", follow_up, "--attempt", "1", check=True).stdout)
    assert "T0PSECRET" not in "".join(seen)


def test_secrets_commands_and_jobs_follow_a_job(
    new_cluster: Callable[..., Cluster], receiver: Receiver, tmp_path: Path
):
    client = new_cluster(masters=1, executors=1).client()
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
    stuck = client.command(["true"], selectors=["gpu"], expires=0.01, on_failure=command)

    assert [(result.group, result.state) for result in first.results(details=True)] == [("main", "succeeded")]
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


@pytest.mark.parametrize("answer", [b"POST /T0PSECRET\r\n", b"HTTP/1.1 302 x\r\nLocation: http://[T0PSECRET\r\n\r\n"])
def test_an_odd_answer_is_not_repeated_in_the_error(answer: bytes, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("TIFLOW_EVENT", json.dumps({"text": "", "delivery_id": "d"}))
    with socket.create_server(("127.0.0.1", 0)) as server, ThreadPoolExecutor() as threads:
        posted = threads.submit(webhook.post, f"http://127.0.0.1:{server.getsockname()[1]}/T0PSECRET")
        with server.accept()[0] as connection:
            connection.sendall(answer)
            error = posted.exception()

    assert isinstance(error, webhook.NotDelivered)
    assert "T0PSECRET" not in "".join(traceback.format_exception(error))


def test_a_notification_does_not_pass_other_jobs():
    assert job_spec((), {"priority": 20, "on_failure": "http://127.0.0.1/"}).on_failure.priority == 20
