"""What the storage of a master uses: threads, its archive, and calls to other masters."""

import asyncio
import errno
import os
import sqlite3
from contextlib import suppress
from pathlib import Path

import sqlalchemy as sa
from msgspec import msgpack

from tests.sim.raft.loop import Loop
from tests.sim.raft.oracle import Violation
from tiflow.errors import TiflowError, Unavailable
from tiflow.master.archive.peers import ArchiveReply
from tiflow.meta.archive_file import ArchiveFile
from tiflow.meta.archive_schema import ArchiveConnection
from tiflow.meta.writer import ForeignWriter

CALL_TIMEOUT_S = 2.0


class ThreadedLoop(Loop):
    """A thread does its work at once after `delay_s()`, and its result arrives after another such delay."""

    def __init__(self, clock, delay_s):
        super().__init__(clock)
        self._delay_s = delay_s
        self._tasks = {}  # unlike a set, in the same order in every process

    def call_at(self, when, callback, *arguments, context=None):
        return self.call_later(when - self.time(), callback, *arguments)

    def create_task(self, coroutine, **_):
        task = super().create_task(coroutine)
        self._tasks[task] = None
        task.add_done_callback(self._ended)
        return task

    def _ended(self, task):
        del self._tasks[task]
        with suppress(asyncio.CancelledError, TiflowError):
            task.result()  # any other error ends the schedule

    def run_in_executor(self, _executor, work):
        future = self.create_future()

        def run():
            try:
                result = work()
            except (OSError, TiflowError, ForeignWriter, sqlite3.Error, sa.exc.SQLAlchemyError) as error:
                result = error
            self.call_later(self._delay_s(), _resolve, future, result)

        self.call_later(self._delay_s(), run)
        return future

    def close(self):
        """End all tasks. The garbage collector would run their `finally` blocks at any time, in another loop."""
        self.enter()
        while self._tasks:
            coroutine = self._tasks.popitem()[0].get_coro()
            while coroutine.cr_frame is not None:
                with suppress(RuntimeError):  # a `Scope` waits for its tasks
                    coroutine.close()


def _resolve(future, result):
    if not future.done():
        (future.set_exception if isinstance(result, Exception) else future.set_result)(result)


class Damage(sqlite3.DatabaseError):
    sqlite_errorcode = sqlite3.SQLITE_CORRUPT

    def __init__(self):
        super().__init__("database disk image is malformed")


def _check_writable(disk):
    if disk.broken or disk.free is not None:
        raise OSError(errno.EIO if disk.broken else errno.ENOSPC, "the disk fails")


class MemoryArchive(ArchiveFile):
    """The real queries, on a SQLite database in memory. A transaction is durable when it ends."""

    def __init__(self, name, disk):
        super().__init__(Path())
        self.path = Path(os.devnull)
        self._name, self._disk = name, disk
        self.written = 0
        self.set_aside()

    def _connect(self):
        """Transactions never overlap here, so this connection serves all of them until it is closed."""
        return ArchiveConnection(":memory:", isolation_level=None)

    def set_aside(self):
        self.written_before, self.written, self.damaged = self.written, 0, False
        self.close()
        self._has_tables = False
        self._create_tables()

    def write(self, page):
        _check_writable(self._disk)
        if self.damaged:
            raise Damage
        if page.after != self.written:
            raise Violation(f"{self._name} writes the changes after {page.after}, but has {self.written}")
        self.written = page.to
        return super().write(page)

    def read(self, after, until):
        if self.damaged:
            raise Damage
        return super().read(after, until)


class SimPeers:
    """Replaces Peers. Requests and replies are delayed, and lost in partitions and with their processes."""

    def __init__(self, master, world):
        self.addresses = [name for name in master.names if name != master.name]
        self._name, self._loop, self._world = master.name, master.loop, world

    async def read_archive(self, address, after):
        reply = await self._call(address, lambda peer: peer.copy.answer(after))
        self._world.counts["pages fetched"] += bool(reply.page.changes)
        return msgpack.decode(msgpack.encode(reply), type=ArchiveReply)

    async def _call(self, address, handler):
        peer, reply = self._world.members[address], self._loop.create_future()

        async def serve():
            try:
                result = await handler(peer)
            except TiflowError as error:
                result = Unavailable(f"{address}: {error}")
            self._send((address, self._name), self._loop, lambda: _resolve(reply, result))

        sent = peer.node and self._send((self._name, address), peer.loop, lambda: peer.loop.create_task(serve()))
        timer = self._loop.call_later(CALL_TIMEOUT_S if sent else 0, _resolve, reply, Unavailable("no answer"))
        try:
            return await reply
        except Unavailable:
            self.addresses = sorted(self.addresses, key=address.__eq__)
            raise
        finally:
            timer.cancel()

    def _send(self, wire, loop, arrive):
        network = self._world.network
        if frozenset(wire) in network.cuts or network.rng.random() < network.drop:
            return False
        loop.call_later(max(network.stalls.get(wire, 0) - network.clock.now, network.rng.uniform(0, 0.0003)), arrive)
        return True
