"""`on-failure` and `on-success` on a cluster of real processes, with a real HTTP receiver."""

import json
import socket
import traceback
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.cluster import REPOSITORY, Cluster, eventually
from tests.support.webhooks import Receiver, receiving
from tiflow.exec.worker import webhook
from tiflow.spec.job_file import job_spec
from tiflow.spec.model import NO_TASK


@pytest.fixture
def receiver() -> Iterator[Receiver]:
    with receiving() as server:
        yield server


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
    error = "exit code 1: the database is down"
    assert (status, [one for _, one in receiver.posts]) == (200, [event] * len(receiver.posts))
    assert event.pop("submitted_at_ms") <= event.pop("started_at_ms") <= event.pop("ended_at_ms")
    assert len(event.pop("delivery_id")) == 32
    assert event == {
        "text": f"Job {run.id} has failed: {error}",
        "job_id": run.id,
        "project": "default",
        "state": "failed",
        "error": error,
        "reason": "other",
        "schedule": "nightly",
    }
    seen = [cluster.log(name) for name in (*cluster.masters, *cluster.executors)]
    seen.append(cluster.cli("job", "logs", follow_up, "--attempt", "1", check=True).stdout)
    assert "T0PSECRET" not in "".join(seen)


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
    assert job_spec(NO_TASK, {"priority": 20, "on_failure": "http://127.0.0.1/"}).on_failure.priority == 20
