"""Direct connections between masters, which carry Raft messages without gRPC.

Masters set up a direct connection with a gRPC call, which checks certificates, names and versions. Its reply contains
a port and a ticket. The caller connects to that port, with TLS if gRPC uses it, and sends the ticket. After that,
both sides send frames: a length (4 bytes, little-endian), followed by a serialized Batch of that length. For the
reasons, see docs/contributing/decisions/raft.md.
"""

import asyncio
import socket
from collections.abc import Awaitable, Callable
from typing import Final

import structlog
from google.protobuf.message import DecodeError

from tiflow.base.addresses import address_host, address_port
from tiflow.daemon.connections import ConnectionLimit, accept, disconnect
from tiflow.daemon.ports import bind_error
from tiflow.daemon.tasks import Scope
from tiflow.raft.api import Security
from tiflow.raft.wire import raft_pb2 as pb

log = structlog.get_logger()

MESSAGE_BYTES_MAX: Final = 32 << 20
TICKET_BYTES: Final = 16
TIMEOUT_S: Final = 1.0  #: timeout for connecting, and for the TLS handshake together with the ticket
WAITING_MAX: Final = 64  #: maximum number of connections that have not sent a ticket yet
_LENGTH_BYTES: Final = 4


class DirectConnection(asyncio.Protocol):
    """A direct connection to a peer, which implements `streams.Stream`.

    It uses no tasks: the event loop passes received batches to a callback, and `send` writes to the socket.
    """

    def __init__(self) -> None:
        self._transport: asyncio.Transport
        self._buffer = bytearray()
        self._on_batch: Callable[[pb.Batch], None] | None = None
        self._changed = asyncio.Event()  # set when data arrives before `run`, and when the connection ends
        self._closed = False

    async def read_ticket(self) -> bytes:
        """Return the first bytes of the connection. Raises EOFError."""
        while len(self._buffer) < TICKET_BYTES:
            if self._closed:
                raise EOFError
            await self._read_more()
        ticket = bytes(self._buffer[:TICKET_BYTES])
        del self._buffer[:TICKET_BYTES]
        return ticket

    async def run(self, on_batch: Callable[[pb.Batch], None]) -> None:
        self._on_batch = on_batch
        try:
            self.data_received(b"")
            while not self._closed:
                await self._read_more()
        finally:
            self.close()

    async def _read_more(self) -> None:
        self._changed.clear()
        if not self._transport.is_closing():
            self._transport.resume_reading()
        await self._changed.wait()

    def send(self, batch: pb.Batch) -> None:
        data = batch.SerializeToString()
        self.write(len(data).to_bytes(_LENGTH_BYTES, "little") + data)

    def write(self, data: bytes) -> None:
        if not (self._closed or self._transport.is_closing()):  # uvloop would raise RuntimeError
            self._transport.write(data)

    @property
    def unsent_bytes(self) -> int:
        return MESSAGE_BYTES_MAX if self._closed else self._transport.get_write_buffer_size()

    def close(self) -> None:
        if not self._closed:
            self._transport.abort()
            self.connection_lost(None)

    # ---- asyncio.Protocol

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        self._transport = transport

    def connection_lost(self, error: Exception | None) -> None:
        self._closed = True
        self._changed.set()

    def data_received(self, data: bytes) -> None:
        buffer = self._buffer
        buffer += data
        if self._on_batch is None:
            self._transport.pause_reading()  # a caller without a ticket must not fill the memory
            self._changed.set()
            return
        while len(buffer) >= _LENGTH_BYTES and not self._closed:
            end = _LENGTH_BYTES + int.from_bytes(buffer[:_LENGTH_BYTES], "little")
            if end > _LENGTH_BYTES + MESSAGE_BYTES_MAX:
                self.close()
                return
            if len(buffer) < end:
                return
            try:
                batch = pb.Batch.FromString(bytes(memoryview(buffer)[_LENGTH_BYTES:end]))
            except DecodeError:
                self.close()
                return
            del buffer[:end]
            self._on_batch(batch)


async def connect(address: str, port: int, ticket: bytes, security: Security | None) -> DirectConnection:
    """Connect to `port` on the host of `address`, and send the ticket. Raises OSError, which includes ssl.SSLError
    and TimeoutError."""
    host = address_host(address)
    context, name = None, None
    if security is not None:
        context = security.context(server_side=False)
        name = security.master_host()
    loop = asyncio.get_running_loop()
    async with asyncio.timeout(TIMEOUT_S):
        _, connection = await loop.create_connection(DirectConnection, host, port, ssl=context, server_hostname=name)
    connection.write(ticket)
    return connection


class Listener:
    """A server for direct connections.

    `admit(ticket, connection)` serves one connection until it ends, or returns immediately if the ticket is unknown.
    """

    def __init__(
        self, address: str, security: Security | None, admit: Callable[[bytes, DirectConnection], Awaitable[None]]
    ) -> None:
        """Listen on `address` (host:port); port 0 selects a free port. Raises TiflowError."""
        host, port = address_host(address), address_port(address)
        try:
            self._socket = socket.create_server(
                (host, port), family=socket.AF_INET6 if ":" in host else socket.AF_INET, backlog=socket.SOMAXCONN
            )
        except OSError as error:
            raise bind_error(f"raft.port = {port}", error) from None
        self._socket.setblocking(False)
        self.port: int = self._socket.getsockname()[1]
        self._security = security
        self._admit = admit
        self._waiting = ConnectionLimit(WAITING_MAX)
        self._connections = Scope("Raft connections")

    async def run(self) -> None:
        """Accept connections until canceled, then close all of them."""
        try:
            async for accepted, host in accept(self._socket):
                self._connections.spawn_contained(self._serve(accepted, host))
        finally:
            self._socket.close()
            await self._connections.close()

    async def _serve(self, accepted: socket.socket, host: str) -> None:
        loop = asyncio.get_running_loop()
        protocol = DirectConnection()
        connection: DirectConnection | None = None
        try:
            with self._waiting.count(host, lambda: disconnect(accepted)):
                # load the certificate for each connection, because it may have been renewed
                context = None if self._security is None else self._security.context(server_side=True)
                async with asyncio.timeout(TIMEOUT_S):
                    await loop.connect_accepted_socket(lambda: protocol, accepted, ssl=context)
                    connection = protocol
                    ticket = await connection.read_ticket()
            await self._admit(ticket, connection)
        except (OSError, EOFError) as error:  # a failed handshake and a timeout raise OSError
            log.debug("raft_connection_refused", throttle="raft_handshake", error=repr(error))
        finally:
            if connection is not None:
                connection.close()
            else:
                accepted.close()
