"""Standard output and error of tasks in a worker process.

Descriptors 1 and 2 are pipes to the agent, so a task's log captures the output of Python, C libraries and child
processes alike. The agent reads from the shared memory which task is running. Therefore the next task must not start
before the agent has read all output of the previous task.
"""

import contextlib
import fcntl
import io
import logging
import os
import select
import sys
import termios
import time
from array import array
from typing import TextIO

from tiflow.exec.worker.protocol.memory import SharedMemory

NAMES = ("stdout", "stderr")
READ_BYTES_MAX = 1 << 16  #: maximum size of one read by the agent


class Streams:
    """Manages sys.stdout and sys.stderr, which are text streams over descriptors 1 and 2.

    These methods run after each task, so they make few system calls: short tasks must not become slow.
    """

    def __init__(self, memory: SharedMemory) -> None:
        self._memory = memory
        #: tasks may close or replace descriptors 1 and 2
        self._out, self._err = (fcntl.fcntl(fd, fcntl.F_DUPFD_CLOEXEC, 3) for fd in (1, 2))
        self._files = _new_stream(0), _new_stream(1)
        self._unread = select.poll()  #: reports the pipes that have data
        for pipe in (self._out, self._err):
            self._unread.register(os.open(f"/proc/self/fd/{pipe}", os.O_RDONLY | os.O_CLOEXEC), select.POLLIN)

    def check(self) -> bool:
        """Return whether the descriptors of the worker process are still open: a task may close all above 2."""
        try:
            fcntl.fcntl(self._out, fcntl.F_GETPIPE_SZ)  # also fails if another file has reused the descriptor
        except (OSError, ValueError):  # ValueError: it is -1 already
            self._out, self._err = -1, 2
            return False
        return True

    def flush(self) -> None:
        out, err = self._files
        try:
            out.flush()
            err.flush()
        except ValueError:  # closed
            pass
        except OSError:  # the task has closed the descriptor, or made it non-blocking
            self._reopen()
            with contextlib.suppress(OSError, ValueError):
                out.flush()
                err.flush()
        if sys.stdout is not out or sys.stderr is not err:
            for file in (out, err, sys.stdout, sys.stderr):
                with contextlib.suppress(Exception):  # a task may have replaced them by any object
                    file.flush()

    def prepare_next(self) -> None:
        """Restore the standard streams for the next task. Before that, wait until the agent has read all output so
        far, but not for child processes that continue to write."""
        # the order matters: data that has left the pipe is still being read
        if self._unread.poll(0) or self._memory.is_copying:
            self._wait(self._out, 0)
            self._wait(self._err, 1)
        self._reopen()
        out, err = self._files
        # a replaced stream may be closed later, together with another one that shares its buffer
        if sys.stdout is not out or sys.stderr is not err or out.closed or err.closed:
            self._files = _new_stream(0), _new_stream(1)

    def _reopen(self) -> None:
        os.dup2(self._out, 1)
        os.dup2(self._err, 2)
        os.set_blocking(1, True)
        os.set_blocking(2, True)

    def write_error(self, text: str) -> None:
        """Write to the stderr log of the task, even if the task has redirected stderr."""
        self.flush()
        self.check()
        data = text.encode("utf-8", "backslashreplace")
        while data:
            data = data[os.write(self._err, data) :]

    def _wait(self, pipe: int, stream: int) -> None:
        memory, size, pause_s = self._memory, array("i", [0]), 0.00002
        enough = 0  # once the agent has copied this much, all further output was written after the task
        while True:
            fcntl.ioctl(pipe, termios.FIONREAD, size)
            if not (size[0] or memory.is_copying):  # the order matters here, too
                return
            copied = memory.copied_bytes(stream)
            if not enough:
                enough = copied + READ_BYTES_MAX + fcntl.fcntl(pipe, fcntl.F_GETPIPE_SZ)
            if copied >= enough:
                return
            time.sleep(pause_s)
            pause_s = min(2 * pause_s, 0.002)


def log_at_info() -> None:
    """Send log records of level INFO and above to stderr. The root logger gets no handler, so `logging.basicConfig`
    still works, and any handler or level that the user configures takes precedence."""
    logging.root.setLevel(logging.INFO)
    assert logging.lastResort is not None
    logging.lastResort.setLevel(logging.INFO)
    logging.lastResort.setFormatter(logging.Formatter(logging.BASIC_FORMAT))


def _new_stream(number: int) -> TextIO:
    raw = io.FileIO(number + 1, "wb", closefd=False)
    file = io.TextIOWrapper(io.BufferedWriter(raw), "utf-8", "backslashreplace", line_buffering=True)
    setattr(sys, NAMES[number], file)
    setattr(sys, f"__{NAMES[number]}__", file)
    return file
