"""Writes to an object store for a worker. The worker may lack fsspec, and its job may have changed the credentials,
the proxy, the clients that fsspec has cached, or the threads (gevent).

The worker starts a child with the executor's Python, and waits for each upload. So the End of a task is published
only when its result is in the store, and the agent never handles the data.
"""

import socket
import subprocess
import threading
from contextlib import suppress

from msgspec import DecodeError, msgpack

from tiflow.base import shared_store
from tiflow.exec.data.results import is_out_of_room
from tiflow.exec.worker.protocol.settings import Settings
from tiflow.exec.worker.surroundings import unfinished

_uploads = threading.Semaphore(16)  #: limits the threads and the memory of the child
_lock = threading.Lock()
_child: tuple[subprocess.Popen[bytes], socket.socket] | None = None


def put(settings: Settings, url: str, data: bytes) -> None:
    """Let the child call `shared_store.put`, and wait until it has returned. Raises OSError."""
    for _ in range(2):  # a task may have killed the child
        with _uploads, suppress(ConnectionError, DecodeError), _connect(settings) as sock:
            sock.settimeout(None)  # the app may have set a default
            sock.sendall(f"{len(data)} {url}\n".encode())
            sock.sendall(data)  # apart, because a copy could exceed the task's memory limit
            sock.shutdown(socket.SHUT_WR)
            reply = msgpack.decode(sock.makefile("rb").read())
            if reply:
                is_outage, *error = reply
                raise shared_store.Unreachable(*error) if is_outage else OSError(*error)
            return
    raise OSError("the process that writes results to the shared store has died; the task may need more memory")


def _connect(settings: Settings) -> socket.socket:
    """Return a new connection to the child. Each upload has its own, so an interrupted one affects no other."""
    global _child
    ours, theirs = socket.socketpair()
    with _lock, theirs:
        if _child is not None:
            with suppress(OSError):
                socket.send_fds(_child[1], [b"."], [theirs.fileno()])
                return ours
            _child[0].kill()
            _child[0].wait()
        control, stdin = socket.socketpair()
        with stdin:  # the variables of the app may name other credentials and libraries
            _child = subprocess.Popen(settings.uploader, stdin=stdin.fileno(), env=settings.env, cwd="/"), control
            unfinished.uploader_pid = _child[0].pid
            socket.send_fds(control, [b"."], [theirs.fileno()])
    return ours


def main() -> None:
    """Run the child: serve the connections that arrive on stdin, until the worker exits."""
    control = socket.socket(fileno=0)
    control.settimeout(None)
    while fds := socket.recv_fds(control, 1, 1)[1]:
        threading.Thread(target=_upload, args=fds, daemon=True).start()


def _upload(fd: int) -> None:
    with socket.socket(fileno=fd) as sock, suppress(ConnectionError, ValueError):  # the task was stopped
        sock.settimeout(None)
        reply: tuple[object, ...] = ()
        with sock.makefile("rb") as request:  # the connection stays open for as long as this file does
            size, url = request.readline().decode().rstrip("\n").split(" ", 1)
            data = request.read(int(size))
        if len(data) < int(size):
            return
        try:
            shared_store.put(url, data)
        except OSError as error:
            arguments = (error.errno, str(error)) if is_out_of_room(error) else (str(error),)
            reply = isinstance(error, shared_store.Unreachable), *arguments
        sock.sendall(msgpack.encode(reply))
        sock.shutdown(socket.SHUT_WR)  # a process that another call has forked may have a copy of this end
