"""A progress bar for a terminal. Importing rich for this one line would take longer than a short job."""

import os
import sys
import threading
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Self

from tiflow.errors import escape

WIDTH, REDRAW_S = 20, 0.2


class ProgressBar:
    """A line on stderr that a thread redraws, and that is erased at the end."""

    def __init__(self) -> None:
        self._began_s, self._text, self._line = time.monotonic(), "", ""
        self._share: float | None = 0.0
        self._messages: deque[str] = deque()
        self._done, self._lock = threading.Event(), threading.Lock()
        self._hiders = 0
        self._thread = threading.Thread(target=self._redraw, name="tiflow-progress", daemon=True)

    def __enter__(self) -> Self:
        _shown.append(self)
        self._thread.start()
        return self

    def __exit__(self, *error: object) -> None:
        self._done.set()
        self._thread.join()
        _shown.remove(self)
        with self._lock:
            self._write("")

    def show(self, done: float, total: float | None, text: str) -> None:
        """Without a `total`, the work has no end, and only the time and the text are shown."""
        self._share, self._text = None if total is None else min(1.0, done / total) if total else 0.0, text

    def say(self, message: str) -> None:
        """Print a line above the bar, where it is not cut."""
        self._messages.append(message)

    def _redraw(self) -> None:
        while not self._done.wait(REDRAW_S):
            minutes, seconds = divmod(int(time.monotonic() - self._began_s), 60)
            share = self._share
            bar = "" if share is None else f"{'█' * int(share * WIDTH):░<{WIDTH}} {int(share * 100):3}% "
            with self._lock:
                if not self._hiders:
                    self._write(f"{bar}{minutes}:{seconds:02} {escape(self._text)}")

    def _write(self, line: str) -> None:
        with suppress(OSError, ValueError):  # the terminal is gone
            while self._messages:
                self._line = ""
                sys.stderr.write(f"\r\x1b[K{escape(self._messages.popleft())}\n")
            if line != self._line:
                self._line, columns = line, _columns()
                sys.stderr.write(f"\r{line[: columns - 3]}\x1b[K")  # with room for the echo of Ctrl-C
            sys.stderr.flush()


_shown: list[ProgressBar] = []


@contextmanager
def hidden() -> Iterator[None]:
    """Erase the bars while something else is printed."""
    for bar in (bars := list(_shown)):
        with bar._lock:
            bar._hiders += 1
            bar._write("")
    try:
        yield
    finally:
        for bar in bars:
            with bar._lock:
                bar._hiders -= 1


def _columns() -> int:
    try:
        return os.get_terminal_size(sys.stderr.fileno()).columns or 80
    except (OSError, ValueError):  # a stream that only claims to be a terminal
        return 80
