"""The last line of a task's stderr, which usually says why it has failed."""

import re

TAIL_BYTES = 4_096
LINE_CHARS_MAX = 200
_COLORS = re.compile(r"\x1b\[[0-9;]*[A-Za-z]")


class LastLine:
    def __init__(self) -> None:
        self._tail = b""

    def write(self, data: bytes) -> None:
        self._tail = (self._tail + data[-TAIL_BYTES:])[-TAIL_BYTES:]

    def text(self) -> str:
        """Return the last line that is not empty, shortened, without colors and control characters."""
        lines = _COLORS.sub("", self._tail.decode(errors="replace")).strip().splitlines() or [""]
        line = "".join(char if char.isprintable() else " " for char in lines[-1]).strip()
        return line if len(line) <= LINE_CHARS_MAX else f"{line[: LINE_CHARS_MAX - 1]}…"
