"""The log on disk: a sequence of append-only segments with checksummed records.

    segment = MAGIC record* zero*
    record  = length u32 | payload CRC u32 | kind u8 | term u64 | synced u64 | header CRC u32 | payload

`synced` is the offset up to which the segment was known to be on disk when the record was written. It distinguishes a
torn write from damage: bytes before the `synced` offset of a later record were on disk once. A torn write at the end
is cut off, because its records were never acknowledged. A damaged write-ahead log is refused, because the damaged
records may have been acknowledged.

The newest segment is preallocated: a sync is faster if the write did not change the size of the file, because the
file system then has no metadata to write. The first write to an allocated block changes metadata too, so the space
just ahead is filled with zeros between two writes. The zeros at the end are cut off when the segment is closed.

`WriteAheadLog` is the list to which pysyncobj appends. It keeps the entries in memory and submits records in batches.
`WalFile` writes a batch with one fdatasync (group commit), in the thread of writer.py. A failed write or sync is
never retried, because we cannot know what the kernel keeps after the error. The exception is a write that ran out of
space: the part that was already written is cut off, and the write is retried.
"""

import contextlib
import itertools
import os
import re
import struct
import zlib
from collections import deque
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final, NamedTuple, overload

import pysyncobj.syncobj
from msgspec import Struct

from tiflow.base.files import sync_directory
from tiflow.errors import FailedPrecondition
from tiflow.raft.storage import large_files
from tiflow.raft.storage.disk_space import DiskSpace, is_no_space, is_shortage

MAGIC: Final = b"TIFLOGv1"
ENTRY_BYTES_MAX: Final = 8 << 20
PREALLOCATE_BYTES: Final = 1 << 20  #: the size of the newest segment is a multiple of this
FILL_BYTES: Final = 256 << 10  #: the zeros that are written at a time; more would hold up the next write for longer
SMALL_WRITE_BYTES: Final = 32 << 10  #: for larger writes, the zeros would cost more than the metadata

_HEADER = struct.Struct("<IIBQQ")
_CRC = struct.Struct("<I")
INDEX: Final = struct.Struct("<Q")
HEADER_BYTES: Final = _HEADER.size + _CRC.size
_PAYLOAD_BYTES_MAX = ENTRY_BYTES_MAX + 1024
_SECTOR_BYTES = 512
# Quickly finds possible headers in a torn write of many megabytes: a length below 2^24, a known kind, and an offset
# below 2^48.
_HEADER_LIKE = re.compile(rb"(?s)(?=..[\x00-\x80]\x00.{4}[\x01-\x05].{14}\x00\x00)")
NAME: Final = re.compile(r"journal-(\d{16})\.log")

ENTRY, TRUNCATE, STATE, COMMIT, BASE = 1, 2, 3, 4, 5

#: (command, index, term): an entry in the format of pysyncobj's log
Entry = tuple[bytes, int, int]


class WalDamaged(FailedPrecondition):
    """A part of the write-ahead log that was already on disk has changed or is missing."""

    def __init__(self, path: Path, offset: int, what: str) -> None:
        super().__init__(
            f"{path}: damaged at offset {offset}: {what}. The log cannot be used; move the directory "
            f"away and restart this master, which then joins again"
        )
        self.path = path
        self.offset = offset


class WalRecord(Struct, frozen=True):
    kind: int
    term: int
    payload: bytes


class Rotate(NamedTuple):
    """An operation that starts a new segment with the records `state` and a copy of `entries`."""

    state: tuple[WalRecord, ...]
    entries: list[Entry]


class DropOlder(NamedTuple):
    """An operation that removes all segments except the newest `keep`."""

    keep: int


Op = WalRecord | Rotate | DropOlder


class Recovered(Struct):
    """The log, the term, the vote and the commit index as read from the segments."""

    entries: list[Entry] = []
    term: int = 0
    vote: str | None = None
    commit: int = 1

    def replay(self, record: WalRecord) -> None:
        """Apply the next record. Raises ValueError if it is inconsistent with the previous records."""
        if record.kind == ENTRY:
            (index,) = INDEX.unpack_from(record.payload)
            self._cut(index)
            if self.entries and index != self.entries[-1][1] + 1:
                raise ValueError(f"entry {index} follows entry {self.entries[-1][1]}")
            self.entries.append((record.payload[INDEX.size :], index, record.term))
        elif record.kind == TRUNCATE:
            self._cut(INDEX.unpack(record.payload)[0])
        elif record.kind == STATE:
            self.term, self.vote = record.term, record.payload.decode() or None
        elif record.kind == COMMIT:
            (self.commit,) = INDEX.unpack(record.payload)
        elif record.kind == BASE:
            self.entries = [(NO_OP, INDEX.unpack(record.payload)[0], record.term)]

    def _cut(self, index: int) -> None:
        if self.entries and index <= self.entries[-1][1]:
            del self.entries[max(0, index - self.entries[0][1]) :]


#: command of an entry without content: the first entry of a new leader, or the last entry that a snapshot covers
NO_OP: Final = b"\x01"


class WalFile:
    """The segments in a directory. Raises WalDamaged and OSError.

    Only `write` and `fill_ahead` may run in another thread.
    """

    def __init__(self, directory: Path, *, fsync: bool = True, preallocate_bytes: int = PREALLOCATE_BYTES) -> None:
        self.recovered = Recovered()
        self.existed = False
        #: called after a write that ran out of space; the write is retried when the callback returns
        self.on_no_space: Callable[[OSError], None] = _raise
        self._directory = directory
        self._fsync = fsync
        self._preallocate_bytes = preallocate_bytes
        self._segments = self._find()
        self.existed = bool(self._segments)
        for path in directory.glob("journal-*.tmp"):  # master/replica/upgrade.py relies on this to detect a downgrade
            path.unlink()
        if not self._segments:
            self._create(1, b"")
        for path in self._segments:
            self._synced = self._recover(path, newest=path == self._segments[-1])
        self._fd = os.open(self._segments[-1], os.O_WRONLY | os.O_CLOEXEC)
        if fsync:
            # a killed process may have left data that is only in the page cache
            os.fdatasync(self._fd)
            sync_directory(directory)
        self._size = os.fstat(self._fd).st_size
        self._filled = 0  #: the offset up to which the blocks of the newest segment have been written
        self._last_write_bytes = 0

    def write(self, ops: Sequence[Op]) -> None:
        """Perform all of `ops` durably. After an OSError, `write` must not be called again."""
        buffer: list[bytes] = []
        for op in ops:
            if isinstance(op, WalRecord):
                buffer.append(_encode(op, self._synced))
                continue
            self._append(buffer)
            buffer = []
            if isinstance(op, Rotate):
                self._rotate(op)
            else:
                self._drop_older(op.keep)
        self._append(buffer)

    def fill_ahead(self) -> None:
        """Write zeros to the next blocks if few are left. Call it while no write waits. Errors are as for `write`."""
        start = max(self._filled, self._synced)
        if start - self._synced >= SMALL_WRITE_BYTES or not 0 < self._last_write_bytes <= SMALL_WRITE_BYTES:
            return
        if start + FILL_BYTES > self._size:
            self._extend(start + FILL_BYTES)
        if start + FILL_BYTES > self._size:  # the disk is full, or cannot allocate; the next write finds out which
            return
        try:
            self._filled = start + os.pwrite(self._fd, bytes(FILL_BYTES), start)
        except OSError as error:
            if not is_no_space(error):
                raise
        if self._fsync:
            os.fdatasync(self._fd)

    def close(self) -> None:
        with contextlib.suppress(OSError):  # on a failed disk the zeros may remain
            self._trim()
        os.close(self._fd)

    # ---- writing

    def _append(self, buffer: list[bytes]) -> None:
        if not buffer:
            return
        data = b"".join(buffer)
        while not self._put(data):
            pass
        if self._fsync:
            os.fdatasync(self._fd)  # every error is fatal here, even ENOSPC
        self._synced += len(data)
        self._last_write_bytes = len(data)

    def _put(self, data: bytes) -> bool:
        """Write `data`. Return False if the disk is full, in which case none of the data remains in the file."""
        end = self._synced + len(data)
        if end > self._size:
            self._extend(end)
        rest, place = memoryview(data), self._synced
        try:
            while rest:
                written = os.pwrite(self._fd, rest, place)
                rest, place = rest[written:], place + written
        except OSError as error:
            if not is_no_space(error):
                raise
            self._size = max(self._size, end)
            self._trim()  # the records after this offset were never acknowledged
            self.on_no_space(error)
            return False
        self._size = max(self._size, end)
        return True

    def _extend(self, end: int) -> None:
        if not self._preallocate_bytes:
            return
        size = -(-end // self._preallocate_bytes) * self._preallocate_bytes
        try:
            os.posix_fallocate(self._fd, self._size, size - self._size)
        except OSError:
            # no room or not supported: the file grows with each write instead
            size = os.fstat(self._fd).st_size  # the file may have been extended partially
        self._size = size

    def _trim(self) -> None:
        """Cut off the part of the newest segment that contains no records."""
        if self._size > self._synced:
            os.ftruncate(self._fd, self._synced)
            self._size = self._filled = self._synced

    def _rotate(self, op: Rotate) -> None:
        if self._size > self._synced:
            self._trim()  # before the new segment exists, because only the newest one may end with zeros
            if self._fsync:
                os.fdatasync(self._fd)
        records = [*op.state, *(entry_record(entry) for entry in op.entries)]
        number = int(NAME.fullmatch(self._segments[-1].name)[1]) + 1  # type: ignore[index]
        try:
            self._create(number, b"".join(_encode(record, 0) for record in records))
        except OSError as error:
            path = self._path(number)
            if not is_shortage(error) or path.exists():
                raise
            path.with_suffix(".tmp").unlink(missing_ok=True)
            return  # continue in the current segment, which contains all these records
        os.close(self._fd)
        self._fd = os.open(self._segments[-1], os.O_WRONLY | os.O_CLOEXEC)
        self._synced = self._size = self._filled = os.fstat(self._fd).st_size

    def _create(self, number: int, content: bytes) -> None:
        path = self._path(number)
        write_atomically(path, MAGIC + content, fsync=self._fsync)
        self._segments.append(path)

    def _path(self, number: int) -> Path:
        return self._directory / f"journal-{number:016}.log"

    def _drop_older(self, keep: int) -> None:
        for path in self._segments[:-keep]:
            large_files.remove(path)
        self._segments = self._segments[-keep:]

    # ---- recovery

    def _find(self) -> list[Path]:
        paths = sorted(path for path in self._directory.iterdir() if NAME.fullmatch(path.name))
        numbers = [int(NAME.fullmatch(path.name)[1]) for path in paths]  # type: ignore[index]
        for before, after, path in zip(numbers, numbers[1:], paths[1:], strict=False):
            if after != before + 1:
                raise WalDamaged(path, 0, f"segment {after - 1}, which precedes it, is missing")
        return paths

    def _recover(self, path: Path, *, newest: bool) -> int:
        """Replay a segment and return the offset at which its records end."""
        data = path.read_bytes()
        if data[: len(MAGIC)] != MAGIC:
            raise WalDamaged(path, 0, "not a write-ahead log of this version")
        offset = len(MAGIC)
        while offset < len(data):
            found = decode_record(data, offset)
            if found is None:
                if newest and data_end(data, offset) == offset:
                    break
                if not newest or not is_torn(data, offset):
                    raise WalDamaged(path, offset, "a record that was on disk does not match its checksum")
                self._cut_tail(path, offset)
                break
            record, _, end = found
            try:
                self.recovered.replay(record)
            except ValueError as error:
                raise WalDamaged(path, offset, str(error)) from None
            offset = end
        return offset

    def _cut_tail(self, path: Path, offset: int) -> None:
        with path.open("r+b") as file:
            file.truncate(offset)
            if self._fsync:
                os.fsync(file.fileno())


def _raise(error: OSError) -> None:
    raise error


def entry_record(entry: Entry) -> WalRecord:
    command, index, term = entry
    return WalRecord(ENTRY, term, INDEX.pack(index) + command)


def initial_records(term: int, index: int, last_term: int) -> list[Op]:
    """Return the records of an empty log in `term`, after a snapshot that ends at `index` with `last_term`."""
    return [WalRecord(STATE, term, b""), WalRecord(BASE, last_term, INDEX.pack(index))]


def write_atomically(path: Path, content: bytes, *, fsync: bool) -> None:
    """Replace the contents of `path`. A crash leaves the old or the new contents; `fsync` makes the new ones durable.

    Unlike `tiflow.base.files.atomic_writer`, this function also runs on the simulator's disk, and its temporary file
    has a fixed name, which recovery relies on."""
    temporary = path.with_suffix(".tmp")
    temporary.unlink(missing_ok=True)  # an existing file would keep its mode
    # readable only by the owner: a backup contains the environment variables of all jobs
    with os.fdopen(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
        file.write(content)
        file.flush()
        if fsync:
            os.fsync(file.fileno())
    temporary.rename(path)
    if fsync:
        sync_directory(path.parent)


def _encode(record: WalRecord, synced: int) -> bytes:
    payload = record.payload
    header = _HEADER.pack(len(payload), zlib.crc32(payload), record.kind, record.term, synced)
    return header + _CRC.pack(zlib.crc32(header)) + payload


def _decode_header(data: bytes, offset: int) -> tuple[int, int, int, int, int] | None:
    if offset + HEADER_BYTES > len(data):
        return None
    header = data[offset : offset + _HEADER.size]
    if zlib.crc32(header) != _CRC.unpack_from(data, offset + _HEADER.size)[0]:
        return None
    return _HEADER.unpack(header)


def decode_record(data: bytes, offset: int) -> tuple[WalRecord, int, int] | None:
    """Return the record at `offset`, its `synced` offset, and the offset after it; None if the record is invalid."""
    header = _decode_header(data, offset)
    if header is None:
        return None
    length, crc, kind, term, synced = header
    begin = offset + HEADER_BYTES
    payload = data[begin : begin + length]
    if length > _PAYLOAD_BYTES_MAX or len(payload) != length or zlib.crc32(payload) != crc:
        return None
    return WalRecord(kind, term, payload), synced, begin + length


def data_end(data: bytes, offset: int) -> int:
    """Return the offset at which the zeros at the end of a segment begin, or `offset` if that is greater."""
    return offset + len(data[offset:].rstrip(b"\0"))


def is_torn(data: bytes, offset: int) -> bool:
    """Whether the invalid data at `offset` could be left over from a write that a crash interrupted.

    Such a write ends with the file or contains sectors of zeros, because sectors reach the disk in any order.
    """
    last = data_end(data, offset)
    for found in _HEADER_LIKE.finditer(data, offset + 1, min(len(data), last + HEADER_BYTES)):
        header = _decode_header(data, found.start())
        if header is not None and header[4] > offset:
            return False  # the invalid data had been synced before this later record was written
    header = _decode_header(data, offset)
    end = offset + HEADER_BYTES + (header[0] if header is not None else 0)
    if end > len(data):
        return True
    end = max(end, last)
    edges = [offset, *range((offset // _SECTOR_BYTES + 1) * _SECTOR_BYTES, end, _SECTOR_BYTES), end]
    return any(not any(data[begin:stop]) for begin, stop in itertools.pairwise(edges))


class WriteAheadLog:
    """The log, the term and the vote, with pysyncobj's journal interface. Use it only in the event loop's thread.

    `position` counts the records that were appended, and `durable_position` counts the records on disk. `flush`
    submits new records to the writer. Entries up to `durable_index` are on disk.
    """

    def __init__(self, recovered: Recovered, submit: Callable[[list[Op], int], None]) -> None:
        self.term = recovered.term
        self.vote = recovered.vote
        self.position = 0
        self.durable_position = 0
        self.durable_index = recovered.entries[-1][1] if recovered.entries else 0
        self.log_bytes = sum(len(entry[0]) for entry in recovered.entries)
        self.space = DiskSpace()  #: last measured free space for the log
        self._entries = recovered.entries
        self._commit = recovered.commit
        self._commit_written = recovered.commit
        self._submit = submit
        self._pending: list[Op] = []
        self._in_flight: deque[tuple[int, int, float]] = deque()  # position, last index, time of submission

    # ---- group commit

    def flush(self) -> None:
        """Submit the records that were appended since the last call."""
        if not self._pending:
            return
        ops, self._pending = self._pending, []
        self._in_flight.append((self.position, self.last_index, pysyncobj.syncobj.monotonicTime()))
        self._submit(ops, self.position)

    def mark_durable(self, position: int) -> None:
        """Note that all records up to `position` are on disk."""
        self.durable_position = position
        while self._in_flight and self._in_flight[0][0] <= position:
            self.durable_index = max(self.durable_index, self._in_flight.popleft()[1])

    @property
    def on_disk(self) -> bool:
        """Whether all submitted records are on disk."""
        return not self._in_flight

    def waiting_s(self) -> float:
        """Return the time since the oldest pending batch was submitted, or 0 if no batch is pending."""
        return pysyncobj.syncobj.monotonicTime() - self._in_flight[0][2] if self._in_flight else 0.0

    # ---- contents

    @property
    def first_index(self) -> int:
        return self._entries[0][1]

    @property
    def last_index(self) -> int:
        return self._entries[-1][1] if self._entries else 0

    @property
    def fresh(self) -> bool:
        """Whether this member has never voted and has never logged an entry."""
        return self.term == 0 and self.last_index <= 1

    def term_of(self, index: int) -> int | None:
        """Return the term of the entry at `index`, or None if it is not in the log."""
        place = index - self._entries[0][1]
        return self._entries[place][2] if 0 <= place < len(self._entries) else None

    # ---- snapshots

    def rotate(self, keep_from: int) -> None:
        """Start a new segment with the entries from `keep_from` on.

        The new segment and a snapshot of the earlier entries together make the older segments redundant.
        """
        state = (
            WalRecord(STATE, self.term, (self.vote or "").encode()),
            WalRecord(COMMIT, 0, INDEX.pack(self._commit)),
        )
        kept = self._entries[max(0, keep_from - self.first_index) :]
        self._append(Rotate(state, kept))

    def compact(self, keep_from: int) -> None:
        """Drop the older segments, and the entries before `keep_from` in memory. Their snapshot must be on disk."""
        place = min(keep_from - self.first_index, len(self._entries) - 1)
        if place > 0:
            self.log_bytes -= sum(len(entry[0]) for entry in self._entries[:place])
            del self._entries[:place]
        self._append(DropOlder(keep=1))

    def adopt_snapshot(self, index: int, term: int) -> None:
        """Continue after a snapshot that ends at `index` and is already on disk.

        If the log contains the snapshot's last entry, the later entries are kept. Otherwise the log starts empty.
        """
        if self.term_of(index) != term:
            self._entries = [(NO_OP, index, term)]
            self.log_bytes = 1
            self._append(WalRecord(BASE, term, INDEX.pack(index)))
            # the pending batches no longer contain entries of this log
            self._in_flight = deque((position, index, since) for position, _, since in self._in_flight)
            self.durable_index = index
        self.durable_index = max(self.durable_index, index)
        self._commit = max(self._commit, index)

    # ---- the interface of pysyncobj.journal.Journal; `place` is a position in the list, not the index of an entry

    def add(self, command: bytes, idx: int, term: int) -> None:
        self._append(entry_record((command, idx, term)))
        self._entries.append((command, idx, term))
        self.log_bytes += len(command)

    def deleteEntriesFrom(self, place: int) -> None:
        if place >= len(self._entries):
            return
        cut = self._entries[place][1]
        self._append(WalRecord(TRUNCATE, 0, INDEX.pack(cut)))
        self.log_bytes -= sum(len(entry[0]) for entry in self._entries[place:])
        del self._entries[place:]
        self.durable_index = min(self.durable_index, cut - 1)
        self._in_flight = deque((position, min(last, cut - 1), since) for position, last, since in self._in_flight)

    @overload
    def __getitem__(self, place: int) -> Entry: ...
    @overload
    def __getitem__(self, place: slice) -> list[Entry]: ...
    def __getitem__(self, place: int | slice) -> Entry | list[Entry]:
        return self._entries[place]

    def __len__(self) -> int:
        return len(self._entries)

    def setCurrentTerm(self, term: int, vote: str | None) -> None:
        self.term, self.vote = term, vote
        self._append(WalRecord(STATE, term, (vote or "").encode()))

    def getCurrentTerm(self) -> int:
        return self.term

    def getVotedForNodeId(self) -> str | None:
        return self.vote

    def setRaftCommitIndex(self, index: int) -> None:
        self._commit = index

    def getRaftCommitIndex(self) -> int:
        # clamped, because pysyncobj considers every entry up to this index committed, even one that is appended later
        return max(1, min(self._commit, self.last_index))

    def onOneSecondTimer(self) -> None:
        # only a hint, which lets a restarted member apply its log before it has found a leader
        if self._commit != self._commit_written:
            self._commit_written = self._commit
            self._append(WalRecord(COMMIT, 0, INDEX.pack(self._commit)))

    def _destroy(self) -> None:
        self.flush()

    def _append(self, op: Op) -> None:
        self._pending.append(op)
        self.position += 1
