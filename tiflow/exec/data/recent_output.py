"""Recent output of pool calls, in memory, so that clients can show it while it is written.

The logs (`exec.data.logs`) have the complete output; this is only the newest part, in the order in which it was read.
"""

import asyncio
from collections import OrderedDict, deque
from collections.abc import AsyncIterator, Iterable

from msgspec import Struct

KEPT_BYTES_MAX = 1 << 20  #: per job
JOBS_MAX = 64  #: beyond that, the job with the oldest output is dropped


class Piece(Struct, frozen=True, gc=False):
    """The data of one read from a pipe."""

    group: str
    index: int
    stream: str  #: stdout or stderr
    data: bytes
    end: int  #: total output of the job on this executor up to the end of this piece, in bytes


class _JobOutput:
    def __init__(self) -> None:
        self.pieces: deque[Piece] = deque()
        self.end = 0
        self.kept_bytes = 0
        self.changed = asyncio.Event()


class RecentOutput:
    """The recent output of all jobs that run calls on this executor."""

    def __init__(self) -> None:
        self._jobs: OrderedDict[int, _JobOutput] = OrderedDict()  #: by uid, least recently written first

    def add(self, job_uid: int, group: str, index: int, stream: str, data: bytes) -> None:
        """Add output of a task."""
        job = self._jobs.setdefault(job_uid, _JobOutput())
        self._jobs.move_to_end(job_uid)
        job.end += len(data)
        job.kept_bytes += len(data)
        job.pieces.append(Piece(group, index, stream, data, job.end))
        while job.kept_bytes > KEPT_BYTES_MAX and len(job.pieces) > 1:
            job.kept_bytes -= len(job.pieces.popleft().data)
        self._wake(job)
        if len(self._jobs) > JOBS_MAX:
            self._wake(self._jobs.popitem(last=False)[1])

    def forget(self, job_uids: Iterable[int]) -> None:
        """Drop the output of deleted jobs."""
        for uid in job_uids:
            if uid in self._jobs:
                self._wake(self._jobs.pop(uid))

    async def read(self, job_uid: int, position: int, *, follow: bool) -> AsyncIterator[Piece]:
        """Yield the pieces that end after `position`, in order; with `follow`, also future ones."""
        while True:
            job = self._jobs.get(job_uid)
            if job is None:
                if not follow:
                    return
                job = self._jobs.setdefault(job_uid, _JobOutput())
            changed = job.changed  # taken before the pieces are read, so that no later piece is missed
            for piece in [piece for piece in job.pieces if piece.end > position]:
                yield piece
                position = piece.end
            if not follow:
                return
            if self._jobs.get(job_uid) is not job:
                return  # it was dropped
            await changed.wait()

    @staticmethod
    def _wake(job: _JobOutput) -> None:
        job.changed.set()
        job.changed = asyncio.Event()
