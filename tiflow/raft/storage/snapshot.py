"""Snapshots of the state in a single file, written without blocking the event loop.

    file = MAGIC | index u64 | term u64 | body | body length u64 | CRC u32 of everything before it

The body consists of the slices that `StateMachine.snapshot()` yields. Each slice is encoded in the event loop and
written in a thread, so heartbeats continue in between. A snapshot from the leader is received in chunks into a
separate file. A thread verifies and decodes that file, which then replaces the current one. There is no pickling and
no fork.
"""

import contextlib
import os
import struct
import time
import zlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import BinaryIO, Final, Protocol, TypeVar

from msgspec import Struct

from tiflow.base.files import sync_directory
from tiflow.errors import FailedPrecondition
from tiflow.raft.storage import large_files

MAGIC: Final = b"TIFSNAP1"
CHUNK_BYTES: Final = 256 << 10
HEAD: Final = struct.Struct("<QQ")
TAIL: Final = struct.Struct("<QI")
_CRC_BYTES = 4
_HEAD_BYTES = len(MAGIC) + HEAD.size
_SYNC_EVERY_BYTES = 4 << 20  # sync regularly, so that the last sync is short

T = TypeVar("T")


class SnapshotDamaged(FailedPrecondition):
    """The snapshot file is damaged."""


class ThreadRunner(Protocol):
    """Runs each `work` in a thread, one at a time, and then calls `done(result or exception)` in the event loop."""

    def __call__(self, work: Callable[[], T], done: Callable[[T | BaseException], None]) -> None: ...


class Snapshot(Struct, frozen=True):
    index: int
    term: int
    body: bytes


class Transfer(Struct):
    """A snapshot transfer to one follower. The open file stays readable when a newer snapshot replaces it."""

    file: BinaryIO
    size: int
    index: int
    sent: int = 0
    acknowledged: int = 0

    @property
    def finished(self) -> bool:
        return self.sent == self.size


def read_snapshot(path: Path) -> Snapshot:
    """Read and verify a snapshot. Raises SnapshotDamaged, which names the file, and OSError."""
    with path.open("rb") as file:  # in three parts, because copying a large body would take as long as reading it
        size = os.fstat(file.fileno()).st_size
        head, body, tail = file.read(_HEAD_BYTES), file.read(max(0, size - _HEAD_BYTES - TAIL.size)), file.read()
    if head[: len(MAGIC)] != MAGIC or len(tail) != TAIL.size:
        raise SnapshotDamaged(f"{path}: not a snapshot of this version")
    length, crc = TAIL.unpack(tail)
    if length != len(body):
        raise SnapshotDamaged(f"{path}: has {size} bytes, which does not match a body of {length}")
    if zlib.crc32(tail[:-_CRC_BYTES], zlib.crc32(body, zlib.crc32(head))) != crc:
        raise SnapshotDamaged(f"{path}: does not match its checksum")
    index, term = HEAD.unpack_from(head, len(MAGIC))
    return Snapshot(index, term, body)


def write_snapshot(path: Path, index: int, term: int, body: bytes) -> None:
    """Write a complete snapshot. Blocks until it is done. Raises OSError."""
    save = _SnapshotWriter(path.with_suffix(".tmp"), index, term, iter(()), fsync=True)
    save.write(body)
    save.finish(path)


class _SnapshotWriter:
    """Writes a snapshot slice by slice. `write` and `finish` block, so they run in a thread."""

    def __init__(self, path: Path, index: int, term: int, slices: Iterator[bytes], *, fsync: bool) -> None:
        self.index = index
        self.slices = slices
        self.busy = False
        self.path = path
        self._fsync = fsync
        self._file = path.open("wb")
        self._crc = 0
        self.length = 0
        self._unsynced = 0
        self._put(MAGIC + HEAD.pack(index, term))

    def write(self, data: bytes) -> None:
        self.length += len(data)
        self._put(data)

    def finish(self, final: Path) -> None:
        self._put(TAIL.pack(self.length, 0)[:-_CRC_BYTES])
        self._file.write(struct.pack("<I", self._crc))
        self._file.flush()
        if self._fsync:
            os.fsync(self._file.fileno())
        self._file.close()
        self.path.rename(final)
        if self._fsync:
            sync_directory(final.parent)

    def discard(self) -> None:
        with contextlib.suppress(OSError):  # close() writes the buffered data
            self._file.close()
        large_files.remove(self.path)

    def _put(self, data: bytes) -> None:
        self._file.write(data)
        self._crc = zlib.crc32(data, self._crc)
        self._unsynced += len(data)
        if self._fsync and self._unsynced >= _SYNC_EVERY_BYTES:
            self._file.flush()
            os.fdatasync(self._file.fileno())
            self._unsynced = 0


class SnapshotStore:
    """Manages the snapshots of a directory: the newest snapshot, the one being written, the one being received, and
    the transfers to followers.

    Call all methods in the event loop's thread; they use `run` for work that blocks.
    """

    def __init__(
        self, directory: Path, *, run: ThreadRunner, fsync: bool = True, chunk_bytes: int = CHUNK_BYTES
    ) -> None:
        self.index = 0  #: index of the last entry that the newest snapshot covers; 0: no snapshot
        self.size = 0  #: size of the newest snapshot's body, in bytes
        self.chunk_bytes = chunk_bytes
        self._path = directory / "snapshot"
        self._run = run
        self._fsync = fsync
        self._save: _SnapshotWriter | None = None
        self._transfers: dict[str, Transfer] = {}
        self._replaced: dict[int, BinaryIO] = {}  #: by index, the large snapshots whose space is not freed yet
        self._incoming: BinaryIO | None = None
        self._received = 0
        self._verifying: BinaryIO | None = None
        for leftover in (self._saving_path, self._incoming_path):
            leftover.unlink(missing_ok=True)

    @property
    def _saving_path(self) -> Path:
        return self._path.with_suffix(".tmp")

    @property
    def _incoming_path(self) -> Path:
        return self._path.with_suffix(".incoming")

    def age_s(self) -> float | None:
        """Return the age of the newest snapshot, or None if there is none."""
        return max(0.0, time.time() - self._path.stat().st_mtime) if self.index else None

    def load(self) -> Snapshot | None:
        """Read the newest snapshot, or return None if there is none. Raises SnapshotDamaged."""
        if not self._path.exists():
            return None
        try:
            snapshot = read_snapshot(self._path)
        except SnapshotDamaged as error:
            remedy = "move the directory away and restart this master, which then joins again"
            raise SnapshotDamaged(f"{error}; {remedy}") from None
        self.index, self.size = snapshot.index, len(snapshot.body)
        return snapshot

    # ---- taking a snapshot

    @property
    def saving(self) -> bool:
        return self._save is not None

    def begin(self, index: int, term: int, slices: Iterator[bytes]) -> None:
        """Start to write a snapshot of the state after entry `index`. `step` continues it."""
        assert self._save is None
        self._save = _SnapshotWriter(self._saving_path, index, term, slices, fsync=self._fsync)

    def step(
        self, saved: Callable[[int], None], failed: Callable[[BaseException], None], wake: Callable[[], None]
    ) -> None:
        """Encode and write the next slice, unless the previous one is still being written. After the last slice,
        `saved(index)` is called."""
        save = self._save
        if save is None or save.busy:
            return
        save.busy = True

        def written(result: BaseException | None) -> None:
            save.busy = False
            if isinstance(result, BaseException):
                failed(result)
            wake()

        def finished(result: BaseException | None) -> None:
            if self._save is save:
                self._save = None
            if isinstance(result, BaseException):
                save.discard()
                failed(result)
                return
            self.index, self.size = max(self.index, save.index), save.length
            self._free_replaced()
            saved(save.index)
            wake()

        part = next(save.slices, None)
        if part is None:
            self._hold_newest()
            self._run(lambda: save.finish(self._path), finished)
        else:
            self._run(lambda: save.write(part), written)

    def abort(self) -> None:
        """Abort the snapshot that is being written, and remove its file."""
        if self._save is not None:
            self._save.discard()
        self._save = None

    def _hold_newest(self) -> None:
        """Call this before the file is replaced, which would otherwise free all its space at once."""
        if self.index not in self._replaced and (file := large_files.hold(self._path)):
            self._replaced[self.index] = file

    def _free_replaced(self) -> None:
        for index in self._replaced.keys() - {self.index, *self.indexes_in_transfer}:
            large_files.free_later(self._replaced.pop(index))

    # ---- sending

    @property
    def indexes_in_transfer(self) -> set[int]:
        """The indexes of the snapshots that followers are receiving or loading."""
        return {transfer.index for transfer in self._transfers.values()}

    def transfer(self, peer: str) -> Transfer | None:
        """Return the transfer to `peer`, and start one if necessary. Return None if there is no snapshot."""
        if peer not in self._transfers:
            if not self.index:
                return None
            file = self._path.open("rb")
            index, _ = HEAD.unpack_from(file.read(_HEAD_BYTES), len(MAGIC))
            file.seek(0)
            self._transfers[peer] = Transfer(file, os.fstat(file.fileno()).st_size, index)
        return self._transfers[peer]

    def next_chunk(self, transfer: Transfer) -> tuple[int, bytes, bool]:
        """Return the offset and the data of the next chunk, and whether it is the last one."""
        offset = transfer.sent
        data = transfer.file.read(self.chunk_bytes)
        transfer.sent += len(data)
        return offset, data, transfer.finished

    def acknowledge(self, peer: str, offset: int) -> None:
        """Note that `peer` has received the first `offset` bytes."""
        if peer in self._transfers:
            self._transfers[peer].acknowledged = max(self._transfers[peer].acknowledged, offset)

    def cancel(self, peer: str) -> None:
        transfer = self._transfers.pop(peer, None)
        if transfer is not None:
            transfer.file.close()
            self._free_replaced()

    # ---- receiving

    def receive(
        self,
        offset: int,
        data: bytes,
        *,
        last: bool,
        load: Callable[[Snapshot], T],
        loaded: Callable[[T | BaseException], None],
    ) -> int | None:
        """Store a chunk and return the number of bytes received so far.

        Return None if an earlier chunk is missing, in which case the sender must start over.

        After the last chunk, a thread verifies the snapshot and passes it to `load`. Then `loaded(result or
        exception)` is called.
        """
        if self._verifying is not None:
            return 0  # a sender that has started over would take a higher number as room for its whole file
        if offset == 0 and data:
            self.discard_incoming()
            self.discard_verified()
            self._incoming = self._incoming_path.open("wb")
        if self._incoming is None or offset != self._received:
            return None
        self._incoming.write(data)
        self._received += len(data)
        if last:
            file, self._incoming = self._incoming, None
            self._verifying = file

            def done(result: T | BaseException) -> None:
                self._verifying = None
                self._received = 0
                loaded(result)

            self._run(lambda: load(self._verify(file)), done)
        return self._received

    def discard_incoming(self) -> None:
        """Discard the chunks received so far. The next transfer starts with its first chunk."""
        if self._incoming is not None:
            with contextlib.suppress(OSError):  # close() writes the buffered data
                self._incoming.close()
            large_files.remove(self._incoming_path)
        self._incoming = None
        self._received = 0

    def discard_verified(self) -> None:
        """Remove a snapshot that was received completely, but not installed."""
        large_files.remove(self._incoming_path)

    def install(self, snapshot: Snapshot) -> None:
        """Replace the newest snapshot with the received and verified one."""
        assert snapshot.index > self.index
        self._hold_newest()
        self._incoming_path.rename(self._path)
        if self._fsync:
            sync_directory(self._path.parent)
        self.index, self.size = snapshot.index, len(snapshot.body)
        self._free_replaced()

    def close(self) -> None:
        """Close all files. No work passed to `run` may be pending."""
        self.discard_incoming()
        for peer in list(self._transfers):
            self.cancel(peer)
        if self._verifying is not None:
            self._verifying.close()
        for file in self._replaced.values():
            file.close()
        self.abort()

    def _verify(self, file: BinaryIO) -> Snapshot:
        file.flush()
        if self._fsync:
            os.fsync(file.fileno())
        file.close()
        return read_snapshot(self._incoming_path)
