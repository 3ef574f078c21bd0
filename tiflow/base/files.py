"""Operations on files that the standard library lacks. Standard library only: the supervisor imports this."""

import errno
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from io import BufferedRandom

_MFD_CLOEXEC, _MFD_ALLOW_SEALING = 1, 2


def sync_directory(path: str | os.PathLike[str]) -> None:
    """Make the names in a directory durable. Raises OSError."""
    if sys.platform == "win32":  # cannot open directories
        return
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(fd)
    except OSError as error:
        if error.errno != errno.EINVAL:  # some network file systems cannot sync directories, and need not
            raise
    finally:
        os.close(fd)


@contextmanager
def atomic_writer(
    path: str | os.PathLike[str], *, mode: int = 0o600, durable: bool = True, replaces: bool = True
) -> Iterator[BufferedRandom]:
    """Open a temporary file that is renamed to `path` if the block ends without an error. Raises OSError.

    Readers see the old file or the complete new one. Several threads or processes may write the same path. A crash
    can leave the temporary file behind, as `.NAME.RANDOM.tmp`; NAME is cut to 56 characters.

    Args:
        path: The file. Its directory must exist.
        mode: The permissions of the new file, before the umask.
        durable: Whether the file must survive a power cut.
        replaces: Whether an existing file is replaced. If not, the temporary file is discarded.
    """
    directory, name = os.path.split(path)
    draft = os.path.join(directory, f".{name[:56]}.{os.urandom(6).hex()}.tmp")
    try:
        with open(draft, "x+b", opener=lambda name, flags: os.open(name, flags, mode)) as file:
            yield file
            file.flush()
            if durable:
                os.fsync(file.fileno())
        if replaces:
            os.replace(draft, path)
        else:
            with suppress(FileExistsError):
                os.link(draft, path)
    finally:
        with suppress(FileNotFoundError):
            os.unlink(draft)
    if durable:
        sync_directory(directory or ".")


def memory_file(name: str) -> int:
    """Create a file in memory that can be sealed, and return its descriptor. Raises OSError."""
    import ctypes  # Python builds for old systems, such as conda-forge's, lack `os.memfd_create`

    fd: int = ctypes.CDLL(None, use_errno=True).memfd_create(name.encode(), _MFD_CLOEXEC | _MFD_ALLOW_SEALING)
    if fd < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return fd
