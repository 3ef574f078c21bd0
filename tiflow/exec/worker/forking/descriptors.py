"""Describes the open descriptors of a process, and replaces those that a fork must not share with its siblings."""

import fcntl
import os
import re
import socket
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from tiflow.exec.linux import procs

_LOCK_NAME = r"(?i)[/._-](lock|lockfile|lck)$"  #: the path of an unlinked file ends in "(deleted)" instead


def all_open() -> dict[int, str]:
    """Return what each open descriptor refers to: a path, or a text such as `socket:[1234]`."""
    found = {}
    for name in os.listdir("/proc/self/fd"):
        with suppress(OSError):  # the descriptor of the directory itself
            found[int(name)] = os.readlink(f"/proc/self/fd/{name}")
    return found


def is_locked(fd: int) -> bool:
    return "\nlock:" in procs.text(f"/proc/self/fdinfo/{fd}")


def is_free_lock_file(fd: int, path: str) -> bool:
    """Whether a file exists only to be locked, and this process does not hold the lock.

    Only its name tells it from an empty file that is about to get data, which forks would overwrite."""
    if fcntl.fcntl(fd, fcntl.F_GETFL) & os.O_NOFOLLOW:  # as `tempfile` and SQLite open their files, by any name
        return False
    return bool(re.search(_LOCK_NAME, path)) and not os.fstat(fd).st_size and not is_locked(fd)


def overwrites(fd: int) -> bool:
    """Whether a file is open for writing anywhere but at its end."""
    flags = fcntl.fcntl(fd, fcntl.F_GETFL)
    return bool(flags & os.O_ACCMODE) and not flags & os.O_APPEND


def is_readable(fd: int) -> bool:
    return fcntl.fcntl(fd, fcntl.F_GETFL) & os.O_ACCMODE != os.O_WRONLY


def peer(fd: int) -> str:
    """Return the other end of a socket for a message, such as " to 10.0.0.1, port 5432"; "" if it is unknown."""
    with suppress(OSError), _as_socket(fd) as connection:
        address = connection.getpeername()
        if isinstance(address, tuple):
            return f" to {address[0]}, port {address[1]}"
        if address:
            return f" to {address!r}"
    return ""


def listening_port(fd: int) -> int | None:
    """Return the port on which a descriptor accepts TCP connections; None for all other descriptors."""
    with suppress(OSError), _as_socket(fd) as server:
        address = server.getsockname()
        if isinstance(address, tuple) and server.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
            return int(address[1])
    return None


def disconnect(fd: int) -> None:
    """Replace an inherited socket without touching its connection, which other processes still have.

    A connection then looks as if its peer had closed it, so that its pool connects again. A datagram socket, as for
    syslog or StatsD, has no connection to lose, so it becomes a new socket with the same destination."""
    with _as_socket(fd) as inherited:
        if inherited.type == socket.SOCK_DGRAM:
            own = socket.socket(inherited.family, inherited.type, inherited.proto)
            with suppress(OSError):  # it has no fixed destination, or that is gone
                own.connect(inherited.getpeername())
        else:
            own, far = socket.socketpair()
            far.close()
    with own:
        os.set_blocking(own.fileno(), os.get_blocking(fd))
        os.dup2(own.fileno(), fd, inheritable=False)


def reopen(fd: int) -> None:
    """Reopen an inherited file, to give this process its own offset and `flock` locks. Forks would share both."""
    flags = fcntl.fcntl(fd, fcntl.F_GETFL) & ~os.O_NOFOLLOW
    own = os.open(f"/proc/self/fd/{fd}", flags)
    os.lseek(own, os.lseek(fd, 0, os.SEEK_CUR), os.SEEK_SET)
    os.dup2(own, fd, inheritable=os.get_inheritable(fd))
    os.close(own)


@contextmanager
def _as_socket(fd: int) -> Iterator[socket.socket]:
    """Yield a socket for a descriptor without closing it, or letting a default timeout change its shared mode."""
    default_s = socket.getdefaulttimeout()
    socket.setdefaulttimeout(None)
    try:
        borrowed = socket.socket(fileno=fd)
    finally:
        socket.setdefaulttimeout(default_s)
    try:
        yield borrowed
    finally:
        borrowed.detach()
