"""Linux process control: limits, signals, subreapers. Standard library only: the supervisor imports this."""

import _signal  # type: ignore[import-not-found]
import contextlib
import ctypes
import os
import resource
import signal
import socket
import struct
import sys
import time
from collections.abc import Callable, Iterable
from functools import partial
from typing import Never

import tiflow
from tiflow.exec.linux import recipes
from tiflow.exec.linux.recipes import Instruction, Recipe, instruction

PR_SET_CHILD_SUBREAPER = 36
TFD_TIMER_ABSTIME = 1
SO_PASSRIGHTS = 83
F_ADD_SEALS = 1033
F_SEAL_SEAL, F_SEAL_SHRINK, F_SEAL_GROW = 1, 2, 4

EXIT_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)  #: blocked in the supervisor, and not in its children
GONE_S_MAX = 1.0  #: a process that still exists this long after SIGKILL hangs in the kernel
_READ_BYTES = 1 << 16

_libc = ctypes.CDLL(None, use_errno=True)
_fork = ctypes.PyDLL(None, use_errno=True).fork


def tiflow_program(module: str, *args: str) -> list[str]:
    """Return the command line of a process that runs `main` of a module of `tiflow.exec`."""
    root = os.path.dirname(os.path.dirname(os.path.abspath(tiflow.__file__)))
    code = f"import sys; sys.path.insert(0, sys.argv.pop(1)); from tiflow.exec.{module} import main; main()"
    # -P: tasks must not import modules from the current directory, unless they ask for it
    return [sys.executable, "-P", "-c", code, root, *args]


class Restart:
    """Replaces this process with a new one that has the original arguments, environment and limits."""

    def __init__(self) -> None:
        self._environ = dict(os.environ)
        self._open_files, _ = resource.getrlimit(resource.RLIMIT_NOFILE)

    def __call__(self) -> Never:
        limit_open_files(self._open_files)
        for fd in map(int, os.listdir("/proc/self/fd")):
            if fd > 2:
                with contextlib.suppress(OSError):  # the descriptor of /proc/self/fd itself
                    os.set_inheritable(fd, False)  # libraries may have left it open for programs
        os.execve(sys.executable, sys.orig_argv, self._environ)


def raise_open_files() -> tuple[int, int]:
    """Raise the limit on open files of this process to the maximum. Return the old and the new limit."""
    before, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    return before, hard


def limit_open_files(soft: int) -> None:
    recipes.follow([open_files_limit(soft)])


def open_files_limit(soft: int) -> Instruction:
    """Return the instruction that sets the soft limit on open files, which a program can raise."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    return instruction(resource.setrlimit, resource.RLIMIT_NOFILE, (soft, hard))


def limits(*, memory_bytes: int, open_files: int, nice: int) -> Recipe:
    """Return the recipe that limits a process and its future children permanently. 0 leaves a limit as it is."""
    recipe = []
    for kind, most in ((resource.RLIMIT_DATA, memory_bytes), (resource.RLIMIT_NOFILE, open_files)):
        if most:
            _, hard = resource.getrlimit(kind)
            most = most if hard == resource.RLIM_INFINITY else min(most, hard)
            recipe.append(instruction(resource.setrlimit, kind, (most, most)))
    if nice:
        recipe.append(instruction(os.nice, nice))
    return recipe


#: returns the nanoseconds since the machine started, including the time during which it was suspended
boot_ns: Callable[[], int] = partial(time.clock_gettime_ns, time.CLOCK_BOOTTIME)
#: returns the same time in seconds; this is the common clock of agent and supervisor
now: Callable[[], float] = partial(time.clock_gettime, time.CLOCK_BOOTTIME)
#: `signal.signal` and `signal.pthread_sigmask` without their conversions to enums, which are slow in a new process
set_handler: Callable[[int, object], object] = _signal.signal
get_handler: Callable[[int], object] = _signal.getsignal
set_mask: Callable[[int, Iterable[int]], object] = _signal.pthread_sigmask
DEFAULT_HANDLER: object = _signal.SIG_DFL


def fork_for_exec() -> int:
    """Fork like `os.fork`, for a child that soon executes a program. This process must have a single thread.

    It omits the handlers of `threading` and `logging`, which take a third of the time of a short command."""
    pid: int = _fork()
    if pid < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return pid


def socket_to_task(kind: int = socket.SOCK_STREAM) -> tuple[socket.socket, socket.socket]:
    """Return a socket pair for the agent and a task.

    On Linux 6.16 and newer, the task cannot send descriptors through it. Closing a lingering connection that a task
    has sent would block the agent."""
    ours, theirs = socket.socketpair(type=kind)
    with contextlib.suppress(OSError):
        ours.setsockopt(socket.SOL_SOCKET, SO_PASSRIGHTS, 0)
    return ours, theirs


def become_subreaper() -> None:
    """Make orphaned descendants children of this process, so that none can escape by forking twice."""
    if _libc.prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0) != 0:
        raise OSError(ctypes.get_errno(), "prctl(PR_SET_CHILD_SUBREAPER) failed")


def children(parent: int | str = "self") -> list[int]:
    """Return the pids of all children of a process, including zombies."""
    found: list[int] = []
    try:
        for thread in os.listdir(f"/proc/{parent}/task"):
            found += map(int, read(f"/proc/{parent}/task/{thread}/children").split())
    except (FileNotFoundError, ProcessLookupError):  # no CONFIG_PROC_CHILDREN, or a thread that has just exited
        return _children_by_scan(parent) if os.path.exists(f"/proc/{parent}") else []
    return found


def threads(pid: int, most: int) -> int:
    """Count the threads of a process and its descendants. Counting stops above `most`."""
    found, waiting = 0, [pid]
    while waiting and found + len(waiting) <= most:
        process = waiting.pop()
        with contextlib.suppress(OSError):
            found += len(os.listdir(f"/proc/{process}/task"))
        waiting += children(process)
    return found + len(waiting)


def _children_by_scan(of: int | str) -> list[int]:
    wanted = str(os.getpid() if of == "self" else of)
    found = []
    for name in os.listdir("/proc"):
        if name.isdigit():
            with contextlib.suppress(OSError):
                if read(f"/proc/{name}/stat").rpartition(b")")[2].split()[1].decode() == wanted:
                    found.append(int(name))
    return found


def read(path: str) -> bytes:
    """Read a file below /proc. Raises OSError. (`open` takes several times as long.)"""
    fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        data = more = os.read(fd, _READ_BYTES)
        while more:
            more = os.read(fd, _READ_BYTES)
            data += more
        return data
    finally:
        os.close(fd)


def text(path: str | os.PathLike[str]) -> str:
    """Return the content of a file below /proc or /sys, without surrounding space; "" if it cannot be read."""
    try:
        return os.fsdecode(read(os.fspath(path))).strip()
    except OSError:
        return ""


def counter(path: str | os.PathLike[str], key: str) -> int:
    """Return the number after `key` in a file with one counter per line; 0 if there is none."""
    for line in text(path).splitlines():
        if line.startswith(f"{key} "):
            return int(line.split()[1])
    return 0


def is_running(pid: int, since_ns: int = 0) -> bool:
    """Whether a process exists, is not a zombie, and may have started after this time of CLOCK_BOOTTIME."""
    try:
        fields = read(f"/proc/{pid}/stat").rpartition(b")")[2].split()
    except OSError:
        return False
    started_ticks = int(fields[19])
    return fields[0] != b"Z" and started_ticks >= since_ns * os.sysconf("SC_CLK_TCK") // 10**9


def name(pid: int) -> str:
    """Return a process's name and pid for messages. (Reading its command line could block if it hangs.)"""
    try:
        return f"{read(f'/proc/{pid}/comm').decode(errors='replace').strip()} (pid {pid})"
    except OSError:
        return f"pid {pid}"


def kill(pid: int, signum: int) -> None:
    """Signal a process, unless it is gone or belongs to another user."""
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.kill(pid, signum)


def kill_group(pid: int, signum: int) -> bool:
    """Signal the process group of the leader `pid`. Return whether the group exists."""
    # some sandboxes raise PermissionError for a group of zombies
    with contextlib.suppress(PermissionError):
        try:
            os.killpg(pid, signum)
        except ProcessLookupError:
            return False
    return True


def exit_like(status: int) -> Never:
    """Exit with the same code or signal as a child. `status` comes from wait(2)."""
    code = os.waitstatus_to_exitcode(status)
    if code < 0:
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        with contextlib.suppress(OSError):  # SIGKILL has no other handler
            signal.signal(-code, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {-code})
        os.kill(os.getpid(), -code)
    os._exit(code)


def kill_tree(pid: int) -> set[int]:
    """Kill a process and then its descendants, parents first, so that killed processes cannot fork. Return the pids.
    Processes that lose their parent meanwhile may be missed; the next call finds them."""
    killed = {pid}
    waiting = [pid]
    while waiting:
        parent = waiting.pop()
        kill(parent, signal.SIGKILL)
        found = [child for child in children(parent) if child not in killed]
        killed.update(found)
        waiting += found
    return killed


def kill_children() -> list[int]:
    """Kill all descendants of this subreaper and wait until they are gone.

    Return the pids that still exist GONE_S_MAX after the last new process was found. These processes hang in the
    kernel, but they were killed, too, and cannot continue."""
    killed: set[int] = set()
    found_s = time.monotonic()
    while True:
        for pid in children():
            tree = kill_tree(pid)
            if not killed.issuperset(tree):
                killed |= tree
                found_s = time.monotonic()
        try:
            while os.waitpid(-1, os.WNOHANG)[0]:
                pass
        except ChildProcessError:
            return []
        if time.monotonic() - found_s >= GONE_S_MAX and (left := children()):
            return left
        # poll instead of waiting: while processes exit, /proc may omit a child that was just orphaned
        time.sleep(0.001)


def signal_descriptor(signum: int) -> int:
    """Return a file descriptor that is readable while this blocked signal is pending."""
    mask = (1 << signum - 1).to_bytes(128, "little")  # a sigset_t
    fd = int(_libc.signalfd(-1, mask, os.O_CLOEXEC))
    if fd < 0:
        raise OSError(ctypes.get_errno(), "signalfd failed")
    return fd


class BootTimer:
    """A file descriptor that becomes readable at a time of CLOCK_BOOTTIME, also after a suspend.

    The timeouts of `select` and `poll` use CLOCK_MONOTONIC, which stops while the machine is suspended.
    """

    def __init__(self) -> None:
        self._fd = _libc.timerfd_create(time.CLOCK_BOOTTIME, os.O_NONBLOCK | os.O_CLOEXEC)
        if self._fd < 0:
            raise OSError(ctypes.get_errno(), "timerfd_create failed")

    def fileno(self) -> int:
        return int(self._fd)

    def arm(self, at_ns: int) -> None:
        """Set the timer to fire at `at_ns` (0: never), instead of its previous time."""
        spec = struct.pack("qqqq", 0, 0, *divmod(at_ns, 1_000_000_000))
        if _libc.timerfd_settime(self._fd, TFD_TIMER_ABSTIME, spec, None) != 0:
            raise OSError(ctypes.get_errno(), "timerfd_settime failed")

    def close(self) -> None:
        os.close(self._fd)
