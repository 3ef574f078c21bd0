"""Invalid and malicious data on every port of masters and executors: no process crashes, unpickles it or needs much
memory, and the cluster continues to work."""

import pickle
import queue
import random
import socket
import struct
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, Self

import grpc
import pytest
from msgspec import msgpack

from tests.support.calls import start_command, start_map
from tests.support.cluster import Cluster, channel_of, eventually
from tiflow import Client, Job
from tiflow.raft.wire import raft_pb2 as raft
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.rpc import tiflow_pb2_grpc as rpc
from tiflow.rpc.api import codec
from tiflow.rpc.api.methods import METHODS
from tiflow.spec.causes import Cause
from tiflow.spec.model import TaskSpec

decode_task_spec = msgpack.Decoder(TaskSpec).decode

GROWTH_BYTES_MAX = 96 << 20  #: limit for the growth of a process during a test
PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
HALF_OPEN = 100


class Canary:
    """An object that creates a file when its pickle is loaded."""

    def __init__(self, file: Path) -> None:
        self._file = file

    def __reduce__(self) -> tuple[Callable[..., object], tuple[str, str]]:
        return open, (str(self._file), "w")


@pytest.fixture(scope="module")
def attacked() -> Iterator[Cluster]:
    with Cluster(masters=3, executors=1) as cluster:
        yield cluster


@pytest.fixture
def canary(tmp_path: Path) -> tuple[bytes, Path]:
    file = tmp_path / "unpickled"
    return pickle.dumps(Canary(file)), file


def grpc_addresses(cluster: Cluster) -> dict[str, str]:
    executors = {one.name: one.address for one in cluster.client().admin.executors()}
    return cluster.addresses | executors


def memory_bytes(cluster: Cluster) -> dict[str, int]:
    found = {}
    for name in (*cluster.masters, *cluster.executors):
        status = Path(f"/proc/{cluster.pid(name)}/status").read_text()
        found[name] = int(status.split("VmRSS:")[1].split()[0]) * 1024
    return found


@pytest.fixture(autouse=True)
def check_cluster(attacked: Cluster, canary: tuple[bytes, Path]) -> Iterator[None]:
    before = memory_bytes(attacked)
    yield
    assert attacked.crashed() == {}
    attacked.wait_leader()
    attacked.wait_executors(1)
    assert start_map(attacked.client(), "operator:neg", [1, 2]).wait(timeout=60).state == "succeeded"
    eventually(lambda: all(status.leader for status in attacked.status().values()))
    after = memory_bytes(attacked)
    assert {name: size for name, size in after.items() if size - before[name] > GROWTH_BYTES_MAX} == {}
    assert not canary[1].exists(), "something was unpickled"
    for name in after:
        assert "Traceback" not in attacked.log(name)


def frame(length: int, kind: int, flags: int, stream: int, payload: bytes = b"") -> bytes:
    return struct.pack(">I", length)[1:] + bytes([kind, flags]) + struct.pack(">I", stream) + payload


def test_data_that_is_neither_grpc_nor_http(attacked: Cluster, canary: tuple[bytes, Path]):
    rng = random.Random(7)
    payloads = [
        rng.randbytes(100_000),
        b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03" + rng.randbytes(600),  # the beginning of a TLS handshake
        b"GET / HTTP/1.1\r\nHost: x\r\n\r\n",
        b"POST /healthz HTTP/1.1\r\nHost: x\r\nContent-Length: 99999999999\r\n\r\n" + b"x" * 100_000,
        b"GET / HTTP/1.1\r\n" + b"X-Long: " + b"x" * 4_000_000,
        canary[0],
        struct.pack("!i", len(canary[0])) + canary[0],  # in a frame of pysyncobj's own transport
        PREFACE + rng.randbytes(50_000),
        PREFACE + frame(0, 4, 0, 0) + frame(0xFFFFFF, 0, 0, 1, b"\0" * 200_000),  # a data frame that is too large
        PREFACE + frame(0, 4, 0, 0) + frame(50_000, 1, 4, 1, rng.randbytes(50_000)),  # invalid headers
        PREFACE + frame(0, 4, 0, 0) + b"".join(frame(8, 6, 0, 0, b"pingpong") for _ in range(20_000)),
    ]
    for address in (*grpc_addresses(attacked).values(), *attacked.http_addresses.values()):
        host, _, port = address.rpartition(":")
        for payload in payloads:
            with socket.create_connection((host, int(port)), timeout=60) as connection, suppress(OSError):
                connection.sendall(payload)
                connection.shutdown(socket.SHUT_WR)
                connection.settimeout(0.2)
                while connection.recv(65_536):
                    pass


def test_idle_connections_do_not_block_clients(attacked: Cluster):
    with ExitStack() as stack:
        for address in (*grpc_addresses(attacked).values(), *attacked.http_addresses.values()):
            host, _, port = address.rpartition(":")
            for number in range(HALF_OPEN):
                connection = stack.enter_context(socket.create_connection((host, int(port)), timeout=60))
                connection.sendall((PREFACE if number % 2 else b"GET ")[: number % 24])

        assert start_command(attacked.client(), ["true"]).wait(timeout=60).state == "succeeded"


def methods() -> list[tuple[str, bool, bool]]:
    """Return all gRPC methods: path, whether the requests are a stream, whether the answers are a stream."""
    internal = [
        (f"/{service.full_name}/{method.name}", method.client_streaming, method.server_streaming)
        for file in (pb.DESCRIPTOR, raft.DESCRIPTOR)
        for service in file.services_by_name.values()
        for method in service.methods
    ]
    return internal + [(codec.path(kind), False, kind.streams) for kind in METHODS.values()]


def call(channel: grpc.Channel, method: tuple[str, bool, bool], bodies: list[bytes]) -> grpc.StatusCode | None:
    """Call a method. Return the status code of the error, or None if there was an answer."""
    path, streams_in, streams_out = method
    try:
        if streams_in:
            list(channel.stream_stream(path)(iter(bodies), timeout=5))
        elif streams_out:
            list(channel.unary_stream(path)(bodies[0], timeout=1))
        else:
            channel.unary_unary(path)(bodies[0], timeout=5)
    except grpc.RpcError as error:
        code: grpc.StatusCode = error.code()
        return code
    return None


def test_garbage_for_each_method(attacked: Cluster, canary: tuple[bytes, Path]):
    rng = random.Random(8)
    garbage = [rng.randbytes(size) for size in (1, 10, 1_000, 1_000_000)]
    garbage += [b"\xff" * 100, canary[0], b"\x0a" + b"\xff" * 9 + b"\x7f" + canary[0]]
    codes: set[grpc.StatusCode | None] = set()
    for address in grpc_addresses(attacked).values():
        with channel_of("master", address, [("grpc.max_send_message_length", -1)]) as channel:
            for method in methods():
                for body in garbage:
                    codes.add(call(channel, method, [body]))
            # gRPC itself refuses this size for every method, so that one call per port is enough
            codes.add(call(channel, methods()[0], [b"\0" * (40 << 20)]))

    assert grpc.StatusCode.RESOURCE_EXHAUSTED in codes, "requests that are too large are refused"
    assert grpc.StatusCode.UNIMPLEMENTED in codes, "masters and executors have different methods"


def test_masters_refuse_invalid_peers(attacked: Cluster, canary: tuple[bytes, Path]):
    members = sorted(f"{one}={one}" for one in attacked.addresses.values())
    entry = raft.AppendEntries(
        commit_index=1 << 60, previous_index=1, previous_term=1, commands=[canary[0]], terms=[9]
    )
    append = raft.Message(term=1 << 60, append_entries=entry)
    first, second = list(attacked.addresses.values())[:2]
    openings = [
        raft.Batch(messages=[append]),  # no Hello
        raft.Batch(hello=raft.Hello(protocol=99, name=first, members=members)),
        raft.Batch(hello=raft.Hello(protocol=1, name="stranger", members=members)),
        raft.Batch(hello=raft.Hello(protocol=1, name="x" * 1_000_000, members=["y" * 1_000_000])),
        raft.Batch(hello=raft.Hello(protocol=1, name=first, members=members, cluster_id="another")),
        raft.Batch(hello=raft.Hello(protocol=1, name=second, members=members[:1])),
    ]
    (method,) = [one for one in methods() if one[0].endswith("Raft/Stream")]
    for address in attacked.addresses.values():
        with channel_of("master", address) as channel:
            for opening in openings:
                bodies = [opening.SerializeToString(), raft.Batch(messages=[append]).SerializeToString()]
                assert call(channel, method, bodies) is not None

    assert max(status.term for status in attacked.status().values()) < 1 << 59, "no master has accepted the term"


class Rogue:
    """A fake executor that sends what the test wants. No other executor has the label `odd`."""

    def __init__(self, cluster: Cluster) -> None:
        self._outgoing: queue.SimpleQueue[pb.ExecutorMessage | None] = queue.SimpleQueue()
        self._events = 0
        self.fence = 0  #: of the latest assignment
        address = cluster.addresses[cluster.wait_leader()]
        self.channel = channel_of("master", address)
        labels = {"odd": "1"}
        self.send(hello=pb.Hello(uid="rogue", boot_id=address, name="rogue", address="h:1", slots=9, labels=labels))
        self.send(heartbeat=pb.Heartbeat(seq=1))
        self._receiver = threading.Thread(target=self._receive)
        self._receiver.start()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.send(goodbye=pb.Goodbye())
        self._receiver.join()
        self.channel.close()

    def send(self, **body: Any) -> None:
        self._outgoing.put(pb.ExecutorMessage(**body))

    def end(self, fence: int, cause: Cause, **fields: Any) -> None:
        """Report that the only task of a lease has ended."""
        self._events += 1
        event = pb.TaskEvent(fence=fence, stop=1, cause=cause, **fields)
        self.send(events=pb.Events(seq=self._events, events=[event]))

    def _receive(self) -> None:
        writes = rpc.SessionsStub(self.channel).Session(iter(self._outgoing.get, None))
        for message in (one for first in writes for one in (first, *first.more)):
            for assignment in message.assignments.assignments:
                self.fence = assignment.fence
            if message.WhichOneof("body") == "lease_grant":
                self.send(heartbeat=pb.Heartbeat(seq=message.lease_grant.seq + 1))


def answer_with_garbage(rogue: Rogue, client: Client) -> Job[Any]:
    """Run a task on the fake executor, and report an invalid result."""
    job = client.start({"function": "builtins:abs", "items": [1]}, selectors=["odd"], retries=0)
    eventually(lambda: rogue.fence)
    answered = set()

    def has_ended() -> bool:  # the first faults of executors do not count, so the task is placed again
        fence = rogue.fence
        if fence not in answered:
            answered.add(fence)
            rogue.end(fence, Cause.SUCCEEDED, results=b"\x91\xc1")
        return job.info().ended

    eventually(has_ended)
    return job


def test_a_result_that_cannot_be_decoded_fails_its_task(attacked: Cluster):
    with Rogue(attacked) as rogue:
        job = answer_with_garbage(rogue, attacked.client())

        assert job.info().state == "failed"
        assert "its executor reported results that cannot be read: MessagePack data is" in job.info().error


def test_a_master_starts_although_its_log_has_a_result_that_cannot_be_decoded():
    cluster = Cluster(masters=1, executors=0)
    unchecked = "task_events._success = lambda event, count: task_events.Outcome(values=(event.results,))"
    unchecked += "; task_events._await_copies = lambda *_: None"  # it relies on that check
    cluster.patch("m1", f"from tiflow.master.executors import task_events; {unchecked}")
    with cluster:
        with Rogue(cluster) as rogue:
            job = answer_with_garbage(rogue, cluster.client())
        cluster.patch("m1", "")

        cluster.restart("m1")
        cluster.wait_leader()

        assert (job.info().state, job.info().error) == ("succeeded", "")
