"""Recent output of submitted calls, in memory, so that clients can show it while it is written.

The logs (`exec.data.logs`) have the complete output; this is only the newest part, in the order in which it was read.
"""

import asyncio
import time
from collections import OrderedDict, deque
from collections.abc import AsyncIterator

from msgspec import Struct

KEPT_BYTES_MAX = 1 << 20  #: per reader
READERS_MAX = 64  #: beyond that, the reader with the oldest output is dropped


class Piece(Struct, frozen=True, gc=False):
    """The output that one read from a call's stdout or stderr has returned."""

    job_uid: int
    index: int
    stream: str  #: stdout or stderr
    data: bytes
    end: int  #: position after this piece; positions count the bytes for one reader on this executor


class _Output:
    def __init__(self) -> None:
        self.pieces: deque[Piece] = deque()
        self.end = time.time_ns()  # beyond the positions of output that was dropped, or lost in a restart
        self.kept_bytes = 0
        self.changed = asyncio.Event()


class RecentOutput:
    """The recent output of the calls on this executor, by their `Python.reader`."""

    def __init__(self) -> None:
        self._outputs: OrderedDict[str, _Output] = OrderedDict()  #: by reader, least recently written first
        self._began = asyncio.Event()  #: pulses when a reader gets its first output

    def add(self, reader: str, job_uid: int, index: int, stream: str, data: bytes) -> None:
        """Add output of a task."""
        if reader not in self._outputs:
            self._outputs[reader] = _Output()
            self._began.set()
            self._began.clear()
        output = self._outputs[reader]
        self._outputs.move_to_end(reader)
        output.end += len(data)
        output.kept_bytes += len(data)
        output.pieces.append(Piece(job_uid, index, stream, data, output.end))
        while output.kept_bytes > KEPT_BYTES_MAX and len(output.pieces) > 1:
            output.kept_bytes -= len(output.pieces.popleft().data)
        self._wake(output)
        if len(self._outputs) > READERS_MAX:
            self._wake(self._outputs.popitem(last=False)[1])

    async def read(self, reader: str, position: int, *, follow: bool) -> AsyncIterator[Piece]:
        """Yield the pieces that end after `position`, in order; with `follow`, also future ones."""
        while True:
            output = self._outputs.get(reader)
            if output is None:
                if not follow:
                    return
                await self._began.wait()  # anybody can ask for any name, so reading must store nothing
                continue
            changed = output.changed  # taken before the pieces are read, so that no later piece is missed
            for piece in [piece for piece in output.pieces if piece.end > position]:
                yield piece
                position = piece.end
            if not follow:
                return
            if self._outputs.get(reader) is not output:
                return  # it was dropped
            await changed.wait()

    @staticmethod
    def _wake(output: _Output) -> None:
        output.changed.set()
        output.changed = asyncio.Event()
