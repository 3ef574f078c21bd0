"""Logs of stdout and stderr of tasks. Their size is limited, and they can be read while they are written.

    <index>.<attempt>.out            first segment of an attempt's stdout; `.err`: of its stderr
    <index>.<attempt>.out.<offset>   later segment that begins at this offset of the log
    <index>.<attempt>.out.at         write times, as pairs (ms since 1970, offset); only for long-running attempts

The size limit of a segment is half the limit of the log. When a segment is full, the next one is created, and the one
before it is deleted. Segments are never renamed, so that readers can continue at their offset.

Standard library only: worker processes import this.
"""

import contextlib
import os
import struct
import sys
import time
from collections.abc import Iterator, Mapping, Sequence

from tiflow.exec.linux.trees import remove_tree

STREAMS = {"stdout": "out", "stderr": "err"}
BYTES_MIN = 1 << 10

_STAMP = struct.Struct("<QQ")
_STAMP_S_MIN = 1.0  #: minimum interval between two time stamps of a log
_STAMP_AGES = 1_000  #: the interval grows to the age of the log divided by this number, which limits the stamps
_BLOCK_BYTES = 64 << 10


def log_path(data_dir: str, job_uid: int, index: int, attempt: int, stream: str) -> str:
    """Return the path of the first segment. `stream`: stdout or stderr."""
    return f"{data_dir}/logs/{job_uid}/{index}.{attempt}.{STREAMS[stream]}"


def write_worker_log(data_dir: str, data: bytes, bytes_max: int) -> None:
    """Log output of a worker process outside of tasks, in a common log, which is truncated when it is full."""
    with contextlib.suppress(OSError), open(f"{data_dir}/logs/workers.log", "ab") as file:
        if file.tell() + len(data) > bytes_max:
            file.truncate(0)
        file.write(data)


def newest_attempt(data_dir: str, job_uid: int, index: int) -> int:
    """Return the newest attempt of a task that has a log here; 0: none."""
    prefix = f"{index}."
    attempts = (name.split(".")[1] for name in _names(f"{data_dir}/logs/{job_uid}") if name.startswith(prefix))
    return max((int(attempt) for attempt in attempts if _is_number(attempt)), default=0)


class BoundedLog:
    """A log of at most `bytes_max` bytes, which always keeps at least the newest `bytes_max / 2` bytes.

    The first write creates the file, and a write after `close` opens it again."""

    def __init__(self, path: str, bytes_max: int) -> None:
        self._path = path
        self._segment_max = max(bytes_max, BYTES_MIN) // 2
        self._fd = -1
        self._base = 0  #: offset of the current segment
        self._size = 0  #: size of the current segment
        self._previous_path = ""
        self._began_s = 0.0
        self._stamp_at_s = 0.0
        self._first_stamp = b""  #: written together with the second stamp, so short attempts need no stamp file
        self._lost = False

    def write(self, data: bytes) -> None:
        if self._lost or not data:
            return
        try:
            self._append(data)
        except OSError as error:  # a full disk: the task must not fail because of its log
            self._lost = True
            # do not write to descriptor 2, which may block; the agent's sys.stderr is the queue of its log
            sys.stderr.write(f"tiflow: {self._path}: {error.strerror}; the rest of this log is lost\n")

    def _append(self, data: bytes) -> None:
        view = memoryview(data)
        if self._fd < 0:
            os.makedirs(os.path.dirname(self._path), exist_ok=True)
            self._open(self._segment_path())
        if not self._began_s:
            self._began_s = time.monotonic()
            self._stamp_at_s = self._began_s + _STAMP_S_MIN
            self._first_stamp = self._new_stamp()
        elif (now_s := time.monotonic()) >= self._stamp_at_s:
            self._stamp_at_s = now_s + max(_STAMP_S_MIN, (now_s - self._began_s) / _STAMP_AGES)
            self._stamp()
        while view:
            room = self._segment_max - self._size
            if room <= 0:
                self._next_segment()
                continue
            written = os.write(self._fd, view[:room])
            self._size += written
            view = view[written:]

    def _open(self, path: str) -> None:
        self._fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o644)
        self._size = os.fstat(self._fd).st_size

    def _next_segment(self) -> None:
        full = self._segment_path()
        os.close(self._fd)
        self._fd = -1
        if self._previous_path:
            os.unlink(self._previous_path)
        self._previous_path = full
        self._base += self._size
        self._open(self._segment_path())

    def _segment_path(self) -> str:
        return f"{self._path}.{self._base}" if self._base else self._path

    def _stamp(self) -> None:
        with open(f"{self._path}.at", "ab") as file:
            file.write(self._first_stamp + self._new_stamp())
        self._first_stamp = b""

    def _new_stamp(self) -> bytes:
        return _STAMP.pack(time.time_ns() // 1_000_000, self._base + self._size)

    @property
    def size_bytes(self) -> int:
        return self._size + (self._segment_max if self._previous_path else 0)

    @property
    def paths(self) -> list[str]:
        """The files that the log may have."""
        return list(filter(None, (self._segment_path(), self._previous_path, f"{self._path}.at")))

    def remove(self) -> None:
        """Delete the files of the log. Later output is dropped."""
        self.close()
        self._lost = True
        for path in self.paths:
            with contextlib.suppress(OSError):
                os.unlink(path)

    def close(self) -> None:
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1


class LogReader:
    """Reads a log that may not exist yet and may grow. `read` returns b"" if there is no new data."""

    def __init__(self, path: str) -> None:
        self._path = path
        self._at: int | None = None  #: offset of the next byte; None: the oldest available
        self._base: int | None = None  #: offset of the current segment
        self._note = b""  #: message for the user, returned by the next `read`
        self._read_from = 0  #: offset of the data that `read` last returned; for a message, the offset after it

    def exists(self) -> bool:
        return os.path.exists(self._path) or bool(self._segments())

    @property
    def offset(self) -> int:
        """The offset of the next byte. Offsets also count output that has been removed."""
        return self._at or 0

    def begin_at(self, offset: int) -> None:
        self._at = offset

    def begin_at_tail(self, bytes_max: int) -> None:
        """Start `bytes_max` bytes before the end."""
        segments = self._segments()
        if segments:
            self._at = max(segments[0][0], segments[-1][0] + _size(segments[-1][1]) - bytes_max)

    def skip_to_last_lines(self, lines: int) -> None:
        """Move forward to the last lines."""
        is_end = True
        for base, path in reversed(self._segments()):
            with contextlib.suppress(FileNotFoundError), open(path, "rb") as file:
                for start in reversed(range(0, _size(path), _BLOCK_BYTES)):
                    block = os.pread(file.fileno(), _BLOCK_BYTES, start)
                    if is_end and not block.endswith(b"\n"):  # the last line is not complete
                        if not lines:
                            self._at = base + start + len(block)
                            return
                        lines -= 1
                    is_end = False
                    if block.count(b"\n") > lines:
                        self._at = max(self.offset, base + start + len(block.rsplit(b"\n", lines + 1)[0]) + 1)
                        return
                    lines -= block.count(b"\n")

    def begin_at_time(self, at_ms: int) -> None:
        """Start with the output since `at_ms` (ms since 1970). The precision is a thousandth of the log's age."""
        segments = self._segments()
        if not segments:
            return
        if os.stat(segments[-1][1]).st_mtime_ns // 1_000_000 < at_ms:
            self._at = segments[-1][0] + _size(segments[-1][1])
            return
        earlier = [offset for stamp_ms, offset in self._stamps() if stamp_ms <= at_ms]
        self._at = max(segments[0][0], earlier[-1] if earlier else 0)

    def read(self, bytes_max: int) -> bytes:
        while True:
            if self._base is None and not self._find_segment():
                return b""
            self._read_from = self.offset
            if self._note:
                note, self._note = self._note, b""
                return note
            assert self._at is not None
            assert self._base is not None
            path = f"{self._path}.{self._base}" if self._base else self._path
            try:
                with open(path, "rb") as file:
                    file.seek(self._at - self._base)
                    data = file.read(bytes_max)
            except FileNotFoundError:  # deleted meanwhile: it was too old
                self._base = None
                continue
            if data:
                self._at += len(data)
                return data
            if self._at == self._base or not os.path.exists(f"{self._path}.{self._at}"):
                return b""
            self._base = self._at

    def with_times(self, data: bytes) -> list[tuple[bytes, int, int]]:
        """Split the data that `read` just returned by the time at which it was written.

        Return each part with the offset after it and its time in ms since 1970 (0 if unknown). The times are only as
        precise as the interval between stamps."""
        at_ms = 0
        with contextlib.suppress(FileNotFoundError, IndexError):
            at_ms = max(0, os.stat(self._segments()[-1][1]).st_mtime_ns // 1_000_000)
        stamps = self._stamps()
        if stamps:  # without stamps, all output was written within one interval
            at_ms = 0
        parts, start = [], self._read_from
        for stamp_ms, offset in stamps:
            if offset >= self.offset:
                break
            if offset > start:
                parts.append((data[start - self._read_from : offset - self._read_from], offset, at_ms))
                start = offset
            at_ms = stamp_ms
        return [*parts, (data[start - self._read_from :], self.offset, at_ms)]

    def _find_segment(self) -> bool:
        """Find the segment with the next byte, or the oldest one. Return whether there is any."""
        is_at_first = not self._at and os.path.exists(self._path)
        segments = [(0, self._path)] if is_at_first else self._segments()
        if not segments:
            return False
        oldest = segments[0][0]
        if oldest > (self._at or 0):
            self._note = b"[tiflow: %d bytes of older output are gone]\n" % (oldest - (self._at or 0))
        at = max(self._at or 0, oldest)
        self._base = max(base for base, _ in segments if base <= at)
        self._at = at
        return True

    def _segments(self) -> list[tuple[int, str]]:
        """Return (offset, path) of all segments, the oldest first."""
        directory, name = os.path.split(self._path)
        first = [(0, self._path)] if os.path.exists(self._path) else []
        later = [other[len(name) + 1 :] for other in _names(directory) if other.startswith(f"{name}.")]
        return sorted(first + [(int(base), f"{self._path}.{base}") for base in later if _is_number(base)])

    def _stamps(self) -> list[tuple[int, int]]:
        try:
            with open(f"{self._path}.at", "rb") as file:
                data = file.read()
        except FileNotFoundError:
            return []
        return list(_STAMP.iter_unpack(data[: len(data) // _STAMP.size * _STAMP.size]))


def prune(data_dir: str, bytes_max: int, running: Mapping[int, Sequence[range]]) -> tuple[list[int], int]:
    """Remove the oldest logs until the total size is at most `bytes_max`. Return the uids of the jobs that have lost
    logs, and the size of the remaining logs.

    `running` has the indexes of the unfinished tasks by job. Such a job may run for weeks, so it loses the logs of
    its other tasks one by one. Any other job loses all its logs together.
    """
    removable, total = [], 0
    for uid in job_uids(f"{data_dir}/logs"):
        directory = f"{data_dir}/logs/{uid}"
        files = list(_disk_usage(directory))
        size = sum(size for _, size, _ in files)
        total += size
        if uid in running:
            removable += [(*file, uid) for file in files if _has_ended(file[2], running[uid])]
        elif files:
            removable.append((max(files)[0], size, directory, uid))
    removed: dict[int, None] = {}
    for _, size, path, uid in sorted(removable):
        if total <= bytes_max:
            break
        if uid in running:
            with contextlib.suppress(OSError):
                os.unlink(path)
        else:
            remove_tree(path)
        removed[uid] = None
        total -= size
    return list(removed), total


def _has_ended(path: str, unfinished: Sequence[range]) -> bool:
    """Whether a path is a log of a task that is not among these."""
    index, dot, _ = os.path.basename(path).partition(".")
    return bool(dot) and _is_number(index) and not any(int(index) in indexes for indexes in unfinished)


def job_uids(directory: str) -> list[int]:
    """Return the uids of the jobs that have a subdirectory. Tasks may have made others with any name."""
    return sorted(int(name) for name in _names(directory) if _is_number(name))


def _is_number(name: str) -> bool:
    return name.isascii() and name.isdigit() and int(name) < 2**53  # uids begin at the clock in microseconds


def _disk_usage(path: str) -> Iterator[tuple[float, int, str]]:
    """Yield the time of the last write, the size on disk in bytes, and the path of each directory and file."""
    for directory, below, names in os.walk(path):
        below.clear()  # a job's logs have no subdirectories, but a task may have made some
        for entry in (directory, *(f"{directory}/{name}" for name in names)):
            try:
                stat = os.lstat(entry)
            except FileNotFoundError:
                continue
            yield stat.st_mtime, stat.st_blocks * 512, entry


def _size(path: str) -> int:
    try:
        return os.path.getsize(path)
    except FileNotFoundError:
        return 0


def _names(directory: str) -> list[str]:
    try:
        return os.listdir(directory)
    except (FileNotFoundError, NotADirectoryError, PermissionError):  # a task may have changed it
        return []
