"""Decides whether a process that has imported a program can be forked, and separates a fork from its siblings.

Threads do not survive a fork, and two workers must never use one connection. If the imports have left any of these,
each worker must import the program itself. `libraries` lists the exceptions.
"""

import fcntl
import os
import signal
import socket
import stat
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from tiflow.exec.data import layout
from tiflow.exec.linux import procs
from tiflow.exec.worker.forking import libraries
from tiflow.exec.worker.protocol.settings import Settings
from tiflow.exec.worker.surroundings import unfinished
from tiflow.exec.worker.surroundings.sent_directory import SentDirectory
from tiflow.python import loop_state
from tiflow.spec.model import TaskSpec

_STATELESS = (os.devnull, "/dev/urandom", "/dev/random")
_GEVENT = "gevent's monkey patches"
_THREAD_EXIT_S = 0.2  #: the kernel still lists a thread for a moment after it was joined


def obstacle_for_app(settings: Settings, spec: TaskSpec, sent: SentDirectory | None, check: "ForkCheck") -> str:
    """Return why this executor would not fork the app that this process has imported, or ""."""
    in_sandbox = settings.forks.obstacle_for(spec)
    if in_sandbox:
        return in_sandbox
    left = shared_path(settings, sent) or check.obstacle()
    if left == _GEVENT:
        return f"the imports or `setup` have applied {left}"
    if left:
        return f"the imports or `setup` have left {left}; create it on first use instead"
    return ""


def shared_path(settings: Settings, sent: SentDirectory | None) -> str:
    """Return what the imports have left in a sandbox that forks would have to share, or ""."""
    if settings.forks.has_mounts:
        return ""
    tmp_dir = layout.tmp_dir(settings.sandbox)
    written = _names_in(settings.work_dir) if sent is None else sent.written_names()
    for name in _names_in(tmp_dir) + written:  # calls are likely to write there, too
        return f"the file {name}, of which this sandbox cannot give each worker its own copy"
    tempfile = sys.modules.get("tempfile")
    if tempfile is not None and tempfile.tempdir == tmp_dir:  # a module may have kept that path
        return "the path of the temporary directory, which all workers would share in this sandbox"
    return ""


class ForkCheck:
    """Create it after the process has opened its own descriptors, and before any code of the user runs."""

    def __init__(self) -> None:
        self._own = set(_descriptors())
        self._own_memory = set(_shared_memory())
        self._files: dict[int, str] = {}  #: the paths of the user's descriptors, as `obstacle` has last found them

    def obstacle(self) -> str:
        """Return what the user's code has left that a fork cannot inherit, or "" if this process can be forked."""
        if libraries.has_gevent_patches():
            return _GEVENT
        libraries.before_forks()
        return _thread_obstacle() or _child_obstacle() or self._file_obstacle() or self._memory_obstacle()

    def has_moved_files(self) -> bool:
        """Return whether an open file was renamed or deleted since `obstacle`, such as a log that was rotated."""
        return not self._files.items() <= _descriptors().items()

    def after_fork(self) -> None:
        """Separate a new worker from its siblings."""
        for fd in self._files:
            _reopen(fd)
        _disconnect()
        if loop_state.loop is not None and not loop_state.loop.is_closed():
            from tiflow.python import event_loop  # imported late: few processes need asyncio

            event_loop.adopt_after_fork(loop_state.loop)
        libraries.after_fork()

    def _file_obstacle(self) -> str:
        self._files = {
            fd: path for fd, path in _descriptors().items() if fd not in self._own and path not in _STATELESS
        }
        for fd, path in self._files.items():
            flags = fcntl.fcntl(fd, fcntl.F_GETFL)
            may_overwrite = flags & os.O_ACCMODE and not flags & os.O_APPEND
            if path.startswith("socket:"):
                return f"an open connection{_peer(fd)}"
            if may_overwrite or not stat.S_ISREG(os.fstat(fd).st_mode):
                return f"the open file {path}"
            if "\nlock:" in procs.text(f"/proc/self/fdinfo/{fd}"):
                return f"a lock on the file {path}"
        return ""

    def _memory_obstacle(self) -> str:
        """A worker that is killed while it holds a shared lock would block all its siblings."""
        for addresses, path in _shared_memory().items():
            if addresses not in self._own_memory:
                return f"shared memory, such as a lock of multiprocessing, in {path}"
        return ""


def _names_in(directory: str) -> list[str]:
    with suppress(FileNotFoundError):
        return os.listdir(directory)
    return []


def _shared_memory() -> dict[str, str]:
    """Return the paths of the mappings whose changes other processes would see, by their addresses."""
    lines = procs.read("/proc/self/maps").decode(errors="replace").split("\n")
    mappings = [line.split(maxsplit=5) for line in lines if " rw-s " in line]
    return {fields[0]: fields[-1] for fields in mappings}


@contextmanager
def _as_socket(fd: int) -> Iterator[socket.socket]:
    is_blocking = os.get_blocking(fd)
    borrowed = socket.socket(fileno=fd)
    try:
        yield borrowed
    finally:
        borrowed.detach()
        os.set_blocking(fd, is_blocking)  # the program's default timeout would change the mode


def _peer(fd: int) -> str:
    with suppress(OSError), _as_socket(fd) as connection:
        address = connection.getpeername()
        if isinstance(address, tuple):
            return f" to {address[0]}, port {address[1]}"
        if address:
            return f" to {address!r}"
    return ""


def _disconnect() -> None:
    """Make inherited network connections look as if their peers had closed them, so that their pools connect again.

    There was none at the check, but the server's threads may since have exported the telemetry of the imports."""
    for fd in _descriptors():
        with suppress(OSError), _as_socket(fd) as inherited:
            if inherited.family in (socket.AF_INET, socket.AF_INET6):
                near, far = socket.socketpair()
                with near, far:
                    os.dup2(near.fileno(), fd, inheritable=False)


def _reopen(fd: int) -> None:
    """Give this process its own offset in a file, and its own `flock` locks. Forks would share both."""
    flags = fcntl.fcntl(fd, fcntl.F_GETFL) & ~os.O_NOFOLLOW
    own = os.open(f"/proc/self/fd/{fd}", flags)
    os.lseek(own, os.lseek(fd, 0, os.SEEK_CUR), os.SEEK_SET)
    os.dup2(own, fd, inheritable=os.get_inheritable(fd))
    os.close(own)


def _thread_obstacle() -> str:
    for thread in threading.enumerate():
        if thread is not threading.current_thread() and not libraries.recovers(thread):
            return f"the thread {thread.name}"
    names = _lasting_native_threads()
    if names:
        return f"threads of a native library ({', '.join(sorted(names))})"
    return ""


def _child_obstacle() -> str:
    if unfinished.has_children() or signal.getsignal(signal.SIGCHLD) == signal.SIG_IGN:
        return "a child process"
    return ""


def _lasting_native_threads() -> set[str]:
    """Libraries such as NumPy's OpenBLAS end their threads before each fork, so only a trial fork can tell."""
    if not _native_threads():
        return set()
    child = procs.fork_for_exec()
    if not child:
        os._exit(0)
    with suppress(ChildProcessError):  # SIGCHLD is ignored
        os.waitpid(child, 0)
    until_s = time.monotonic() + _THREAD_EXIT_S
    while _native_threads() and time.monotonic() < until_s:
        time.sleep(0.005)
    return _native_threads()


def _native_threads() -> set[str]:
    """Return the names of the threads that Python has not started, unless they are known to be harmless."""
    of_python = {os.getpid(), *(thread.native_id for thread in threading.enumerate())}
    others = [one for one in os.listdir("/proc/self/task") if int(one) not in of_python]
    return {procs.text(f"/proc/self/task/{one}/comm") for one in others} - libraries.NATIVE_THREADS


def _descriptors() -> dict[int, str]:
    """Return what each open descriptor refers to."""
    found = {}
    for name in os.listdir("/proc/self/fd"):
        with suppress(OSError):  # the descriptor of the directory itself
            found[int(name)] = os.readlink(f"/proc/self/fd/{name}")
    return found
