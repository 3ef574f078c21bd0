"""Destinations of the log. Writing may block or raise OSError, and returns the number of bytes written."""

import os
import stat
from contextlib import suppress

from tiflow.base import stderr
from tiflow.errors import FailedPrecondition


def write_blocking(fd: int, data: bytes) -> int:
    """Write to a descriptor, which another process may have made non-blocking."""
    while True:
        try:
            return os.write(fd, data)
        except BlockingIOError:
            stderr.is_writable(fd)


class RotatingFile:
    """A file that is renamed to PATH.1 before it exceeds `bytes_max`. PATH.1 becomes PATH.2, and so on up to
    `backups`.

    The standard library's handler is not used, because it does not report how much it wrote to a full disk, and
    writes nothing if the file cannot be renamed.
    """

    def __init__(self, path: str, bytes_max: int, backups: int) -> None:
        self._path = os.path.abspath(path)
        self._bytes_max = bytes_max
        self._backups = backups
        try:
            self._fd = self._open()
        except OSError as error:
            raise FailedPrecondition(
                f"log.file = {path}: cannot be written ({error.strerror}); use another file, or none to log to stderr"
            ) from None

    def write(self, data: bytes) -> int:
        with suppress(OSError):  # for example in a read-only directory: continue in the open file
            self._rotate(len(data))
        with suppress(OSError):
            self._reopen_if_moved()
        return os.write(self._fd, data)

    def _rotate(self, more_bytes: int) -> None:
        found = os.lstat(self._path)  # links such as /dev/stdout must not be renamed
        if not stat.S_ISREG(found.st_mode) or not 0 < self._bytes_max < found.st_size + more_bytes:
            return
        for number in range(self._backups - 1, 0, -1):
            with suppress(FileNotFoundError):
                os.replace(f"{self._path}.{number}", f"{self._path}.{number + 1}")
        os.replace(self._path, f"{self._path}.1")

    def _reopen_if_moved(self) -> None:
        """Reopen the file if it was rotated, for example by logrotate, or deleted. This frees a deleted file's
        space."""
        with suppress(FileNotFoundError):
            if os.path.samestat(os.stat(self._path), os.fstat(self._fd)):
                return
        old, self._fd = self._fd, self._open()
        os.close(old)

    def _open(self) -> int:
        return os.open(self._path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o666)
