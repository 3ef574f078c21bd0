"""The pipes through which the agent reads the stdout and stderr of a process."""

import asyncio
import fcntl
import os
import select
from collections.abc import Callable

from tiflow.exec.worker.surroundings.streams import NAMES, READ_BYTES_MAX


class OutputPipes:
    """The stdout and stderr pipes of a process, numbered as in `streams.NAMES`.

    When a stream has data, `copy` is called with its number. `copy` must call `read` and return the byte count."""

    def __init__(self, copy: Callable[[int], int]) -> None:
        self.write_ends: list[int] = []  #: for the supervisor; the caller closes them
        self._copy = copy
        self._read_ends: list[int] = []
        self._poll = select.poll()
        for number in range(len(NAMES)):
            read_end, write_end = os.pipe2(os.O_CLOEXEC)
            os.set_blocking(read_end, False)
            self.write_ends.append(write_end)
            self._read_ends.append(read_end)
            self._poll.register(read_end, select.POLLIN)
            asyncio.get_running_loop().add_reader(read_end, copy, number)

    @property
    def is_closed(self) -> bool:
        return not self._read_ends

    def read(self, number: int) -> bytes:
        """Return the next part of a stream, or b"" if there is none now."""
        try:
            data = os.read(self._read_ends[number], READ_BYTES_MAX)
        except BlockingIOError:
            return b""
        if not data:  # all writers have closed the pipe
            asyncio.get_running_loop().remove_reader(self._read_ends[number])
        return data

    def drain(self) -> None:
        """Copy the available output, but at most the capacity of the pipes, because a daemon may still write."""
        events = dict(self._poll.poll(0))
        for number, fd in enumerate(self._read_ends):
            if not events.get(fd, 0) & select.POLLIN:
                continue
            left = fcntl.fcntl(fd, fcntl.F_GETPIPE_SZ)
            while left > 0 and (size := self._copy(number)):
                left -= size

    def close(self) -> None:
        """Copy the remaining output, and close the read ends. Further calls do nothing."""
        self.drain()
        for fd in self._read_ends:
            asyncio.get_running_loop().remove_reader(fd)
            os.close(fd)
        self._read_ends.clear()
