"""Simulated disks with the faults of real ones: lost writes, torn writes, I/O errors, lack of room, flipped bits.

`SimPath` and `SimOs` replace `pathlib.Path` and `os` in the modules of tiflow.raft that access files, so the
simulation tests their actual system calls. As in a journaling file system, changes of a directory are ordered: a
power cut restores one of its states since the last sync.
"""

import errno
import fnmatch
import io
import itertools
import os
from collections.abc import Iterator
from pathlib import PurePosixPath
from random import Random
from typing import Any, ClassVar, NamedTuple

SECTOR_BYTES = 512
UNLIMITED_BYTES = 1 << 40


class Died(BaseException):
    """The process was killed during a system call."""


class Inode:
    __slots__ = ("data", "stable")

    def __init__(self) -> None:
        self.data = bytearray()
        self.stable = b""  # the synced contents


class Disk:
    """The files of one member. `rng` selects the unsynced data that survives a power cut."""

    def __init__(self, rng: Random) -> None:
        self.rng = rng
        self.names: dict[str, Inode] = {}
        self.broken = False  # writes and syncs fail with EIO
        self.free: int | None = None  # free space in bytes; None: unlimited
        self.calls_left: int | None = None  # number of system calls until the process is killed; None: unlimited
        self._synced_names: dict[str, Inode] = {}
        self._since: list[dict[str, Inode]] = []

    # --- faults

    def power_cut(self) -> None:
        """Keep the synced data, and a random part of the rest."""
        self.names = dict(self.rng.choice([self._synced_names, *self._since]))
        self._synced_names, self._since = dict(self.names), []
        for inode in self.names.values():
            if inode.data != inode.stable:
                inode.stable = self._after_power_cut(inode)
                inode.data = bytearray(inode.stable)

    def _after_power_cut(self, inode: Inode) -> bytes:
        data, begin = bytes(inode.data), len(inode.stable)
        if not data.startswith(inode.stable):
            room = inode.stable.ljust(len(data), b"\0")
            begin = next((at for at, (was, now) in enumerate(zip(room, data, strict=False)) if was != now), len(data))
            if any(room[begin:]):  # the file was truncated
                return self.rng.choice([inode.stable, data])
            return self._half_written(data, begin)
        dice = self.rng.random()
        if dice < 0.4:
            return inode.stable
        if dice < 0.5:
            return data
        if dice < 0.8:
            return data[: self.rng.randint(begin, len(data))]
        # the new length is on disk, but some sectors are not
        edges = [begin, *range((begin // SECTOR_BYTES + 1) * SECTOR_BYTES, len(data), SECTOR_BYTES), len(data)]
        start, stop = self.rng.choice(list(itertools.pairwise(edges)))
        return data[:start] + bytes(stop - start) + data[stop:]

    def _half_written(self, data: bytes, begin: int) -> bytes:
        """Return the contents of a preallocated file, in which only some sectors from `begin` on were written."""
        edges = [begin, *range((begin // SECTOR_BYTES + 1) * SECTOR_BYTES, len(data), SECTOR_BYTES), len(data)]
        pieces = list(itertools.pairwise(edges))
        if self.rng.random() < 0.6:
            end = edges[self.rng.randint(0, len(pieces))]  # the sectors before it were written
            return data[:end].ljust(len(data), b"\0")
        return data[:begin] + b"".join(
            data[start:stop] if self.rng.random() < 0.5 else bytes(stop - start) for start, stop in pieces
        )

    def flip_bit(self, prefix: str) -> str | None:
        """Flip a bit in a file with this prefix. Return the name of the file, or None if there is none."""
        names = sorted(name for name, inode in self.names.items() if name.startswith(prefix) and inode.stable)
        if not names:
            return None
        name = self.rng.choice(names)
        inode = self.names[name]
        stable = bytearray(inode.stable)
        place, bit = self.rng.randrange(len(stable)), 1 << self.rng.randrange(8)
        stable[place] ^= bit
        inode.stable = bytes(stable)
        if place < len(inode.data):
            inode.data[place] ^= bit
        return name

    def wipe(self) -> None:
        self.names, self._synced_names, self._since = {}, {}, []
        self.repair()

    def repair(self) -> None:
        """End all faults of writes."""
        self.broken, self.free, self.calls_left = False, None, None

    # --- system calls

    def begin_call(self) -> None:
        """Count a system call that changes the disk. Raises Died if the process is to be killed in it."""
        if self.calls_left is not None:
            self.calls_left -= 1
            if self.calls_left < 0:
                raise Died

    def write(self, inode: Inode, data: bytes | memoryview, place: int) -> int:
        self.begin_call()
        if self.broken:
            raise OSError(errno.EIO, "I/O error")
        there = len(inode.data) - place  # space that the file already occupies
        assert there >= 0
        count = len(data)
        if self.free is not None:
            if self.free <= 0 and not there:
                raise OSError(errno.ENOSPC, "no space left on device")
            count = min(count, there + self.free)
            self.free -= max(0, count - there)
        inode.data[place : place + count] = data[:count]
        return count

    def allocate(self, inode: Inode, size: int) -> None:
        self.begin_call()
        more = size - len(inode.data)
        if self.free is not None:
            if self.free < more:
                raise OSError(errno.ENOSPC, "no space left on device")
            self.free -= more
        inode.data += bytes(more)

    def sync(self, inode: Inode | None) -> None:
        """Sync a file, or the directory if `inode` is None."""
        self.begin_call()
        if self.broken:
            if inode is not None:
                inode.data = bytearray(inode.stable)  # the kernel drops the pages that it cannot write
            raise OSError(errno.EIO, "I/O error")
        if inode is not None:
            inode.stable = bytes(inode.data)
        else:
            self._synced_names, self._since = dict(self.names), []

    def change(self, name: str, inode: Inode | None, was: str | None = None) -> None:
        """Link a file to `name`, or remove `name` if `inode` is None. `was` is the old name of a renamed file."""
        self.begin_call()
        if was is not None:
            del self.names[was]
        if inode is None:
            del self.names[name]
        else:
            self.names[name] = inode
        self._since.append(dict(self.names))


class SimFile(io.RawIOBase):
    """The result of `SimPath.open`."""

    def __init__(self, disk: Disk, inode: Inode) -> None:
        self.disk = disk
        self.inode = inode
        self._place = 0

    def write(self, data: Any) -> int:
        done = 0
        while done < len(data):
            done += self.disk.write(self.inode, data[done:], len(self.inode.data))
        return done

    def read(self, size: int = -1) -> bytes:
        end = len(self.inode.data) if size < 0 else self._place + size
        data = bytes(self.inode.data[self._place : end])
        self._place += len(data)
        return data

    def seek(self, place: int, whence: int = 0) -> int:
        assert whence == 0
        self._place = place
        return place

    def truncate(self, size: int | None = None) -> int:
        assert size is not None
        self.disk.begin_call()
        del self.inode.data[size:]
        return size

    def fileno(self) -> int:
        return SimOs.number_of(self.disk, self.inode)


class SimPath(PurePosixPath):
    """The path `NAME/FILE` of a file on the disk of member NAME. There are no subdirectories."""

    disks: ClassVar[dict[str, Disk]] = {}

    @property
    def disk(self) -> Disk:
        return self.disks[self.parts[0]]

    def _inode(self) -> Inode:
        try:
            return self.disk.names[self.name]
        except KeyError:
            raise FileNotFoundError(errno.ENOENT, "no such file", str(self)) from None

    def mkdir(self, *_: Any, **__: Any) -> None: ...

    def exists(self) -> bool:
        return self.name in self.disk.names

    def iterdir(self) -> Iterator["SimPath"]:
        return iter([self / name for name in self.disk.names])

    def glob(self, pattern: str) -> Iterator["SimPath"]:
        return (path for path in self.iterdir() if fnmatch.fnmatch(path.name, pattern))

    def stat(self) -> os.stat_result:
        return SimOs.stat_of(self._inode())

    def read_bytes(self) -> bytes:
        return bytes(self._inode().data)

    def open(self, mode: str) -> SimFile:
        if mode == "wb":
            self.disk.change(self.name, Inode())
        return SimFile(self.disk, self._inode())

    def unlink(self, missing_ok: bool = False) -> None:
        if self.exists() or not missing_ok:
            self._inode()
            self.disk.change(self.name, None)

    def room(self) -> int:
        """Return the free space in bytes."""
        return UNLIMITED_BYTES if self.disk.free is None else self.disk.free

    def rename(self, target: "SimPath") -> None:
        self.disk.change(target.name, self._inode(), self.name)


class _Opened(NamedTuple):
    disk: Disk
    inode: Inode | None


class SimOs:
    """The functions of `os` that tiflow.raft uses for files."""

    O_RDONLY, O_WRONLY, O_RDWR, O_APPEND = os.O_RDONLY, os.O_WRONLY, os.O_RDWR, os.O_APPEND
    O_CREAT, O_CLOEXEC, O_DIRECTORY, O_EXCL = os.O_CREAT, os.O_CLOEXEC, os.O_DIRECTORY, os.O_EXCL

    _opened: ClassVar[dict[int, _Opened]] = {}
    _numbers: ClassVar[Iterator[int]] = itertools.count(1 << 20)

    @classmethod
    def forget(cls) -> None:
        """Close all files at the end of a simulation."""
        cls._opened.clear()

    @classmethod
    def number_of(cls, disk: Disk, inode: Inode | None) -> int:
        number = next(cls._numbers)
        cls._opened[number] = _Opened(disk, inode)
        return number

    @staticmethod
    def stat_of(inode: Inode) -> os.stat_result:
        return os.stat_result((0, 0, 0, 0, 0, 0, len(inode.data), 0, 0, 0))

    def open(self, path: SimPath, flags: int, mode: int = 0o777) -> int:
        if flags & os.O_DIRECTORY:
            return self.number_of(path.disk, None)
        if flags & os.O_CREAT and not path.exists():
            path.disk.change(path.name, Inode())
        return self.number_of(path.disk, path._inode())

    def fdopen(self, fd: int, mode: str) -> SimFile:
        disk, inode = self._opened.pop(fd)
        assert inode is not None
        return SimFile(disk, inode)

    def close(self, fd: int) -> None:
        del self._opened[fd]

    def write(self, fd: int, data: bytes | memoryview) -> int:
        disk, inode = self._opened[fd]
        assert inode is not None
        return disk.write(inode, data, len(inode.data))

    def pwrite(self, fd: int, data: bytes | memoryview, place: int) -> int:
        disk, inode = self._opened[fd]
        assert inode is not None
        return disk.write(inode, data, place)

    def posix_fallocate(self, fd: int, offset: int, length: int) -> None:
        disk, inode = self._opened[fd]
        assert inode is not None
        disk.allocate(inode, offset + length)

    def fsync(self, fd: int) -> None:
        disk, inode = self._opened[fd]
        disk.sync(inode)

    fdatasync = fsync

    def ftruncate(self, fd: int, length: int) -> None:
        disk, inode = self._opened[fd]
        assert inode is not None
        disk.begin_call()
        del inode.data[length:]

    @staticmethod
    def fspath(path: SimPath) -> SimPath:
        return path

    @staticmethod
    def statvfs(path: SimPath) -> os.statvfs_result:
        return os.statvfs_result((1, 1, 0, path.room(), path.room(), 0, 0, 0, 0, 255))

    def fstat(self, fd: int) -> os.stat_result:
        inode = self._opened[fd].inode
        assert inode is not None
        return self.stat_of(inode)
