"""A master of the floor. Its arguments are its own address, and the addresses of all masters."""

import asyncio
import sqlite3
import sys
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import suppress
from typing import Any

import grpc
from msgspec import Struct, field, msgpack

from bench.peers.system import HOST
from bench.peers.systems.floor.messages import LEADER, LENGTH, Call, Dispatch, Report, Start, framed
from tiflow.daemon import eventloop, interpreter
from tiflow.master.server.grpc_server import SERVER_OPTIONS
from tiflow.raft.api import Member
from tiflow.raft.node import RaftConfig, RaftNode

LEASES_MAX = 32  #: per executor
ENDED_MAX = 10_000  #: ended calls that stay in the state
ARCHIVE_INTERVAL_S = 1.0


class Entry(Struct, array_like=True):
    """Everything that has reached the leader since its previous entry."""

    now_ms: int
    starts: list[Start]
    reports: list[Report]
    executors: list[str]


class Applied(Struct):
    ended: list[Call] = []
    leased: list[Call] = []


class State(Struct):
    calls: dict[str, Call] = {}
    leases: dict[str, int] = {}  #: the number of leases of each executor
    queued: list[str] = []
    ended: list[str] = []
    last_fence: int = 0


decode_entry = msgpack.Decoder(Entry).decode
decode_start = msgpack.Decoder(Start).decode
decode_reports = msgpack.Decoder(list[Report]).decode


class Machine:
    """The replicated state machine."""

    def __init__(self) -> None:
        self.state = State()
        self.unarchived: list[Call] = []

    def apply(self, data: bytes) -> Applied:
        entry, state, applied = decode_entry(data), self.state, Applied()
        for executor in entry.executors:
            state.leases.setdefault(executor, 0)
        for start in entry.starts:
            if start.id not in state.calls:
                state.calls[start.id] = Call(start.id, start.function, start.argument, entry.now_ms)
                state.queued.append(start.id)
        for report in entry.reports:
            self._record(report, entry.now_ms, applied)
        self._lease(applied)
        for id in state.ended[:-ENDED_MAX]:
            del state.calls[id]
        del state.ended[:-ENDED_MAX]
        self.unarchived += applied.ended
        return applied

    def _record(self, report: Report, now_ms: int, applied: Applied) -> None:
        call = self.state.calls[report.id]
        if report.fence != call.fence:
            return
        if report.is_step:
            call.steps += (report.value,)
            return
        call.fence, call.result, call.ended_at_ms = 0, report.value, now_ms
        self.state.leases[call.executor] -= 1
        self.state.ended.append(call.id)
        applied.ended.append(call)

    def _lease(self, applied: Applied) -> None:
        state = self.state
        room = LEASES_MAX * len(state.leases) - sum(state.leases.values())
        for id in state.queued[:room]:
            call = state.calls[id]
            call.executor = min(state.leases, key=state.leases.get)
            state.leases[call.executor] += 1
            state.last_fence += 1
            call.fence = state.last_fence
            applied.leased.append(call)
        del state.queued[:room]

    def snapshot(self) -> Iterator[bytes]:
        return iter([msgpack.encode(self.state)])

    def load(self, data: bytes) -> Callable[[], None]:
        return lambda: self._restore(data)

    def _restore(self, data: bytes) -> None:
        self.state = msgpack.decode(data, type=State)


class Session(Struct):
    """The leader's side of the stream to an executor."""

    send_queue: asyncio.Queue[Dispatch] = field(default_factory=asyncio.Queue)
    received: int = 0  #: the number of its reports
    is_waiting: bool = False  #: whether a workflow waits for the commit of a report that is not yet proposed


class Master:
    def __init__(self, address: str, addresses: list[str]) -> None:
        members = tuple(Member(f"m{number}", one) for number, one in enumerate(addresses))
        self._address = address
        self._name = members[addresses.index(address)].name
        self._machine = Machine()
        config = RaftConfig(name=self._name, members=members, data_dir=self._name, direct_address=f"{HOST}:0")
        self._node = RaftNode(config, self._machine)
        self._starts: list[Start] = []
        self._reports: list[Report] = []
        self._has_news = asyncio.Event()
        self._sessions: dict[str, Session] = {}
        self._clients: dict[str, asyncio.StreamWriter] = {}  #: by the id of the call for which they wait

    async def run(self) -> None:
        clients = await asyncio.start_server(self._serve_client, HOST)
        _, port = clients.sockets[0].getsockname()

        def announce(role: str, term: int) -> None:
            if role == "leader":
                LEADER.write_text(f"{self._address} {HOST}:{port}")

        handlers = {"session": grpc.stream_stream_rpc_method_handler(self._serve_executor)}
        server = grpc.aio.server(options=SERVER_OPTIONS)
        server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("floor", handlers)])
        server.add_insecure_port(self._address)
        self._node.add_to_server(server)
        self._node.on_role(announce)
        await server.start()
        await self._node.start()
        await asyncio.gather(self._commit(), self._archive(), interpreter.collect_garbage())

    async def _serve_client(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(asyncio.IncompleteReadError):
            while True:
                (length,) = LENGTH.unpack(await reader.readexactly(LENGTH.size))
                start = decode_start(await reader.readexactly(length))
                self._clients[start.id] = writer
                self._starts.append(start)
                self._has_news.set()

    async def _serve_executor(self, messages: AsyncIterator[bytes], context: Any) -> None:
        session = self._sessions[context.peer()] = Session()
        session.send_queue.put_nowait(Dispatch(0, []))  # tells the executor that it is connected
        await asyncio.gather(self._read_reports(session, messages), self._dispatch(session, context))

    async def _read_reports(self, session: Session, messages: AsyncIterator[bytes]) -> None:
        async for message in messages:
            reports = decode_reports(message)
            self._reports += reports
            session.received += len(reports)
            session.is_waiting |= any(one.is_step for one in {one.id: one for one in reports}.values())
            self._has_news.set()

    async def _dispatch(self, session: Session, context: Any) -> None:
        while True:
            await context.write(msgpack.encode(await session.send_queue.get()))

    async def _commit(self) -> None:
        while True:
            await self._has_news.wait()
            self._has_news.clear()
            entry = Entry(time.time_ns() // 1_000_000, self._starts, self._reports, list(self._sessions))
            self._starts, self._reports = [], []
            proposed = {}
            for executor, session in self._sessions.items():
                proposed[executor] = session.received, session.is_waiting
                session.is_waiting = False

            applied = await self._node.propose(msgpack.encode(entry))

            for executor, (committed, is_waiting) in proposed.items():
                calls = [call for call in applied.leased if call.executor == executor]
                if calls or is_waiting:
                    self._sessions[executor].send_queue.put_nowait(Dispatch(committed, calls))
            self._answer(entry.starts, applied.ended)

    def _answer(self, starts: list[Start], ended: list[Call]) -> None:
        for start in starts:
            if start.wants_receipt:
                self._clients[start.id].write(framed(b""))
            if not start.wants_result:
                del self._clients[start.id]
        for call in ended:
            if call.id in self._clients:
                self._clients.pop(call.id).write(framed(call.result))

    async def _archive(self) -> None:
        archive = sqlite3.connect(f"{self._name}.sqlite", check_same_thread=False)
        archive.execute("PRAGMA journal_mode = WAL")
        archive.execute("CREATE TABLE calls (id TEXT PRIMARY KEY, function, ended_at_ms, record)")
        archive.execute("CREATE INDEX lists ON calls (function, ended_at_ms)")

        def store(calls: list[Call]) -> None:
            rows = [(call.id, call.function, call.ended_at_ms, msgpack.encode(call)) for call in calls]
            with archive:
                archive.executemany("REPLACE INTO calls VALUES (?, ?, ?, ?)", rows)

        while True:
            await asyncio.sleep(ARCHIVE_INTERVAL_S)
            calls, self._machine.unarchived = self._machine.unarchived, []
            await asyncio.to_thread(store, calls)


async def main(address: str, *addresses: str) -> None:
    await Master(address, list(addresses)).run()


if __name__ == "__main__":
    interpreter.prepare()
    eventloop.run(main(*sys.argv[1:]))
