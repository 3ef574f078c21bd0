"""The gRPC stream of a session, on a connection that the event loop reads and writes itself.

grpc.aio passes every read and every write through a thread of its own, which costs more than the call that a message
brings. Here, a message from the leader reaches its handler, and a report reaches the socket, without any wake-up.
"""

import asyncio
import ssl
from collections import deque
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

from google.protobuf.message import DecodeError

from tiflow.errors import InvalidArgument
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.rpc.duplex import Frames, request_headers
from tiflow.rpc.status import CallError, StatusCode
from tiflow.rpc.wire import PREFIX, attach
from tiflow.security.local_key import LocalKey
from tiflow.security.principal import MASTER_HOST
from tiflow.security.tls import Credentials, Tls

PATH = "/tiflow.internal.Sessions/Session"


class SessionStream(asyncio.Protocol):
    """An executor's stream to the leader. `send` never waits or fails; `read` and `deliver` raise CallError.

    Messages that the leader does not accept yet are queued. They are few, because it must answer reports and
    heartbeats before many more are sent, and because the session ends if it is silent.
    """

    def __init__(self) -> None:
        self._frames = Frames(self._write)
        self._transport: asyncio.Transport | None = None
        self._unsent: deque[memoryview] = deque()
        self._handle: Callable[[pb.LeaderMessage], None] | None = None  #: set during `deliver`
        self._error: Exception | None = None  #: what has ended the connection or the delivery
        self._changed = asyncio.Event()

    def begin(self, address: str, credentials: Credentials) -> None:
        """Begin the call on a new connection."""
        metadata = []
        if isinstance(credentials, LocalKey):
            metadata.append(("user-agent", credentials.proof_for(address) or "tiflow"))
        self._frames.begin(request_headers(address, PATH, metadata, has_tls=isinstance(credentials, Tls)))

    async def wait_for_settings(self) -> None:
        """Wait until the server has answered the greeting of HTTP/2."""
        while not self._frames.has_settings:
            await self._wait()

    def send(self, message: pb.ExecutorMessage) -> None:
        data = message.SerializeToString()
        self._unsent.append(memoryview(PREFIX.pack(0, len(data)) + data))
        self._send_unsent()

    async def read(self) -> pb.LeaderMessage | None:
        """Return the next message; None if the leader has ended the stream without an error."""
        while not self._frames.messages:
            if self._has_ended():
                return None
            await self._wait()
        return _parse(self._frames.messages.popleft())

    async def deliver(self, handle: Callable[[pb.LeaderMessage], None]) -> None:
        """Pass each message to `handle` as it arrives, until the stream ends. Raises the errors of `handle`, too."""
        self._handle = handle
        try:
            self._deliver_messages()
            while self._handle is None or not self._has_ended():
                await self._wait()
        finally:
            self._handle = None

    def ping(self) -> Callable[[], bool]:
        """Ask whether the master's process is alive. Return a function that tells whether it has answered."""
        answered_before = self._frames.answered_pings
        self._frames.ping()
        return lambda: self._frames.answered_pings > answered_before

    def finish(self) -> None:
        """Tell the leader that no more messages follow, unless some are still queued."""
        if not self._unsent:
            self._frames.finish()

    def close(self) -> None:
        if self._transport is not None:
            self._transport.abort()

    def _has_ended(self) -> bool:
        """Whether the leader has ended the stream. Raises the error in its status."""
        if not self._frames.has_ended:
            return False
        error = self._frames.status()
        if error is not None:
            raise error
        return True

    async def _wait(self) -> None:
        if self._error is not None:
            raise self._error
        self._changed.clear()
        await self._changed.wait()

    def _deliver_messages(self) -> None:
        messages = self._frames.messages
        try:
            while messages and self._handle is not None:
                self._handle(_parse(messages.popleft()))
        except Exception as error:  # noqa: BLE001  `deliver` raises it
            self._handle, self._error = None, error
            self._changed.set()

    def _send_unsent(self) -> None:
        while self._unsent:
            self._unsent[0] = self._frames.send_part(self._unsent[0])
            if self._unsent[0]:
                return
            self._unsent.popleft()

    def _write(self, data: bytes) -> None:
        if self._transport is not None and not self._transport.is_closing():
            self._transport.write(data)

    def _fail(self, reason: str) -> None:
        self._error = self._error or CallError(StatusCode.UNAVAILABLE, reason)
        self._changed.set()

    # ---- called by the event loop

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport  # type: ignore[assignment]  # the classes of uvloop have no such base
        self._frames.greet()  # at once, because the greeting must precede the answer to the server's settings

    def data_received(self, data: bytes) -> None:
        try:
            self._frames.parse(data)
        except OSError as error:
            self._fail(str(error))
            self.close()
        if self._unsent:
            self._send_unsent()
        self._deliver_messages()
        if self._handle is None or self._frames.has_ended:
            self._changed.set()

    def connection_lost(self, error: Exception | None) -> None:
        self._fail("Socket closed" if error is None else _describe(error))


@asynccontextmanager
async def connect(address: str, credentials: Credentials, timeout_s: float) -> AsyncIterator[SessionStream]:
    """Connect to a master, without beginning the call.

    Raises:
        CallError: The connection has failed.
        TimeoutError: The master has not answered in time.
    """
    stream = SessionStream()
    try:
        async with asyncio.timeout(timeout_s):
            await _attach(stream, address, credentials)
            await stream.wait_for_settings()
        yield stream
    finally:
        stream.close()


async def _attach(stream: SessionStream, address: str, credentials: Credentials) -> None:
    try:
        context = credentials.grpc_context() if isinstance(credentials, Tls) else None
        await attach(stream, address, context, MASTER_HOST)
    except (OSError, ValueError, InvalidArgument) as error:
        raise CallError(StatusCode.UNAVAILABLE, _describe(error)) from None


def _describe(error: Exception) -> str:
    if isinstance(error, ssl.SSLError):
        return f"handshake failed: {error}"  # `Tls.explain` looks for this word
    return str(error) or type(error).__name__


def _parse(data: bytes) -> pb.LeaderMessage:
    try:
        return pb.LeaderMessage.FromString(data)
    except DecodeError as error:
        raise CallError(StatusCode.INTERNAL, f"a message cannot be parsed ({error})") from None
