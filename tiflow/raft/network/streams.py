"""Streams of batches between two masters: the interface, and its implementation with gRPC. See also direct.py."""

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Any, Final, Protocol

import grpc

from tiflow.daemon.tasks import Scope
from tiflow.raft.wire import raft_pb2 as pb

BATCH_BYTES_MAX: Final = 4 << 20  # waiting batches are merged up to this size
#: the exceptions that grpc.aio raises when reading from or writing to a stream that has ended
STREAM_ERRORS: Final = (grpc.RpcError, grpc.aio.BaseError, asyncio.InvalidStateError)


class Stream(Protocol):
    """One end of a stream. Batches arrive in order."""

    async def run(self, on_batch: Callable[[pb.Batch], None]) -> None:
        """Pass received batches to `on_batch` until the stream ends."""

    def send(self, batch: pb.Batch) -> None:
        """Send a batch without blocking. It is dropped if the stream has ended."""

    @property
    def unsent_bytes(self) -> int:
        """The total size of the batches that are waiting to be sent."""


class GrpcStream:
    """A stream over `call`, which is either a client's call or a server's context."""

    def __init__(self, call: Any) -> None:
        self.unsent_bytes = 0
        self._call = call
        self._queue: deque[tuple[pb.Batch, int]] = deque()
        self._queued = asyncio.Event()

    async def run(self, on_batch: Callable[[pb.Batch], None]) -> None:
        async with Scope("Raft stream") as tasks:
            reading = tasks.spawn_contained(self._read(on_batch), expected=STREAM_ERRORS)
            writing = tasks.spawn_contained(self._write(), expected=STREAM_ERRORS)
            await asyncio.wait([reading, writing], return_when=asyncio.FIRST_COMPLETED)

    def send(self, batch: pb.Batch) -> None:
        size = batch.ByteSize()
        self._queue.append((batch, size))
        self.unsent_bytes += size
        self._queued.set()

    async def _read(self, on_batch: Callable[[pb.Batch], None]) -> None:
        while isinstance(batch := await self._call.read(), pb.Batch):
            on_batch(batch)

    async def _write(self) -> None:
        queue = self._queue
        while True:
            if not queue:
                self._queued.clear()
                await self._queued.wait()
            batch, size = queue.popleft()
            while queue and size < BATCH_BYTES_MAX and not queue[0][0].HasField("hello"):
                more, more_size = queue.popleft()
                batch.messages.extend(more.messages)
                size += more_size
            await self._call.write(batch)
            self.unsent_bytes -= size
