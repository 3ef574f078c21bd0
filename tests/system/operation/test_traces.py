"""Traces arrive at a receiver of OTLP over HTTP."""

import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import pytest
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest
from opentelemetry.proto.trace.v1.trace_pb2 import Span

import tiflow
from tests.support.calls import start_map
from tests.support.cluster import SLOWDOWN, Cluster, eventually

STEPS = ["submit", "commit", "wait", "place", "start", "run", "finish"]


class Handler(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        assert self.path == "/v1/traces"
        request = ExportTraceServiceRequest.FromString(self.rfile.read(int(self.headers["Content-Length"])))
        self.server.spans += request.resource_spans[0].scope_spans[0].spans
        self.send_response_only(200)
        self.end_headers()


class Receiver(HTTPServer):
    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.spans: list[Span] = []

    def trace(self, traceparent: str) -> dict[str, Span]:
        """Wait for the trace of a task, and return its spans by name."""
        _, trace_id, parent_id, _ = map(bytes.fromhex, traceparent.split("-"))
        eventually(lambda: any(span.trace_id == trace_id and span.name == "task" for span in self.spans), 30)
        spans = {span.name: span for span in self.spans if span.trace_id == trace_id}
        assert spans["run"].span_id == parent_id
        return spans


@pytest.fixture
def receiver() -> Iterator[Receiver]:
    with Receiver() as server:
        threading.Thread(target=server.serve_forever, args=(0.05,)).start()
        yield server
        server.shutdown()


def attribute(trace: dict[str, Span], name: str) -> object:
    return next(one.value.ListFields()[0][1] for one in trace["task"].attributes if one.key == f"tiflow.{name}")


def traceparent(job: tiflow.Job[Any], attempt: int = 1) -> str:
    return next(job.logs(attempt=attempt, follow=True)).data.decode()


def start(new_cluster: Callable[..., Cluster], receiver: Receiver, share: float) -> Cluster:
    config = {"traces": {"endpoint": f"http://127.0.0.1:{receiver.server_port}", "share": share}}
    return new_cluster(masters=1, executors=1, master_config=config, env={"OTEL_BSP_SCHEDULE_DELAY": "50"})


def test_a_trace_has_the_steps_and_the_outcome_of_an_attempt(receiver: Receiver, new_cluster: Callable[..., Cluster]):
    cluster = start(new_cluster, receiver, 1)
    client = cluster.client()
    script = "echo $TRACEPARENT; sleep 0.1; [ $TIFLOW_ATTEMPT = 2 ] || exit 3"
    job = client.command(["sh", "-c", script], retries=2, backoff=0.01)
    job.wait()
    first, second = (receiver.trace(traceparent(job, attempt)) for attempt in (1, 2))
    assert (list(first), list(second)) == ([*STEPS, "task"], [*STEPS[3:], "task"])
    assert {first[name].parent_span_id for name in STEPS} == {first["task"].span_id}
    times = [at for name in STEPS for at in (first[name].start_time_unix_nano, first[name].end_time_unix_nano)]
    assert times == sorted(times)
    assert first["run"].end_time_unix_nano - first["run"].start_time_unix_nano > 0.09e9
    assert "exit code 3" in first["task"].status.message
    assert [attribute(second, name) for name in ("job", "attempt", "outcome")] == [job.id, 2, "succeeded"]

    lost = traceparent(client.command(["sh", "-c", "echo $TRACEPARENT; exec sleep 1000"]))
    cluster.kill("e1")
    assert attribute(receiver.trace(lost), "outcome") == "lost"


def test_a_share_is_sampled_at_a_limited_rate(receiver: Receiver, new_cluster: Callable[..., Cluster]):
    client = start(new_cluster, receiver, 0.5).client()
    began_s = time.monotonic()
    results = start_map(client, "os:getenv", ["TRACEPARENT"] * 5_000).results()
    sampled = {index: value for index, value in enumerate(results) if value is not None}
    assert 50 <= len(sampled) <= 100 * (time.monotonic() - began_s + 1)
    assert 15 < sum(index < 100 for index in sampled) < 85
    for index, value in sampled.items():
        assert attribute(receiver.trace(value), "index") == index


@pytest.mark.parametrize(
    ("setting", "error"),
    [
        ('endpoint = "http://127.0.0.1:1"', "pip install 'tiflow[otel]'"),
        ('endpoint = "collector:4318"', "for example http://"),
        ("share = 0", "must be above 0"),
    ],
)
def test_a_master_without_the_extra_explains_its_settings(tmp_path: Path, setting: str, error: str):
    (tmp_path / "master.toml").write_text(f"[traces]\n{setting}")
    code = "import sys; sys.modules['opentelemetry'] = None; from tiflow.cli.main import main; main()"
    argv = [sys.executable, "-c", code, "master", "--config", "master.toml"]
    assert error in subprocess.run(argv, cwd=tmp_path, capture_output=True, text=True, timeout=30 * SLOWDOWN).stderr
