"""uvicorn with limits on the number of connections, on their time, and on the input that is parsed at once."""

import asyncio
import socket
import ssl
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final

import structlog
import uvicorn
from starlette.types import ASGIApp
from uvicorn.protocols.http.flow_control import FlowControl
from uvicorn.protocols.http.h11_impl import H11Protocol

from tiflow.base.values import parse_address
from tiflow.daemon.connections import HANDSHAKE_S, HTTP_MAX, ConnectionLimit, accept, disconnect
from tiflow.errors import FailedPrecondition
from tiflow.security.tls import Tls

REQUEST_S: Final = 60.0  #: time limit from the headers to the response, and again for sending the response
ABORT_AFTER: Final = "abort_after"  #: key in the state of a connection: the function that moves its deadline
CERTIFICATES: Final = "certificates"  #: another one: the chain of the client in PEM, if it has sent one
HEADERS_BYTES_MAX: Final = 8 << 10
SLICE_BYTES: Final = 2 << 10  #: input per iteration of the event loop; in chunks of one byte it takes 4 ms to parse
UNPARSED_BYTES_MAX: Final = 2 << 20

log = structlog.get_logger()


class WebServer(uvicorn.Server):
    """Accepts connections itself, because uvicorn only learns of a connection after its TLS handshake."""

    def __init__(self, app: ASGIApp, tls: Tls | None = None, connections_max: int = HTTP_MAX) -> None:
        super().__init__(
            uvicorn.Config(
                app,
                log_config=None,
                log_level="error",  # it would warn about each invalid request
                access_log=False,
                lifespan="off",
                ws="none",
                timeout_graceful_shutdown=2,
                h11_max_incomplete_event_size=HEADERS_BYTES_MAX,
                proxy_headers=False,  # the address of a caller is shown in the audit log
            )
        )
        self._tls = tls and _Tls(tls)
        self._limit = ConnectionLimit(connections_max)
        self._stopping = asyncio.Event()
        self._parsing = asyncio.Lock()
        self._accepting: list[asyncio.Task[None]] = []
        self._serving: set[asyncio.Task[None]] = set()

    @contextmanager
    def capture_signals(self) -> Iterator[None]:
        """Install no signal handlers, since the main function of the process decides when to stop."""
        yield

    async def startup(self, sockets: list[socket.socket] | None = None) -> None:
        await super().startup(sockets=[])
        self._accepting = [asyncio.create_task(self._accept(listener)) for listener in sockets or ()]

    async def main_loop(self) -> None:
        """Wait for `stop`. uvicorn would wake ten times a second, for its Date header."""
        await self._stopping.wait()

    def stop(self) -> None:
        self._stopping.set()

    async def shutdown(self, sockets: list[socket.socket] | None = None) -> None:
        await _cancel(*self._accepting)
        await super().shutdown(sockets)
        await _cancel(*self._serving)

    async def _accept(self, listener: socket.socket) -> None:
        async for accepted, host in accept(listener):
            task = asyncio.create_task(self._serve_connection(accepted, host))
            self._serving.add(task)
            task.add_done_callback(self._serving.discard)

    async def _serve_connection(self, accepted: socket.socket, host: str) -> None:
        connection = _Connection(self, accepted)
        try:
            with self._limit.count(host, connection.abort), suppress(OSError):  # OSError: the handshake has failed
                context = self._tls.context() if self._tls else None
                await connection.loop.connect_accepted_socket(lambda: connection, accepted, ssl=context)
                await connection.parse(self._parsing)
        finally:
            connection.abort()


class _Tls:
    """Changed files are used from the next handshake on, if they are valid."""

    def __init__(self, tls: Tls) -> None:
        self._tls, self._stamp = tls, tls.stamp()
        self._context = self._load()

    def context(self) -> ssl.SSLContext:
        if (stamp := self._tls.stamp()) != self._stamp:
            self._context, self._stamp = self._load(), stamp
        return self._context

    def _load(self) -> ssl.SSLContext:
        context = self._tls.context(server_side=True)
        context.verify_mode = ssl.CERT_OPTIONAL  # probes and callers with a token have none
        context.options |= ssl.OP_NO_TICKET  # a session from a ticket lacks the intermediate certificates
        context.num_tickets = 0
        return context


class _Connection(H11Protocol):
    """A connection that always has a deadline, and whose input waits for `parse`."""

    def __init__(self, server: WebServer, accepted: socket.socket) -> None:
        super().__init__(server.config, server.server_state, {ABORT_AFTER: self._abort_after})
        self._socket = accepted
        self._unparsed = bytearray()
        self._changed = asyncio.Event()
        self._open = False
        self._deadline = self.loop.call_later(HANDSHAKE_S, self.abort)

    async def parse(self, turn: asyncio.Lock) -> None:
        """Parse the input until the connection ends. All connections take turns."""
        while self._open:
            if not self._unparsed or self.flow.read_paused or self.transport.is_closing():
                self._changed.clear()
                await self._changed.wait()
                continue
            async with turn:
                if self._open and not self.transport.is_closing():
                    data = bytes(self._unparsed[:SLICE_BYTES])
                    del self._unparsed[:SLICE_BYTES]
                    if not self._unparsed:
                        self.transport.resume_reading()
                    super().data_received(data)
                await asyncio.sleep(0)

    def abort(self) -> None:
        self._deadline.cancel()
        disconnect(self._socket)  # during the handshake there is no transport
        if self._open:
            self.transport.abort()

    def shutdown(self) -> None:
        if self.cycle is not None and self.cycle.response_started and not self.cycle.response_complete:
            self.abort()  # a stream may never end
        else:
            super().shutdown()

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        super().connection_made(transport)
        if transport.get_extra_info("peercert"):
            self.app_state[CERTIFICATES] = _chain_of(transport.get_extra_info("ssl_object"))
        self.flow = _ParserFlow(transport, self._changed)
        self._open = True

    def connection_lost(self, exc: Exception | None) -> None:
        self._open = False
        self.app_state.clear()  # a reference cycle
        self._changed.set()
        super().connection_lost(exc)

    def data_received(self, data: bytes) -> None:
        self._unparsed += data
        self._changed.set()
        if len(self._unparsed) > UNPARSED_BYTES_MAX:  # uvicorn resumes reading after a body that it has skipped
            self.abort()
        elif len(self._unparsed) > SLICE_BYTES:
            self.transport.pause_reading()

    def handle_events(self) -> None:
        request = self.cycle
        super().handle_events()
        if self.cycle is not request:
            self._abort_after(REQUEST_S)

    def on_response_complete(self) -> None:
        self._abort_after(REQUEST_S)
        super().on_response_complete()

    def _abort_after(self, delay_s: float) -> None:
        self._deadline.cancel()
        if self._open:
            self._deadline = self.loop.call_later(delay_s, self.abort)


class _ParserFlow(FlowControl):
    """Lets uvicorn pause the parser instead of the socket."""

    def __init__(self, transport: asyncio.Transport, resumed: asyncio.Event) -> None:
        super().__init__(transport)
        self._resumed = resumed

    def pause_reading(self) -> None:
        self.read_paused = True

    def resume_reading(self) -> None:
        self.read_paused = False
        self._resumed.set()


def _chain_of(connection: Any) -> bytes:
    """Python has a public method for this only from 3.13 on."""
    return "".join(one.public_bytes() for one in connection._sslobj.get_unverified_chain() or ()).encode()


def in_use(address: str, option: str) -> str:
    return f"{option} = {address}: is in use by another process; stop it, or use another port"


def listen(address: str, option: str) -> socket.socket:
    """Return a listening socket. Raises FailedPrecondition, which names the option."""
    host, port = parse_address(address, option)
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    listener = socket.socket(family, socket.SOCK_STREAM)
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    try:
        listener.bind((host, port))
    except OSError as error:
        listener.close()
        if error.errno == 98:
            raise FailedPrecondition(in_use(address, option)) from None
        raise FailedPrecondition(
            f"{option} = {address}: cannot be bound ({error.strerror}); use an address of this machine"
        ) from None
    listener.listen(socket.SOMAXCONN)
    listener.setblocking(False)
    return listener


async def _cancel(*tasks: asyncio.Task[None]) -> None:
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
