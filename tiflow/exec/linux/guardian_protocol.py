"""Messages between agent and guardian: a length, then JSON; file descriptors are ancillary data.

Standard library only: the guardian imports this.
"""

import json
import socket
import struct
from collections import deque
from collections.abc import Iterator
from typing import Any, TypeAlias

Message: TypeAlias = dict[str, Any]

_LENGTH = struct.Struct("!I")
_FD = struct.Struct("i")
_ANCILLARY_BYTES = socket.CMSG_SPACE(64 * _FD.size)  #: for at most 64 descriptors per read; a message has up to four
_READ_BYTES = 1 << 16
_FLAGS = socket.MSG_DONTWAIT | socket.MSG_CMSG_CLOEXEC


def encode(message: Message) -> bytes:
    body = json.dumps(message).encode()
    return _LENGTH.pack(len(body)) + body


class Reader:
    """Reads messages from a socket."""

    def __init__(self, sock: socket.socket) -> None:
        self._sock = sock
        self._buffer = bytearray()
        self._fds: deque[int] = deque()
        self.closed = False  #: whether the other side has closed the socket

    def read(self) -> Iterator[tuple[Message, list[int]]]:
        """Yield the complete messages that have arrived, each with its descriptors. Does not block.

        Reads until the socket is empty: uvloop calls a reader only once if the other side exits with unread data.
        """
        while self._receive():
            while len(self._buffer) >= _LENGTH.size:
                (length,) = _LENGTH.unpack_from(self._buffer)
                if len(self._buffer) < _LENGTH.size + length:
                    break
                message = json.loads(self._buffer[_LENGTH.size : _LENGTH.size + length])
                del self._buffer[: _LENGTH.size + length]
                # descriptors arrive with the first byte of their message, and in order
                yield message, [self._fds.popleft() for _ in range(message.get("fds", 0))]

    def _receive(self) -> bool:
        """Read once into the buffer. Return whether there was any data."""
        try:
            # not socket.recv_fds: in Python 3.11 it drops the flags, and would block the guardian
            data, ancillary, _, _ = self._sock.recvmsg(_READ_BYTES, _ANCILLARY_BYTES, _FLAGS)
        except BlockingIOError:
            return False
        except ConnectionError:
            data = b""
        if not data:
            self.closed = True
            return False
        self._buffer += data
        for level, kind, content in ancillary:
            if (level, kind) == (socket.SOL_SOCKET, socket.SCM_RIGHTS):
                self._fds.extend(fd for (fd,) in _FD.iter_unpack(content[: len(content) // _FD.size * _FD.size]))
        return True
