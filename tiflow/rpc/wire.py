"""The TCP connection of a client, with optional TLS. Threads use `Wire`, and event loops use `attach`."""

import random
import select
import socket
import ssl
import struct
import time
import weakref
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from typing import Any

from tiflow.base.addresses import address_host, address_port
from tiflow.base.threads import HEAD_START_S, OwnThread, resolve

READ_BYTES, WINDOW_BYTES = 1 << 18, 8 << 20
#: Each read first allocates a buffer of this size. From 128 KiB on, the C library maps new pages for such a buffer,
#: which takes five times as long as reading a small message.
_RECEIVE_BYTES = 1 << 16
WRITE_S_MAX = 9.0  #: time for which a server may accept no data
PREFIX = struct.Struct(">BI")  #: prefix of a gRPC message: whether the message is compressed, and its size
_ACCEPTS_NO_DATA = "the server accepts no data"
_POLL_MS_MAX = (1 << 31) - 1  #: 24 days; `poll` refuses a longer time


class Wire:
    """A connection that one thread uses at a time. Its methods raise OSError.

    TLS runs on memory buffers, so that another thread can safely shut down the plain socket to cancel a call.

    Each change of a socket's timeout is a system call, and a socket with a timeout polls before every `send`. So the
    socket does not block, and `read` waits with a poll object. Without one, the timeout is set for each operation.
    """

    def __init__(self, address: str, timeout_s: float) -> None:
        self.socket = socket.create_connection((address_host(address), address_port(address)), timeout_s)
        weakref.finalize(self, self.socket.close).atexit = False
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._poll = _poll_for(self.socket)
        if self._poll is not None:
            self.socket.settimeout(0)
        self._tls: ssl.SSLObject | None = None
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()

    def start_tls(self, context: ssl.SSLContext, host: str, timeout_s: float) -> None:
        deadline_s = time.monotonic() + timeout_s
        tls = context.wrap_bio(self._incoming, self._outgoing, server_hostname=host)
        while True:
            with suppress(ssl.SSLWantReadError):
                tls.do_handshake()
                break
            self.write(self._outgoing.read())
            self._incoming.write(self.read(time_until(deadline_s)))
        self._tls = tls  # the end of the handshake leaves with the first data

    def is_quiet(self) -> bool:
        """Whether the connection is open and certainly has nothing to read. Cheaper than the error of `read(0)`."""
        return self._poll is not None and self.socket.fileno() >= 0 and not self._poll.poll(0)

    def read(self, timeout_s: float) -> bytes:
        """Return the next bytes. With TLS, they may be none. Raises BlockingIOError if `timeout_s` is 0."""
        if self._poll is None:
            self.socket.settimeout(timeout_s)
        elif self.socket.fileno() < 0:
            pass  # `recv` raises the error; another file may have the number that the poll object knows
        elif timeout_s > 0 and not self._poll.poll(min(timeout_s * 1e3, _POLL_MS_MAX)):
            raise TimeoutError("timed out")
        data = self.socket.recv(_RECEIVE_BYTES)
        if not data:
            raise ConnectionError("Socket closed")
        if self._tls is None:
            return data
        self._incoming.write(data)
        parts = []
        try:
            while part := self._tls.read(_RECEIVE_BYTES):
                parts.append(part)
        except ssl.SSLWantReadError:
            pass
        return b"".join(parts)

    def write(self, data: bytes) -> None:
        if data and self._tls is not None:
            self._tls.write(data)
            data = self._outgoing.read()
        left = memoryview(data)
        try:
            if left and self._poll is not None:
                left = left[self.socket.send(left) :]
        except BlockingIOError:
            pass
        except TimeoutError:
            raise ConnectionError(_ACCEPTS_NO_DATA) from None
        if not left:
            return

        self.socket.settimeout(WRITE_S_MAX)
        try:
            while left:
                left = left[self.socket.send(left) :]
        except TimeoutError:
            raise ConnectionError(_ACCEPTS_NO_DATA) from None
        finally:
            if self._poll is not None:
                self.socket.settimeout(0)


def _poll_for(connection: socket.socket) -> "select.poll | None":
    """Return an object that waits for data. Return None on Windows, and if gevent has replaced either class."""
    if not hasattr(select, "poll") or type(connection).__module__ != "socket":
        return None
    poll = select.poll()
    if type(poll).__module__ != "select":
        return None
    poll.register(connection, select.POLLIN)
    return poll


async def attach(protocol: Any, address: str, context: ssl.SSLContext | None, host: str) -> None:
    """Connect an `asyncio.Protocol`. With TLS, the certificate must name `host`. Raises OSError and ValueError."""
    import asyncio  # most clients do not need it

    loop, target = asyncio.get_running_loop(), (address_host(address), address_port(address))
    try:  # an IP address does not have to wait for a thread
        found = socket.getaddrinfo(*target, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)
    except socket.gaierror:
        # The loop's own threads may have a long queue, for example of `astart`.
        lookup: Future[Any] = Future()
        look_up = partial(socket.getaddrinfo, *target, type=socket.SOCK_STREAM)
        OwnThread(target=resolve, args=([lookup], look_up), name="tiflow-lookup", daemon=True).start()
        found = await asyncio.wrap_future(lookup)
    # in a random order, so that one silent host of a name cannot use up the time of every attempt
    *others, last = random.sample([(str(one[4][0]), int(one[4][1])) for one in found], len(found))
    name = None if context is None else host
    for other in others:
        with suppress(OSError):
            await loop.create_connection(lambda: protocol, *other, ssl=context, server_hostname=name)
            return
    await loop.create_connection(lambda: protocol, *last, ssl=context, server_hostname=name)


async def first_to_attach(
    addresses: Sequence[str], connect: Callable[[str], Awaitable[None]], timeout_s: float
) -> str:
    """Like `threads.first_to_connect`, for an event loop."""
    import asyncio

    start = asyncio.ensure_future  # noqa: TID251  all outcomes are read below, and clients do not have `Scope`
    attempts = {start(connect(addresses[0])): addresses[0]}
    try:
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                for _ in range(20):  # in steps, so that a busy loop does not use up the head start
                    done, running = await asyncio.wait(attempts, timeout=HEAD_START_S / 20)
                    if done:
                        break
                if all(one.exception() for one in done):
                    attempts |= {start(connect(one)): one for one in addresses[1:]}
                    running = attempts.keys() - done
                while running and all(one.exception() for one in done):
                    done, running = await asyncio.wait(running, return_when=asyncio.FIRST_COMPLETED)
    finally:
        connected = [address for one, address in attempts.items() if not (one.cancel() or one.exception())]
    return connected[0] if connected else ""


def time_until(deadline_s: float) -> float:
    """Return the seconds until the deadline. Raises TimeoutError if no time is left."""
    left_s = deadline_s - time.monotonic()
    if left_s <= 0:
        raise TimeoutError
    return left_s
