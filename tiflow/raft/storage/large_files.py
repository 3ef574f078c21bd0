"""Removes large files without making anybody wait.

A file system frees the blocks of a removed file when the last process closes it. That can take a second for each
gigabyte, and it delays the syncs of the write-ahead log meanwhile. So a large file is kept open while its name is
removed, and a thread then shortens it step by step. If the process ends first, the kernel frees the rest.
"""

import contextlib
import os
import threading
import time
from pathlib import Path
from typing import BinaryIO, Final

from tiflow.base.files import sync_directory

STEP_BYTES: Final = 16 << 20
PAUSE_S: Final = 0.02  #: between two steps


def remove(path: Path) -> None:
    """Remove a file that nobody is reading, if it exists. Raises OSError."""
    file = hold(path)
    try:
        path.unlink(missing_ok=True)
    finally:
        if file is not None:
            free_later(file)


def hold(path: Path) -> BinaryIO | None:
    """Open a file that is about to be removed or replaced. Return None if it is small, or cannot be opened."""
    with contextlib.suppress(OSError):
        if path.stat().st_size > STEP_BYTES:
            return path.open("r+b")
    return None


def free_later(file: BinaryIO) -> None:
    """Close the result of `hold` in a thread. Nobody may be reading the file if it has lost its name."""
    threading.Thread(target=_free, args=(file,), name="raft-free", daemon=True).start()


def _free(file: BinaryIO) -> None:
    with contextlib.suppress(OSError), file:  # after an error, closing the file frees all of it
        stat = os.fstat(file.fileno())
        if stat.st_nlink:  # the removal has failed, or the file has a second name
            return
        sync_directory(Path(file.name).parent)  # a power cut must not bring the name of a shortened file back
        for size in reversed(range(0, stat.st_size, STEP_BYTES)):
            file.truncate(size)
            time.sleep(PAUSE_S)
