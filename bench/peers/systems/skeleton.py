"""The least that one durable call can cost in tiflow's design: the same hops, and nothing else.

A call travels from the client to the leader on a gRPC stream, is committed, and continues on another stream to the
agent, which passes it to its worker through a socket. The result takes the same way back, with a second commit.
Every message is a list of (number of the call, pickled value).
"""

import asyncio
import itertools
import os
import pickle
import queue
import socket
import subprocess
import sys
import threading
from collections.abc import AsyncIterator, Iterator, Sequence
from concurrent.futures import Future
from functools import partial
from pathlib import Path
from typing import Any

from msgspec.msgpack import decode, encode

from bench.peers.system import HOST, Client, System, wait_for_start
from bench.peers.task import Item, work
from tests.support.ports import free_ports
from tiflow.daemon import eventloop

os.environ.setdefault("GRPC_EXPERIMENTS", eventloop.GRPC_EXPERIMENTS)  # gRPC reads this when it is imported

import grpc

from tiflow.master.server.grpc_server import SERVER_OPTIONS
from tiflow.raft.api import Member
from tiflow.raft.node import RaftConfig, RaftNode

LEADER = Path("leader")  #: the leader writes its address into this file
MESSAGE_BYTES_MAX = 1 << 16


def drain(waiting: asyncio.Queue | queue.SimpleQueue) -> Iterator[Any]:
    while not waiting.empty():
        yield waiting.get_nowait()


class EmptyStateMachine:
    def apply(self, entry: bytes) -> Any:
        return decode(entry)

    def snapshot(self) -> Iterator[bytes]:
        yield b""

    def restore(self, data: bytes) -> None:
        pass


class Master:
    """Commits the messages of the client and of the agent, and passes them to the other side."""

    def __init__(self, address: str, addresses: list[str]) -> None:
        self._address = address
        members = tuple(Member(f"m{number}", one) for number, one in enumerate(addresses))
        name = members[addresses.index(address)].name
        config = RaftConfig(name=name, members=members, data_dir=name, direct_address=f"{HOST}:0")
        self._node = RaftNode(config, EmptyStateMachine())
        self._uncommitted = asyncio.Queue()
        self._outboxes = {"client": asyncio.Queue(), "agent": asyncio.Queue()}

    async def run(self) -> None:
        handlers = {
            "client": grpc.stream_stream_rpc_method_handler(partial(self._serve, "client", "agent")),
            "agent": grpc.stream_stream_rpc_method_handler(partial(self._serve, "agent", "client")),
        }
        server = grpc.aio.server(options=SERVER_OPTIONS)
        server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("skeleton", handlers)])
        server.add_insecure_port(self._address)
        self._node.add_to_server(server)
        self._node.on_role(self._announce)
        await server.start()
        await self._node.start()
        while True:
            await self._commit_batch()

    def _announce(self, role: str, term: int) -> None:
        if role == "leader":
            LEADER.write_text(self._address)

    async def _commit_batch(self) -> None:
        batch = [await self._uncommitted.get()]
        batch += drain(self._uncommitted)
        for receiver, calls in await self._node.propose(encode(batch)):
            self._outboxes[receiver].put_nowait(calls)

    async def _serve(self, caller: str, receiver: str, messages: AsyncIterator[bytes], context: Any) -> None:
        reader = asyncio.create_task(self._read(messages, receiver))
        outbox = self._outboxes[caller]
        while not reader.done():
            calls = await outbox.get()
            for more in drain(outbox):
                calls += more
            await context.write(encode(calls))

    async def _read(self, messages: AsyncIterator[bytes], receiver: str) -> None:
        async for message in messages:
            self._uncommitted.put_nowait((receiver, decode(message)))


async def run_master(address: str, addresses: list[str]) -> None:
    await Master(address, addresses).run()


async def run_agent(address: str) -> None:
    link, workers_end = socket.socketpair(type=socket.SOCK_SEQPACKET)
    spawn("worker", stdin=workers_end)
    link.setblocking(False)
    loop = asyncio.get_running_loop()
    async with grpc.aio.insecure_channel(address) as channel:
        stream = channel.stream_stream("/skeleton/agent")()
        while True:
            link.send(await stream.read())
            results = await loop.sock_recv(link, MESSAGE_BYTES_MAX)
            await stream.write(results)


def run_worker() -> None:
    link = socket.socket(fileno=sys.stdin.fileno())
    while message := link.recv(MESSAGE_BYTES_MAX):
        results = []
        for number, argument in decode(message):
            result = work(pickle.loads(argument))
            results.append((number, pickle.dumps(result)))
        link.send(encode(results))


def spawn(*arguments: str, stdin: socket.socket | None = None) -> None:
    subprocess.Popen([sys.executable, "-m", __spec__.name, *arguments], stdin=stdin)


class SkeletonClient(Client):
    """One stream, which all threads share."""

    def __init__(self, address: str) -> None:
        self._outbox = queue.SimpleQueue()
        self._futures: dict[int, Future[Item]] = {}
        self._numbers = itertools.count()
        self._channel = grpc.insecure_channel(address)
        threading.Thread(target=self._receive, daemon=True).start()

    def submit(self, items: Sequence[Item]) -> Future[Item]:
        (item,) = items
        number = next(self._numbers)
        future = Future()
        self._futures[number] = future
        self._outbox.put((number, pickle.dumps(item)))
        return future

    def fetch(self, handle: Future[Item]) -> list[Item]:
        return [handle.result()]

    def _messages(self) -> Iterator[bytes]:
        while True:
            calls = [self._outbox.get()]
            calls += drain(self._outbox)
            yield encode(calls)

    def _receive(self) -> None:
        for message in self._channel.stream_stream("/skeleton/client")(self._messages()):
            for number, result in decode(message):
                self._futures.pop(number).set_result(pickle.loads(result))


class Skeleton(System):
    def __init__(self) -> None:
        addresses = [f"{HOST}:{port}" for port in free_ports(3)]
        LEADER.touch()
        for address in addresses:
            spawn("master", address, *addresses)
        wait_for_start("the leader", LEADER.read_text)
        spawn("agent", LEADER.read_text())
        self._client = SkeletonClient(LEADER.read_text())

    def connect(self) -> Client:
        return self._client

    def wait_for_workers(self, client: Client) -> None:
        client.fetch(client.submit([0]))


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["master", own, *everybody]:
            eventloop.run(run_master(own, everybody))
        case ["agent", leader]:
            eventloop.run(run_agent(leader))
        case ["worker"]:
            run_worker()
