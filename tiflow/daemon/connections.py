"""Limits on incoming connections, so that callers cannot exhaust a process's file descriptors or block a port."""

import asyncio
import resource
import socket
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Final

import structlog
from msgspec import Struct

HANDSHAKE_S: Final = 5.0  #: time limit for the TLS handshake and the first headers of a connection
FILES_MAX: Final = 65_536  #: connections also need memory, so they never use more file descriptors than this
#: file descriptors reserved for the log, snapshots and the database (128), and for Raft's direct connections
FILES_RESERVED: Final = 200
HTTP_MAX: Final = 1_024
FILES_MIN: Final = 32  #: descriptors that connections may use, however low the limit on open files is
#: After this time, gRPC asks the caller to make its next calls on a new connection. Open streams continue, and the
#: connection closes when the last stream has ended. A limit on idle time would also free connections, but gRPC
#: enforces that limit abruptly: a call that starts at that moment fails, and the client prints a message.
GRPC_AGE_S: Final = 300.0
ACCEPT_PAUSE_S: Final = 0.1

log = structlog.get_logger()


class Budget(Struct, frozen=True):
    """The maximum numbers of incoming connections of a master."""

    grpc: int
    http: int


def raise_file_limit() -> Budget:
    """Raise the limit of open files to the hard limit, and divide it. An eighth is left for outgoing connections."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    files = max(min(hard, FILES_MAX) - FILES_RESERVED, FILES_MIN)
    return Budget(grpc=files * 3 // 4, http=min(files // 8, HTTP_MAX))


async def accept(listener: socket.socket) -> AsyncIterator[tuple[socket.socket, str]]:
    """Yield new connections and their hosts, at most one per iteration of the event loop."""
    failing = False
    while True:
        try:
            accepted, address = await asyncio.get_running_loop().sock_accept(listener)
        except OSError as error:  # too many open files, or the peer has disconnected
            if not failing:
                log.warning("accept_failed", throttle="accept", port=listener.getsockname()[1], error=str(error))
            failing = True
            await asyncio.sleep(ACCEPT_PAUSE_S)
        else:
            failing = False
            yield accepted, address[0]
            await asyncio.sleep(0)


def disconnect(connection: socket.socket) -> None:
    """Shut down a connection without closing its descriptor. The owner sees the end of the stream and closes it."""
    with suppress(OSError):  # it has ended already
        connection.shutdown(socket.SHUT_RDWR)


class ConnectionLimit:
    """Limits the number of connections to a port.

    When there are too many, it closes the oldest connection of the host that has the most. Refusing the new
    connection instead would let a single host lock out all others.
    """

    def __init__(self, connections_max: int) -> None:
        self._connections_max = connections_max
        self._hosts: dict[str, list[Callable[[], None]]] = {}

    @contextmanager
    def count(self, host: str, close: Callable[[], None]) -> Iterator[None]:
        """Count a connection during the block. `close` is called if the connection must make room for another."""
        self._hosts.setdefault(host, []).append(close)
        if sum(map(len, self._hosts.values())) > self._connections_max:
            max(self._hosts.values(), key=len).pop(0)()
        try:
            yield
        finally:
            if close in self._hosts.get(host, ()):
                self._hosts[host].remove(close)
            if not self._hosts.get(host):
                self._hosts.pop(host, None)
