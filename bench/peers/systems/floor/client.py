"""The client of the floor, and the adapter that starts its processes."""

import os
import pickle
import socket
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from msgspec import msgpack

from bench.peers.system import HOST, WORKERS, Client, Starter, System, wait_for_start
from bench.peers.systems.floor.messages import LEADER, LENGTH, WORKFLOW, Start, framed
from bench.peers.task import Item
from tests.support.ports import free_ports
from tiflow.daemon import eventloop


class FloorClient(Client):
    """One TCP connection, which carries one call at a time."""

    def __init__(self, address: str) -> None:
        host, port = address.split(":")
        self._socket = socket.create_connection((host, int(port)))
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._reader = self._socket.makefile("rb")

    def submit(self, items: Sequence[Item]) -> None:
        (item,) = items
        self._send("work", item, wants_receipt=False, wants_result=True)

    def fetch(self, handle: None) -> list[Item]:
        return [pickle.loads(self._receive())]

    def start(self, path: str) -> None:
        self._send("tally", path, wants_receipt=True, wants_result=False)
        self._receive()

    def run_workflow(self, steps: int) -> int:
        self._send(WORKFLOW, steps, wants_receipt=True, wants_result=True)
        self._receive()
        return pickle.loads(self._receive())

    def _send(self, function: str, argument: Item, *, wants_receipt: bool, wants_result: bool) -> None:
        id = f"{function}-{time.time_ns() // 1_000_000:x}-{os.urandom(6).hex()}"
        start = Start(id, function, pickle.dumps(argument), wants_receipt, wants_result)
        self._socket.sendall(framed(msgpack.encode(start)))

    def _receive(self) -> bytes:
        (length,) = LENGTH.unpack(self._reader.read(LENGTH.size))
        return self._reader.read(length)


class Floor(System):
    def __init__(self) -> None:
        eventloop.prepare_grpc()  # for the child processes
        addresses = [f"{HOST}:{port}" for port in free_ports(3)]
        LEADER.touch()
        for address in addresses:
            _spawn("master", address, *addresses)
        wait_for_start("the leader", LEADER.read_text)
        for_executors, self.address = LEADER.read_text().split()
        for _ in range(WORKERS):
            _spawn("executor", for_executors)

    def connect(self) -> Client:
        return FloorClient(self.address)

    def wait_for_workers(self, client: Client) -> None:
        wait_for_start("the executors", lambda: len(list(Path.cwd().glob("*.ready"))) == WORKERS)

    @staticmethod
    def starter(address: str) -> Starter:
        return FloorClient(address).start


def _spawn(module: str, *arguments: str) -> None:
    subprocess.Popen([sys.executable, "-m", f"{__package__}.{module}", *arguments])
