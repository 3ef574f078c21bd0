"""Direct connections between masters, which carry Raft messages without gRPC.

Masters set up a direct connection with a gRPC call, which checks certificates, names and versions. Its reply contains
a port and a ticket. The caller connects to that port, with TLS if gRPC uses it, and sends the ticket. After that,
both sides send frames: a length (4 bytes, little-endian), followed by a serialized Batch of that length. For the
reasons, see docs/decisions/0030-masters-use-direct-tcp-connections-for-raft.md.
"""

import asyncio
import socket
from collections.abc import Awaitable, Callable
from typing import Final

import structlog

from tiflow.connections import ConnectionLimit, accept, disconnect
from tiflow.errors import FailedPrecondition
from tiflow.raft import raft_pb2 as pb
from tiflow.raft.api import Security

log = structlog.get_logger()

MESSAGE_BYTES_MAX: Final = 32 << 20
TICKET_BYTES: Final = 16
TIMEOUT_S: Final = 1.0  #: timeout of connecting, and of the TLS handshake with the ticket
WAITING_MAX: Final = 64  #: limit of connections that have not sent a ticket yet
BUFFER_BYTES: Final = 1 << 20


class Connection:
    """A direct connection to a peer. It must not be used after one of its methods has raised an exception."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer

    async def read(self) -> pb.Batch:
        """Return the next batch. Raises EOFError at the end of the stream, ConnectionError, and DecodeError if the
        data is not a Batch."""
        size = int.from_bytes(await self._reader.readexactly(4), "little")
        if size > MESSAGE_BYTES_MAX:
            raise ConnectionError(f"a frame must have at most {MESSAGE_BYTES_MAX} bytes, got {size}")
        return pb.Batch.FromString(await self._reader.readexactly(size))

    async def write(self, batch: pb.Batch) -> None:
        data = batch.SerializeToString()
        if self._writer.is_closing():  # uvloop raises RuntimeError if a closed transport is used
            raise ConnectionError("the connection is closed")
        self._writer.write(len(data).to_bytes(4, "little") + data)
        await self._writer.drain()

    def close(self) -> None:
        self._writer.transport.abort()


async def connect(address: str, port: int, ticket: bytes, security: Security | None) -> Connection:
    """Connect to `port` on the host of `address`, and send the ticket. Raises OSError, which includes ssl.SSLError
    and TimeoutError."""
    host = address.rpartition(":")[0].strip("[]")
    context = None if security is None else security.context(server_side=False)
    async with asyncio.timeout(TIMEOUT_S):
        reader, writer = await asyncio.open_connection(host, port, limit=BUFFER_BYTES, ssl=context)
    writer.write(ticket)
    return Connection(reader, writer)


class Listener:
    """A server for direct connections. `admit(ticket, connection)` serves one connection until it ends, and returns
    immediately if the ticket is unknown."""

    def __init__(
        self, address: str, security: Security | None, admit: Callable[[bytes, Connection], Awaitable[None]]
    ) -> None:
        """Listen on `address` (host:port); port 0 selects a free port. Raises FailedPrecondition."""
        host, _, port = address.rpartition(":")
        host = host.strip("[]")
        try:
            self._socket = socket.create_server(
                (host, int(port)), family=socket.AF_INET6 if ":" in host else socket.AF_INET, backlog=socket.SOMAXCONN
            )
        except OSError as error:
            raise FailedPrecondition(
                f"raft.port = {port}: cannot listen on {host} ({error.strerror}); use another port, or 0"
            ) from None
        self._socket.setblocking(False)
        self.port: int = self._socket.getsockname()[1]
        self._security = security
        self._admit = admit
        self._waiting = ConnectionLimit(WAITING_MAX)
        self._connections: set[asyncio.Task[None]] = set()

    async def run(self) -> None:
        """Accept connections until canceled, then close all of them."""
        try:
            async for accepted, host in accept(self._socket):
                task = asyncio.create_task(self._serve(accepted, host), name="raft-connection")
                self._connections.add(task)
                task.add_done_callback(self._connections.discard)
        finally:
            self._socket.close()
            for task in self._connections:
                task.cancel()

    async def _serve(self, accepted: socket.socket, host: str) -> None:
        loop = asyncio.get_running_loop()
        reader = asyncio.StreamReader(limit=BUFFER_BYTES)
        protocol = asyncio.StreamReaderProtocol(reader)
        connection: Connection | None = None
        try:
            with self._waiting.count(host, lambda: disconnect(accepted)):
                # load the certificate for each connection, because it may have been renewed
                context = None if self._security is None else self._security.context(server_side=True)
                async with asyncio.timeout(TIMEOUT_S):
                    transport, _ = await loop.connect_accepted_socket(lambda: protocol, accepted, ssl=context)
                    connection = Connection(reader, asyncio.StreamWriter(transport, protocol, reader, loop))
                    ticket = await reader.readexactly(TICKET_BYTES)
            await self._admit(ticket, connection)
        except (OSError, EOFError) as error:  # a failed handshake and a timeout raise OSError
            log.debug("raft_connection_refused", throttle="raft_handshake", error=repr(error))
        finally:
            if connection is not None:
                connection.close()
            else:
                accepted.close()
