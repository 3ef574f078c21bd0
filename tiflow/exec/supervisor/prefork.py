"""Small processes that wait for the next command while many commands follow each other.

A fork of the supervisor that confines itself takes ten times the CPU time of a short program. So the supervisor
starts the *command fork server*, a Python process that has imported next to nothing, and lets it fork in advance.
Each *preforked child* is a child of the supervisor like any other. It enters a cgroup, announces its pid, and waits
for the recipe of a command. The code of both is in `tiflow.exec.linux.recipes`.

The supervisor waits for neither, and needs neither. It forks a command itself if no preforked child has announced its
pid, or if the command needs more than a recipe. So no command runs in a process that the supervisor does not know. If
a recipe fails, the program has not begun. The supervisor then forks that command too, and the fork handles or
explains the case.

`posix_spawn` from a confined thread would be cheaper, but it can neither make the program a subreaper nor set its
parent-death signal. A thread also cannot enter a user namespace, and would share the program's Landlock domain.
"""

import itertools
import os
import socket
import sys
import time
from array import array
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from tiflow.exec.linux import cgroups, procs, recipes
from tiflow.exec.linux.cgroups import Cgroups
from tiflow.exec.linux.recipes import Recipe, instruction
from tiflow.exec.supervisor.protocol import StartCommand

COMMANDS_MIN = 4  #: the fork server is started after this many commands, whose forks cost about as much as its start
IDLE_S = 10.0  #: the fork server and its preforked children end after this time without a command
#: Children are ordered in batches, because a fork is faster while the processor's caches hold its code.
WAITING_MIN, WAITING_MAX = 3, 12
_IS_SUPPORTED = os.uname().machine in recipes.CLONE
_SEND_FLAGS = socket.MSG_DONTWAIT | socket.MSG_NOSIGNAL


class PreforkedChild(NamedTuple):
    sock: socket.socket
    cgroup: str  #: its name


class Launched(NamedTuple):
    """A command that was passed to a preforked child, kept to start it again if that child fails to execute it."""

    child: PreforkedChild
    command: StartCommand
    fds: list[int]


class PreforkPool:
    """The fork server and its preforked children. `fork` starts a child of the supervisor that calls a function."""

    def __init__(self, cgroups: Cgroups | None, fork: Callable[[Callable[[], None]], int]) -> None:
        #: The pid of the fork server, or 0. It is also the process group of all children that have no command.
        self.server_pid = 0
        self._cgroups = cgroups
        self._fork = fork
        #: A copy, because the supervisor later switches to the variables of tasks. With LD_BIND_NOW, the
        #: fork server looks up all C functions once, so that its children need not look them up.
        self._environ = os.environ | {"LD_BIND_NOW": "1"}
        self._orders: socket.socket | None = None  #: connected to the fork server
        self._waiting = deque[PreforkedChild]()  #: oldest first; they may not have announced their pids yet
        self._launched: dict[int, Launched] = {}  #: by pid
        self._numbers = itertools.count(1)
        self._commands = 0  #: how many have arrived since `stop`
        self._last_command_s = 0.0
        self._is_short = False  #: whether the last command has left too few preforked children

    def launch(self, command: StartCommand, fds: list[int], recipe: Recipe) -> tuple[int, str] | None:
        """Pass a command to a preforked child. Return its pid and the name of its cgroup, or None if the supervisor
        must fork the command."""
        data, sent = recipes.encode(recipe)
        if len(data) > recipes.MESSAGE_BYTES_MAX or not _IS_SUPPORTED:
            return None
        self._commands += 1
        self._last_command_s = time.monotonic()
        pid = self._hand_over(command, fds, data, sent) if self._waiting else None
        self._is_short = self._commands >= COMMANDS_MIN and len(self._waiting) < WAITING_MIN
        if pid is None:
            return None
        return pid, self._launched[pid].child.cgroup

    def take_back(self, pid: int) -> tuple[StartCommand, list[int]] | None:
        """Forget an exited preforked child. If it failed to execute, return its command and descriptors to close."""
        launched = self._launched.get(pid)
        if launched is None or not _has_failed(launched.child):
            self.forget(pid)
            return None
        del self._launched[pid]
        launched.child.sock.close()
        return launched.command, launched.fds

    def forget(self, pid: int) -> None:
        """Drop the command of a preforked child, so that it is not started again if the child fails."""
        if pid in self._launched:
            child, _, fds = self._launched.pop(pid)
            child.sock.close()
            _close(fds)

    def adjust(self, until_ns: int) -> None:
        """Prefork more children after a command, or stop idle ones. `until_ns` is the end of the lease."""
        if self._commands and time.monotonic() - self._last_command_s >= IDLE_S:
            self.stop()
        if not self._is_short:
            return
        self._is_short = False
        with suppress(OSError):  # then the supervisor forks a later command, and reports the error
            while len(self._waiting) < WAITING_MAX and procs.boot_ns() < until_ns:  # tasks must be killed in time
                self._order()

    def stop(self) -> None:
        """End the fork server and the children that have no command. They exit when their sockets are closed."""
        self._commands = self.server_pid = 0
        self._is_short = False
        if self._orders is not None:
            self._orders.close()
            self._orders = None
        while self._waiting:
            self._discard(self._waiting.pop())

    def close(self) -> None:
        """Close all descriptors in a new child, so that it cannot send recipes or read other tasks' recipes."""
        for pid in list(self._launched):
            self.forget(pid)
        for child in self._waiting:
            child.sock.close()
        if self._orders is not None:
            self._orders.close()

    def _hand_over(self, command: StartCommand, fds: list[int], data: bytes, sent: list[int]) -> int | None:
        """Send a recipe to the oldest preforked child. Return its pid, or None if it cannot take the command."""
        child, memory_bytes = self._waiting.popleft(), command.ulimits.memory_bytes
        kept: list[int] = []
        try:
            pid = int(child.sock.recv(16, socket.MSG_DONTWAIT))
        except BlockingIOError:  # it is not ready yet
            self._waiting.appendleft(child)
            return None
        except (OSError, ValueError):  # it has died
            self._discard(child)
            return None
        try:
            os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT)  # fails if it was reaped already
            kept.extend(map(os.dup, fds))
            if memory_bytes and self._cgroups is not None and self._cgroups.memory:
                cgroups.limit_memory(f"{self._cgroups.path}/{child.cgroup}", memory_bytes)
            _send(child.sock, data, sent)
        except OSError:
            _close(kept)
            self._discard(child)
            return None
        self._launched[pid] = Launched(child, command, kept)
        return pid

    def _order(self) -> None:
        """Ask the fork server for a preforked child. Raises OSError."""
        orders = self._orders or self._start_fork_server()
        near, far = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        child = PreforkedChild(near, f"l{next(self._numbers)}")
        subreaper = instruction(recipes.prctl, procs.PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
        recipe = [instruction(recipes.die_with_parent, os.getpid()), subreaper]
        fds = [far.detach()]
        try:
            if self._cgroups is not None:  # entering a cgroup can take longer than a short program
                fds.append(os.open(f"{self._cgroups.make(child.cgroup, 0)}/cgroup.procs", os.O_WRONLY))
                recipe.append(instruction(os.write, b"0", fd=fds[-1]))
            data, sent = recipes.encode(recipe)
            _send(orders, data, [fds[0], *sent])
        except OSError:
            self._discard(child)
            raise
        finally:
            _close(fds)
        self._waiting.append(child)

    def _start_fork_server(self) -> socket.socket:
        near, far = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._orders = near
        with far:
            try:
                self.server_pid = self._fork(partial(self._become_fork_server, far.fileno()))
            except OSError:
                self.stop()
                raise
        return near

    def _become_fork_server(self, fd: int) -> None:
        os.set_inheritable(fd, True)
        os.execve(sys.executable, [sys.executable, "-S", "-P", recipes.__file__, str(fd)], self._environ)

    def _discard(self, child: PreforkedChild) -> None:
        child.sock.close()
        if self._cgroups is not None:
            self._cgroups.end(child.cgroup)


def _has_failed(child: PreforkedChild) -> bool:
    """Whether an exited preforked child has certainly not executed its program."""
    try:
        return bool(child.sock.recv(16, socket.MSG_DONTWAIT))
    except OSError as error:
        return isinstance(error, ConnectionResetError)  # it died before it had read its recipe


def _send(sock: socket.socket, data: bytes, fds: list[int]) -> None:
    # not socket.send_fds: in Python 3.11 it drops the flags, and could block the supervisor
    sock.sendmsg([data], [(socket.SOL_SOCKET, socket.SCM_RIGHTS, array("i", fds))], _SEND_FLAGS)


def _close(fds: list[int]) -> None:
    for fd in fds:
        os.close(fd)
