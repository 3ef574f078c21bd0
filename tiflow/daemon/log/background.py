"""Logging for masters and executors that never blocks or crashes the process."""

import io
import os
import sys
import threading
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, redirect_stderr
from functools import partial
from typing import TextIO, cast

from tiflow.base import stderr
from tiflow.daemon.log import lines
from tiflow.daemon.log.queued import QueuedStream
from tiflow.daemon.log.sinks import RotatingFile, write_blocking
from tiflow.errors import escape

DRAIN_S_MAX = 2.0  #: how long an exiting process waits for its last lines to be written

_stream: QueuedStream | None = None
_cleanup = ExitStack()


@contextmanager
def in_background(level: str, file: str, file_bytes_max: int, file_backups: int) -> Iterator[None]:
    """Write the log from a thread, to `file` or to stderr. Everything that is written to `sys.stderr`, for example
    warnings, becomes part of the log. Raises FailedPrecondition if the file cannot be opened."""
    global _stream
    # the sink stays open until the process exits, because the thread may be blocked in it
    sink = RotatingFile(file, file_bytes_max, file_backups).write if file else partial(write_blocking, _copy_stderr())
    _stream = QueuedStream(sink, lines.dropped_notice)
    lines.configure(level, cast(TextIO, _stream), colors=not file and os.isatty(2))
    _cleanup.callback(_stream.drain, DRAIN_S_MAX)
    try:
        with redirect_stderr(cast(TextIO, _Escaped(_stream))):
            yield
    except Exception as error:
        if file:  # the caller prints the error only to stderr
            _Escaped(_stream).write(f"error: {error}\n")
        raise
    finally:
        finish()
        stderr.discard_if_blocked()  # an error message may follow


def capture_grpc() -> None:
    """Pass descriptor 2 through the queue if GRPC_VERBOSITY makes the C core of gRPC write to it.

    Without GRPC_VERBOSITY, C code writes there only when the process crashes, and that message would be lost in the
    queue. Child processes that outlive this process must be started before this call.
    """
    if _stream is None or sys.__stderr__ is None or os.environ.get("GRPC_VERBOSITY", "").upper() == "NONE":
        return
    original = os.dup(2)
    read_end, write_end = os.pipe()
    os.set_blocking(write_end, False)  # a writer may hold the GIL, which the reader needs
    os.dup2(write_end, 2)
    os.close(write_end)
    reader = threading.Thread(target=_copy, args=(read_end, _Escaped(_stream)), name="tiflow-stderr", daemon=True)
    reader.start()
    _cleanup.callback(reader.join, DRAIN_S_MAX)
    _cleanup.callback(os.close, original)
    _cleanup.callback(os.dup2, original, 2)


def finish() -> None:
    """Wait briefly until all lines are written. Call this before `os._exit` and `os.exec`."""
    _cleanup.close()


def offer_records(name: str, records: Iterable[object]) -> bool:
    """Log records as JSON, whatever the level of the log. Return False if the log is busy: offer them again later."""
    return _stream is None or _stream.offer(lines.record_lines(name, records))


def dropped_lines() -> int:
    """Return the number of lines that could not be written."""
    return 0 if _stream is None else _stream.dropped


def recent_lines() -> bytes:
    """Return the end of the log."""
    return b"" if _stream is None else _stream.recent()


class _Escaped(io.TextIOBase):
    def __init__(self, stream: QueuedStream) -> None:
        self._stream = stream

    def write(self, text: str) -> int:
        self._stream.write(escape(text, keep="\n\t"))
        return len(text)


def _copy(fd: int, target: _Escaped) -> None:
    with open(fd, encoding="utf-8", errors="backslashreplace") as source:
        target.writelines(source)


def _copy_stderr() -> int:
    return os.open(os.devnull, os.O_WRONLY) if sys.stderr is None else os.dup(2)  # None: it was closed at the start
