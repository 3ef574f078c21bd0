"""Expensive requests, floods of connections and a lack of open files. All share one cluster; see `target`."""

import os
import resource
import socket
import ssl
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any
from urllib.request import HTTPSHandler, ProxyHandler, build_opener
from uuid import uuid4

import pytest
from msgspec import Raw

from tests.support.cluster import eventually
from tests.system.security.probe import HARD_FILES
from tests.system.security.target import TIMEOUT_S, Target
from tiflow.raft.wire import raft_pb2
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.rpc.api import codec
from tiflow.rpc.api.apps import DeployApp
from tiflow.rpc.api.attempts import ListTasks
from tiflow.rpc.api.call_streams import SubmitCalls
from tiflow.rpc.api.cluster import RaftSnapshot, RaftStatus
from tiflow.rpc.api.jobs import CancelJob
from tiflow.rpc.api.methods import METHODS
from tiflow.rpc.api.repairs import RetryJob
from tiflow.rpc.api.request import Request
from tiflow.rpc.api.schedules import CreateSchedule, GetSchedule
from tiflow.rpc.api.starts import SubmitJob
from tiflow.spec.data.items import items_encode
from tiflow.spec.model import Command, JobSpec, Python, Selector, TaskSpec

SESSION = "/tiflow.internal.Sessions/Session"
RAFT = "/tiflow.raft.v1.Raft"
TRUE = Command(("true",))
NOWHERE = (Selector("nowhere", "exists"),)
TOO_MANY = "must have at most 50000 keys and values"

Check = Callable[[Callable[[], str], str], None]


@pytest.fixture(params=["answers", pytest.param("steps", marks=pytest.mark.tier(3))])
def check(request: pytest.FixtureRequest, target: Target) -> Check:
    """A function that runs an attack and checks its answer. The variant `steps` also measures the event loops."""
    if request.param == "steps":
        return target.check_steps
    return target.check_answer


def array(value: Any, count: int) -> Any:
    return Raw(b"\xdd" + count.to_bytes(4, "big") + codec.encode(value) * count)


def task(work: Any = TRUE, **fields: Any) -> TaskSpec:
    return TaskSpec(work, **{"selectors": NOWHERE} | fields)


def submit(spec: Any, id: str = "") -> SubmitJob:
    return SubmitJob(JobSpec(id or uuid4().hex, spec), uuid4().hex, int(time.time() * 1_000))


def regexes(pattern: str, count: int) -> list[Selector]:
    return [Selector("k", "regex", (uuid4().hex[:4] + pattern,)) for _ in range(count)]


REQUESTS: dict[str, tuple[Callable[[], Request[Any]], str]] = {
    "tasks": (lambda: submit(array(TaskSpec(TRUE), 50_000)), TOO_MANY),
    "fewer tasks": (lambda: submit(array(TaskSpec(TRUE), 4_500)), "spec.task"),
    "selectors": (lambda: submit(task(selectors=array(Selector("k"), 300_000))), TOO_MANY),
    "arguments": (lambda: submit(task(Command(array("a", 49_000)))), "accepted"),
    "all selectors": (lambda: submit(task(selectors=NOWHERE * 32)), "accepted"),
    "items": (lambda: submit(task(items=items_encode([[]] * 256) * 4_000, count=1_024_000)), "accepted"),
    "one item": (lambda: submit(task(items=items_encode([array([], 2_000_000)]))), TOO_MANY),
    "nesting": (lambda: submit(task(items=[b"\x91" * 2_000_000])), "is not a msgpack array"),
    "function": (lambda: submit(task(Python("a." * 1_000_000))), "must be MODULE:FUNCTION"),
    "id": (lambda: submit(task(), "\0" * 2_000_000), "NUL character"),
    "regexes": (lambda: submit(task(selectors=regexes("a{250}", 32))), "16 diff"),
    "allowed regexes": (lambda: submit(task(selectors=regexes("a{0,140}", 16))), "accepted"),
    "repetitions": (lambda: submit(task(selectors=regexes("a{0,1000}" * 28, 1))), "300 instructions"),
    "classes": (lambda: submit(task(selectors=regexes("(?i)" + r"\PL{0}" * 40, 16))), "Unicode classes"),
    "follow": (lambda: SubmitCalls(follow=array(1, 40_000)), "length <= 10000"),
    "ranges": (lambda: RetryJob("j", "t", tasks=array((0, 1), 700_000)), TOO_MANY),
}


@pytest.mark.parametrize("name", REQUESTS)
def test_an_expensive_request_does_not_stall_a_master(target: Target, check: Check, name: str):
    request, answer = REQUESTS[name]
    check(lambda: target.ask(request(), to=target.follower), answer)


def test_every_method_counts_values_before_it_decodes_them(target: Target):
    for kind in METHODS.values():
        is_deploy = kind is DeployApp
        data = codec.encode({"spec": array([], 400_000 if is_deploy else 60_000)})
        refusal = "must have at most 300000 keys and values" if is_deploy else TOO_MANY
        is_small = kind.streams and not kind.is_duplex
        assert ("must have at most 32768 bytes" if is_small else refusal) in target.send(codec.path(kind), data)


def test_a_small_request_about_an_expensive_object_does_not_stall_a_master(target: Target, check: Check):
    large_id, rare_name, many_id = (f"{word}-{uuid4().hex}" for word in ("large", "rare", "many"))
    items = items_encode([array([], 10_000)] * 50)
    job = submit(task(Python("a:b"), items=items, count=50), large_id)
    rare = CreateSchedule(rare_name, submit(task()).spec, "0 0 * 2 1#5", "UTC", "skip", "skip", "t")
    for request in job, rare, submit(task(count=1_000_000), many_id):
        assert target.ask(request) == "accepted"

    def retry() -> str:
        target.ask(CancelJob(many_id))
        return target.ask(RetryJob(many_id, uuid4().hex, tasks=((0, 1_000_000),) * 1_000))

    check(lambda: target.ask(ListTasks(large_id)), "accepted")
    check(lambda: target.ask(GetSchedule(rare_name, times=100)), "accepted")
    check(retry, "accepted")


def executor_message(**body: Any) -> bytes:
    return pb.ExecutorMessage(**body).SerializeToString()


def test_huge_messages_of_executors_and_masters_do_not_stall_a_master(target: Target, check: Check):
    labels = executor_message(hello=pb.Hello(labels={str(n): "" for n in range(100_000)}))
    held = executor_message(hello=pb.Hello(held=range(500_000)))
    # protobuf merges messages that follow each other
    events = executor_message(events=pb.Events(events=[pb.TaskEvent()] * 1_000)) * 1_000
    batch = raft_pb2.Batch(messages=[raft_pb2.Message()]).SerializeToString() * 2_000_000
    results = executor_message(events={"events": [{"stop": 1, "results": codec.encode(array([0, ""], 700_000))}]})
    kept = executor_message(kept=pb.Kept(job_uids=range(500_000)))

    def session() -> str:
        name = uuid4().hex
        hello = pb.Hello(uid=name, boot_id=name, name=name, address="127.0.0.1:1", slots=1, draining=True)
        return target.send(
            SESSION, executor_message(hello=hello), events, results, kept, executor_message(goodbye={})
        )

    check(lambda: target.send(SESSION, labels), "at most 5000 fields")
    check(lambda: target.send(SESSION, held), "held: must have")
    check(lambda: target.send(SESSION, kept), "kept: must have")
    check(session, "accepted")
    check(lambda: target.send(f"{RAFT}/Stream", batch), "must be a Hello")
    eventually(lambda: "executor_message_ignored" in target.cluster.log(target.leader))


def test_a_flood_of_refused_callers_affects_no_other_caller(target: Target):
    for _ in range(300):
        hello = raft_pb2.Hello(protocol=1, name=uuid4().hex + "A" * 60_000)
        assert target.send(f"{RAFT}/Stream", raft_pb2.Batch(hello=hello).SerializeToString()) != "accepted"


def https(target: Target) -> ssl.SSLSocket:
    plain = target.connect(int(target.cluster.http_addresses[target.leader].rpartition(":")[2]))
    return target.cluster.tls.context(server_side=False).wrap_socket(plain, server_hostname="127.0.0.1")


def read_to_end(connection: socket.socket) -> str:
    data = b""
    with connection, suppress(ConnectionError, ssl.SSLError):
        while more := connection.recv(1 << 16):
            data += more
    return data.decode(errors="replace")


def test_tiny_chunks_and_many_headers_do_not_stall_a_master(target: Target, check: Check):
    def send(data: bytes) -> str:
        connection = https(target)
        with suppress(ConnectionError, ssl.SSLError):
            connection.sendall(data)
        return f"{read_to_end(connection).count('200 OK')} answers"

    get, close = b"GET /healthz HTTP/1.1\r\nhost: a\r\n", b"connection: close\r\n\r\n"
    chunks = b"transfer-encoding: chunked\r\n\r\n" + b"1\r\na\r\n" * 40_000 + b"0\r\n\r\n"
    check(lambda: send(get + chunks + get + close), "2 answers")
    check(lambda: send(get + b"a:\r\n" * 10_000 + close), "0 answers")


def open_files(pid: int) -> set[str]:
    found = set()
    for name in os.listdir(f"/proc/{pid}/fd"):
        with suppress(FileNotFoundError):
            found.add(os.readlink(f"/proc/{pid}/fd/{name}"))
    return found


def listening_ports(pid: int) -> set[int]:
    files, ports = open_files(pid), set()
    for table in "tcp", "tcp6":
        with suppress(FileNotFoundError), open(f"/proc/{pid}/net/{table}") as lines:
            rows = [row for row in map(str.split, lines) if row[3] == "0A" and f"socket:[{row[9]}]" in files]
            ports |= {int(row[1].rpartition(":")[2], 16) for row in rows}
    return ports


@pytest.fixture
def many_files():
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


@pytest.mark.usefixtures("many_files")
def test_idle_connections_on_all_ports_are_limited_and_closed(target: Target):
    cluster, pid = target.cluster, target.cluster.pid(target.leader)
    assert resource.prlimit(pid, resource.RLIMIT_NOFILE) == (HARD_FILES, HARD_FILES)
    assert target.ask(RaftStatus()) == "accepted"
    ports = listening_ports(pid)
    assert len(ports) == 3, "gRPC, HTTP and Raft"

    idle = [target.connect(port) for _ in range(1_100) for port in ports]
    slow = https(target)
    slow.sendall(b"GET /healthz HTTP/1.1\r\n")

    assert target.ask(RaftSnapshot()) == "accepted"
    opener = build_opener(ProxyHandler({}), HTTPSHandler(context=cluster.tls.context(server_side=False)))
    with opener.open(f"https://{cluster.http_addresses[target.leader]}/healthz", timeout=TIMEOUT_S) as response:
        assert response.status == 200
    for connection in (slow, *idle):
        read_to_end(connection)
    assert "Too many open files" not in cluster.log(target.leader)


def test_a_snapshot_that_cannot_open_its_file_is_repeated(target: Target):
    follower, pid = target.follower, target.cluster.pid(target.follower)
    assert target.ask(RaftStatus(), to=follower) == "accepted"
    before = eventually(lambda: target.cluster.status().get(follower)).snapshot_index

    limits = resource.prlimit(pid, resource.RLIMIT_NOFILE, (3, HARD_FILES))
    try:
        assert "Too many open files" in target.ask(RaftSnapshot(), to=follower)
    finally:
        resource.prlimit(pid, resource.RLIMIT_NOFILE, limits)

    eventually(lambda: target.cluster.status()[follower].snapshot_index > before, retry=(KeyError,))
