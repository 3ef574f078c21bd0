"""What `tiflow dev` exchanges with its executors and their workers. Each message is one line of JSON."""

import os
import socket
import struct

from msgspec import Struct

_CREDENTIALS = struct.Struct("iII")  #: pid, uid and gid; see unix(7)


class DevSettings(Struct, frozen=True):
    """The value of the hidden option `tiflow executor --dev`. All users of the machine can read it."""

    root: str  #: the directory of the developer's app, or else the current directory
    debugger: str  #: the name of the abstract Unix socket on which `tiflow dev` waits for breakpoints
    venv: str = ""  #: the active virtual environment, unless tiflow itself runs in it


class CallEvent(Struct, frozen=True, tag=True):
    at_s: float  #: since 1970
    function: str
    job: str
    index: int | None  #: None if the job has no other calls
    source: str  #: the directory that a script has sent; "" for an app


class Printed(CallEvent, frozen=True):
    lines: list[str]


class Ended(CallEvent, frozen=True):
    """The end of an attempt, or of `count` adjacent calls that have succeeded."""

    kind: str  #: one of `tiflow.exec.ends.KINDS`, or "suspended" for a workflow
    run_us: int
    error: str = ""
    traceback: str = ""
    attempt: int = 1
    count: int = 1


class Dropped(Struct, frozen=True, tag=True):
    """Tells `tiflow dev` how many events were dropped because its terminal was too slow."""

    count: int


class Prompt(Struct, frozen=True):
    """A debugger waits for a command. The reply is one line of plain text."""

    session: str  #: the same for all stops that follow one `breakpoint()`
    job: str
    text: str  #: the output since the last command, including the prompt


def is_own_user(connection: socket.socket) -> bool:
    """Whether the other end of a Unix socket belongs to the user of this process, according to the kernel."""
    _, uid, _ = _CREDENTIALS.unpack(connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size))
    return bool(uid == os.geteuid())
