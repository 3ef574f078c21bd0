"""Masters persist before they send: no vote and no acknowledgement is sent before its fdatasync has returned.

Each master runs under strace from the start. The trace shows what it wrote to its write-ahead log, and what it sent
to its peers.
"""

import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

import pytest
from google.protobuf.message import DecodeError

from tests.support import strace
from tests.support.calls import start_command
from tests.support.cluster import Cluster
from tiflow.raft.network.direct import TICKET_BYTES
from tiflow.raft.storage.wal import MAGIC, Recovered, decode_record
from tiflow.raft.wire import raft_pb2 as pb

NewCluster = Callable[..., Cluster]
FSYNC_TAKES_US = 3_000  #: minimum duration of an fdatasync; a message that is sent too early is sent within this time

CALL = re.compile(r"(\d+) +(\w+)\((.*)")
RESUMED = re.compile(r"(\d+) +<\.\.\. (\w+) resumed>(.*)")
RESULT = re.compile(r"\) += (-?\d+)[^=]*$")


def traced(file: Path) -> list[str]:
    return [
        *("strace", "-D", "-f", "-q", "-o", str(file), "-xx", "-s", "100000000", "-e", "signal=none"),
        *("-e", "trace=openat,close,pwrite64,fdatasync,write,writev"),
        *("-e", f"inject=fdatasync:delay_exit={FSYNC_TAKES_US}"),
    ]


@dataclass(frozen=True)
class Call:
    """A system call. `begin` and `end` are line numbers in the trace."""

    begin: int
    end: int
    name: str
    arguments: str
    result: int


def calls(trace: Path) -> Iterator[Call]:
    """Yield the system calls in the order in which they ended."""
    begun: dict[str, tuple[int, str]] = {}
    for number, line in enumerate(trace.read_text().splitlines()):
        if match := CALL.match(line):
            begun[match[1]] = number, match[3]
        elif match := RESUMED.match(line):
            begun[match[1]] = begun[match[1]][0], begun[match[1]][1].removesuffix(" <unfinished ...>") + match[3]
        else:
            continue
        if result := RESULT.search(line):
            begin, arguments = begun.pop(match[1])
            yield Call(begin, number, match[2], arguments, int(result[1]))


def strings(arguments: str) -> bytes:
    return b"".join(
        bytes.fromhex(text.replace("\\x", "")) for text in re.findall(r'"((?:\\x[0-9a-f]{2})*)"', arguments)
    )


@dataclass
class Connection:
    """Decodes what a master sends on one connection.

    A Raft connection begins with a frame that contains the master's name. If the master has opened the connection, it
    sends a ticket before that. Other connections are ignored."""

    unread: bytes = b""  #: data that was not decoded yet
    raft: bool = False  #: whether it is a Raft connection

    def take(self, data: bytes, name: str) -> Iterator[pb.Message]:
        """Add sent data. Yield the Raft messages that are complete now."""
        self.unread += data
        if not self.raft:
            for begin in (0, TICKET_BYTES):
                first = next(frames(self.unread[begin:]), (pb.Batch(), 0))[0]
                if first.hello.name == name and len(first.hello.members) == 3:
                    self.unread, self.raft = self.unread[begin:], True
                    break
        if self.raft:
            for batch, size in frames(self.unread):
                self.unread = self.unread[size:]
                yield from batch.messages


def frames(data: bytes) -> Iterator[tuple[pb.Batch, int]]:
    """Yield (batch, size of its frame in bytes) for each complete frame."""
    while len(data) >= 4 and len(data) >= (size := 4 + int.from_bytes(data[:4], "little")):
        try:
            batch = pb.Batch.FromString(data[4:size])
        except DecodeError:  # another protocol
            return
        yield batch, size
        data = data[size:]


@dataclass
class Checker:
    """Checks the messages of a master against the state that is on its disk at that time."""

    name: str
    durable: Recovered = field(default_factory=lambda: Recovered(entries=[]))
    promises: int = 0
    votes: int = 0
    broken: list[str] = field(default_factory=list)

    def sync(self, wal: bytes) -> None:
        durable, offset = Recovered(entries=[]), 0
        while (found := decode_record(wal, offset)) is not None:
            durable.replay(found[0])
            offset = found[2]
        self.durable = durable

    def check(self, message: pb.Message) -> None:
        kind = message.WhichOneof("body")
        last = self.durable.entries[-1][1] if self.durable.entries else 0
        if kind in ("vote_request", "vote_reply", "append_reply"):
            self.promises += 1
            if message.term > self.durable.term:
                self.broken.append(f"{kind} of term {message.term}; on disk: term {self.durable.term}")
        if kind == "vote_request" and (self.durable.term, self.durable.vote) != (message.term, self.name):
            self.broken.append(f"campaigns in term {message.term}; its own vote is not on disk")
        if kind == "vote_reply":
            self.votes += 1
            if self.durable.term != message.term or not self.durable.vote:
                self.broken.append(f"voted in term {message.term}; that is not on disk")
        if kind == "append_reply" and message.append_reply.success and message.append_reply.next_index - 1 > last:
            self.broken.append(f"acknowledged {message.append_reply.next_index - 1}; on disk: {last}")
        if kind == "append_entries" and message.append_entries.commit_index > max(last, 1):
            self.broken.append(f"committed {message.append_entries.commit_index}; on its own disk: {last}")


def examine(trace: Path, name: str) -> Checker:
    """Check the trace of a master. `name`: its advertised address."""
    checker = Checker(name)
    wal, wal_fd = b"", -1
    connections: dict[int, Connection] = {}
    events: list[tuple[int, bytes | pb.Message]] = []  #: (place in the trace, synced write-ahead log or sent message)
    for call in calls(trace):
        fd = int(re.match(r"-?\d*", call.arguments)[0] or -1)  # type: ignore[index]
        if call.name == "openat" and re.search(rb"journal-\d+\.log$", strings(call.arguments)):
            if "O_WRONLY" in call.arguments:
                wal_fd = call.result
        elif call.name == "close":
            connections.pop(fd, None)
        elif call.name == "pwrite64" and fd == wal_fd and call.result > 0:
            place = int(call.arguments.rpartition(", ")[2].partition(")")[0]) - len(MAGIC)
            wal = wal[:place].ljust(place, b"\0") + strings(call.arguments)[: call.result]
        elif call.name == "fdatasync" and fd == wal_fd and call.result == 0:
            events.append((call.end, wal))
        elif call.name in ("write", "writev") and call.result > 0:
            data = strings(call.arguments)[: call.result]
            messages = connections.setdefault(fd, Connection()).take(data, name)
            events += [(call.begin, message) for message in messages]
    for _, event in sorted(events, key=lambda one: one[0]):
        if isinstance(event, bytes):
            checker.sync(event)
        else:
            checker.check(event)
    return checker


def run(new_cluster: NewCluster, directory: Path, env: dict[str, str]) -> list[Checker]:
    """Trace a cluster during an election, jobs, the death of the leader, another election, and more jobs."""
    strace.require()
    cluster = new_cluster(executors=0, env=env, before=lambda name: traced(directory / f"{name}.trace"))
    client = cluster.client()
    for _ in range(10):
        start_command(client, ["true"])
    leader = cluster.wait_leader()
    cluster.kill(leader)
    cluster.wait_leader(other_than=leader)
    for _ in range(10):
        start_command(client, ["true"])
    cluster.stop()
    return [examine(directory / f"{name}.trace", cluster.addresses[name]) for name in cluster.masters]


def test_no_vote_or_acknowledgement_is_sent_before_it_is_on_disk(new_cluster: NewCluster, tmp_path: Path):
    masters = run(new_cluster, tmp_path, {})

    assert [checker.broken for checker in masters] == [[], [], []]
    assert sum(checker.votes for checker in masters) >= 2
    assert sum(checker.promises for checker in masters) >= 20


@pytest.mark.tier(3)
def test_masters_that_send_before_they_persist_are_detected(new_cluster: NewCluster, tmp_path: Path):
    patches = tmp_path / "patches"
    patches.mkdir()
    patch = "from tiflow.raft.consensus import persist_first\npersist_first._PERSIST_FIRST = frozenset()\n"
    (patches / "sitecustomize.py").write_text(patch)
    repository = Path(__file__).parents[3]

    masters = run(new_cluster, tmp_path, {"PYTHONPATH": f"{patches}:{repository}"})

    broken = "\n".join(text for checker in masters for text in checker.broken)
    assert "acknowledged" in broken
    assert "voted" in broken
