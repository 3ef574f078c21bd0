"""The TCP connection of a client, with optional TLS. `channel` and `duplex` speak HTTP/2 over it."""

import socket
import ssl
import struct
import time
import weakref
from contextlib import suppress

from tiflow.base.values import address_host, address_port

READ_BYTES, WINDOW_BYTES = 1 << 18, 8 << 20
WRITE_S_MAX = 9.0  #: time for which a server may accept no data
PREFIX = struct.Struct(">BI")  #: prefix of a gRPC message: whether the message is compressed, and its size


class Wire:
    """A connection that one thread uses at a time. Its methods raise OSError.

    TLS runs on memory buffers, so that another thread can safely shut down the plain socket to cancel a call.
    """

    def __init__(self, address: str, timeout_s: float) -> None:
        self.socket = socket.create_connection((address_host(address), address_port(address)), timeout_s)
        weakref.finalize(self, self.socket.close).atexit = False
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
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

    def read(self, timeout_s: float) -> bytes:
        """Return the next bytes. With TLS, they may be none. Raises BlockingIOError if `timeout_s` is 0."""
        self.socket.settimeout(timeout_s)
        data = self.socket.recv(READ_BYTES)
        if not data:
            raise ConnectionError("Socket closed")
        if self._tls is None:
            return data
        self._incoming.write(data)
        parts = []
        try:
            while part := self._tls.read(READ_BYTES):
                parts.append(part)
        except ssl.SSLWantReadError:
            pass
        return b"".join(parts)

    def write(self, data: bytes) -> None:
        if data and self._tls is not None:
            self._tls.write(data)
            data = self._outgoing.read()
        left = memoryview(data)
        while left:
            self.socket.settimeout(WRITE_S_MAX)
            try:
                left = left[self.socket.send(left) :]
            except TimeoutError:
                raise ConnectionError("the server accepts no data") from None


def time_until(deadline_s: float) -> float:
    """Return the seconds until the deadline. Raises TimeoutError if no time is left."""
    left_s = deadline_s - time.monotonic()
    if left_s <= 0:
        raise TimeoutError
    return left_s
