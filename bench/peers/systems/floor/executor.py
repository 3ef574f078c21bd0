"""An executor of the floor. Its argument is the address of the leader.

It has one slot, but several workers, so that other work can use the slot while a workflow waits for a commit.
"""

import asyncio
import os
import socket
import subprocess
import sys
from collections import deque
from pathlib import Path
from typing import Any

import grpc
from msgspec import msgpack

from bench.peers.systems.floor.messages import WORKER_MESSAGE_BYTES_MAX, WORKFLOW, Call, Dispatch, Report
from tiflow.daemon import eventloop

WORKERS = 4
READY = Path(f"{os.getpid()}.ready")

decode_dispatch = msgpack.Decoder(Dispatch).decode
decode_reports = msgpack.Decoder(list[Report]).decode


class Executor:
    """A worker is represented by its socket."""

    def __init__(self) -> None:
        self._spool = os.open(f"{os.getpid()}.spool", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
        self._backlog: deque[Call] = deque()
        self._idle = [self._start_worker() for _ in range(WORKERS)]
        #: workers whose workflow may continue once this many reports are committed
        self._waiting: deque[tuple[int, socket.socket]] = deque()
        self._is_slot_free = True
        self._reported = 0
        self._committed = 0
        self._unsent: list[Report] = []
        self._has_unsent = asyncio.Event()

    def _start_worker(self) -> socket.socket:
        worker, workers_end = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with workers_end:
            subprocess.Popen([sys.executable, "-m", f"{__package__}.worker"], stdin=workers_end)
        worker.recv(1)  # it has started
        asyncio.get_running_loop().add_reader(worker, self._on_reports, worker)
        return worker

    async def read(self, stream: Any) -> None:
        await stream.read()
        await asyncio.to_thread(READY.touch)
        while True:
            dispatch = decode_dispatch(await stream.read())
            self._committed = dispatch.committed
            self._backlog += dispatch.calls
            self._fill_slot()

    async def write(self, stream: Any) -> None:
        while True:
            await self._has_unsent.wait()
            self._has_unsent.clear()
            reports, self._unsent = self._unsent, []
            await stream.write(msgpack.encode(reports))

    def _on_reports(self, worker: socket.socket) -> None:
        message = worker.recv(WORKER_MESSAGE_BYTES_MAX)
        os.write(self._spool, message)
        reports = decode_reports(message)
        self._reported += len(reports)
        self._unsent += reports
        self._has_unsent.set()
        if reports[-1].is_step:
            self._waiting.append((self._reported, worker))
        else:
            self._idle.append(worker)
        self._is_slot_free = True
        self._fill_slot()

    def _fill_slot(self) -> None:
        if not self._is_slot_free:
            return
        if self._waiting and self._waiting[0][0] <= self._committed:
            _, worker = self._waiting.popleft()
            worker.send(b".")
            self._is_slot_free = False
        elif self._backlog and self._idle:
            self._idle.pop().send(msgpack.encode(self._next_calls()))
            self._is_slot_free = False

    def _next_calls(self) -> list[Call]:
        """Take one workflow from the backlog, or all adjacent calls of one task."""
        calls = [self._backlog.popleft()]
        function = calls[0].function
        while function != WORKFLOW and self._backlog and self._backlog[0].function == function:
            calls.append(self._backlog.popleft())
        return calls


async def main(leader: str) -> None:
    executor = Executor()
    async with grpc.aio.insecure_channel(leader) as channel:
        stream = channel.stream_stream("/floor/session")()
        await asyncio.gather(executor.read(stream), executor.write(stream))


if __name__ == "__main__":
    eventloop.run(main(*sys.argv[1:]))
