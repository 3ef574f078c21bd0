"""Recipes, which are lists of the system calls that turn a new process into a confined one.

A recipe is plain data, so the process that works it out need not be the process that follows it. That matters after a
fork: the child must copy each page of memory that it touches, which makes Python code many times slower.

This file is also the program of the command fork server; see `tiflow.exec.supervisor.prefork`. A fork takes time in
proportion to the parent's memory, so the file imports nothing from tiflow, and as little as possible from the
standard library.
"""

from __future__ import annotations

import _signal  # type: ignore[import-not-found]
import _socket
import ctypes
import gc
import marshal
import os
import resource
import struct
import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from typing import Any

#: the name of a function, the descriptor that is its first argument (None if it takes none), and the other arguments
Instruction = tuple[str, int | None, tuple[object, ...]]
Recipe = list[Instruction]

CLONE = {"x86_64": 56, "aarch64": 220}  #: the number of the system call
MESSAGE_BYTES_MAX = 32 << 10  #: sending a larger message could block
_ANCILLARY_BYTES = _socket.CMSG_SPACE(16 * 4)
_CLONE_PARENT = 0x8000
_PR_SET_PDEATHSIG = 1
_SET_MODE_FILTER = 1
_SPEC_ALLOW = 1 << 2  #: without it, older kernels slow the process down


def instruction(function: Callable[..., object], *args: object, fd: int | None = None) -> Instruction:
    """Describe the call `function(fd, *args)`, or `function(*args)`. The function must be one of `_FUNCTIONS`."""
    return function.__name__, fd, args


def follow(recipe: Recipe, received: dict[int, int] | None = None) -> None:
    """Make the calls of a recipe, and stop at the first one that fails. Raises OSError.

    If the recipe comes from another process, `received` maps the sender's descriptors to local descriptors."""
    for name, fd, args in recipe:
        if fd is None:
            _FUNCTIONS[name](*args)
        elif received is None:
            _FUNCTIONS[name](fd, *args)
        else:
            _FUNCTIONS[name](received[fd], *args)


# ---- the functions that recipes may call


def _raise_if_failed(result: Any, function: Any, _args: object) -> Any:
    if result < 0:
        raise OSError(ctypes.get_errno(), f"{function.__name__}: {os.strerror(ctypes.get_errno())}")
    return result


def _c_function(symbol: str, name: str = "") -> Any:
    """Return a function of the C library that raises OSError, with `name` in the message."""
    function: Any = _libc[symbol]
    function.__name__, function.errcheck = name or symbol, _raise_if_failed
    return function


_libc = ctypes.CDLL(None, use_errno=True)
capset, prctl = _c_function("capset"), _c_function("prctl")
_clone, _landlock, _seccomp = (_c_function("syscall", name) for name in ("clone", "Landlock", "seccomp"))


def add_domain(rules: int, number: int) -> None:
    """Enter a new Landlock domain. `number` identifies the system call."""
    _landlock(number, rules, 0)


def add_filter(number: int, code: bytes) -> None:
    """Install a seccomp filter. `number` identifies the system call, and `code` has 8 bytes for each step."""
    buffer = ctypes.create_string_buffer(code)
    header = struct.pack("HP", len(code) // 8, ctypes.addressof(buffer))
    _seccomp(number, _SET_MODE_FILTER, _SPEC_ALLOW, header)


def die_with_parent(parent: int) -> None:
    """Have the kernel kill this process when the process `parent` ends."""
    prctl(_PR_SET_PDEATHSIG, _signal.SIGKILL, 0, 0, 0)
    if os.getppid() != parent:  # it exited before the call
        os._exit(1)


def close_stdin() -> None:
    """Replace stdin with /dev/null."""
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)


def enter_directory(preferred: str, other: str) -> None:
    """Change to the directory `preferred`, or to `other` if `preferred` is empty or cannot be entered."""
    try:
        os.chdir(preferred or other)
    except OSError:
        os.chdir(other)


def execute(argv: list[str], env: dict[str, str]) -> None:
    """Execute the first file that has the name of the program."""
    for path in program_paths(argv[0], env):
        os.execve(path, argv, env)
    raise FileNotFoundError(argv[0])


def execute_with_secrets(secrets: int, argv: list[str], env: dict[str, str]) -> None:
    execute(argv, env | read_secrets(secrets))


def read_secrets(fd: int) -> dict[str, str]:
    """Return the variables in a file that `marshal` has written."""
    secrets: dict[str, str] = marshal.loads(os.pread(fd, os.fstat(fd).st_size, 0))
    return secrets


def program_paths(program: str, env: dict[str, str]) -> Iterator[str]:
    """Yield the paths that a program may have, in the order of the PATH in `env`."""
    if "/" in program:
        yield program
        return
    for directory in env.get("PATH", os.defpath).split(":"):
        path = f"{directory or '.'}/{program}"
        if os.access(path, os.F_OK):  # cheaper than an execve that fails
            yield path


_ALLOWED: tuple[Callable[..., object], ...] = (
    *(os.dup2, os.fchown, os.nice, os.setgroups, os.setresgid, os.setresuid, os.setsid, os.umask, os.write),
    *(resource.setrlimit, capset, prctl, add_domain, add_filter, die_with_parent),
    *(close_stdin, enter_directory, execute, execute_with_secrets),
)
_FUNCTIONS = {function.__name__: function for function in _ALLOWED}


# ---- the command fork server and its preforked children


def encode(recipe: Recipe) -> tuple[bytes, list[int]]:
    """Return the message that passes a recipe to another process, and the descriptors to send with it."""
    fds = list({fd for _, fd, _ in recipe if fd is not None})
    return marshal.dumps((recipe, fds), 2), fds  # later versions intern strings, which touches many pages


def _receive(sock: _socket.socket) -> tuple[bytes, list[int]]:
    """Wait for a message and its descriptors. Exit if the supervisor closes the socket instead."""
    data, ancillary, _, _ = sock.recvmsg(MESSAGE_BYTES_MAX, _ANCILLARY_BYTES, _socket.MSG_CMSG_CLOEXEC)
    if not data:
        os._exit(0)
    return data, memoryview(ancillary[0][2]).cast("i").tolist()


def follow_message(data: bytes, fds: list[int]) -> None:
    """Follow a recipe from `encode`. Raises OSError."""
    recipe, sent = marshal.loads(data)
    follow(recipe, dict(zip(sent, fds, strict=True)))


def _launch(data: bytes, fds: list[int], orders: int) -> None:
    """Be a preforked child: follow the recipe in `data`, announce the pid on the first descriptor, and follow the
    recipe that arrives there. If that recipe executes no program, say so and die. `orders` is the fork server's
    socket."""
    try:
        follow_message(data, fds[1:])
        for fd in (orders, *fds[1:]):
            os.close(fd)
        sock = _socket.socket(_socket.AF_UNIX, _socket.SOCK_SEQPACKET, 0, fds[0])
        os.write(fds[0], b"%d" % os.getpid())
        try:
            follow_message(*_receive(sock))
        finally:
            os.write(fds[0], b"failed")
    finally:
        os.kill(os.getpid(), _signal.SIGKILL)


def _spawn(sock: _socket.socket) -> None:
    """Be the command fork server: for each message, fork a process whose parent is the supervisor."""
    number = CLONE[os.uname().machine]
    gc.disable()
    for signum in (_signal.SIGPIPE, _signal.SIGXFSZ):  # Python ignores them, and programs would inherit that
        _signal.signal(signum, _signal.SIG_DFL)
    # a preforked child would overwrite descriptors that arrive with such numbers
    while os.open(os.devnull, os.O_RDWR) <= 2:
        pass
    while True:
        data, fds = _receive(sock)
        try:
            if _clone(number, _CLONE_PARENT | _signal.SIGCHLD, None, None, None, None) == 0:
                _launch(data, fds, sock.fileno())
        except OSError:  # the supervisor sees that the socket of the preforked child is closed
            pass
        for fd in fds:
            os.close(fd)


if __name__ == "__main__":
    _spawn(_socket.socket(fileno=int(sys.argv[1])))
