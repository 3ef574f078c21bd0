"""Decides whether a process that has imported a program can be forked, and separates a fork from its siblings.

Threads do not survive a fork, and two workers must never use one connection. If the imports have left any of these,
each worker must import the program itself.
"""

import fcntl
import os
import signal
import stat
import threading
from contextlib import suppress

from tiflow.base.startup import if_imported
from tiflow.exec.linux import procs
from tiflow.exec.worker import unfinished
from tiflow.python import loop_state, running

_STATELESS = (os.devnull, "/dev/urandom", "/dev/random")


class ForkCheck:
    """Create it after the process has opened its own descriptors, and before any code of the user runs."""

    def __init__(self) -> None:
        self._own = set(_descriptors())
        self._files: dict[int, str] = {}  #: the paths of the user's descriptors, as `obstacle` has last found them

    def obstacle(self) -> str:
        """Return what the user's code has left that a fork cannot inherit, or "" if this process can be forked."""
        _close_django_connections()
        return _thread_obstacle() or _child_obstacle() or self._file_obstacle()

    def has_moved_files(self) -> bool:
        """Return whether an open file was renamed or deleted since `obstacle`, such as a log that was rotated."""
        return not self._files.items() <= _descriptors().items()

    def after_fork(self) -> None:
        """Separate a new worker from its siblings. Call this before the worker's sandbox gets any narrower."""
        for fd in self._files:
            _reopen(fd)
        if loop_state.loop is not None and not loop_state.loop.is_closed():
            from tiflow.python import event_loop  # imported late: few processes need asyncio

            event_loop.adopt_after_fork(loop_state.loop)
        seed = if_imported("numpy.random", "seed")
        if seed is not None:  # the module `random` does this by itself
            seed()

    def _file_obstacle(self) -> str:
        self._files = {
            fd: path for fd, path in _descriptors().items() if fd not in self._own and path not in _STATELESS
        }
        for fd, path in self._files.items():
            flags = fcntl.fcntl(fd, fcntl.F_GETFL)
            may_overwrite = flags & os.O_ACCMODE and not flags & os.O_APPEND
            if may_overwrite or not stat.S_ISREG(os.fstat(fd).st_mode):
                return f"an open connection or file, {path}"
        return ""


def _reopen(fd: int) -> None:
    """Give this process its own offset in a file, and its own `flock` locks. Forks would share both."""
    flags = fcntl.fcntl(fd, fcntl.F_GETFL) & ~os.O_NOFOLLOW
    own = os.open(f"/proc/self/fd/{fd}", flags)
    os.lseek(own, os.lseek(fd, 0, os.SEEK_CUR), os.SEEK_SET)
    os.dup2(own, fd, inheritable=os.get_inheritable(fd))
    os.close(own)


def _thread_obstacle() -> str:
    for thread in threading.enumerate():
        if thread is not threading.current_thread():
            return f"the thread {thread.name}"
    if _has_native_threads():
        return "a thread of a native library"
    return ""


def _child_obstacle() -> str:
    if unfinished.has_children() or signal.getsignal(signal.SIGCHLD) == signal.SIG_IGN:
        return "a child process"
    return ""


def _close_django_connections() -> None:
    """Many apps run a query while they are imported. Django connects again when it needs to."""
    connections = if_imported("django.db", "connections")
    if connections is not None and running.has_django():
        connections.close_all()


def _has_native_threads() -> bool:
    """Libraries such as NumPy's OpenBLAS end their threads before each fork, so only a trial fork can tell."""
    if len(os.listdir("/proc/self/task")) == 1:
        return False
    child = procs.fork_for_exec()
    if not child:
        os._exit(0)
    with suppress(ChildProcessError):  # SIGCHLD is ignored
        os.waitpid(child, 0)
    return len(os.listdir("/proc/self/task")) > 1


def _descriptors() -> dict[int, str]:
    """Return what each open descriptor refers to."""
    found = {}
    for name in os.listdir("/proc/self/fd"):
        with suppress(OSError):  # the descriptor of the directory itself
            found[int(name)] = os.readlink(f"/proc/self/fd/{name}")
    return found
