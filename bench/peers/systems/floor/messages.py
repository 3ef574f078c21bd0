"""What the processes of the floor send to each other."""

import struct
from pathlib import Path

from msgspec import Struct

LEADER = Path("leader")  #: the leader writes its addresses for executors and for clients into this file
LENGTH = struct.Struct(">I")  #: precedes each message between a client and the leader
WORKFLOW = "count_to"
WORKER_MESSAGE_BYTES_MAX = 1 << 16


class Start(Struct, array_like=True, gc=False):
    id: str
    function: str
    argument: bytes
    wants_receipt: bool  #: whether the leader sends an empty message once the start is committed
    wants_result: bool


class Report(Struct, array_like=True, gc=False):
    """The result of a step, or of a whole call."""

    id: str
    fence: int
    is_step: bool
    value: bytes


class Call(Struct, array_like=True, gc=False):
    id: str
    function: str
    argument: bytes
    submitted_at_ms: int
    executor: str = ""
    fence: int = 0  #: identifies the current lease; 0: none
    steps: tuple[bytes, ...] = ()
    result: bytes = b""
    ended_at_ms: int = 0


class Dispatch(Struct, array_like=True):
    """A message from the leader to an executor."""

    committed: int  #: how many of the executor's reports are committed
    calls: list[Call]


def framed(message: bytes) -> bytes:
    return LENGTH.pack(len(message)) + message
