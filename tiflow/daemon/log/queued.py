"""A text stream that never blocks or fails. A thread writes the text out, and drops whatever cannot be written."""

import io
import threading
from collections.abc import Callable
from contextlib import suppress

QUEUE_BYTES_MAX = 1 << 20
RECENT_BYTES_MAX = 256 << 10
RETRY_S = 1.0  #: time between attempts to report dropped lines, if nothing else is written


class QueuedStream(io.TextIOBase):
    """A bounded queue in front of `sink`. `notice` returns the line that reports a number of dropped lines."""

    def __init__(
        self, sink: Callable[[bytes], int], notice: Callable[[int], str], bytes_max: int = QUEUE_BYTES_MAX
    ) -> None:
        self.dropped = 0  #: number of lines dropped since the start
        self._reported = 0  #: how many of the dropped lines the log has reported
        self._sink = sink
        self._bytes_max = bytes_max
        self._notice = notice
        self._changed = threading.Condition()  # reentrant, because finalizers and signal handlers may log
        self._queue = bytearray()  #: includes the bytes that are being written
        self._recent = bytearray()
        self._torn = False  #: whether the sink ends in the middle of a line
        threading.Thread(target=self._run, name="tiflow-log", daemon=True).start()

    def write(self, text: str) -> int:
        data = text.encode(errors="backslashreplace")
        with self._changed:
            self._recent += data
            del self._recent[:-RECENT_BYTES_MAX]
            if len(self._queue) + len(data) > self._bytes_max:
                self.dropped += data.count(b"\n")
            else:
                self._queue += data
            self._changed.notify_all()
        return len(text)

    def offer(self, text: str) -> bool:
        """Queue the text, unless the queue is half full. Return whether the text was queued.

        Such text may come in masses, so it leaves room for other lines, and is not a part of `recent`."""
        with self._changed:
            if len(self._queue) > self._bytes_max // 2:
                return False
            self._queue += text.encode(errors="backslashreplace")
            self._changed.notify_all()
        return True

    def recent(self) -> bytes:
        """Return the newest lines, even if they were dropped."""
        data = bytes(self._recent)
        return data if len(data) < RECENT_BYTES_MAX else data.partition(b"\n")[2]

    def drain(self, timeout_s: float) -> None:
        """Wait until the queue is empty, at most `timeout_s`."""
        with self._changed:
            self._changed.wait_for(lambda: not self._queue, timeout_s)

    def _run(self) -> None:
        while True:
            with self._changed:
                if not self._queue:
                    self._changed.wait(RETRY_S if self.dropped > self._reported else None)
                # write all lines at once, because this thread has to wait for the GIL after each system call
                batch = bytes(self._queue)
            self._report_dropped()
            lost = self._send(batch).count(b"\n")
            self._report_dropped()  # the queue may have overflowed during the write
            with self._changed:
                del self._queue[: len(batch)]
                self.dropped += lost
                self._changed.notify_all()

    def _report_dropped(self) -> None:
        if lines := self.dropped - self._reported:
            notice = self._notice(lines) + "\n"
            if self._torn:
                notice = "\n" + notice
            if not self._send(notice.encode()):
                self._reported += lines

    def _send(self, data: bytes) -> bytes:
        """Write to the sink. Return the rest that could not be written."""
        with suppress(OSError):
            while data:
                written = self._sink(data)
                self._torn = not data.endswith(b"\n", 0, written)
                data = data[written:]
        return data
