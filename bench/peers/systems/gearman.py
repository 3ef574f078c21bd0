"""Gearman. Its Python libraries do not run on Python 3.11, so this module has a client and a worker of its own."""

import json
import socket
import struct
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import suppress

from bench.peers.system import HOST, Client, SingleServer, Starter
from bench.peers.task import Item, tally, work

# packet types: http://gearman.org/protocol/
CAN_DO, PRE_SLEEP, NOOP, SUBMIT_JOB, JOB_CREATED = 1, 4, 6, 7, 8
GRAB_JOB, NO_JOB, JOB_ASSIGN, WORK_COMPLETE, SUBMIT_JOB_BG = 9, 10, 11, 13, 18
HEADER = struct.Struct("!4sII")
FUNCTIONS = {b"work": work, b"tally": tally}


def packet(kind: int, *arguments: bytes) -> bytes:
    body = b"\0".join(arguments)
    return HEADER.pack(b"\0REQ", kind, len(body)) + body


class Connection:
    def __init__(self, address: str) -> None:
        host, port = address.split(":")
        connected = socket.create_connection((host, int(port)))
        connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.send = connected.sendall
        self._reader = connected.makefile("rb")

    def receive(self) -> tuple[int, list[bytes]]:
        header = self._reader.read(HEADER.size)
        if len(header) < HEADER.size:
            raise ConnectionError("gearmand closed the connection")
        _, kind, size = HEADER.unpack(header)
        return kind, self._reader.read(size).split(b"\0")


class GearmanClient(Client):
    def __init__(self, address: str) -> None:
        self._connection = Connection(address)
        self._created: list[bytes] = []
        self._results: dict[bytes, Item] = {}

    def submit(self, items: Sequence[Item]) -> list[bytes]:
        for item in items:
            self._connection.send(packet(SUBMIT_JOB, b"work", b"", json.dumps(item).encode()))
        return self._wait_until_created(len(items))

    def map(self, items: Sequence[Item]) -> list[bytes]:
        self._connection.send(b"".join(packet(SUBMIT_JOB, b"work", b"", json.dumps(one).encode()) for one in items))
        return self._wait_until_created(len(items))

    def start(self, path: str) -> None:
        self._connection.send(packet(SUBMIT_JOB_BG, b"tally", b"", json.dumps(path).encode()))
        self._wait_until_created(1)

    def _wait_until_created(self, count: int) -> list[bytes]:
        self._created = []
        while len(self._created) < count:
            self._receive()
        return self._created

    def fetch(self, handle: list[bytes]) -> list[Item]:
        for job in handle:
            while job not in self._results:
                self._receive()
        return [self._results.pop(job) for job in handle]

    def _receive(self) -> None:
        kind, arguments = self._connection.receive()
        if kind == JOB_CREATED:
            self._created.append(arguments[0])
        else:
            assert kind == WORK_COMPLETE, f"unexpected packet of type {kind}"
            self._results[arguments[0]] = json.loads(arguments[1])


class Gearman(SingleServer):
    @property
    def version(self) -> str:
        return subprocess.check_output(["gearmand", "--version"], text=True).split()[1]

    def server_command(self) -> list[str]:
        return ["gearmand", f"--listen={HOST}", f"--port={self.port}", "--threads=0", "--log-file=stderr"]

    def worker_command(self) -> list[str]:
        return [sys.executable, "-m", __name__, self.address]

    def connect(self) -> Client:
        return GearmanClient(self.address)

    @staticmethod
    def starter(address: str) -> Starter:
        return GearmanClient(address).start


def serve(connection: Connection) -> None:
    for name in FUNCTIONS:
        connection.send(packet(CAN_DO, name))
    connection.send(packet(GRAB_JOB))
    while True:
        kind, arguments = connection.receive()
        if kind == JOB_ASSIGN:
            job, name, item = arguments
            result = json.dumps(FUNCTIONS[name](json.loads(item))).encode()
            connection.send(packet(WORK_COMPLETE, job, result) + packet(GRAB_JOB))
        elif kind == NO_JOB:
            connection.send(packet(PRE_SLEEP))
        elif kind == NOOP:
            connection.send(packet(GRAB_JOB))


if __name__ == "__main__":
    while True:
        with suppress(ConnectionError):
            serve(Connection(sys.argv[1]))
        time.sleep(0.01)
