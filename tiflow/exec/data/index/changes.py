"""The changes that wait to be applied to the index.

They are applied in batches. Each batch is also appended to its own file, `changes.<number>`, so that a killed agent
loses no output. Like the files of long logs, these files are not synced.
"""

import os
import struct
import threading
import time
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple, TypeAlias

import msgspec
from msgspec import Struct, msgpack

BATCH_BYTES_MAX = 64 << 20  #: changes that wait for a slow or full disk; further changes are dropped
URGENT_BYTES = 64 << 10  #: a batch of this size is worth a transaction; see `ChangeQueue.is_urgent`

_SIZE = struct.Struct("<I")


class LogKey(NamedTuple):
    job: int  #: the uid
    history: int  #: see `JobIndex.history_of`
    task: int  #: the index in the job
    attempt: int
    stream: str  #: stdout or stderr


class Written(Struct, array_like=True, tag=1):
    """A log has grown, or its attempt has ended."""

    log: LogKey
    at_ms: int
    chunks: bytes = b""  #: what is added to the short log; see `logs.chunk`
    file_bytes: int | None = None  #: the size of the log's files, once it has files


class Dropped(Struct, array_like=True, tag=2):
    """A log is no longer needed, and its files have been deleted."""

    log: LogKey


class Stored(Struct, array_like=True, tag=3):
    """A job has a directory, and its results and output files have grown by `size_bytes`, which may be negative."""

    job: int
    project: str
    size_bytes: int


Change: TypeAlias = Written | Dropped | Stored

_encode = msgpack.Encoder().encode
_decode = msgpack.Decoder(Change).decode


class IndexUpdate:
    def __init__(self, number: int) -> None:
        self.number = number
        self.changes: list[Change] = []
        self.size_bytes = 0
        self.has_files = False  #: whether any change is about more than a short log
        self.is_copied = True  #: whether its file has all its changes
        self.fd = -1  #: of its file, while changes are added; -1 if the disk had no room for the file


class ChangeQueue:
    """The changes that wait for the job index. Any thread may `add`; the blocking methods are for its own thread."""

    def __init__(self, directory: str) -> None:
        self.has_dropped = False  #: set when a change is dropped
        self._directory = directory
        self._lock = threading.Lock()  #: keeps `_open` from being replaced during `add`
        self._open = IndexUpdate(0)
        self._closed: deque[IndexUpdate] = deque()

    def __bool__(self) -> bool:
        return bool(self._open.changes or self._closed)

    @property
    def is_urgent(self) -> bool:
        """Whether the queued changes must be written to the job index soon, because the disk limits depend on the
        sizes that they record, or because a crash would lose them. A few short logs can wait."""
        batch = self._open
        if self._closed or batch.has_files or batch.size_bytes >= URGENT_BYTES:
            return True
        return bool(batch.changes) and not batch.is_copied

    def add(self, change: Change) -> None:
        data = _encode(change)
        with self._lock:
            batch = self._open
            if batch.size_bytes > BATCH_BYTES_MAX:
                self.has_dropped = True
                return
            batch.changes.append(change)
            batch.size_bytes += len(data)
            if type(change) is not Written or change.file_bytes is not None:
                batch.has_files = True
            record = _SIZE.pack(len(data)) + data
            try:
                batch.is_copied &= os.write(batch.fd, record) == len(record)
            except OSError:
                batch.is_copied = False

    def recover(self) -> None:
        """Queue the changes of the index that earlier agents have left on the disk. Call this first."""
        with suppress(OSError):
            os.makedirs(self._directory, 0o700, exist_ok=True)
        suffixes = [path.suffix[1:] for path in Path(self._directory).glob("changes.*")]
        for number in sorted(int(suffix) for suffix in suffixes if suffix.isdecimal()):
            self._closed.append(self._read(number))
        self._open = self._new_batch()

    def take(self) -> Iterator[IndexUpdate]:
        """Yield the queued changes of the index in batches, oldest first. A batch stays until the next is taken."""
        yield from self._take_closed()
        if self._open.changes:
            self._closed.append(self._replace_open(self._new_batch()))
            yield from self._take_closed()

    def _take_closed(self) -> Iterator[IndexUpdate]:
        while self._closed:
            yield self._closed[0]
            self._remove_file(self._closed.popleft())

    def close(self) -> None:
        batch = self._replace_open(IndexUpdate(0))
        if batch.changes:
            self._closed.append(batch)
        else:
            self._remove_file(batch)

    def _replace_open(self, new: IndexUpdate) -> IndexUpdate:
        with self._lock:
            old, self._open = self._open, new
        if old.fd >= 0:
            os.close(old.fd)
        return old

    def _new_batch(self) -> IndexUpdate:
        numbers = [batch.number for batch in (self._open, *self._closed)]
        batch = IndexUpdate(max(time.time_ns(), max(numbers) + 1))  # the clock may have been set back
        with suppress(OSError):
            batch.fd = os.open(self._path(batch.number), os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
        return batch

    def _read(self, number: int) -> IndexUpdate:
        """Read the file of a batch up to its first incomplete change, which a power failure can leave."""
        batch, end = IndexUpdate(number), 0
        with suppress(OSError, struct.error, msgspec.DecodeError, UnicodeDecodeError):
            data = Path(self._path(number)).read_bytes()
            while end < len(data):
                start = end + _SIZE.size
                end = start + _SIZE.unpack_from(data, end)[0]
                batch.changes.append(_decode(data[start:end]))
        return batch

    def _remove_file(self, batch: IndexUpdate) -> None:
        with suppress(OSError):
            os.unlink(self._path(batch.number))

    def _path(self, number: int) -> str:
        return f"{self._directory}/changes.{number}"
