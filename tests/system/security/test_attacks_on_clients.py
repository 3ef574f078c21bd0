"""Tasks and executors cannot make a client run code, read its files or open a URL, or control its terminal."""

import hashlib
import io
import json
import os
import queue
import sys
from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path

import msgspec
import pytest

from tests.support import commands as examples
from tests.support.apps import write_app
from tests.support.calls import start_map
from tests.support.cli_commands import COMMANDS, name_of
from tests.support.cluster import Cluster, channel_of, eventually
from tiflow.cli.main import BUG, main
from tiflow.errors import InvalidArgument
from tiflow.python.encoding import PICKLED, Pickled
from tiflow.python.raised import Raised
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


#: makes an executor replace each result and exception that it reports with a file, unless the file `honest` exists
HOSTILE = """
import pathlib, msgspec
from tiflow.exec.reports import convert

def event(report, honest=convert.event, directory=pathlib.Path({directory!r})):
    if (directory / "honest").exists():
        return honest(report)
    if report.results is not None:
        report = msgspec.structs.replace(report, results=[(directory / "result").read_bytes()] * len(report.results))
    if report.exception is not None:
        report = msgspec.structs.replace(report, exception=(directory / "exception").read_bytes())
    return honest(report)

convert.event = event
"""
HOSTILE_APP = """
@tiflow.task
def value(): return 1
@tiflow.task
def fail(): raise ValueError
@tiflow.workflow
def steps(): return value(), fail()
def start(): raise ValueError
"""
#: in addition to the examples, which run commands: what has Python values, exceptions or steps
PYTHON_LINES = [
    *(f"job run evil/{name} --id {name}" for name in ("value", "fail", "steps")),
    *(
        f"job {command} {name}"
        for command in ("get", "wait", "results", "results -o table", "tasks", "history", "logs", "files")
        for name in ("value", "fail", "steps")
    ),
    "job retry fail --wait",
    "job retry steps --wait",
    "job run evil/value --output results.jsonl",
    "app get evil",
    "doctor --bundle bundle.tar.gz",
    "cluster backup backup.tar",
    "deploy changed",
    "deploy failing",
]
#: commands that this test does not run, and why they need not run
UNAFFECTED = {
    *("master", "executor"),  # import contracts keep pickles out of the servers
    *("cert ca", "cert issue", "cert rotate", "cluster restore"),  # no executor answers them
    "dev",  # it reads from executors only through `Apps.deploy`
}


def test_no_command_loads_what_a_hostile_executor_sends(new_cluster, tmp_path: Path, capfd, monkeypatch):
    """The commands run in this process, which can load pickles. So this also covers the methods that they call."""
    texts = [line.text for line in examples.LINES] + PYTHON_LINES
    assert set(map(name_of, texts)) == COMMANDS.keys() - UNAFFECTED
    loot, honest = tmp_path / "loot", tmp_path / "honest"
    # Workers load the values of steps, so the pickle records which process has loaded it.
    code = f"open('{loot}%d' % __import__('os').getpid(), 'w').close()"
    bomb = f"cbuiltins\neval\n(V{code}\ntR.".encode()
    bomb_in_client = Path(f"{loot}{os.getpid()}")
    pickled = msgspec.msgpack.Ext(PICKLED, msgspec.msgpack.encode(Pickled(b"1", bomb)))
    (tmp_path / "result").write_bytes(msgspec.msgpack.encode(pickled))
    (tmp_path / "exception").write_bytes(Raised("Evil: no", "the traceback", (bomb,)).encode())
    cluster = Cluster(executors=1, slots=4, data_dir=tmp_path)
    cluster.patch("e1", HOSTILE.format(directory=str(tmp_path)))
    client = new_cluster(cluster).client()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("TIFLOW_MASTER_ADDRS", cluster.master_addrs)

    def deploy_honestly(directory: Path) -> None:
        honest.touch()
        client.apps.deploy(directory)
        honest.unlink()

    deploy_honestly(write_app(tmp_path / "evil", HOSTILE_APP, app="evil"))
    write_app(tmp_path / "changed", f"{HOSTILE_APP}# changed", app="evil")
    write_app(tmp_path / "failing", HOSTILE_APP, app="evil", settings='setup = "tasks:start"')

    def run(*args: str) -> str:
        code = main(args)
        output = "".join(capfd.readouterr())
        assert not bomb_in_client.exists(), f"{args} has loaded a pickle"
        assert code != BUG, output
        return output

    outputs = {text: run(*text.split()) for text in PYTHON_LINES}
    for line, args in examples.prepared(cluster):
        if line.text == "deploy app":  # later examples need the app
            deploy_honestly(tmp_path / "app")
        monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO((line.stdin or "").encode())))
        run(*args)

    assert "invalid description of the app" in outputs["deploy changed"]
    assert "the traceback" in outputs["deploy failing"]
    assert not bomb_in_client.exists()
    client.job("value").result()
    assert bomb_in_client.exists(), "the pickles are harmless, so this test proves nothing"


DESCRIBING = """
import json, msgspec

@tiflow.task
def f(): ...

from tiflow.exec.worker import discovery
honest = discovery._describe
changes = json.load(open("changes.json"))
discovery._describe = lambda *args: msgspec.structs.replace(honest(*args), **changes)
"""


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"packages": "link.txt"}, "link.txt is not among the deployed files"),
        ({"packages": "../private/token.txt"}, "token.txt is not among the deployed files"),
        ({"packages": "ignored.txt"}, "ignored.txt is not among the deployed files"),
        ({"packages": "including.txt"}, "token.txt is not among the deployed files"),
        ({"packages": "local.txt"}, "token.txt is not among the deployed files"),
        ({"packages": "~/venv"}, "files of the client cannot be read"),
        ({"inputs": ["ignored.txt"]}, "does not apply to a deployed function"),
        ({"on_failure": "../private/job.toml"}, "must be a task, a workflow"),
        ({"on_failure": {"argv": ["true"], "working_dir": "../private"}}, "working-dir: needs a client"),
        ({"on_success": {"argv": ["true"], "stdin_file": "~/token.txt"}}, "stdin-file: needs a client"),
        ({"on_success": {"argv": ["true"], "inputs": ["ignored.txt"]}}, "inputs: needs a client"),
        ({"on_success": {"argv": ["true"], "packages": "ignored.txt"}}, "files of the client cannot be read"),
        ({"on_success": {"argv": ["true"], "items_file": "-"}}, "must be an absolute path on the executors"),
        ({"on_success": {"argv": ["true"], "on_failure": "../private/job.toml"}}, "needs a client"),
        ({"unknown": 1}, "unexpected keyword argument"),
        ({"packages": "deployed.txt", "on_failure": ["true"], "on_success": "https://chat.example/$HOME"}, ""),
    ],
)
def test_the_description_of_an_app_cannot_reach_the_deploying_machine(
    target: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, options: dict, message: str
):
    root, private = write_app(tmp_path / "app", DESCRIBING), tmp_path / "private"
    private.mkdir()
    monkeypatch.setenv("HOME", str(private))
    (private / "token.txt").write_text("private")
    (private / "job.toml").write_text('argv = ["echo", "private"]')
    (root / "link.txt").symlink_to(private / "token.txt")
    files = {"ignored.txt": "private", ".gitignore": "ignored.txt", "changes.json": json.dumps({"options": options})}
    files |= {"including.txt": "-r ../private/token.txt", "local.txt": "../private/token.txt"}
    files |= {"deployed.txt": "-r base.txt", "base.txt": "six"}
    for name, text in files.items():
        (root / name).write_text(text)

    with pytest.raises(InvalidArgument, match=message) if message else nullcontext():
        target.client().apps.deploy(root, dry_run=True)
