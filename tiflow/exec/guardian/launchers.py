"""Processes that the guardian forks in advance while commands follow each other quickly.

Forking and entering a cgroup take several times as long as a short program. A launcher has done both, and waits for
the message of a command.
"""

import os
import socket
import time
from typing import NamedTuple

from tiflow.exec.guardian import protocol
from tiflow.exec.guardian.protocol import StartCommand

READY_MAX = 2
COMMANDS_MIN = 4  #: commands in a row, less than IDLE_S_MAX apart, after which there are launchers
IDLE_S_MAX = 1.0
COMMAND_BYTES_MAX = 32 << 10  #: a larger command gets a new process, because sending it could block
_FDS_MAX = 4


class Launcher(NamedTuple):
    pid: int
    sock: socket.socket


class Launchers:
    """The launchers that wait."""

    def __init__(self) -> None:
        self.ready: dict[int, Launcher] = {}  #: by pid, oldest first
        self._commands = 0
        self._last_command_s = float("-inf")

    @property
    def wanted(self) -> bool:
        """Whether another command is likely to follow soon."""
        return self._commands >= COMMANDS_MIN and time.monotonic() - self._last_command_s < IDLE_S_MAX

    def launch(self, command: StartCommand, fds: list[int]) -> Launcher | None:
        """Pass a command to a launcher and return it; None: the command needs a new process."""
        now_s = time.monotonic()
        if now_s - self._last_command_s >= IDLE_S_MAX:
            self._commands = 0
        self._commands += 1
        self._last_command_s = now_s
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
