"""Operations on files that the standard library lacks. Standard library only: the guardian imports this."""

import os
import sys

_MFD_CLOEXEC, _MFD_ALLOW_SEALING = 1, 2


def sync_directory(path: str | os.PathLike[str]) -> None:
    """Make the names in a directory durable. Raises OSError."""
    if sys.platform == "win32":  # cannot open directories
        return
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)


def memory_file(name: str) -> int:
    """Create a file in memory that can be sealed, and return its descriptor. Raises OSError."""
    import ctypes  # builds of Python for old systems, such as that of conda-forge, lack `os.memfd_create`

    fd: int = ctypes.CDLL(None, use_errno=True).memfd_create(name.encode(), _MFD_CLOEXEC | _MFD_ALLOW_SEALING)
    if fd < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return fd
