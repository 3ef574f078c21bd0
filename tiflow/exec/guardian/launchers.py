"""Processes that the guardian forks in advance while commands follow each other quickly.

Forking and entering a cgroup take several times as long as a short program. A launcher has done both, and waits for
the message of a command.

Launchers are forked in batches. After a fork, the guardian takes a page fault on each page that it writes to, and
these faults cost more than the fork. Consecutive forks pay for the faults only once.
"""

import os
import socket
import time
from collections import deque
from typing import NamedTuple

from tiflow.exec.guardian import protocol
from tiflow.exec.guardian.protocol import StartCommand

BATCH_MAX = 12
COMMANDS_PER_LAUNCHER = 3  #: a batch has one launcher for this many commands within RECENT_S
RECENT_S = 1.0
COMMAND_BYTES_MAX = 32 << 10  #: a larger command gets a new process, because sending it could block
_FDS_MAX = 4


class Launcher(NamedTuple):
    pid: int
    sock: socket.socket


class Launchers:
    """The launchers that are waiting for a command."""

    def __init__(self) -> None:
        self.ready: dict[int, Launcher] = {}  #: by pid, oldest first
        self._recent_s = deque[float](maxlen=BATCH_MAX * COMMANDS_PER_LAUNCHER)  #: the times of the last commands

    def batch_size(self) -> int:
        """Return how many commands are likely to follow soon."""
        while self._recent_s and time.monotonic() - self._recent_s[0] >= RECENT_S:
            self._recent_s.popleft()
        return len(self._recent_s) // COMMANDS_PER_LAUNCHER

    def launch(self, command: StartCommand, fds: list[int]) -> Launcher | None:
        """Pass a command to a launcher and return the launcher, or None if the command needs a new process."""
        self._recent_s.append(time.monotonic())
        if not self.ready:
            return None
        data = protocol.encode(command)
        if len(data) > COMMAND_BYTES_MAX:
            return None
        launcher = next(iter(self.ready.values()))
        try:
            socket.send_fds(launcher.sock, [data], fds)
        except OSError:  # it was killed, and is reaped soon
            return None
        return self.remove(launcher.pid)

    def remove(self, pid: int) -> Launcher:
        """Stop using a launcher. If it has no command, it exits."""
        launcher = self.ready.pop(pid)
        launcher.sock.close()
        return launcher

    def close_sockets(self) -> None:
        """Close the sockets in a new child, which must not be able to send commands."""
        for launcher in self.ready.values():
            os.close(launcher.sock.detach())


def receive(sock: socket.socket) -> tuple[StartCommand, list[int]]:
    """Wait for a command, in a launcher. Exit if the guardian closes the socket instead."""
    data, fds, _, _ = socket.recv_fds(sock, COMMAND_BYTES_MAX, _FDS_MAX)
    if not data:
        os._exit(0)
    for fd in fds:
        os.set_inheritable(fd, False)
    return protocol.decode(data), fds
