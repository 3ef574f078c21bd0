"""The gRPC channel of clients, built on `duplex.Frames` and Python's sockets.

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
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Future, InvalidStateError
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, Self

from tiflow.base.systems import after_fork
from tiflow.base.threads import OwnThread
from tiflow.base.values import address_host
from tiflow.rpc.duplex import MALFORMED, Duplex, Frames, ReplyTooLarge
from tiflow.rpc.options import MESSAGE_BYTES_MAX
from tiflow.rpc.status import UNSENT, CallError, Metadata, StatusCode, error_in, no_answer
from tiflow.rpc.wire import PREFIX, Wire, time_until
from tiflow.security.principal import MASTER_HOST
from tiflow.security.tls import Tls

CONNECT_S = 2.0  #: time limit for each step of a connection attempt
PING_S, PONG_S = 5.0, 4.0  #: a call pings a server that is silent for PING_S, and fails after another PONG_S
#: a connection that was idle for longer is not reused, because firewalls silently drop idle connections
IDLE_S_MAX = 20.0
IDLE_MAX = 16  #: connections that a channel keeps for later calls
IDLE_READS_MAX = 4  #: a connection is not reused if the server keeps sending between calls


class _Connection:
    """An HTTP/2 connection, which one thread uses at a time. Its methods raise OSError."""

    def __init__(self, wire: Wire) -> None:
        self.socket = wire.socket
        self._unsent = bytearray()  #: so that all frames of a small request leave in one packet
        self.frames = Frames(self._unsent.extend)
        self.used_s = time.monotonic()
        self._wire = wire

    def shake_hands(self, timeout_s: float) -> None:
        deadline_s = time.monotonic() + timeout_s
        self.frames.greet()
        while not self.frames.has_agreed:
            self.receive(time_until(deadline_s))

    def flush(self) -> None:
        data = bytes(self._unsent)
        self._unsent.clear()
        self._wire.write(data)

    def receive(self, timeout_s: float) -> None:
        """Send any pending data, and parse the next bytes that arrive."""
        self.flush()
        data = self._wire.read(timeout_s)
        try:
            self.frames.parse(data)
        except MALFORMED as error:
            raise ConnectionError(f"Failed parsing HTTP/2: {error}") from None

    def is_reusable(self) -> bool:
        if time.monotonic() - self.used_s > IDLE_S_MAX or type(self.socket) is not socket.socket:
            return False  # gevent replaces the class, and an older socket would block all greenlets
        try:
            for _ in range(IDLE_READS_MAX):
                self.receive(0)
        except BlockingIOError:
            return not self.frames.is_draining
        except OSError:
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
    except (OSError, ValueError) as error:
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
        self._has_begun = False
        self._reset_once = threading.Lock()  #: never released, so that only one thread resets the stream
        self._messages: deque[bytes] = deque()
        self._status: dict[str, str] | None = None  #: the headers that have ended the call
        self._is_incomplete = False  #: whether the call has ended in the middle of a message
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
            if isinstance(error, ReplyTooLarge):
                raise CallError(StatusCode.RESOURCE_EXHAUSTED, str(error)) from None
            if isinstance(error, OSError):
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
        with suppress(OSError):
            if is_reading:
                connection.socket.shutdown(socket.SHUT_RDWR)
            elif self._reset_once.acquire(blocking=False):
                self._connection = None
                connection.frames.reset()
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
        if not self._has_begun:
            self._send()
        while not self._messages and self._status is None:
            self._receive()
        if self._messages:
            return self._messages.popleft()
        self._check_status(self._status or {})
        return None

    def _check_status(self, status: dict[str, str]) -> None:
        error = error_in(status)
        if error is not None:
            try:
                raise error
            finally:
                del error  # a reference cycle with its traceback would keep the variables of all callers alive
        if self._is_incomplete:
            raise ConnectionError("the reply is incomplete")

    def _send(self) -> None:
        if len(self._request) > MESSAGE_BYTES_MAX:
            details = f"the request has {len(self._request)} bytes, which is larger than max {MESSAGE_BYTES_MAX}"
            raise CallError(StatusCode.RESOURCE_EXHAUSTED, details)
        self._connection = connection = self._channel._take_connection(self._check_wanted())
        self._check_wanted()
        self._has_begun = True
        frames = connection.frames
        frames.begin(self._request_headers)
        left = frames.send_part(memoryview(PREFIX.pack(0, len(self._request)) + self._request))
        while left:
            self._receive(is_sent=False)
            if self._status is not None:
                return
            if sum(map(len, self._messages)) > MESSAGE_BYTES_MAX:
                raise ConnectionError("the server replied without reading the request")
            left = frames.send_part(left)
        frames.finish()
        connection.flush()

    def _receive(self, *, is_sent: bool = True) -> None:
        connection = self._connection
        if connection is None:
            raise ConnectionError("Socket closed")
        self._wait(connection)
        frames = connection.frames
        self._messages += frames.messages
        frames.messages.clear()
        if frames.has_ended:
            self._status = dict(frames.headers)
            self._is_incomplete = frames.has_partial_message()
            self._connection = None
            if is_sent and not self._is_canceled:
                self._give_back(connection)

    def _wait(self, connection: _Connection) -> None:
        with suppress(TimeoutError):
            connection.receive(min(PING_S, self._check_wanted()))
            return
        connection.frames.ping()
        with suppress(TimeoutError):
            connection.receive(min(PONG_S, self._check_wanted()))
            return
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
