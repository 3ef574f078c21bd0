"""Writes the final output of a process without blocking, so that it can exit even if its stderr is not read.

Standard library only, and no threads: the supervisor imports this.
"""

import os
import select
from contextlib import suppress

WAIT_MS_MAX = 1_000


def is_writable(fd: int = 2) -> bool:
    """Whether PIPE_BUF bytes can be written without blocking, after a short wait."""
    poll = select.poll()
    poll.register(fd, select.POLLOUT)
    return poll.poll(WAIT_MS_MAX) == [(fd, select.POLLOUT)]


def write_or_drop(text: str) -> None:
    """Write to stderr. Give up if it fails or stays blocked."""
    data = text.encode(errors="backslashreplace")
    with suppress(OSError):
        while data and is_writable():
            data = data[os.write(2, data[: select.PIPE_BUF]) :]


def discard_if_blocked() -> None:
    """Discard all further output to stderr, if it stays blocked."""
    if not is_writable():
        with open(os.devnull, "wb") as null:
            os.dup2(null.fileno(), 2)
