"""Makes the forks of a fork server (`tiflow.exec.worker.fork_server`) children of the supervisor like any other.

A fork server runs the code of users, so the supervisor neither talks to it nor waits for it. For each worker, the
supervisor starts an ordinary child, the *stand-in*, which can be stopped and killed like the worker itself:

1. The stand-in orders a fork, and waits while the server imports the program. If no fork announces itself, the
   stand-in becomes an ordinary worker.
2. The server forks twice, so the fork becomes a child of the supervisor. It stays in the server's process group,
   which the supervisor spares as long as the server lives.
3. The stand-in moves the fork into the worker's cgroup, passes the fork's pid to the supervisor, and sends the fork
   the worker's descriptors. When the fork has taken them, the stand-in exits with 0.
4. The supervisor gives the stand-in's token to the fork, and signals the fork to begin. After any other end of the
   stand-in, the supervisor kills the fork, which has not read a batch yet.

A fork keeps the restrictions of its server, which belongs to the same `SandboxGroup`. So it needs no privileges.
"""

import os
import socket
from collections.abc import Callable
from contextlib import suppress
from typing import Never

from msgspec import msgpack

from tiflow.exec.linux import recipes
from tiflow.exec.linux.recipes import instruction
from tiflow.exec.worker.protocol.forks import Handover
from tiflow.exec.worker.protocol.settings import Settings

WAIT_S_MAX = 300.0  #: for a server that may hang; half of the time that a call has for loading
_PID_BYTES_MAX = 9


class Forks:
    """Tracks the fork servers, and the stand-ins: children that hold a worker's place until its fork exists."""

    def __init__(self) -> None:
        self.servers: set[int] = set()  #: the pids of the running fork servers, which are also their process groups
        self._stand_ins: dict[int, tuple[int, int]] = {}  #: by pid: the pipe for the fork's pid, and the server

    def expect(self, stand_in: int, pipe: int, server: int) -> None:
        self._stand_ins[stand_in] = pipe, server

    def successor_of(self, pid: int) -> int | None:
        """Forget an exited child. If it held the place of a forked worker, return the pid of that worker."""
        self.servers.discard(pid)
        if pid not in self._stand_ins:
            return None
        pipe, server = self._stand_ins.pop(pid)
        try:
            fork = int(os.read(pipe, _PID_BYTES_MAX))
            os.waitid(os.P_PID, fork, os.WEXITED | os.WNOHANG | os.WNOWAIT)  # fails unless it is our child
            is_of_server = os.getpgid(fork) == server
        except (OSError, ValueError):
            return None
        finally:
            os.close(pipe)
        return fork if is_of_server else None

    def close(self) -> None:
        """Close the supervisor's pipes for the pids of forks, in a new child that has inherited them."""
        for pipe, _ in self._stand_ins.values():
            os.close(pipe)


# ---- in a stand-in


def order(orders_fd: int, pipe: int, move_to_cgroup: Callable[[int], None] | None) -> socket.socket | None:
    """Ask a fork server for a worker, and return a socket to it; None on failure. Closes both descriptors.

    `move_to_cgroup` receives the pid that the server has announced, which is untrusted. It may raise OSError."""
    near, far = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    near.settimeout(WAIT_S_MAX)
    with open(pipe, "wb", buffering=0) as supervisor, suppress(OSError, ValueError):
        with far, socket.socket(fileno=orders_fd) as orders:
            orders.settimeout(WAIT_S_MAX)
            socket.send_fds(orders, [b"."], [far.fileno()])
        pid = int(near.recv(_PID_BYTES_MAX))
        if move_to_cgroup is not None:
            move_to_cgroup(pid)
        supervisor.write(b"%d" % pid)
        return near
    near.close()
    return None


def hand_over(fork: socket.socket, fds: list[int], settings: Settings) -> Never:
    """Pass this process's descriptors to a forked worker, and exit. `fds` are its socket and memory."""
    streams = [instruction(os.dup2, number, fd=number) for number in (1, 2)]
    recipe, used = recipes.encode([*streams, instruction(recipes.die_with_parent, os.getppid())])
    kept = [*fds, *settings.lent]
    handover = Handover(recipe, len(kept), settings.sandbox, settings.work_dir, settings.cgroup)
    socket.send_fds(fork, [msgpack.encode(handover)], [*kept, *used])
    has_entered = fork.recv(1)
    os._exit(0 if has_entered else 1)
