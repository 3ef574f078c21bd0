"""The messages between agent and supervisor.

A frame has a header and a message. File descriptors travel as ancillary data of the socket. Messages are encoded with
`marshal`, because paths and variables may have bytes that are not UTF-8, which the encoders of msgspec refuse. Both
sides run the same Python and trust each other.
"""

import marshal
import os
import signal
import socket
import struct
from collections import deque
from collections.abc import Iterator
from typing import Any, Generic, TypeAlias, TypeVar

from msgspec import Struct, convert, to_builtins

from tiflow.base.sizes import show_bytes
from tiflow.exec.agent.actions import Container
from tiflow.exec.ends import TaskEnd
from tiflow.exec.supervisor.isolation.entry import SandboxSpec
from tiflow.exec.worker.protocol.settings import Settings
from tiflow.spec.causes import Cause
from tiflow.spec.model import Ulimits

HELPER_PREFIX = "h"  #: of the tokens of the children that prepare tasks or collect their files


class SupervisorMessage(Struct, frozen=True, tag=True):
    """A `token` in a message is the name that the agent has given to a child."""


# ---- requests of the agent


class RenewLease(SupervisorMessage, frozen=True):
    """Let children run until this time (CLOCK_BOOTTIME). The supervisor replies with `Alive`."""

    until_ns: int


class SetLongLeases(SupervisorMessage, frozen=True):
    """Let the named children run until their own deadlines, even after the executor's lease has ended.

    The deadlines of other children are unchanged."""

    until_ns: dict[str, int]  #: by token; 0 ends a long lease
    #: For helpers and fork servers, which run no attempts themselves, but may work for the attempts that continue.
    helpers_until_ns: int


class SetUpWorkers(SupervisorMessage, frozen=True):
    """Set the settings of all worker processes. Must be sent before the first `StartWorker`."""

    settings: Settings


class StartWorker(SupervisorMessage, frozen=True):
    """Fork a worker process. Descriptors: its socket, the memory shared with the agent, stdout and stderr."""

    token: str
    sandbox: SandboxSpec
    container: Container | None = None
    #: only for a container; other worker processes receive their limits with the first batch
    ulimits: Ulimits = Ulimits()
    #: Whether the child executes a new interpreter. A further descriptor is then a file with its environment
    #: variables, which the supervisor passes on unread, like the secrets of `StartCommand`.
    has_interpreter: bool = False


class StartForkServer(SupervisorMessage, frozen=True):
    """Start a fork server. Descriptors: its socket to the agent, its socket for orders, a file with the batch to
    load, stdout and stderr. The supervisor never reads that file, which has secrets."""

    token: str
    sandbox: SandboxSpec
    has_interpreter: bool = False  #: see `StartWorker`


class StartFork(SupervisorMessage, frozen=True):
    """Start a worker process as a fork of a fork server, or else like `StartWorker`; see `forks`.

    Descriptors: those of `StartWorker`, and the server's socket for orders."""

    token: str
    sandbox: SandboxSpec
    server: str  #: its token
    has_interpreter: bool = False  #: see `StartWorker`; for the case that the server provides no fork


class Unpack(Struct, frozen=True):
    """The files to unpack before a command starts. See `unpacking.unpack_for_command`."""

    paths: list[str]
    index: int
    directory: str
    reserve_bytes: int
    has_outputs: bool


class StartCommand(SupervisorMessage, frozen=True):
    """Execute a program. Descriptors: stdout, stderr, and optionally stdin and a file with secrets."""

    token: str
    sandbox: SandboxSpec
    argv: list[str]
    env: dict[str, str]
    cwd: str
    directory: str = ""  #: the working directory instead of `cwd`, if it exists on this machine
    ulimits: Ulimits = Ulimits()
    #: The fence and the index of the task, if the exit code is its whole outcome. The supervisor can then report
    #: the task after the agent has died.
    task: tuple[int, int] | None = None
    grace_ms: int = 0  #: time for the rest of the process group after the program has exited, within `timeout_ms`
    timeout_ms: int = 0
    unpack: Unpack | None = None
    #: Whether the last descriptor is a file with further variables. The supervisor passes the file on unread, because
    #: its memory becomes the memory of later worker processes.
    has_secrets: bool = False
    container: Container | None = None
    has_stdin: bool = False


class CollectOutputs(SupervisorMessage, frozen=True):
    """Move the output files of a task to `target`. See `output_files.collect`."""

    directory: str
    patterns: tuple[str, ...]
    target: str
    start: str | None


class ReadItems(SupervisorMessage, frozen=True):
    """Read the items of a scheduled job from the paths that match `pattern`, or from `file`."""

    pattern: str
    file: str
    has_rows: bool = False  #: whether the file is a table. Each line of the reply is then a JSON object


class CheckEnvironment(SupervisorMessage, frozen=True):
    """Check that tasks can use a prebuilt environment."""

    directory: str
    for_python: bool  #: whether the executor's Python must be able to import its packages
    obstacle: str = ""  #: why its own Python cannot run tasks, if an app has asked for that


HelperCall: TypeAlias = CollectOutputs | ReadItems | CheckEnvironment


class StartHelper(SupervisorMessage, frozen=True):
    """Fork a process that runs `helpers.run`. Descriptors: the file for its reply, stdout and stderr."""

    token: str
    sandbox: SandboxSpec
    call: HelperCall


class SignalChild(SupervisorMessage, frozen=True):
    """Signal the process group of a child, if the child still exists."""

    token: str
    signum: int


class ReleaseChild(SupervisorMessage, frozen=True):
    """Forget a child whose results are all in the report spool, and kill it if it is still alive."""

    token: str


class KillChildren(SupervisorMessage, frozen=True):
    """Kill all children. The supervisor replies with `AllKilled`."""


class ListPids(SupervisorMessage, frozen=True):
    """Ask the supervisor for the pids of its children. It replies with `Pids`."""


class SetFinalReport(SupervisorMessage, frozen=True):
    """Set the report to send to the leader if the agent dies. An empty string means that there is none."""

    report: str


Start: TypeAlias = StartWorker | StartForkServer | StartFork | StartCommand | StartHelper
Request: TypeAlias = (
    RenewLease
    | SetLongLeases
    | SetUpWorkers
    | Start
    | SignalChild
    | ReleaseChild
    | KillChildren
    | ListPids
    | SetFinalReport
)

# ---- replies and events of the supervisor


class Alive(SupervisorMessage, frozen=True):
    """The reply to `RenewLease`. It is also sent at intervals while many requests are handled in a row."""


class AllKilled(SupervisorMessage, frozen=True):
    """The reply to `KillChildren`: all children are gone, or hang in the kernel."""


class Pids(SupervisorMessage, frozen=True):
    """The pids of the supervisor's children by their tokens, in reply to `ListPids`."""

    by_token: dict[str, int]


class Exited(SupervisorMessage, frozen=True):
    """A child and all its descendants are gone."""

    token: str
    status: int  #: as returned by wait(2)
    cpu_us: int = 0
    memory_bytes: int = 0
    is_cut: bool = False  #: whether other processes of a command were still running when its grace period ended
    oom: bool = False  #: whether the kernel killed it because its cgroup ran out of memory
    limit_bytes: int = 0  #: the memory limit of that cgroup, or 0

    @property
    def exit_code(self) -> int:
        """The exit code, or the negated number of the signal that killed the child."""
        return os.waitstatus_to_exitcode(self.status)

    def describe(self) -> str:
        """Return a text for an error message, such as "exit code 3" or "killed by SIGKILL"."""
        text = f"exit code {self.exit_code}"
        if self.exit_code < 0:
            text = f"killed by {_signal_name(-self.exit_code)}"
        if self.oom:
            text += ": out of memory (oom_kill)"
            if self.limit_bytes:
                text += f", its limit is {show_bytes(self.limit_bytes)}"
        return text

    def to_task_end(self, run_us: int, error: str) -> TaskEnd:
        """Return the end of the command that this child has run. An empty `error` means success."""
        failure = Cause.RAISED if self.exit_code > 0 else Cause.CRASHED
        cause = failure if error else Cause.SUCCEEDED
        return TaskEnd(cause, run_us, self.cpu_us, self.memory_bytes, error, exit_code=self.exit_code)


class StartFailed(SupervisorMessage, frozen=True):
    """A child could not be started."""

    token: str
    error: str
    final: bool = False  #: whether a retry would not help


class Stuck(SupervisorMessage, frozen=True):
    """A child was killed, but some of its processes are hanging in the kernel."""

    token: str
    processes: list[str]


class LeaseExpired(SupervisorMessage, frozen=True):
    """The supervisor kills its children, because it has received SIGTERM or the lease has expired. It starts no
    children without a lease."""

    tokens: tuple[str, ...] = ()  #: the children whose leases have ended; empty after SIGTERM


ChildEnded: TypeAlias = Exited | StartFailed
Event: TypeAlias = ChildEnded | Stuck | LeaseExpired
Response: TypeAlias = Alive | AllKilled | Pids | Event


class EndedCommand(Struct, frozen=True):
    """A command that the agent may not have reported before it died. The supervisor passes it to the reporter."""

    exited: Exited
    fence: int
    index: int
    run_us: int


def _signal_name(signum: int) -> str:
    try:
        return signal.Signals(signum).name
    except ValueError:
        return f"signal {signum}"


# ---- encoding

M = TypeVar("M", bound=SupervisorMessage)

_CLASSES = {kind.__name__: kind for kind in SupervisorMessage.__subclasses__()}  #: by tag
_HEADER = struct.Struct("!IB")  #: the size of the message, and the number of its descriptors
_FD = struct.Struct("i")
_ANCILLARY_BYTES = socket.CMSG_SPACE(64 * _FD.size)  #: for at most 64 descriptors per read; a message has up to six
_READ_BYTES = 1 << 16
_FLAGS = socket.MSG_DONTWAIT | socket.MSG_CMSG_CLOEXEC


def encode(message: SupervisorMessage) -> bytes:
    return marshal.dumps(to_builtins(message))


def decode(data: bytes | bytearray) -> Any:
    fields = marshal.loads(data)
    return convert(fields, _CLASSES[fields["type"]])  # given a union, `convert` would analyze it for each message


def frame(message: SupervisorMessage, fd_count: int = 0) -> bytes:
    body = encode(message)
    return _HEADER.pack(len(body), fd_count) + body


class FrameReader(Generic[M]):
    """Reads frames from a socket. `M` is the union of the messages that may arrive."""

    def __init__(self, sock: socket.socket) -> None:
        self._sock = sock
        self._buffer = bytearray()
        self._fds: deque[int] = deque()
        self.closed = False  #: whether the other side has closed the socket

    def read(self) -> Iterator[tuple[M, list[int]]]:
        """Yield the complete messages that have arrived, each with its descriptors. Does not block.

        Reads until the socket is empty: uvloop calls a reader only once if the other side exits with unread data.
        """
        while self._receive():
            if self._missing_bytes():
                continue
            _, fd_count = _HEADER.unpack_from(self._buffer)
            message = decode(self._buffer[_HEADER.size :])
            self._buffer.clear()
            # descriptors arrive with the first byte of their message
            yield message, [self._fds.popleft() for _ in range(fd_count)]

    def _missing_bytes(self) -> int:
        """Return how many bytes are missing from the header of the current frame, or else from its message."""
        size = 0
        if len(self._buffer) >= _HEADER.size:
            size, _ = _HEADER.unpack_from(self._buffer)
        return _HEADER.size + size - len(self._buffer)

    def _receive(self) -> bool:
        """Read once into the buffer. Return whether there was any data.

        This must never read beyond the current frame. A worker that is forked for this frame would inherit the
        descriptors of the next frame, which may hold the secrets of another project."""
        size = min(self._missing_bytes(), _READ_BYTES)
        try:
            # not socket.recv_fds: in Python 3.11 it drops the flags, and would block the supervisor
            data, ancillary, _, _ = self._sock.recvmsg(size, _ANCILLARY_BYTES, _FLAGS)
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
