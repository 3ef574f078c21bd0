"""The gRPC channel of clients, built on h2 and Python's sockets.

grpcio runs native threads, which do not survive a fork and which gevent cannot schedule. This channel has no thread
and no shared lock: each call has exclusive use of a connection, which the calling thread reads and writes. A forked
child closes its copies of the sockets. The interface is the part of `grpc.Channel` that clients use.
"""

import base64
import math
import socket
import ssl
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from concurrent.futures import Future, InvalidStateError
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, Self

from h2 import events
from h2.config import H2Configuration
from h2.connection import ConnectionInputs, H2Connection, H2ConnectionStateMachine
from h2.errors import ErrorCodes
from h2.exceptions import H2Error
from h2.settings import SettingCodes

from tiflow.base.systems import after_fork
from tiflow.base.threads import OwnThread
from tiflow.base.values import address_host
from tiflow.rpc.duplex import Duplex
from tiflow.rpc.options import MESSAGE_BYTES_MAX
from tiflow.rpc.status import UNSENT, CallError, Metadata, StatusCode, error_in, no_answer
from tiflow.rpc.wire import PREFIX, READ_BYTES, WINDOW_BYTES, Wire, time_until
from tiflow.security.principal import MASTER_HOST
from tiflow.security.tls import Tls

CONNECT_S = 2.0  #: time limit for each step of a connection attempt
PING_S, PONG_S = 5.0, 4.0  #: a call pings a server that is silent for PING_S, and fails after another PONG_S
#: a connection that was idle for longer is not reused, because firewalls silently drop idle connections
IDLE_S_MAX = 20.0
IDLE_MAX = 16  #: connections that a channel keeps for later calls
IDLE_READS_MAX = 4  #: a connection is not reused if the server keeps sending between calls

_CONFIG = H2Configuration(validate_outbound_headers=False, validate_inbound_headers=False, header_encoding="latin-1")


class _DrainingStates(H2ConnectionStateMachine):
    def process_input(self, input_: ConnectionInputs) -> list[events.Event]:
        if input_ is ConnectionInputs.RECV_GOAWAY:
            return []
        return super().process_input(input_)


class _Http(H2Connection):
    """Lets a call finish after GOAWAY, which masters send on every old connection. h2 would close it immediately."""

    def __init__(self) -> None:
        super().__init__(_CONFIG)
        self.state_machine = _DrainingStates()

    def clear_outbound_data_buffer(self) -> None:
        """Keep the acknowledgments that h2 would drop at GOAWAY."""


class _Connection:
    """An HTTP/2 connection, which one thread uses at a time. Its methods raise OSError and H2Error."""

    def __init__(self, wire: Wire) -> None:
        self.socket = wire.socket
        self.http = _Http()
        self.is_draining = False  #: whether the server has stopped accepting calls on this connection
        self.used_s = time.monotonic()
        self._wire = wire

    def shake_hands(self, timeout_s: float) -> None:
        deadline_s = time.monotonic() + timeout_s
        self.http.initiate_connection()
        settings = {SettingCodes.INITIAL_WINDOW_SIZE: WINDOW_BYTES, SettingCodes.MAX_FRAME_SIZE: READ_BYTES}
        settings[SettingCodes.ENABLE_PUSH] = 0
        self.http.update_settings({int(code): value for code, value in settings.items()})
        self.http.increment_flow_control_window(WINDOW_BYTES)
        while self.http.local_settings.initial_window_size != WINDOW_BYTES:  # until the server has agreed
            self.receive(time_until(deadline_s))

    def flush(self) -> None:
        self._wire.write(self.http.data_to_send())

    def receive(self, timeout_s: float) -> list[events.Event]:
        """Send any pending data, and return the events for the next bytes that arrive."""
        self.flush()
        data = self._wire.read(timeout_s)
        if data.startswith(b"HTTP/1.") and self.http.local_settings.initial_window_size != WINDOW_BYTES:
            raise ConnectionError("it is an http1.x server")
        received = self.http.receive_data(data)
        for event in received:
            if isinstance(event, events.DataReceived):
                self.http.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
            elif isinstance(event, events.ConnectionTerminated):
                self.is_draining = True
        return received

    def is_reusable(self) -> bool:
        if time.monotonic() - self.used_s > IDLE_S_MAX or type(self.socket) is not socket.socket:
            return False  # gevent replaces the class, and an older socket would block all greenlets
        try:
            for _ in range(IDLE_READS_MAX):
                self.receive(0)
        except BlockingIOError:
            return not self.is_draining
        except (OSError, H2Error):
            return False
        return False


class Channel:
    """A channel to one server. With TLS and `to_master`, the server must be a master. Thread-safe."""

    def __init__(self, address: str, tls: Tls | None, *, to_master: bool = True) -> None:
        self.address, self.tls = address, tls
        self._host = MASTER_HOST if to_master else address_host(address)
        self._context: ssl.SSLContext | None = None
        self._idle: list[_Connection] = []
        self._wires: dict[int, weakref.ref[Wire]] = {}  #: includes the connections that are in use
        self._calls: dict[int, weakref.ref[ReplyStream | Duplex]] = {}
        after_fork(self._close_sockets)

    def unary_unary(self, path: str) -> "_Unary":
        return _Unary(partial(ReplyStream, self, path))

    def unary_stream(self, path: str) -> Callable[..., "ReplyStream"]:
        return partial(ReplyStream, self, path)

    def duplex(self, path: str, timeout_s: float, metadata: Metadata) -> Duplex:
        """Open a stream on a new connection. Raises CallError."""
        timeout_s = min(CONNECT_S, timeout_s)
        with _unsent():
            stream = Duplex(self._connect(timeout_s))
            _remember(self._calls, stream)
            stream.open(_request_headers(self, path, None, metadata), timeout_s)
        return stream

    def close(self) -> None:
        """Cancel all calls, and close all connections."""
        for call in _living(self._calls):
            call.cancel()
        self._idle.clear()

    def _close_sockets(self) -> None:
        """Close a forked child's copies of the sockets. Sending anything would corrupt the parent's connections."""
        for wire in _living(self._wires):
            wire.socket.close()
        self._idle.clear()

    def _take_connection(self, left_s: float) -> _Connection:
        with suppress(IndexError):
            while True:
                connection = self._idle.pop()
                if connection.is_reusable():
                    return connection
        timeout_s = min(CONNECT_S, left_s)
        with _unsent():
            connection = _Connection(self._connect(timeout_s))
            connection.shake_hands(timeout_s)
        return connection

    def _connect(self, timeout_s: float) -> Wire:
        if self.tls is not None and self._context is None:
            self._context = self.tls.grpc_context()
        wire = Wire(self.address, timeout_s)
        _remember(self._wires, wire)
        if self._context is not None:
            wire.start_tls(self._context, self._host, timeout_s)
        return wire


@contextmanager
def _unsent() -> Iterator[None]:
    """Convert the error of a connection attempt."""
    try:
        yield
    except (OSError, H2Error, ValueError) as error:
        raise CallError(StatusCode.UNAVAILABLE, f"{UNSENT}: {_describe(error)}") from None


def _remember(references: dict[int, weakref.ref[Any]], value: object) -> None:
    """Add a weak reference to a dict. Unlike a WeakSet, the dict can be copied while other threads add to it."""
    key = id(value)
    references[key] = weakref.ref(value, lambda _: references.pop(key, None))


def _living(references: dict[int, weakref.ref[Any]]) -> list[Any]:
    return list(filter(None, (reference() for reference in references.copy().values())))


def _describe(error: Exception) -> str:
    """Describe a failed connection attempt in grpcio's wording, which `status.reason` recognizes."""
    if isinstance(error, TimeoutError):
        return "connection attempt timed out"
    if isinstance(error, socket.gaierror | UnicodeError):
        return "DNS resolution failed"
    if isinstance(error, ssl.SSLCertVerificationError) and error.verify_code in (62, 64):  # a name or an IP address
        return "handshake failed: hostname verification"
    if isinstance(error, ssl.SSLError):
        return f"handshake failed: {error}"
    if isinstance(error, ConnectionResetError | BrokenPipeError):
        return "Socket closed"
    return str(error)


class ReplyStream:
    """Yields the replies to a request, which is sent at the first `next`. Any thread can cancel the call."""

    def __init__(
        self,
        channel: Channel,
        path: str,
        request: bytes,
        timeout: float | None = None,
        metadata: Metadata = (),
    ) -> None:
        self._channel = channel
        self._deadline_s = math.inf if timeout is None else time.monotonic() + timeout
        self._connection: _Connection | None = None
        self._stream = 0
        self._reset_once = threading.Lock()  #: never released, so that only one thread resets the stream
        self._buffer = bytearray()
        self._status: dict[str, str] | None = None  #: the headers that have ended the call
        self._headers: dict[str, str] = {}
        self._is_canceled = self._is_reading = False
        self._request = request
        self._request_headers = _request_headers(channel, path, timeout, metadata)
        _remember(channel._calls, self)

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> bytes:
        self._is_reading = True
        try:
            message = self._next_message()
        except BaseException as error:
            self._connection = None
            if isinstance(error, OSError | H2Error):
                self._check_wanted()
                raise CallError(StatusCode.UNAVAILABLE, str(error)) from None
            raise
        finally:
            self._is_reading = False
        if message is None:
            raise StopIteration
        return message

    def cancelled(self) -> bool:
        return self._is_canceled

    def cancel(self) -> None:
        # A reader sets `_is_reading` before it checks `_is_canceled`, so either it sees the flag or we see the
        # reader.
        self._is_canceled = True
        is_reading, connection = self._is_reading, self._connection
        if connection is None:
            return
        with suppress(OSError, H2Error):
            if is_reading:
                connection.socket.shutdown(socket.SHUT_RDWR)
            elif self._reset_once.acquire(blocking=False):
                self._connection = None
                connection.http.reset_stream(self._stream, ErrorCodes.CANCEL)
                connection.flush()
                self._give_back(connection)

    def _check_wanted(self) -> float:
        """Return the remaining time. Raises CallError if the deadline has passed or the call was canceled."""
        if self._is_canceled:
            raise CallError(StatusCode.CANCELLED, "the call was canceled")
        left_s = self._deadline_s - time.monotonic()
        if left_s <= 0:
            raise no_answer()
        return left_s

    def _next_message(self) -> bytes | None:
        if self._is_canceled:
            self._check_wanted()
        if not self._stream:
            self._send()
        while True:
            if len(self._buffer) >= PREFIX.size:
                is_compressed, size = PREFIX.unpack_from(self._buffer)
                if is_compressed or size > MESSAGE_BYTES_MAX:
                    raise CallError(StatusCode.RESOURCE_EXHAUSTED, f"the reply is too large: {size} bytes")
                end = PREFIX.size + size
                if len(self._buffer) >= end:
                    message = bytes(memoryview(self._buffer)[PREFIX.size : end])
                    del self._buffer[:end]
                    return message
            if self._status is not None:
                self._check_status(self._status)
                return None
            self._receive()

    def _check_status(self, status: dict[str, str]) -> None:
        error = error_in(status)
        if error is not None:
            try:
                raise error
            finally:
                del error  # a reference cycle with its traceback would keep the variables of all callers alive
        if self._buffer:
            raise ConnectionError("the reply is incomplete")

    def _send(self) -> None:
        if len(self._request) > MESSAGE_BYTES_MAX:
            details = f"the request has {len(self._request)} bytes, which is larger than max {MESSAGE_BYTES_MAX}"
            raise CallError(StatusCode.RESOURCE_EXHAUSTED, details)
        self._connection = connection = self._channel._take_connection(self._check_wanted())
        self._check_wanted()
        http = connection.http
        self._stream = http.get_next_available_stream_id()
        http.send_headers(self._stream, self._request_headers)
        left = memoryview(PREFIX.pack(0, len(self._request)) + self._request)
        while left and self._status is None:
            size = min(len(left), http.local_flow_control_window(self._stream), http.max_outbound_frame_size)
            if size <= 0:
                self._receive(is_sent=False)
                if len(self._buffer) > MESSAGE_BYTES_MAX:
                    raise ConnectionError("the server replied without reading the request")
                continue
            http.send_data(self._stream, bytes(left[:size]), end_stream=size == len(left))
            left = left[size:]
            connection.flush()

    def _receive(self, *, is_sent: bool = True) -> None:
        connection = self._connection
        if connection is None:
            raise ConnectionError("Socket closed")
        for event in self._wait(connection):
            if isinstance(event, events.ConnectionTerminated) and (event.last_stream_id or 0) < self._stream:
                raise ConnectionError("Connection reset: the server no longer accepts calls")
            if getattr(event, "stream_id", 0) != self._stream or self._status is not None:
                continue
            if isinstance(event, events.DataReceived) and self._headers.get(":status") == "200":
                self._buffer += event.data  # any other body is the error page of a proxy
            elif isinstance(event, events.ResponseReceived | events.TrailersReceived):
                self._headers.update(event.headers)  # type: ignore[arg-type]  # `_CONFIG` decodes them
            elif isinstance(event, events.StreamEnded):
                self._status = self._headers
            elif isinstance(event, events.StreamReset):
                raise ConnectionError("Connection reset: the server has dropped the call")
        if self._status is not None:
            self._connection = None
            if is_sent and not self._is_canceled:
                self._give_back(connection)

    def _wait(self, connection: _Connection) -> list[events.Event]:
        with suppress(TimeoutError):
            return connection.receive(min(PING_S, self._check_wanted()))
        connection.http.ping(bytes(8))
        with suppress(TimeoutError):
            return connection.receive(min(PONG_S, self._check_wanted()))
        raise ConnectionError("no answer in time")

    def _give_back(self, connection: _Connection) -> None:
        connection.used_s = time.monotonic()
        if len(self._channel._idle) < IDLE_MAX:
            self._channel._idle.append(connection)


def _request_headers(channel: Channel, path: str, timeout_s: float | None, metadata: Metadata) -> tuple[Any, ...]:
    headers: list[tuple[str, str | bytes]] = [
        (":method", "POST"),
        (":scheme", "http" if channel.tls is None else "https"),
        (":path", path),
        (":authority", channel.address),
        ("te", "trailers"),
        ("content-type", "application/grpc"),
    ]
    if timeout_s is not None and timeout_s < 1e7:  # gRPC allows eight digits
        headers.append(("grpc-timeout", f"{math.ceil(timeout_s)}S"))
    for key, value in metadata:
        if isinstance(value, bytes):
            value = base64.b64encode(value)
        headers.append((key, value))
    return tuple(headers)


class _Unary:
    """A method with a single reply."""

    def __init__(self, new_call: Callable[..., ReplyStream]) -> None:
        self._new_call = new_call

    def __call__(self, request: bytes, **options: Any) -> bytes:
        return _only_reply(self._new_call(request, **options))

    def future(self, request: bytes, **options: Any) -> Future[bytes]:
        """Make the call in a new thread. Canceling the future cancels the call."""
        call = self._new_call(request, **options)
        future: Future[bytes] = Future()
        future.add_done_callback(lambda _: call.cancel())

        def run() -> None:
            with suppress(InvalidStateError):  # the future was canceled
                try:
                    future.set_result(_only_reply(call))
                except CallError as error:
                    future.set_exception(error)

        OwnThread(target=run, name="tiflow-call", daemon=True).start()
        return future


def _only_reply(call: ReplyStream) -> bytes:
    reply = next(call, None)
    if reply is None or next(call, None) is not None:
        call.cancel()
        raise CallError(StatusCode.INTERNAL, "the server did not send exactly one reply")
    return reply
