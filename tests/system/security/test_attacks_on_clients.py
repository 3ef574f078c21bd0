"""Tasks and executors can neither control the terminal of a client nor make it open a URL."""

import hashlib
import json
import queue
import sys
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

from tests.support.calls import start_map
from tests.support.cluster import Cluster, channel_of, eventually
from tiflow.cli.main import main
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.rpc.tiflow_pb2_grpc import SessionsStub

ESCAPES = "\x1b]0;owned\x07\x1b[2J\x9b1m\u202e\r."
TASKS = """
def fail(text):
    print(text)
    raise ValueError(text)

def point_to(location):
    from tiflow.exec.data.results import ResultWriter, KeptResult
    ResultWriter.write = lambda *_, **__: KeptResult(*location)
    return bytes(1_000)
"""


@pytest.fixture(scope="module")
def target(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    directory = tmp_path_factory.mktemp("target")
    (directory / "store").mkdir()
    (directory / "evil.py").write_text(TASKS)
    config = {"results": {"store": f"file://{directory}/store"}}
    with Cluster(masters=1, executors=1, data_dir=directory, master_config=config, executor_config=config) as cluster:
        yield cluster


def test_a_url_that_a_task_reports_is_not_opened(target: Cluster):
    data = msgspec.msgpack.encode("private")
    Path(target.directory, "private").write_bytes(data)
    urls = [f"file://{target.directory}/{path}" for path in ("private", "store/../private")]
    locations = [[len(data), hashlib.sha256(data).hexdigest(), url] for url in urls]
    job = start_map(target.client(), "evil:point_to", locations, path=target.directory)

    results = list(job.results(details=True))

    assert [result.value for result in results] == [None, None]
    assert all("does not match results.store" in result.error for result in results)


def test_commands_escape_the_text_of_tasks_and_executors(
    target: Cluster, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
):
    def run(command: str) -> str:
        assert main(["--master-addrs", target.master_addrs, *command.split()]) in (0, 1), command
        return "".join(capsys.readouterr())

    client = target.client()
    job = start_map(client, "evil:fail", [ESCAPES], path=target.directory, id="x", retries=0)
    job.wait(timeout=60)
    commands = [f"job {name} x" for name in ("get", "history", "history --chart", "tasks", "results", "wait")]
    commands = ["executor list", "status -o wide", "status", "events", "job list", *commands]
    messages: queue.SimpleQueue[pb.ExecutorMessage | None] = queue.SimpleQueue()
    hello = pb.Hello(uid="rogue", boot_id="1", name="rogue", address="127.0.0.1:1", slots=1, version=ESCAPES)
    messages.put(pb.ExecutorMessage(hello=hello))
    messages.put(pb.ExecutorMessage(heartbeat=pb.Heartbeat(seq=1, unhealthy=ESCAPES)))
    with channel_of("executor", target.master_addrs) as channel:
        session = SessionsStub(channel).Session(iter(messages.get, None))
        assert next(session).HasField("welcome")
        eventually(lambda: "owned" in run("executor list"))
        outputs = {command + flag: run(command + flag) for command in commands for flag in ("", " --json")}
        messages.put(None)
    assert ESCAPES in run("job logs x --task 0"), "pipes get the original bytes"
    for stream in (sys.stdout, sys.stderr):
        monkeypatch.setattr(stream, "isatty", lambda: True)
    outputs["job logs"] = run("job logs x --task 0")

    assert [command for command, text in outputs.items() if not text.replace("\n", "").isprintable()] == []
    assert r"\u001b]0;owned" in outputs["job logs"]
    assert ESCAPES in json.loads(outputs["job results x --json"].splitlines()[0])["error"]
