"""Sources and targets of a copy, local or through fsspec. All methods block.

A local file is written to a temporary file in the same directory, which is renamed when it is complete. It is not
synced to the disk before that (rsync does not do it either), so files may have to be copied again after a power
failure.

To verify a copy, the data is read back and compared: byte by byte if it is local, otherwise by its CRC-32. CRC-32 is
fast (4 GiB/s) and detects damage, but not manipulation.
"""

import hashlib
import os
import zlib
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, suppress
from errno import ENXIO
from stat import S_ISDIR, S_ISGID, S_ISLNK, S_ISREG, S_ISUID
from typing import Any, Protocol, TypeAlias

from tiflow.framework import Final
from tiflow.job_types.cvs.config import local_path
from tiflow.job_types.cvs.tree import DIRECTORY, Entry, Lister, fsspec_lister, local_lister, mtime_ns_of

CHUNK_BYTES = 256 << 10  #: size of a read or write: the chunk and its copy for verification fit into the CPU cache
ENTER_ATTEMPTS = 10  #: attempts to enter a directory that others replace at the same time
#: keys in fsspec's file info that identify a version of a file
VERSION_KEYS = ("ETag", "etag", "md5Hash", "content_md5", "generation", "ino")

Piece: TypeAlias = bytes | memoryview


class Changed(OSError):
    """A file changed after it was listed or while it was read."""


class Gone(OSError):
    """The partial file that an earlier attempt had written is missing."""


class Source(Protocol):
    """A place from which files are read."""

    def read(self, entry: Entry, offset: int = 0, length: int = -1) -> Iterator[Piece]:
        """Yield a file, or a range of it, in pieces. Each piece is valid until the next one is read.

        Raises:
            Changed: The file differs from its entry, or changed while it was read.
            OSError: The file cannot be read.
        """


class Target(Protocol):
    """A place to which files are written."""

    def has(self, entry: Entry) -> bool:
        """Whether there is a file of the same size and time."""

    def put(self, entry: Entry, chunks: Iterator[Piece], *, verify: bool) -> int:
        """Write a file and return its size in bytes."""

    def begin(self, entry: Entry) -> None:
        """Start a file that is written in ranges, in any order."""

    def put_range(self, entry: Entry, offset: int, chunks: Iterator[Piece], *, verify: bool) -> int:
        """Write a range of a file and return its size in bytes. Raises Gone."""

    def finish(self, entry: Entry) -> None:
        """Complete a file after all its ranges were written. Raises Gone."""

    def make(self, entry: Entry) -> None:
        """Create a directory or a symbolic link."""

    def set_attributes(self, entry: Entry) -> None:
        """Set the permissions and the time of a directory."""


class LocalSource:
    """A local file or directory to read from."""

    def __init__(self, root: str) -> None:
        self._root = os.fsencode(root)
        self._is_file = os.path.isfile(self._root)

    @property
    def lister(self) -> Lister:
        return local_lister(self._root)

    def read(self, entry: Entry, offset: int = 0, length: int = -1) -> Iterator[Piece]:
        fd = self._open(entry)
        try:
            before = os.fstat(fd)
            left = before.st_size - offset if length < 0 else length
            if (before.st_size, before.st_mtime_ns) != (entry.size, entry.mtime_ns):
                raise Changed(f"{_display_path(entry)} changed after it was listed")
            buffer = memoryview(bytearray(min(max(left, 1), CHUNK_BYTES)))  # reused, because new memory is slow
            while left > 0:
                count = os.preadv(fd, [buffer[:left]], offset)
                if not count:
                    raise Changed(f"{_display_path(entry)} was truncated while it was copied")
                offset += count
                left -= count
                yield buffer[:count]
            after = os.fstat(fd)
            if (after.st_size, after.st_mtime_ns) != (before.st_size, before.st_mtime_ns):
                raise Changed(f"{_display_path(entry)} changed while it was copied")
        finally:
            os.close(fd)

    def stat(self, entry: Entry) -> Entry:
        """Return the current entry of a file."""
        fd = self._open(entry)
        try:
            status = os.fstat(fd)
        finally:
            os.close(fd)
        return Entry(entry.path, entry.kind, status.st_size, status.st_mtime_ns, status.st_mode & 0o7777)

    def _open(self, entry: Entry) -> int:
        """Open a file. The owner of the source may have replaced it, or one of its directories, by a symbolic link
        since it was listed. It is not followed, because the executor may have more rights."""
        if self._is_file:
            return os.open(self._root, os.O_RDONLY | os.O_CLOEXEC)
        with _directory_of(self._root, entry, _open_directory) as (directory, name):
            flags = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC  # a pipe must not block
            fd = os.open(name, flags, dir_fd=directory)
        if not S_ISREG(os.fstat(fd).st_mode):
            os.close(fd)
            raise OSError(f"{_display_path(entry)} is no longer a regular file")
        return fd


class FsspecSource:
    """A file or directory that is read through fsspec."""

    def __init__(self, fs: Any, root: str) -> None:
        self._fs = fs
        self._root = root
        self._is_file = fs.isfile(root)

    @property
    def lister(self) -> Lister:
        return fsspec_lister(self._fs, self._root)

    def read(self, entry: Entry, offset: int = 0, length: int = -1) -> Iterator[Piece]:
        path = self._path(entry)
        left = entry.size - offset if length < 0 else length
        before = size, mtime_ns, _ = self._version(path)
        # a backend may list times with another precision than it reports for a single file, or not at all
        moved = entry.mtime_ns and mtime_ns and abs(mtime_ns - entry.mtime_ns) >= 1_000_000_000
        if size != entry.size or moved:
            raise Changed(f"{_display_path(entry)} changed after it was listed")
        with self._fs.open(path, "rb") as file:
            if offset:
                file.seek(offset)
            while left > 0:
                data = file.read(min(left, CHUNK_BYTES))
                if not data:
                    raise Changed(f"{_display_path(entry)} was truncated while it was copied")
                left -= len(data)
                yield data
        if self._version(path) != before:
            raise Changed(f"{_display_path(entry)} changed while it was copied")

    def stat(self, entry: Entry) -> Entry:
        """Return the current entry of a file."""
        size, mtime_ns, _ = self._version(self._path(entry))
        return Entry(entry.path, entry.kind, size, mtime_ns, entry.mode)

    def _path(self, entry: Entry) -> str:
        return self._root if self._is_file else f"{self._root}/{entry.path.decode()}"

    def _version(self, path: str) -> tuple[int, int, str]:
        """Return the current size, time and version tag, as far as the backend provides them."""
        self._fs.invalidate_cache(self._fs._parent(path))  # fsspec caches directory listings
        info = self._fs.info(path)
        tag = next((str(info[key]) for key in VERSION_KEYS if info.get(key)), "")
        return int(info.get("size") or 0), mtime_ns_of(info), tag


class Fetched:
    """Files that a reader has sent: for each path the contents, or the error as a string."""

    def __init__(self, contents: Mapping[bytes, bytes | str]) -> None:
        self._contents = contents

    def read(self, entry: Entry, offset: int = 0, length: int = -1) -> Iterator[Piece]:
        content = self._contents[entry.path]
        if isinstance(content, str):
            raise OSError(content)
        yield content


class LocalTarget:
    """A local directory to write to.

    Users with write access must not gain the rights of the executor. So symbolic links below the directory are not
    followed: where the source has a directory, a link is replaced by one. The bits for setuid and setgid are dropped,
    because copies belong to the executor's user and not to the owner of the source.
    """

    def __init__(self, root: str, tag: str) -> None:
        """Create the directory if it is missing. `tag` identifies the job in the names of temporary files."""
        self._root = os.fsencode(root)
        self._tag = tag.encode()
        os.makedirs(self._root, exist_ok=True)

    def has(self, entry: Entry) -> bool:
        try:
            with self._directory_of(entry) as (directory, name):
                return _is_copy(directory, name, entry)
        except OSError:
            return False

    def put(self, entry: Entry, chunks: Iterator[Piece], *, verify: bool) -> int:
        with self._directory_of(entry) as (directory, name):
            temporary = self._temporary_name(name)
            fd = self._create(directory, temporary)
            try:
                written = _write(fd, 0, chunks, verify=verify)
                _set_attributes(fd, entry)
            except BaseException:
                os.unlink(temporary, dir_fd=directory)
                raise
            finally:
                os.close(fd)
            os.rename(temporary, name, src_dir_fd=directory, dst_dir_fd=directory)
        return written

    def begin(self, entry: Entry) -> None:
        with self._directory_of(entry) as (directory, name):
            fd = self._create(directory, self._temporary_name(name))
            try:
                os.ftruncate(fd, entry.size)
            finally:
                os.close(fd)

    def put_range(self, entry: Entry, offset: int, chunks: Iterator[Piece], *, verify: bool) -> int:
        with self._directory_of(entry) as (directory, name):
            fd = self._open_partial(directory, name, entry)
            try:
                return _write(fd, offset, chunks, verify=verify)
            finally:
                os.close(fd)

    def finish(self, entry: Entry) -> None:
        with self._directory_of(entry) as (directory, name):
            try:
                fd = self._open_partial(directory, name, entry, os.O_PATH)  # it may be read-only already
            except Gone:
                if _is_copy(directory, name, entry):
                    return  # an earlier attempt has completed the file
                raise
            try:
                _set_attributes(f"/proc/self/fd/{fd}", entry)
            finally:
                os.close(fd)
            os.rename(self._temporary_name(name), name, src_dir_fd=directory, dst_dir_fd=directory)

    def make(self, entry: Entry) -> None:
        with self._directory_of(entry) as (directory, name):
            if entry.kind == DIRECTORY:
                os.close(_enter(directory, name))
                return
            temporary = self._temporary_name(name)
            with suppress(FileNotFoundError):
                os.unlink(temporary, dir_fd=directory)
            os.symlink(entry.link, temporary, dir_fd=directory)
            os.rename(temporary, name, src_dir_fd=directory, dst_dir_fd=directory)

    def set_attributes(self, entry: Entry) -> None:
        with self._directory_of(entry) as (directory, name):
            fd = _enter(directory, name)
            try:
                _set_attributes(f"/proc/self/fd/{fd}", entry)
            finally:
                os.close(fd)

    def _directory_of(self, entry: Entry) -> AbstractContextManager[tuple[int, bytes]]:
        return _directory_of(self._root, entry, _enter_to_write)

    def _temporary_name(self, name: bytes) -> bytes:
        """Return the name of the partial file. It has a fixed length, so that it is never too long."""
        return b".tiflow-" + hashlib.sha256(self._tag + b"\0" + name).hexdigest()[:24].encode()

    def _create(self, directory: int, name: bytes) -> int:
        """Create a file. An earlier one is replaced: it may be a link, or open in another process."""
        with suppress(FileNotFoundError):
            os.unlink(name, dir_fd=directory)
        return os.open(name, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600, dir_fd=directory)

    def _open_partial(self, directory: int, name: bytes, entry: Entry, mode: int = os.O_RDWR) -> int:
        try:
            return os.open(self._temporary_name(name), mode | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=directory)
        except FileNotFoundError:
            raise Gone(f"{_display_path(entry)}: the partial file of an earlier attempt is missing") from None


@contextmanager
def _directory_of(root: bytes, entry: Entry, enter: Callable[[int, bytes], int]) -> Iterator[tuple[int, bytes]]:
    """Return a descriptor of the directory of an entry, and the name of the entry there. `enter` opens a subdirectory
    of a directory."""
    *parents, name = [part for part in entry.path.split(b"/") if part]
    fd = os.open(root, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        for parent in parents:
            child = enter(fd, parent)
            os.close(fd)
            fd = child
        yield fd, name
    finally:
        os.close(fd)


def _open_directory(directory: int, name: bytes) -> int:
    return os.open(name, os.O_PATH | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=directory)


def _enter(directory: int, name: bytes) -> int:
    """Open a subdirectory of the target. Create it if it is missing or a symbolic link. Other workers may do the same
    at the same time."""
    for _ in range(ENTER_ATTEMPTS):
        try:
            return _open_directory(directory, name)
        except FileNotFoundError:
            with suppress(FileExistsError):
                os.mkdir(name, dir_fd=directory)
        except NotADirectoryError:
            with suppress(FileNotFoundError, IsADirectoryError):
                mode = os.stat(name, dir_fd=directory, follow_symlinks=False).st_mode
                if not (S_ISLNK(mode) or S_ISDIR(mode)):
                    raise
                os.unlink(name, dir_fd=directory)
    raise OSError(f"{os.fsdecode(name)!r} at the target keeps changing")


def _enter_to_write(directory: int, name: bytes) -> int:
    """Like `_enter`. If an earlier copy has made the directory read-only, make it writable; its permissions are set
    when all files are copied."""
    fd = _enter(directory, name)
    path = f"/proc/self/fd/{fd}"
    if not os.access(path, os.W_OK | os.X_OK):
        with suppress(PermissionError):  # it belongs to another user
            os.chmod(path, 0o700)
    return fd


def _is_copy(directory: int, name: bytes, entry: Entry) -> bool:
    status = os.stat(name, dir_fd=directory, follow_symlinks=False)
    return (status.st_size, status.st_mtime_ns) == (entry.size, entry.mtime_ns)


def _set_attributes(file: int | str, entry: Entry) -> None:
    """Set the permissions and the time of a file, or of a directory, whose permissions may be unknown."""
    if entry.mode >= 0 or entry.kind != DIRECTORY:
        os.chmod(file, entry.mode & ~(S_ISUID | S_ISGID) if entry.mode >= 0 else 0o644)
    if entry.mtime_ns:
        os.utime(file, ns=(entry.mtime_ns, entry.mtime_ns))


class FsspecTarget:
    """A directory that is written through fsspec.

    Whether incomplete files are visible depends on the backend; in object stores they are not. Files cannot be
    written in ranges.
    """

    def __init__(self, fs: Any, root: str) -> None:
        self._fs = fs
        self._root = root
        fs.makedirs(root, exist_ok=True)

    def has(self, entry: Entry) -> bool:
        """Whether there is a copy of the same size that is not older. fsspec cannot set the time of a file."""
        try:
            info = self._fs.info(self._path(entry))
        except (OSError, ValueError):
            return False
        mtime_ns = mtime_ns_of(info)
        return info.get("size") == entry.size and mtime_ns > 0 and mtime_ns >= entry.mtime_ns

    def put(self, entry: Entry, chunks: Iterator[Piece], *, verify: bool) -> int:
        path = self._path(entry)
        self._fs.makedirs(path.rpartition("/")[0], exist_ok=True)
        checksum = written = 0
        with self._fs.open(path, "wb") as file:
            for data in chunks:
                file.write(bytes(data))
                checksum = zlib.crc32(data, checksum)
                written += len(data)
        if verify:
            read_back = 0
            with self._fs.open(path, "rb") as file:
                while data := file.read(CHUNK_BYTES):
                    read_back = zlib.crc32(data, read_back)
            if checksum != read_back:
                raise OSError(_DAMAGED)
        return written

    def begin(self, entry: Entry) -> None:
        raise NotImplementedError

    def put_range(self, entry: Entry, offset: int, chunks: Iterator[Piece], *, verify: bool) -> int:
        raise NotImplementedError

    def finish(self, entry: Entry) -> None:
        raise NotImplementedError

    def make(self, entry: Entry) -> None:
        if entry.kind == "l":
            raise OSError("the target does not support symbolic links")
        self._fs.makedirs(self._path(entry), exist_ok=True)

    def set_attributes(self, entry: Entry) -> None:
        pass

    def _path(self, entry: Entry) -> str:
        return f"{self._root}/{entry.path.decode()}"


def open_source(url: str) -> LocalSource | FsspecSource:
    """Open a source. Raises OSError if it does not exist."""
    if path := local_path(url):
        os.stat(path)
        return LocalSource(path)
    fs, root = _fsspec(url)
    if not fs.exists(root):
        raise FileNotFoundError(f"{url} does not exist")
    return FsspecSource(fs, root)


def open_target(url: str, tag: str) -> LocalTarget | FsspecTarget:
    """Open a target. `tag` identifies the job in the names of temporary files."""
    if path := local_path(url):
        if os.environ.get("TIFLOW_OWN_TMP") and f"{os.path.realpath(path)}/".startswith("/tmp/"):
            raise Final(f"target = {url}: in this sandbox, /tmp is removed with each task; use another directory")
        return LocalTarget(path, tag)
    return FsspecTarget(*_fsspec(url))


def _fsspec(url: str) -> tuple[Any, str]:
    import fsspec.core  # slow to import, and local copies do not need it

    fs, root = fsspec.core.url_to_fs(url)
    return fs, str(root).rstrip("/")


def _write(fd: int, offset: int, chunks: Iterator[Piece], *, verify: bool) -> int:
    """Write the chunks and return their size in bytes. Raises OSError if `verify` finds a difference."""
    written, read_back = 0, bytearray()
    for data in chunks:
        at = 0
        if _ZEROS.startswith(data) and _is_hole(fd, offset + written, len(data)):  # keep it, as in sparse files
            at, end = len(data), offset + written + len(data)
            if os.fstat(fd).st_size < end:
                os.ftruncate(fd, end)
        while at < len(data):
            at += os.pwrite(fd, data[at:] if at else data, offset + written + at)
        if verify:  # now, while the chunk is in the CPU cache
            if len(read_back) != len(data):
                read_back = bytearray(len(data))
            if os.preadv(fd, [read_back], offset + written) != len(data) or not read_back.startswith(data):
                raise OSError(_DAMAGED)
        written += len(data)
    return written


def _is_hole(fd: int, offset: int, length: int) -> bool:
    """Whether nothing was written there yet."""
    try:
        return os.lseek(fd, offset, os.SEEK_DATA) >= offset + length
    except OSError as error:
        return error.errno == ENXIO  # no data follows


_ZEROS = bytes(CHUNK_BYTES)
_DAMAGED = "verification failed: the data read back differs from the data written; check the disk of the target"


def _display_path(entry: Entry) -> str:
    return entry.path.decode(errors="backslashreplace")
