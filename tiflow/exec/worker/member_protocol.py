"""The protocol between an agent and the process of a job master or worker, over a socket.

Both sides can send questions, which get an answer, and notes, which do not. A frame is a length and a message in
msgpack. The process of a member imports this module and must start fast: it imports only the standard library,
msgspec and small modules.
"""

import asyncio
import contextlib
import socket
import struct
from collections.abc import Awaitable, Callable, Iterable
from typing import Any, Self, TypeAlias

from msgspec import Struct, msgpack

from tiflow.base.counting import has_more_values
from tiflow.base.parts import in_parts
from tiflow.daemon.tasks import Scope
from tiflow.errors import CLASSES, Internal, NotLeader, TiflowError, Unavailable
from tiflow.exec.data.results import ResultWriter
from tiflow.framework.port import About, Envelope, Report, Request, Response, WorkerRow
from tiflow.spec.model import ErrorText, GroupSpec, Result

FRAME_BYTES_MAX = 16 << 20
VALUES_MAX = 10_000  #: per frame from a member, as the agent decodes it in its event loop; a report has up to 1,600
ROWS_BYTES_MAX = 4 << 20  #: total size of the rows in one frame
ASKED_MAX = 1_024  #: questions that are answered concurrently; the others are refused and can be retried
ASKED_BYTES_MAX = 64 << 20  #: limit on the total size of these questions
UNSENT_BYTES_MAX = 32 << 20  #: limit on unread data; after that the socket is closed
HEARTBEAT_S = 1.0

_LENGTH = struct.Struct("<I")


class Message(Struct, frozen=True, tag_field="op"):
    pass


# ---- questions from a member. The answer is None unless stated otherwise.


class StartWorker(Message, frozen=True, tag="start"):
    worker: GroupSpec
    number: int  #: see `Port.start_worker`


class StopWorker(Message, frozen=True, tag="stop_worker"):
    name: str
    number: int
    remove: bool


class Get(Message, frozen=True, tag="get"):
    """Answer: bytes | None."""

    key: str


class Put(Message, frozen=True, tag="put"):
    key: str
    value: bytes | None


class Keys(Message, frozen=True, tag="keys"):
    """Answer: list[str]."""

    prefix: str


# ---- questions in both directions: a member sends them to another member through the agents of both.


class Deliver(Message, frozen=True, tag="deliver"):
    envelope: Envelope


class Call(Message, frozen=True, tag="call"):
    """Answer: Response."""

    to: str
    request: Request


# ---- notes from the agent


class Begin(Message, frozen=True, tag="begin"):
    """Starts the member. Only `Rows` messages precede it; they list all workers of a job master."""

    about: About
    group: str
    index: int
    entry: str  #: `module:Class` of the job type, if the executor's settings have it; "": it is looked up
    result_writer: ResultWriter


class Rows(Message, frozen=True, tag="rows"):
    rows: tuple[WorkerRow, ...]
    removed: tuple[str, ...] = ()


class Stop(Message, frozen=True, tag="stop"):
    reason: str


# ---- notes from a member


class Reported(Message, frozen=True, tag="report"):
    report: Report


class Heartbeat(Message, frozen=True, tag="heartbeat"):
    """Sent by the event loop every HEARTBEAT_S."""

    timeout_s: float  #: see `Member.heartbeat_timeout_s`


class Stuck(Message, frozen=True, tag="stuck"):
    """See `Port.stuck`."""

    reason: ErrorText


class NoRoom(Message, frozen=True, tag="no_room"):
    """The member has returned, and its durable result waits for room."""


class End(Message, frozen=True, tag="end"):
    """The last message: the attempt succeeded with a `result`, failed with an `error`, or was `stopped`."""

    result: Result | None = None
    error: ErrorText = ""
    final: bool = False
    stopped: bool = False


# ---- messages that contain questions and answers


class Asked(Message, frozen=True, tag="ask"):
    id: int
    what: "StartWorker | StopWorker | Get | Put | Keys | Deliver | Call"


class Answered(Message, frozen=True, tag="answer"):
    id: int
    value: bytes = b""  #: msgpack; empty: None
    error: tuple[str, str] | None = None  #: class name in `tiflow.errors`, and message


Question: TypeAlias = StartWorker | StopWorker | Get | Put | Keys | Deliver | Call
Note: TypeAlias = Begin | Rows | Stop | Reported | Heartbeat | Stuck | NoRoom | End
Answer: TypeAlias = Response | bytes | list[str] | None

_encode = msgpack.Encoder().encode
_decoder: msgpack.Decoder[Asked | Answered | Note] = msgpack.Decoder(Asked | Answered | Note)


def in_frames(rows: Iterable[WorkerRow]) -> list[Rows]:
    """Return messages with these rows, each of which fits into a frame."""
    return [Rows(tuple(part)) for part in in_parts(rows, _size, ROWS_BYTES_MAX)]


def _size(row: WorkerRow) -> int:
    """Return the approximate size in bytes."""
    return 500 + len(row.status) + len(row.result) + 4 * len(row.error)


class Link:
    """One end of the socket.

    `on_ask` answers questions from the other side concurrently. If it raises an error from `tiflow.errors`, that
    error is raised again on the other side. `on_note` is called with each note, in order. A message with more than
    `values_max` values is invalid; 0 means unlimited."""

    def __init__(
        self,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        on_ask: Callable[[Question], Awaitable[Answer]],
        on_note: Callable[[Note], None],
        values_max: int = 0,
    ) -> None:
        self._values_max = values_max
        self._reader = reader
        self._writer = writer
        self._on_ask = on_ask
        self._on_note = on_note
        self._asked: dict[int, asyncio.Future[bytes]] = {}
        self._number = 0
        self._answering = Scope("member link")
        self._asked_bytes = 0  #: total size of the questions that are being answered
        self._write_lock = asyncio.Lock()  #: questions and answers are sent one by one, as they are read
        self.closed = False

    @classmethod
    async def open(
        cls,
        sock: socket.socket,
        on_ask: Callable[[Question], Awaitable[Answer]],
        on_note: Callable[[Note], None],
        values_max: int = 0,
    ) -> Self:
        return cls(*await asyncio.open_connection(sock=sock), on_ask, on_note, values_max)

    async def run(self) -> None:
        """Handle messages until the other side closes the socket or sends an invalid message. Reading never pauses,
        even if there are too many questions: these may depend on answers that the other side still has to send."""
        try:
            while True:
                message, size = await self._read()
                match message:
                    case Asked(id, what):
                        self._accept(id, what, size)
                    case Answered(id):
                        waiting = self._asked.pop(id, None)
                        if waiting is not None and not waiting.done():
                            _settle(waiting, message)
                    case _:
                        self._on_note(message)
        except (asyncio.IncompleteReadError, ConnectionError, ValueError, RecursionError):
            pass
        finally:
            self.close()

    async def ask(self, what: Question, kind: Any = None) -> Any:
        """Ask a question and return the answer, decoded as type `kind`. Raises the error of the other side, or
        Unavailable if the socket is closed."""
        if self.closed:
            raise Unavailable("the other side of the socket is gone")
        self._number += 1
        number, waiting = self._number, asyncio.get_running_loop().create_future()
        self._asked[number] = waiting
        try:
            await self._post(Asked(number, what))
            value = await waiting
        finally:
            self._asked.pop(number, None)
        return msgpack.decode(self._counted(value), type=kind) if value else None

    def tell(self, note: Note) -> None:
        self._send(note)

    async def drain(self) -> None:
        """Wait until all messages are written to the socket, or the other side has closed it."""
        if self._is_gone():
            return
        self._writer.transport.set_write_buffer_limits(high=0)
        with contextlib.suppress(ConnectionError):
            await self._writer.drain()

    def _is_gone(self) -> bool:
        """Whether the socket is closed, perhaps because a write failed: `run` notices that later, and uvloop raises
        RuntimeError if a closed transport is used."""
        return self.closed or self._writer.transport.is_closing()

    def close(self) -> None:
        """Close the socket. Pending questions fail with Unavailable."""
        if self.closed:
            return
        self.closed = True
        self._answering.cancel()
        for waiting in self._asked.values():
            if not waiting.done():
                waiting.set_exception(Unavailable("the other side of the socket is gone"))
        self._asked.clear()
        self._writer.transport.abort()  # unread data is discarded

    def _accept(self, id: int, what: Question, size: int) -> None:
        busy = len(self._answering) > 0 and self._asked_bytes + size > ASKED_BYTES_MAX
        if busy or len(self._answering) >= ASKED_MAX:
            self._send(Answered(id, error=("Unavailable", "too many requests at the same time; try again")))
            return
        self._asked_bytes += size
        # without its answer, the other side would wait forever
        task = self._answering.spawn(self._answer(id, what), on_error=self.close)

        def done(_: object) -> None:
            self._asked_bytes -= size

        task.add_done_callback(done)

    async def _answer(self, id: int, what: Question) -> None:
        try:
            value = await self._on_ask(what)
            answer = Answered(id, b"" if value is None else _encode(value))
        except TiflowError as error:
            answer = Answered(id, error=(type(error).__name__, str(error)))
        except Exception as bug:  # noqa: BLE001  reported to the other side; this side continues
            answer = Answered(id, error=("Internal", f"{type(bug).__name__}: {bug}"))
        await self._post(answer)

    async def _post(self, message: Message) -> None:
        async with self._write_lock:
            with contextlib.suppress(ConnectionError):
                await self._writer.drain()
            self._send(message)

    def _send(self, message: Message) -> None:
        if self._is_gone():
            return
        body = _encode(message)
        if self._writer.transport.get_write_buffer_size() + len(body) > UNSENT_BYTES_MAX:
            self.close()  # the other side hangs; the guardian handles that
            return
        self._writer.write(_LENGTH.pack(len(body)) + body)

    async def _read(self) -> tuple[Asked | Answered | Note, int]:
        """Return the next message and its size in bytes."""
        (length,) = _LENGTH.unpack(await self._reader.readexactly(_LENGTH.size))
        if length > FRAME_BYTES_MAX:
            raise ValueError(f"a frame must have at most {FRAME_BYTES_MAX} bytes, got {length}")
        return _decoder.decode(self._counted(await self._reader.readexactly(length))), length

    def _counted(self, data: bytes) -> bytes:
        """Return the data if decoding it is fast. Raises ValueError."""
        if self._values_max and has_more_values(data, self._values_max):
            raise ValueError(f"a message must have at most {self._values_max} values")
        return data


def _settle(waiting: "asyncio.Future[bytes]", answer: Answered) -> None:
    if answer.error is None:
        waiting.set_result(answer.value)
        return
    name, text = answer.error
    kind = CLASSES.get(name, Internal)
    # only agents follow the leader
    waiting.set_exception(Unavailable(text) if kind is NotLeader else kind(text))
