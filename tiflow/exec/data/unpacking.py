"""Copies the files of a job from its packs into the directory of a task.

This runs in the sandbox of the task and as its user, so a hostile pack can do no more than the task itself.

Standard library only: the supervisor imports this.
"""

import errno
import fcntl
import os
import time
import zlib
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import groupby
from typing import TypeAlias

from tiflow.base.files import memory_file
from tiflow.spec.data import packs
from tiflow.spec.data.packs import PackEntry

Packed: TypeAlias = tuple[str, PackEntry]  #: the path of a pack, and one of its entries

_SECOND_NS = 1_000_000_000
_CHUNK_BYTES = 1 << 20
_BLOCK_BYTES = 4096
_COPIES_AT_ONCE = 64  #: if this many copies do not fit on the disk, they are made one at a time
_TICK_S_MAX = 0.05


def read(paths: Sequence[str]) -> list[Packed]:
    """Return the entries of packs. Raises OSError."""
    return [(path, entry) for path in paths for entry in packs.read_index(path)]


def unpack_for_command(
    paths: Sequence[str], task: int, directory: str, reserve_bytes: int = 0, has_outputs: bool = False
) -> None:
    """Set up a task's files and stdin for this process. Raises OSError."""
    wanted = [(path, entry) for path, entry in read(paths) if entry.task in (packs.ALL, task)]
    unpack([one for one in wanted if one[1].kind != packs.STDIN], directory, reserve_bytes)
    if has_outputs:
        mark_end(directory)
    for path, entry in wanted:
        if entry.kind == packs.STDIN:
            fd = _open_stdin(path, entry)
            os.dup2(fd, 0)
            os.close(fd)


def unpack(files: Sequence[Packed], directory: str, reserve_bytes: int) -> None:
    """Create files in a directory, replacing existing files with the same names.

    Raises OSError on failure, or if less than `reserve_bytes` would remain free."""
    if files:
        room = _Room(directory, sum(map(_disk_bytes, files)), reserve_bytes)
        with room.claimed(files[0][0]):
            _unpack(files, directory, room)


def lack_of_room(needed_bytes: int, free_bytes: int) -> str:
    """Return the error for a copy that does not fit. `free_bytes` excludes the reserve."""
    return (
        f"the copy of working_dir and inputs needs {-(-needed_bytes >> 20)} MiB of disk space, and this executor can "
        f"spare {max(free_bytes, 0) >> 20} MiB; free disk space there, send fewer files, or run fewer tasks at once"
    )


class _Room:
    """Stops a copy from using the space that running tasks need. Other processes fill the disk at the same time."""

    def __init__(self, directory: str, needed_bytes: int, reserve_bytes: int) -> None:
        self._directory, self._needed_bytes, self._reserve_bytes = directory, needed_bytes, reserve_bytes
        self._used_bytes = self._checked_bytes = 0

    @contextmanager
    def claimed(self, pack: str) -> Iterator[None]:
        with open(pack, "rb", buffering=0) as lock:
            if self._check() < _COPIES_AT_ONCE * self._needed_bytes:  # without a lock, all copies might fail halfway
                with suppress(OSError):  # NFS locks only files that are open for writing
                    fcntl.flock(lock, fcntl.LOCK_EX)
                self._check()
            yield

    def use(self, size_bytes: int) -> None:
        if self._used_bytes - self._checked_bytes >= _CHUNK_BYTES:
            self._check()
        self._used_bytes += size_bytes

    def _check(self) -> int:
        disk, self._checked_bytes = os.statvfs(self._directory), self._used_bytes
        free_bytes = disk.f_bavail * disk.f_frsize - self._reserve_bytes
        if free_bytes < max(self._needed_bytes - self._used_bytes, 0):
            raise OSError(lack_of_room(self._needed_bytes, free_bytes + self._used_bytes))
        return free_bytes


def _disk_bytes(file: Packed) -> int:
    if _is_linked(*file):
        return _BLOCK_BYTES
    return _BLOCK_BYTES + file[1].size_bytes


def _unpack(files: Sequence[Packed], directory: str, room: _Room) -> None:
    made = {""}  # real directories, so that nothing is written through a link
    second_ns = (time.time_ns() // _SECOND_NS - 1) * _SECOND_NS

    def make_directory(name: str) -> None:
        missing = []
        while name not in made:
            missing.append(name)
            name = name.rpartition("/")[0]
        for one in reversed(missing):
            room.use(_BLOCK_BYTES)
            try:
                os.mkdir(f"{directory}/{one}")
            except FileExistsError:
                if os.path.islink(f"{directory}/{one}"):
                    os.unlink(f"{directory}/{one}")
                    os.mkdir(f"{directory}/{one}")
            made.add(one)

    for pack, entries in groupby(files, lambda one: one[0]):
        with open(pack, "rb", buffering=0) as source:
            for _, entry in entries:
                if entry.kind == packs.DIRECTORY:
                    make_directory(entry.name)
                    continue
                make_directory(entry.name.rpartition("/")[0])
                path = f"{directory}/{entry.name}"
                room.use(_BLOCK_BYTES)
                try:
                    _create(path, entry, pack, source.fileno(), room)
                except FileExistsError:
                    os.unlink(path)
                    _create(path, entry, pack, source.fileno(), room)
                os.utime(path, ns=(second_ns + _mark(entry.name),) * 2, follow_symlinks=False)


def mark_end(directory: str) -> None:
    """Record that unpacking is over, so any later change in the directory comes from a task. Raises OSError."""
    _touch_at_next_tick(f"{directory}.unpacked")


def unmark_end(directory: str) -> None:
    """Remove the record that a directory is completely unpacked. Raises OSError."""
    os.unlink(f"{directory}.unpacked")


def end_ns(directory: str) -> int | None:
    """Return the time at which a directory was completely unpacked; None if it has not been."""
    try:
        return os.lstat(f"{directory}.unpacked").st_ctime_ns
    except OSError:
        return None


def await_tick(directory: str) -> None:
    """Wait until a change would give a file a newer timestamp than it has now. Raises OSError."""
    _touch_at_next_tick(f"{directory}.tick")


def _touch_at_next_tick(path: str) -> None:
    """Touch a file once the file system's clock has advanced, which happens only every few milliseconds."""
    fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW | os.O_NONBLOCK, 0o600)
    try:
        os.utime(fd)
        first_ns, until_s = os.fstat(fd).st_ctime_ns, time.monotonic() + _TICK_S_MAX
        while True:
            is_late = time.monotonic() > until_s
            os.utime(fd)
            if os.fstat(fd).st_ctime_ns != first_ns or is_late:
                return
            time.sleep(0.0005)
    finally:
        os.close(fd)


def is_unchanged(name: str, status: os.stat_result, unpacked_ns: int | None) -> bool:
    """Whether `unpack` created the file under this name, and nothing has changed it since.

    `unpacked_ns` comes from `end_ns`. Without it, a change that restores the modification time is missed."""
    is_marked = status.st_mtime_ns % _SECOND_NS == _mark(name) and status.st_mtime_ns < status.st_ctime_ns
    return is_marked and (unpacked_ns is None or status.st_ctime_ns < unpacked_ns)


def _mark(name: str) -> int:
    """Return the nanoseconds that `unpack` puts in a file's modification time, to recognize it as unchanged later.

    They depend on the file's name, because a file keeps all its times when its directory is renamed."""
    return zlib.crc32(os.fsencode(name)) % _SECOND_NS


def _create(path: str, entry: PackEntry, pack: str, pack_fd: int, room: _Room) -> None:
    if entry.kind == packs.LINK:
        os.symlink(entry.target, path)
    elif _is_linked(pack, entry):
        os.symlink(_blob(pack, entry), path)
    else:
        fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o777 if entry.kind == packs.PROGRAM else 0o666)
        try:
            if entry.target:
                with open(_blob(pack, entry), "rb", buffering=0) as blob:
                    _copy(blob.fileno(), entry, fd, room)
            else:
                _copy(pack_fd, entry, fd, room)
        finally:
            os.close(fd)


def _blob(pack: str, entry: PackEntry) -> str:
    return f"{os.path.dirname(pack)}/{entry.target}"


def _is_linked(pack: str, entry: PackEntry) -> bool:
    return entry.kind == packs.LARGE and _is_protected(_blob(pack, entry))


def _is_protected(blob: str) -> bool:
    """Whether this process cannot write to a blob's file, so that a task can safely get a link instead of a copy."""
    try:
        os.close(os.open(blob, os.O_WRONLY))
    except OSError as error:
        if error.errno not in (errno.EACCES, errno.EPERM, errno.EROFS):
            raise
        return True
    return False


def _copy(source: int, entry: PackEntry, target: int, room: _Room | None = None) -> None:
    at, end = entry.offset, entry.offset + entry.size_bytes
    while at < end:
        data = os.pread(source, min(end - at, _CHUNK_BYTES), at)
        if not data:
            raise OSError(f"the content of {entry.name or 'stdin'} is incomplete")
        if room is not None:
            room.use(len(data))
        at += os.write(target, data)


def _open_stdin(pack: str, entry: PackEntry) -> int:
    if entry.target:
        return os.open(_blob(pack, entry), os.O_RDONLY)
    fd = memory_file("tiflow-stdin")
    with open(pack, "rb", buffering=0) as source:
        _copy(source.fileno(), entry, fd)
    os.lseek(fd, 0, os.SEEK_SET)
    return fd
