"""An HTTP server that limits the number and duration of connections, and how much input is parsed at once.

uvicorn parses HTTP and calls the application. Its own `Server` is not used, because it takes over the signals of the
process, and learns of a connection only after the TLS handshake. This module accepts the connections instead, and
talks to uvicorn's protocol object only through asyncio's `Protocol` and `Transport` interfaces.
"""

import asyncio
import socket
import ssl
from collections.abc import Callable
from typing import Any, Final, Literal

import structlog
import uvicorn
from starlette.types import ASGIApp, Message, Receive, Scope, Send
from uvicorn.protocols.http.h11_impl import H11Protocol
from uvicorn.server import ServerState

from tiflow.daemon import tasks
from tiflow.daemon.connections import HANDSHAKE_S, HTTP_MAX, ConnectionLimit, accept, disconnect
from tiflow.errors import InvalidArgument
from tiflow.security.tls import Tls
from tiflow.web.errors import error_response
from tiflow.web.own_certificate import OwnCertificate, asks_for

REQUEST_S: Final = 60.0  #: time limit from the headers to the response, and again for sending the response
ABORT_AFTER: Final = "abort_after"  #: connection state key for the function that moves the deadline
CERTIFICATE: Final = "certificate"  #: connection state key for the client's verified certificate (PEM), if any
_CONNECTION: Final = "connection"
STOP_S: Final = 2.0  #: time that requests get to finish when the server stops
HEADERS_BYTES_MAX: Final = 8 << 10
SLICE_BYTES: Final = 2 << 10  #: input parsed per event loop iteration; takes 4 ms if sent in one-byte chunks

log = structlog.get_logger()


class WebServer:
    """Serves an ASGI application."""

    def __init__(
        self,
        app: ASGIApp,
        tls: Tls | None = None,
        connections_max: int = HTTP_MAX,
        own_certificate: OwnCertificate | None = None,
    ) -> None:
        self._app = app
        self._config = uvicorn.Config(
            self._serve_request,
            interface="asgi3",
            http="h11",
            ws="none",
            log_config=None,
            log_level="error",  # it would warn about each invalid request
            access_log=False,
            h11_max_incomplete_event_size=HEADERS_BYTES_MAX,
            proxy_headers=False,  # the address of a caller is shown in the audit log
        )
        self._config.load()
        self._state = ServerState()
        self._tls = tls and _Tls(tls)
        self._own_certificate = own_certificate
        self._limit = ConnectionLimit(connections_max)
        self._stopping = asyncio.Event()
        self._parsing = asyncio.Lock()
        self._connections: dict[_Connection, asyncio.Task[None]] = {}
        self._requests: set[asyncio.Task[Any]] = set()  #: uvicorn creates these tasks

    async def serve(self, sockets: list[socket.socket]) -> None:
        """Serve the listening sockets until `stop` is called. Then close them, and let requests finish."""
        async with tasks.Scope("HTTP connections") as connections:
            async with tasks.Scope("HTTP ports") as ports:
                for listener in sockets:
                    ports.spawn(self._accept(listener, connections))
                if self._tls:
                    ports.spawn(self._close_after_retirements(self._tls.tls))
                await self._stopping.wait()
            for listener in sockets:
                listener.close()
            await self._drain()

    def stop(self) -> None:
        self._stopping.set()

    async def _close_after_retirements(self, tls: Tls) -> None:
        """Close connections when a CA is retired. Certificates are verified only in the handshake, so callers must
        reconnect."""
        async for _ in tls.retirements():
            for connection in self._connections:
                if connection.may_have_certificate():
                    connection.close_after_response()

    async def _drain(self) -> None:
        for connection in self._connections:
            connection.close_after_response()
        running = {*self._connections.values(), *self._requests}
        if running:
            await asyncio.wait(running, timeout=STOP_S)
        for request in self._requests:
            request.cancel()
        if self._requests:
            await asyncio.wait(self._requests)

    async def _accept(self, listener: socket.socket, connections: tasks.Scope) -> None:
        async for accepted, host in accept(listener):
            connection = _Connection(self._config, self._state, accepted)
            self._connections[connection] = connections.spawn(self._serve_connection(connection, accepted, host))

    async def _serve_connection(self, connection: "_Connection", accepted: socket.socket, host: str) -> None:
        try:
            with self._limit.count(host, connection.abort):
                context = await self._context_for(accepted)
                await asyncio.get_running_loop().connect_accepted_socket(lambda: connection, accepted, ssl=context)
                await connection.parse(self._parsing)
        except OSError:  # the handshake has failed
            pass
        except Exception as error:  # noqa: BLE001
            # uvicorn raises for some invalid input, and a stranger must not be able to stop the process
            log.warning("http_connection_failed", throttle="http", host=host, error=repr(error))
        finally:
            connection.abort()
            del self._connections[connection]

    async def _context_for(self, accepted: socket.socket) -> ssl.SSLContext | None:
        own = self._own_certificate
        if own and await asks_for(accepted, own.host):
            return own.context()
        return self._tls.context() if self._tls else None

    async def _serve_request(self, scope: Scope, receive: Receive, send: Send) -> None:
        connection: _Connection = scope["state"].pop(_CONNECTION)

        async def send_and_note(message: Message) -> None:
            await send(message)
            if message["type"] == "http.response.start" or message.get("more_body"):
                connection.on_response_part()
            else:
                connection.on_response_end()

        task = asyncio.current_task()
        assert task is not None
        self._requests.add(task)
        connection.on_request()
        try:
            await self._app(scope, receive, send_and_note)
        finally:
            self._requests.remove(task)


class _Tls:
    """Provides the TLS context. Changed files take effect at the next handshake, if they are valid."""

    def __init__(self, tls: Tls) -> None:
        self.tls, self._stamp = tls, tls.stamp()
        self._context = self._load()

    def context(self) -> ssl.SSLContext:
        stamp = self.tls.stamp()
        if stamp != self._stamp:
            self._context, self._stamp = self._load(), stamp
        return self._context

    def _load(self) -> ssl.SSLContext:
        context = self.tls.context(server_side=True)
        context.verify_mode = ssl.CERT_OPTIONAL  # probes and token holders present no certificate
        context.options |= ssl.OP_NO_TICKET  # so that each connection has its certificate verified
        context.num_tickets = 0
        return context


class _Http(H11Protocol):
    def send_400_response(self, msg: str) -> None:
        """Answer a request that cannot be parsed with the same kind of body as any other error."""
        problem = f"the request must be valid HTTP/1.1, with at most {HEADERS_BYTES_MAX} bytes of URL and headers"
        body = bytes(error_response(InvalidArgument(problem)).body)
        head = (
            "HTTP/1.1 400 Bad Request\r\nconnection: close\r\ncontent-security-policy: sandbox\r\n"
            f"content-type: application/json\r\ncontent-length: {len(body)}\r\n\r\n"
        )
        if self.cycle is None or self.cycle.response_complete or not self.cycle.response_started:
            self.transport.write(head.encode() + body)
        self.transport.close()


class _Connection(asyncio.Protocol):
    """An adapter between a socket and uvicorn. It always has a deadline, and buffers its input until `parse` runs."""

    def __init__(self, config: uvicorn.Config, server_state: ServerState, accepted: socket.socket) -> None:
        self._socket = accepted
        self._state: dict[str, Any] = {_CONNECTION: self, ABORT_AFTER: self._abort_after}  #: copied to each request
        self._http: asyncio.Protocol = _Http(config, server_state, self._state)
        self._transport: asyncio.Transport | None = None  #: None: during the handshake, and after the end
        self._unparsed = bytearray()
        self._changed = asyncio.Event()
        self._is_paused = False  #: whether uvicorn wants no more input for now
        self._phase: Literal["idle", "requested", "responding"] = "idle"
        self._closes_after_response = False
        self._deadline = asyncio.get_running_loop().call_later(HANDSHAKE_S, self.abort)

    async def parse(self, lock: asyncio.Lock) -> None:
        """Pass the input to uvicorn until the connection ends. All connections take turns."""
        while self._transport is not None:
            if not self._unparsed or self._is_paused or self._transport.is_closing():
                self._changed.clear()
                await self._changed.wait()
                continue
            async with lock:
                self._parse_slice()
                await asyncio.sleep(0)

    def _parse_slice(self) -> None:
        if self._transport is None or self._transport.is_closing():
            return
        data = bytes(self._unparsed[:SLICE_BYTES])
        del self._unparsed[:SLICE_BYTES]
        if not self._unparsed:
            self._transport.resume_reading()
        self._http.data_received(data)

    def set_paused(self, is_paused: bool) -> None:
        self._is_paused = is_paused
        self._changed.set()

    def abort(self) -> None:
        self._deadline.cancel()
        disconnect(self._socket)  # during the handshake there is no transport
        if self._transport is not None:
            self._transport.abort()

    def may_have_certificate(self) -> bool:
        return self._transport is None or CERTIFICATE in self._state

    def close_after_response(self) -> None:
        self._closes_after_response = True
        if self._transport is None or self._phase == "responding":  # a stream may never end
            self.abort()
        elif self._phase == "idle":
            self._transport.close()

    def _abort_after(self, delay_s: float) -> None:
        self._deadline.cancel()
        if self._transport is not None:
            self._deadline = asyncio.get_running_loop().call_later(delay_s, self.abort)

    # ---- the progress of a request

    def on_request(self) -> None:
        self._phase = "requested"
        self._abort_after(REQUEST_S)

    def on_response_part(self) -> None:
        self._phase = "responding"

    def on_response_end(self) -> None:
        self._phase = "idle"
        self._abort_after(REQUEST_S)
        if self._closes_after_response:
            self.close_after_response()

    # ---- asyncio.Protocol

    def connection_made(self, transport: Any) -> None:
        self._transport = transport
        if transport.get_extra_info("peercert"):
            certificate = transport.get_extra_info("ssl_object").getpeercert(binary_form=True)
            self._state[CERTIFICATE] = ssl.DER_cert_to_PEM_cert(certificate).encode()
        self._http.connection_made(_ParserTransport(transport, self.set_paused))

    def connection_lost(self, exc: Exception | None) -> None:
        self._transport = None
        self._changed.set()
        self._http.connection_lost(exc)
        self._http = asyncio.Protocol()  # ends the reference cycles with uvicorn's protocol object
        self._state = {}

    def data_received(self, data: bytes) -> None:
        assert self._transport is not None
        self._unparsed += data
        self._changed.set()
        if len(self._unparsed) > SLICE_BYTES:
            self._transport.pause_reading()

    def pause_writing(self) -> None:
        self._http.pause_writing()

    def resume_writing(self) -> None:
        self._http.resume_writing()


class _ParserTransport(asyncio.Transport):
    """The transport that uvicorn sees. When uvicorn pauses reading, it pauses `_Connection.parse`, not the socket."""

    def __init__(self, transport: asyncio.Transport, set_paused: Callable[[bool], None]) -> None:
        super().__init__()
        self._transport = transport
        self._set_paused = set_paused

    def pause_reading(self) -> None:
        self._set_paused(True)

    def resume_reading(self) -> None:
        self._set_paused(False)

    def write(self, data: Any) -> None:
        self._transport.write(data)

    def close(self) -> None:
        self._transport.close()

    def is_closing(self) -> bool:
        return self._transport.is_closing()

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return self._transport.get_extra_info(name, default)
