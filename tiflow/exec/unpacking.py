"""Copies the files of a job from its packs into the directory of a task.

This runs in the box of the task and as its user, so a hostile pack can do no more than the task itself.

Standard library only: the guardian imports this.
"""

import errno
import os
import time
import zlib
from collections.abc import Iterable, Sequence
from itertools import groupby
from typing import TypeAlias

from tiflow.files import memory_file
from tiflow.spec import packs
from tiflow.spec.packs import Entry

Packed: TypeAlias = tuple[str, Entry]  #: the path of a pack, and one of its entries

_SECOND_NS = 1_000_000_000
_CHUNK_BYTES = 1 << 20


def read(paths: Sequence[str]) -> list[Packed]:
    """Return the entries of packs. Raises OSError."""
    return [(path, entry) for path in paths for entry in packs.read_index(path)]


def unpack_for_command(paths: Sequence[str], task: int, directory: str) -> None:
    """Give this process the files and the stdin of a task. Raises OSError."""
    wanted = [(path, entry) for path, entry in read(paths) if entry.task in (packs.ALL, task)]
    unpack([one for one in wanted if one[1].kind != packs.STDIN], directory)
    for path, entry in wanted:
        if entry.kind == packs.STDIN:
            fd = _open_stdin(path, entry)
            os.dup2(fd, 0)
            os.close(fd)


def unpack(files: Iterable[Packed], directory: str) -> None:
    """Create files in a directory. They replace those with the same names. Raises OSError."""
    made = {""}  # real directories, so that nothing is written through a link
    second_ns = (time.time_ns() // _SECOND_NS - 1) * _SECOND_NS

    def make_directory(name: str) -> None:
        missing = []
        while name not in made:
            missing.append(name)
            name = name.rpartition("/")[0]
        for one in reversed(missing):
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
                try:
                    _create(path, entry, pack, source.fileno())
                except FileExistsError:
                    os.unlink(path)
                    _create(path, entry, pack, source.fileno())
                os.utime(path, ns=(second_ns + _mark(entry.name),) * 2, follow_symlinks=False)


def is_unchanged(name: str, status: os.stat_result) -> bool:
    """Whether `unpack` has made the file under this name, and nothing has written to it since."""
    return status.st_mtime_ns % _SECOND_NS == _mark(name) and status.st_mtime_ns < status.st_ctime_ns


def _mark(name: str) -> int:
    """Return the nanoseconds of the modification time of an unpacked file. They depend on its name, because programs
    such as mv and gzip pass the time on to their output."""
    return zlib.crc32(os.fsencode(name)) % _SECOND_NS


def _create(path: str, entry: Entry, pack: str, pack_fd: int) -> None:
    if entry.kind == packs.LINK:
        os.symlink(entry.target, path)
    elif entry.kind == packs.LARGE and _is_protected(_blob(pack, entry)):
        os.symlink(_blob(pack, entry), path)
    else:
        fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o777 if entry.kind == packs.PROGRAM else 0o666)
        try:
            if entry.target:
                with open(_blob(pack, entry), "rb", buffering=0) as blob:
                    _copy(blob.fileno(), entry, fd)
            else:
                _copy(pack_fd, entry, fd)
        finally:
            os.close(fd)


def _blob(pack: str, entry: Entry) -> str:
    return f"{os.path.dirname(pack)}/{entry.target}"


def _is_protected(blob: str) -> bool:
    """Whether writing to a link to the blob fails. For root without a sandbox, it would change the store."""
    try:
        os.close(os.open(blob, os.O_WRONLY))
    except OSError as error:
        if error.errno not in (errno.EACCES, errno.EPERM, errno.EROFS):
            raise
        return True
    return False


def _copy(source: int, entry: Entry, target: int) -> None:
    at, end = entry.offset, entry.offset + entry.size_bytes
    while at < end:
        if not (data := os.pread(source, min(end - at, _CHUNK_BYTES), at)):
            raise OSError(f"the content of {entry.name or 'stdin'} is incomplete")
        at += os.write(target, data)


def _open_stdin(pack: str, entry: Entry) -> int:
    if entry.target:
        return os.open(_blob(pack, entry), os.O_RDONLY)
    fd = memory_file("tiflow-stdin")
    with open(pack, "rb", buffering=0) as source:
        _copy(source.fileno(), entry, fd)
    os.lseek(fd, 0, os.SEEK_SET)
    return fd
