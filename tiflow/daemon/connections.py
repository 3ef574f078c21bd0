"""Limits on incoming connections, so that callers can use up neither the open files of a process nor a port."""

import asyncio
import os
import resource
import socket
import struct
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import Final

import structlog
from msgspec import Struct

HANDSHAKE_S: Final = 5.0  #: time limit for the TLS handshake and the first headers of a connection
FILES_MAX: Final = 65_536  #: connections need memory, too, so a higher limit of open files is not used for them
#: open files for the log, snapshots and the database (128), and for direct connections of Raft
FILES_RESERVED: Final = 200
HTTP_MAX: Final = 1_024
KEPT_PER_HOST: Final = 16  #: connections of each host that `shed` never closes
SHED_INTERVAL_S: Final = 1.0
ACCEPT_PAUSE_S: Final = 0.1
_BYTES_RECEIVED: Final = struct.Struct("128xQ")  #: tcpi_bytes_received of Linux's struct tcp_info
_TCP_MD5SIG: Final = 14
_MD5_KEY: Final = struct.Struct("128s2xH4x80s")  #: address, length of the key, and key in Linux's struct tcp_md5sig

log = structlog.get_logger()


class Budget(Struct, frozen=True):
    """The maximum numbers of incoming connections of a master."""

    grpc: int
    http: int


class Peer(Struct, frozen=True, order=True):
    """An incoming connection that gRPC owns."""

    descriptor: int
    host: str
    port: int


def raise_file_limit() -> Budget:
    """Raise the limit of open files to the hard limit, and divide it. An eighth is left for outgoing connections."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    files = max(min(hard, FILES_MAX) - FILES_RESERVED, 2 * KEPT_PER_HOST)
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
    """End a connection, but leave its descriptor to its owner, which reads the end of the stream and closes it."""
    with suppress(OSError):  # it has ended already
        connection.shutdown(socket.SHUT_RDWR)


class ConnectionLimit:
    """Limits the connections of a port. If there are too many, the oldest one of the host with the most is closed.
    Refusing the new one instead would let a single host lock out all others."""

    def __init__(self, connections_max: int) -> None:
        self._connections_max = connections_max
        self._hosts: dict[str, list[Callable[[], None]]] = {}

    @contextmanager
    def count(self, host: str, close: Callable[[], None]) -> Iterator[None]:
        """Count a connection during the block. `close` is called if it has to make room."""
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


async def shed(port: int, connections_max: int) -> None:
    """Keep a quarter of the connections of a gRPC port free, until canceled. The host with the most connections loses
    those that have sent the least.

    gRPC accepts connections itself and only limits their total, so they are found among the open files.
    """
    kept = connections_max * 3 // 4
    while True:
        await asyncio.sleep(SHED_INTERVAL_S)
        with suppress(OSError):  # no file can be opened at the moment
            # since Linux 6.2, the size of this directory is the number of open files
            if not 0 < os.stat("/proc/self/fd").st_size <= kept:
                await asyncio.to_thread(_shed, port, kept)


def _shed(port: int, kept: int) -> None:
    if len(os.listdir("/proc/self/fd")) <= kept:
        return
    hosts: dict[str, list[tuple[int, Peer]]] = {}
    for peer, received in find(port)[1].items():
        hosts.setdefault(peer.host, []).append((received, peer))
    ranked = sorted(pair for of_host in hosts.values() for pair in enumerate(sorted(of_host, reverse=True)))
    disconnect_all(peer for rank, (_, peer) in ranked[kept:] if rank >= KEPT_PER_HOST)
    if len(ranked) > kept:
        remedy = "raise the hard limit of open files to twice the number of executors and clients, plus 200"
        log.warning("connections_shed", throttle="shed", connections=len(ranked), limit=kept, remedy=remedy)


def find(port: int, skipped: Collection[int] = ()) -> tuple[list[int], dict[Peer, int]]:
    """Return the descriptors that listen on a port, and its connections with the bytes that they have received."""
    listeners, peers = [], {}
    for descriptor in map(int, os.listdir("/proc/self/fd")):
        if descriptor in skipped:
            continue
        with suppress(OSError), _borrowed(descriptor) as found:  # OSError: not a TCP connection
            info = found.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _BYTES_RECEIVED.size)
            if found.getsockname()[1] != port:
                continue
            if found.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
                listeners.append(descriptor)
            else:
                (peers[_peer(descriptor, found)],) = _BYTES_RECEIVED.unpack(info.ljust(_BYTES_RECEIVED.size, b"\0"))
    return listeners, peers


def disconnect_all(peers: Iterable[Peer]) -> None:
    for peer in peers:
        # check a duplicate, because gRPC may close and reuse the descriptor at any time
        with (
            suppress(OSError),
            _borrowed(peer.descriptor) as found,
            socket.socket(fileno=os.dup(found.fileno())) as copy,
        ):
            if _peer(peer.descriptor, copy) == peer:
                disconnect(copy)


def set_blocked(listeners: Iterable[int], host: str, *, is_blocked: bool) -> None:
    """Let the kernel ignore new connections of a host, by demanding signatures with a random key (RFC 2385).
    gRPC has no hook between accepting and reading, and a packet filter would need privileges."""
    key = os.urandom(16) if is_blocked else b""
    for descriptor in listeners:
        with suppress(OSError), _borrowed(descriptor) as listener:  # OSError: another family, or no such option
            if listener.family == socket.AF_INET:
                address = struct.pack("H2x4s", socket.AF_INET, socket.inet_aton(host))
            else:
                packed = socket.inet_pton(socket.AF_INET6, host if ":" in host else f"::ffff:{host}")
                address = struct.pack("H6x16s", socket.AF_INET6, packed)
            listener.setsockopt(socket.IPPROTO_TCP, _TCP_MD5SIG, _MD5_KEY.pack(address, len(key), key))


def _peer(descriptor: int, connection: socket.socket) -> Peer:
    host, port, *_ = connection.getpeername()
    return Peer(descriptor, host.removeprefix("::ffff:"), port)


@contextmanager
def _borrowed(descriptor: int) -> Iterator[socket.socket]:
    found = socket.socket(fileno=descriptor)
    try:
        yield found
    finally:
        found.detach()
