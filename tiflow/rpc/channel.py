"""The gRPC channel of clients, which keeps their connections (`Duplex`) between calls.

grpcio runs native threads, which do not survive a fork and which gevent cannot schedule. This channel has no thread
and no shared lock: each call has exclusive use of a connection, which the calling thread reads and writes. A forked
child closes its copies of the sockets. The interface is the part of `grpc.Channel` that clients use.
"""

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
from typing import Any, Protocol, Self

from tiflow.base.addresses import address_host
from tiflow.base.systems import after_fork
from tiflow.base.threads import OwnThread
from tiflow.rpc.duplex import Duplex, Headers, call_error, request_headers
from tiflow.rpc.options import MESSAGE_BYTES_MAX
from tiflow.rpc.status import UNSENT, CallError, Metadata, StatusCode, no_answer
from tiflow.rpc.wire import Wire
from tiflow.security.principal import MASTER_HOST
from tiflow.security.tls import Tls

CONNECT_S = 2.0  #: time limit for each step of a connection attempt
PING_S, PONG_S = 5.0, 4.0  #: a call pings a server that is silent for PING_S, and fails after another PONG_S
#: a connection that was idle for longer is not reused, because firewalls silently drop idle connections
IDLE_S_MAX = 20.0
IDLE_MAX = 16  #: connections that a channel keeps for later calls


class Call(Protocol):
    """Yields the replies to a request. Raises CallError."""

    def __next__(self) -> bytes: ...
    def cancel(self) -> None: ...


class Channel:
    """A channel to one server. With TLS and `to_master`, the server must be a master. Thread-safe."""

    def __init__(self, address: str, tls: Tls | None, *, to_master: bool = True) -> None:
        self.address, self.tls = address, tls
        self.host = MASTER_HOST if to_master else address_host(address)  #: what the certificate must name
        self._context: ssl.SSLContext | None = None
        self._idle: list[tuple[Duplex, float]] = []  #: each with the time of its last use
        self._prepared: list[tuple[Duplex, float]] = []  #: the same for new connections; see `prepare`
        self._wires: dict[int, weakref.ref[Wire]] = {}  #: includes the connections that are in use
        self._calls: dict[int, weakref.ref[Call | Duplex]] = {}
        after_fork(self._close_sockets)

    def unary_unary(self, path: str) -> "_Unary":
        return _Unary(partial(ReplyStream, self, path))

    def unary_stream(self, path: str) -> Callable[..., "ReplyStream"]:
        return partial(ReplyStream, self, path)

    def duplex(self, path: str, timeout_s: float, metadata: Metadata) -> Duplex:
        """Open a stream on a new connection. Raises CallError."""
        stream = _take_usable(self._prepared) or self._connect(timeout_s)
        self.cancel_at_close(stream)
        with unsent():
            stream.begin(self.headers(path, metadata))
        return stream

    def prepare(self) -> None:
        """Open the connection for the next call or stream. Raises CallError."""
        self._prepared.append((self._connect(CONNECT_S), time.monotonic()))

    def headers(self, path: str, metadata: Metadata, timeout_s: float | None = None) -> Headers:
        if timeout_s is not None and timeout_s < 1e7:  # gRPC allows eight digits
            metadata = ("grpc-timeout", f"{math.ceil(timeout_s)}S"), *metadata
        return request_headers(self.address, path, metadata, has_tls=self.tls is not None)

    def tls_context(self) -> ssl.SSLContext | None:
        if self.tls is not None and self._context is None:
            self._context = self.tls.grpc_context()
        return self._context

    def cancel_at_close(self, call: Call | Duplex) -> None:
        _remember(self._calls, call)

    def close(self) -> None:
        """Cancel all calls, and close all connections."""
        for call in _living(self._calls):
            call.cancel()
        self._idle, self._prepared = [], []

    def _close_sockets(self) -> None:
        """Close a forked child's copies of the sockets. Sending anything would corrupt the parent's connections."""
        for wire in _living(self._wires):
            wire.socket.close()
        self._idle, self._prepared = [], []

    def _take_connection(self, left_s: float) -> Duplex:
        return _take_usable(self._idle) or _take_usable(self._prepared) or self._connect(left_s)

    def _give_back(self, connection: Duplex) -> None:
        if len(self._idle) < IDLE_MAX:
            self._idle.append((connection, time.monotonic()))

    def _connect(self, left_s: float) -> Duplex:
        timeout_s = min(CONNECT_S, left_s)
        with unsent():
            context = self.tls_context()
            wire = Wire(self.address, timeout_s)
            _remember(self._wires, wire)
            if context is not None:
                wire.start_tls(context, self.host, timeout_s)
            connection = Duplex(wire)
            connection.open(timeout_s)
        return connection


def _take_usable(connections: list[tuple[Duplex, float]]) -> Duplex | None:
    with suppress(IndexError):
        while True:
            connection, used_s = connections.pop()
            if time.monotonic() < used_s + IDLE_S_MAX and connection.is_reusable():
                return connection
    return None


@contextmanager
def unsent() -> Iterator[None]:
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
    if isinstance(error, ConnectionRefusedError):  # asyncio has other words
        return "Connection refused"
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
        self._connection: Duplex | None = None
        self._has_begun = False
        self._reset_once = threading.Lock()  #: never released, so that only one thread resets the stream
        self._messages: deque[bytes] = deque()
        self._has_ended = False
        self._error: CallError | None = None  #: the status with which the call has ended
        self._is_canceled = self._is_reading = False
        self._request = request
        self._request_headers = channel.headers(path, metadata, timeout)
        channel.cancel_at_close(self)

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> bytes:
        self._is_reading = True
        try:
            message = self._next_message()
        except BaseException as error:
            self._connection = None
            if isinstance(error, OSError) or (self._is_canceled and isinstance(error, CallError)):
                self._check_wanted()
            if isinstance(error, OSError):
                raise call_error(error) from None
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
                connection.cancel()
            elif self._reset_once.acquire(blocking=False):
                self._connection = None
                connection.reset()
                self._channel._give_back(connection)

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
        while not (self._messages or self._has_ended):
            self._receive()
        if self._messages:
            return self._messages.popleft()
        if self._error is None:
            return None
        try:
            raise self._error
        finally:
            self._error = None  # a reference cycle with its traceback would keep the variables of all callers alive

    def _send(self) -> None:
        self._connection = connection = self._channel._take_connection(self._check_wanted())
        self._check_wanted()
        self._has_begun = True
        connection.begin(self._request_headers, has_one_request=True)
        connection.send(self._request, PING_S, self._read_while_sending)
        if connection.has_ended:  # the server has not read the whole request, so the connection is not reused
            self._messages, self._has_ended, self._error = connection.messages, True, connection.status()
            self._connection = None

    def _read_while_sending(self, silent_s: float) -> None:
        if sum(map(len, self._read(silent_s).messages)) > MESSAGE_BYTES_MAX:
            raise ConnectionError("the server replied without reading the request")

    def _receive(self) -> None:
        connection = self._read(PING_S)
        self._messages += connection.messages
        connection.messages.clear()
        if connection.has_ended:
            self._has_ended, self._error, self._connection = True, connection.status(), None
            if not self._is_canceled:
                self._channel._give_back(connection)

    def _read(self, silent_s: float) -> Duplex:
        """Wait for any bytes, and ping a server that is silent for `silent_s`. Return the connection."""
        connection = self._connection
        if connection is None:
            raise ConnectionError("Socket closed")
        with suppress(TimeoutError):
            connection.read(min(silent_s, self._check_wanted()))
            return connection
        connection.ping()
        with suppress(TimeoutError):
            connection.read(min(PONG_S, self._check_wanted()))
            return connection
        raise ConnectionError("no answer in time")


class _Unary:
    """A method with a single reply."""

    def __init__(self, new_call: Callable[..., ReplyStream]) -> None:
        self._new_call = new_call

    def __call__(self, request: bytes, **options: Any) -> bytes:
        return only_reply(self._new_call(request, **options))

    def future(self, request: bytes, **options: Any) -> Future[bytes]:
        """Make the call in a new thread. Canceling the future cancels the call."""
        call = self._new_call(request, **options)
        future: Future[bytes] = Future()
        future.add_done_callback(lambda _: call.cancel())

        def run() -> None:
            with suppress(InvalidStateError):  # the future was canceled
                try:
                    future.set_result(only_reply(call))
                except CallError as error:
                    future.set_exception(error)

        OwnThread(target=run, name="tiflow-call", daemon=True).start()
        return future


def only_reply(call: Call) -> bytes:
    reply = next(call, None)
    if reply is None or next(call, None) is not None:
        call.cancel()
        raise CallError(StatusCode.INTERNAL, "the server did not send exactly one reply")
    return reply
