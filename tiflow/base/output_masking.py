"""Replaces the values of secrets by their names, in the output and the errors of tasks.

This prevents accidents. A task can still print a secret in another form.
"""

import re
from collections.abc import Mapping

from tiflow.errors import redact

LINE_BYTES_MIN = 4  #: shorter lines of a secret would match too much other text


class Mask:
    """Masks one stream. `names` and `values` map each variable to the name and the value of its secret."""

    def __init__(self, names: Mapping[str, str], values: Mapping[str, str]) -> None:
        self._names = {
            line: f"[secret {names[variable]}]".encode()
            for variable, value in values.items()
            for form in (value, redact(value))  # errors arrive with the logins and queries of URLs already masked
            for line in map(bytes.strip, form.encode().splitlines())
            if len(line) >= LINE_BYTES_MIN
        }
        self._longest = max(map(len, self._names), default=0)
        self._held = b""

    def feed(self, data: bytes, *, is_last: bool = False) -> bytes:
        """Return the masked data. The end of an incomplete line is held back, because a secret may begin there."""
        if not self._names:
            return data
        data = self._held + data
        safe = len(data)
        if not is_last:
            safe = max(data.rfind(b"\n") + 1, len(data) - self._longest + 1)
        parts: list[bytes] = []
        at = 0
        present = sorted((line for line in self._names if line in data), key=len, reverse=True)
        if present:
            for found in re.finditer(b"|".join(map(re.escape, present)), data):
                if found.start() < safe:
                    parts += data[at : found.start()], self._names[found[0]]
                    at = found.end()
        self._held = data[max(at, safe) :]
        return b"".join((*parts, data[at:safe]))

    def flush(self) -> bytes:
        return self.feed(b"", is_last=True)

    def text(self, text: str) -> str:
        if not self._names:
            return text
        return self.feed(text.encode(errors="replace"), is_last=True).decode()
