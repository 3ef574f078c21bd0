"""Collects blobs that belong together, and keeps them in the cluster until a job refers to them."""

import hashlib
import os
import tempfile
import threading
import weakref
from bisect import bisect_right
from collections.abc import Sequence
from contextlib import nullcontext
from functools import partial
from itertools import accumulate
from typing import Any, BinaryIO, Self

from tiflow.client.shipping.blobs import ClientBlobs, Read
from tiflow.client.shipping.pins import HeldPin
from tiflow.errors import InvalidArgument, TiflowError
from tiflow.rpc.request_timeouts import UNLIMITED
from tiflow.spec.data.blobs import BLOBS_PER_REQUEST
from tiflow.spec.model import Blob

ALONE_BYTES = 8 << 20  #: a larger blob is sent at once. Smaller ones are copied, and sent together
PENDING_BYTES_MAX = 16 << 20


class Upload:
    """Blobs of one project. The cluster keeps them as long as this object exists, or until the end of its `with`
    block. Thread-safe. Methods raise the errors of `ClientBlobs.store`.

    With `dry_run`, nothing is sent. With `is_deferred`, only `flush` uses the network. Until then, large blobs wait
    in a temporary file, and adding them also raises OSError.
    """

    def __init__(self, blobs: ClientBlobs, project: str, *, dry_run: bool = False, is_deferred: bool = False) -> None:
        self.blobs, self.project = blobs, project
        self.pins: list[HeldPin] = []
        self.used: list[object] = []  #: handles that must live as long as this upload
        self.error: TiflowError | None = None  #: why some blobs were not sent; `flush` raises it again
        self.dry_run, self.is_deferred = dry_run, is_deferred
        self.wait = UNLIMITED if is_deferred else None  #: the futures of submitted calls outlast an outage
        self.is_flushed = False  #: whether `flush` has succeeded
        self._lock, self._flush_lock = threading.RLock(), threading.Lock()
        self._known: set[Blob] = set()
        self._pending: dict[Blob, Read] = {}
        self._pending_bytes = 0
        self._name = ""  #: the name of the pending blobs
        self._batches: list[tuple[dict[Blob, Read], str]] = []  #: deferred blobs, with their names
        self._file: Any = None  #: holds the content of the deferred blobs

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def close(self) -> None:
        """Let the cluster remove the blobs to which no job refers."""
        if self.pins:
            self.blobs.pins.end_soon(*(pin.id for pin in self.pins))

    def another(self) -> "Upload":
        """Return an empty upload for the same project."""
        return Upload(self.blobs, self.project, is_deferred=self.is_deferred)

    def has_same_place(self, other: "Upload") -> bool:
        """Whether another upload goes to the same project of the same cluster. This may ask the masters."""
        if other.blobs is self.blobs and other.project == self.project:
            return True
        if other.blobs is not self.blobs and not other.blobs.addresses & self.blobs.addresses:
            return False
        return other.blobs.resolve(other.project, self.wait) == self.blobs.resolve(self.project, self.wait)

    def may_have_expired(self) -> bool:
        """Whether the cluster may have removed the blobs, for example while this machine slept."""
        return any(map(self.blobs.pins.may_have_expired, self.pins))

    def is_lost(self) -> bool:
        """Whether the cluster no longer keeps the blobs. In case of doubt, this asks the masters."""
        return any(map(self.blobs.confirm, self.pins))

    def add(self, *parts: Any, name: str = "") -> Blob:
        """Add the concatenation of buffers, which may change afterwards. `name` is for progress and errors."""
        views, digest = [memoryview(part).cast("B") for part in parts if memoryview(part).nbytes], hashlib.sha256()
        for view in views:
            digest.update(view)
        blob = Blob(digest.hexdigest(), sum(map(len, views)))
        if blob in self._known or self.dry_run:
            return blob
        if blob.size_bytes > ALONE_BYTES:
            self._pass_on({blob: partial(_read_views, views, list(accumulate(map(len, views), initial=0)))}, name)
            return blob
        data = b"".join(views)
        with self._lock:
            self._known.add(blob)
            self._pending[blob] = lambda offset, size: data[offset : offset + size]
            self._pending_bytes += len(data)
            self._name = name if self._name in ("", name) else "data"
            if self._pending_bytes > PENDING_BYTES_MAX or len(self._pending) == BLOBS_PER_REQUEST:
                self._pass_on(self._pending, self._name)
                self._pending, self._pending_bytes, self._name = {}, 0, ""
        return blob

    def add_file(self, path: str, name: str = "") -> Blob:
        """Add the content of a file, which may change afterwards. Also raises OSError."""
        with open(path, "rb") as file:
            if os.fstat(file.fileno()).st_size <= ALONE_BYTES:
                return self.add(file.read(), name=name or path)
            blob = Blob(hashlib.file_digest(file, "sha256").hexdigest(), file.tell())
            if not (blob in self._known or self.dry_run):
                self._pass_on({blob: partial(_read_file, file, threading.Lock())}, name or path)
        return blob

    def flush(self) -> None:
        """Wait until all blobs are on two machines."""
        if not (self._known or self._batches or self.error):  # most calls have no blobs
            self.is_flushed = True
            return
        with self._flush_lock:
            # the lock is not held while sending, so that a deferred `add` never waits for the network
            with self._lock:
                batches = [*self._batches, (self._pending, self._name)]
                self._batches, self._pending, self._pending_bytes, self._name = [], {}, 0, ""
                file, self._file = self._file, None
            with file or nullcontext():
                for blobs, name in batches:
                    self._send(blobs, name)
            self.is_flushed = True

    def _pass_on(self, blobs: dict[Blob, Read], name: str) -> None:
        """Send blobs, or copy them for `flush`."""
        if self.is_deferred:
            with self._lock:
                self._batches.append(({blob: self._copy(blob, read) for blob, read in blobs.items()}, name))
        else:
            self._send(blobs, name)
        self._known.update(blobs)

    def _send(self, blobs: dict[Blob, Read], name: str) -> None:
        try:
            if blobs and self.error is None:
                self.pins.append(self.blobs.store(self.project, blobs, name or "data", self.wait))
        except TiflowError as error:
            self.error = error
        if self.error is not None:
            raise type(self.error)(*self.error.args)

    def _copy(self, blob: Blob, read: Read) -> Read:
        if self._file is None:
            self._file = tempfile.TemporaryFile()  # noqa: SIM115
            weakref.finalize(self, self._file.close).atexit = False
        file, lock, start = self._file, threading.Lock(), self._file.seek(0, os.SEEK_END)
        for offset in range(0, blob.size_bytes, ALONE_BYTES):
            file.write(read(offset, min(ALONE_BYTES, blob.size_bytes - offset)))
        file.flush()
        return lambda offset, size: _read_file(file, lock, start + offset, size)


def _read_views(views: Sequence[memoryview], starts: Sequence[int], offset: int, size: int) -> bytes:
    first, last = bisect_right(starts, offset) - 1, bisect_right(starts, offset + size - 1)
    return b"".join(views[at][max(0, offset - starts[at]) : offset + size - starts[at]] for at in range(first, last))


def _read_file(file: BinaryIO, lock: threading.Lock, offset: int, size: int) -> bytes:
    with lock:  # Windows has no `os.pread`
        file.seek(offset)
        data = file.read(size)
    if len(data) < size:
        raise InvalidArgument("it changed while it was being sent")
    return data
